//! `sinks`, and what the kinds of sinks differ in as far as the configuration goes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use tracing::warn;

use super::addressing::TOPIC;
use super::command::command;
use super::create::create_topics;
use super::field::Field;
use super::http_sink::{PATH, http_sink};
use super::nats::{SUBJECT, nats};
use super::password::secret_and_file;
use super::rabbitmq::rabbitmq;
use super::{
    AmqpUrl, CloudEventsBinding, ConfigError, CreateTopics, HttpSinkConfig, KafkaTokens, NameRules,
    NatsConfig, RabbitMqConfig, Secret, is_plain, kafka_token,
};

/// `SinkIndex` is a byte.
const MAX_SINKS: usize = 255;

/// The keys of a route that name its destination, for all kinds of sinks.
pub(super) const DESTINATION_KEYS: [&str; 5] =
    ["topic", "exchange", "routing_key", "subject", "path"];

#[derive(Clone, Debug)]
pub enum SinkConfig {
    Kafka(KafkaConfig),
    RabbitMq(RabbitMqConfig),
    Http(Box<HttpSinkConfig>),
    Nats(NatsConfig),
    Stdout,
    /// Only benchmarks and tests name it.
    Null,
}

#[derive(Clone, Debug)]
pub struct KafkaConfig {
    /// `host:port`, at least one.
    pub brokers: Vec<String>,
    /// librdkafka's own properties, checked against those that the guarantees need.
    pub properties: BTreeMap<String, Secret>,
    /// Where `sasl.password` is read again.
    pub password_file: Option<PathBuf>,
    /// What it logs in with, if that is a token.
    pub tokens: Option<KafkaTokens>,
    /// How missing topics are created; `None`: not by us.
    pub create_topics: Option<CreateTopics>,
    /// The initial size and lower limit of the producer pool, at most `max_producers`.
    pub min_producers: usize,
    /// The upper limit of the producer pool.
    pub max_producers: usize,
    /// The brokers' `producer.id.expiration.ms`, as the user states it. If a broker reports a shorter one, that applies.
    pub producer_expiry: Option<Duration>,
}

impl SinkConfig {
    /// OpenTelemetry's `messaging.system`.
    pub fn messaging_system(&self) -> &'static str {
        match self {
            Self::Kafka(_) => "kafka",
            Self::RabbitMq(_) => "rabbitmq",
            Self::Http(_) => "http",
            Self::Nats(_) => "nats",
            Self::Stdout | Self::Null => "stdout",
        }
    }

    /// `None` if a destination is an exchange and a routing key.
    pub fn name_rules(&self) -> Option<&'static NameRules> {
        match self {
            Self::Kafka(_) | Self::Stdout | Self::Null => Some(&TOPIC),
            Self::RabbitMq(_) => None,
            Self::Http(_) => Some(&PATH),
            Self::Nats(_) => Some(&SUBJECT),
        }
    }

    /// What its destinations are called.
    pub fn destination_word(&self) -> &'static str {
        self.name_rules().map_or("exchange", |rules| rules.word)
    }

    pub(super) fn cloudevents_binding(&self) -> CloudEventsBinding {
        let plain = CloudEventsBinding::KAFKA;
        let http = CloudEventsBinding { prefix: "ce-", is_percent_encoded: true, ..plain };
        match self {
            Self::Kafka(_) | Self::Stdout | Self::Null => plain,
            // The binding prefers this to `cloudEvents:`, which JMS cannot read.
            Self::RabbitMq(_) => CloudEventsBinding { prefix: "cloudEvents_", ..plain },
            Self::Http(_) => http,
            Self::Nats(_) => CloudEventsBinding { content_type: "ce-datacontenttype", ..http },
        }
    }

    /// Whether a route may set this header.
    pub(super) fn allows_header(&self, name: &str) -> bool {
        match self {
            Self::Http(_) => HttpSinkConfig::event_header(name).is_some(),
            Self::Nats(_) => NatsConfig::allows_header(name),
            Self::Kafka(_) | Self::RabbitMq(_) | Self::Stdout | Self::Null => true,
        }
    }

    /// Whether the receiver discards a message that it already has.
    #[cfg(feature = "cassandra")]
    pub(super) fn deduplicates(&self) -> bool {
        match self {
            Self::Http(_) | Self::Nats(_) => true,
            Self::Kafka(_) | Self::RabbitMq(_) | Self::Stdout | Self::Null => false,
        }
    }

    /// The addresses of the servers that the sink connects to, without credentials.
    pub fn server_addresses(&self) -> BTreeSet<String> {
        match self {
            Self::Kafka(kafka) => kafka.brokers.iter().cloned().collect(),
            Self::RabbitMq(rabbitmq) => {
                let address = |url: &AmqpUrl| format!("{}:{}/{}", url.host, url.port, url.vhost);
                rabbitmq.servers.iter().map(address).collect()
            }
            Self::Http(http) => BTreeSet::from([http.endpoint.address.clone()]),
            Self::Nats(nats) => nats.servers.iter().cloned().collect(),
            Self::Stdout | Self::Null => BTreeSet::new(),
        }
    }

    /// Whether both connect to the same servers. `with_client_settings` also compares what the client could reject.
    pub fn has_same_servers(&self, other: &Self, with_client_settings: bool) -> bool {
        match self {
            Self::Kafka(a) => {
                matches!(other, Self::Kafka(b) if a.brokers == b.brokers && (!with_client_settings || a.properties == b.properties))
            }
            Self::RabbitMq(a) => {
                let Self::RabbitMq(b) = other else { return false };
                let [a, b] = [a, b].map(|config| {
                    config.servers.iter().map(|it| (&it.host, it.port, &it.vhost, &it.username))
                });
                a.eq(b)
            }
            Self::Http(a) => {
                matches!(other, Self::Http(b) if a.endpoint.address == b.endpoint.address)
            }
            Self::Nats(a) => matches!(other, Self::Nats(b) if a.servers == b.servers),
            Self::Stdout | Self::Null => false,
        }
    }

    /// Only Kafka's cost depends on the number of requests, and an explicit `linger.ms` takes precedence.
    pub fn batches_adaptively(&self) -> bool {
        let Self::Kafka(KafkaConfig { properties, .. }) = self else { return false };
        ["linger.ms", "queue.buffering.max.ms"].iter().all(|name| !properties.contains_key(*name))
    }

    /// Without a slot that outlives the connection, a broker would never get what is written while the
    /// relay is away: guarantee 4 could not be kept.
    fn needs_slot(&self) -> bool {
        match self {
            Self::Kafka(_) | Self::RabbitMq(_) | Self::Http(_) | Self::Nats(_) => true,
            Self::Stdout | Self::Null => false,
        }
    }

    /// Certificates and keys that its client reads only once. Other connections read theirs by themselves.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        match self {
            // librdkafka's names: `ssl.ca.location`, `ssl.certificate.location`, `ssl.key.location`, ….
            Self::Kafka(kafka) => {
                let files = kafka.properties.iter().filter(|(name, _)| name.ends_with(".location"));
                files.map(|(_, path)| PathBuf::from(path.expose())).collect()
            }
            Self::Http(http) => {
                let tls = http.endpoint.tls.clone();
                tls.identity.into_iter().flat_map(<[PathBuf; 2]>::from).chain(tls.ca_file).collect()
            }
            Self::RabbitMq(_) | Self::Nats(_) | Self::Stdout | Self::Null => Vec::new(),
        }
    }
}

/// A sink's name and settings. Only an inspection continues without the settings.
pub(super) type DeclaredSink = (String, Option<SinkConfig>);

/// All sinks in the file's order.
pub(super) fn sinks(field: &Field<'_>, has_slot: bool) -> Result<Vec<DeclaredSink>, ConfigError> {
    let mut sinks = Vec::new();
    for (name, settings) in field.named()? {
        let wrong = |message| field.record(ConfigError::invalid(settings.key_location, message));
        if !is_plain(name) {
            wrong(format!(
                "invalid sink name `{name}`: use only letters, digits, `_`, `-` and `.`"
            ))?;
        }
        let sink = settings.recover(sink)?;
        if sink.as_ref().is_some_and(SinkConfig::needs_slot) && !has_slot {
            wrong(format!(
                "sink `{name}` needs `source.postgres.slot`: without a persistent slot, events \
                 written while the relay is stopped would be lost"
            ))?;
        }
        sinks.push((name.to_owned(), sink));
    }
    match sinks.len() {
        0 => Err(field.invalid("must define at least one sink")),
        1..=MAX_SINKS => Ok(sinks),
        _ => Err(field.invalid(&format!("can have at most {MAX_SINKS} sinks"))),
    }
}

fn sink(field: &Field<'_>) -> Result<SinkConfig, ConfigError> {
    field.fields(&["kafka", "rabbitmq", "http", "nats", "stdout", "null"])?;
    let [(kind, settings)] = *field.named()? else {
        return Err(field.invalid(
            "must be one of `kafka: …`, `rabbitmq: …`, `http: …`, `nats: …` and `stdout: {}`",
        ));
    };
    match kind {
        "kafka" => kafka(settings).map(SinkConfig::Kafka),
        "rabbitmq" => rabbitmq(settings).map(SinkConfig::RabbitMq),
        "http" => http_sink(settings).map(|it| SinkConfig::Http(it.into())),
        "nats" => nats(settings).map(SinkConfig::Nats),
        "stdout" => settings.fields(&[]).map(|_| SinkConfig::Stdout),
        "null" => settings.fields(&[]).map(|_| SinkConfig::Null),
        _ => Err(field.invalid("has an unknown type")),
    }
}

fn kafka(field: &Field<'_>) -> Result<KafkaConfig, ConfigError> {
    let fields = field.fields(&[
        "brokers",
        "properties",
        "token_command",
        "aws_iam",
        "create_topics",
        "min_producers",
        "max_producers",
        "producer_expiry",
    ])?;
    let brokers = fields.require("brokers", "unset:9092", brokers)?;
    let (mut properties, password_file) =
        fields.read("properties", properties)?.unwrap_or_default();
    let command = fields.read("token_command", command)?;
    let iam = fields.read("aws_iam", super::aws::aws_iam)?;
    let tokens = kafka_token::tokens(field, command, iam, &mut properties)?;
    let create_topics = fields.read("create_topics", create_topics)?;
    let max_producers = fields.read_or("max_producers", "8", |it| {
        it.count()
            .ok()
            .filter(|count| *count <= 64)
            .ok_or_else(|| it.invalid("must be an integer from 1 to 64"))
    })?;
    let min_producers = fields.read_or("min_producers", "1", |value| {
        let count = value.count()?;
        if count > max_producers {
            let must = format!("must not exceed `max_producers`, which is {max_producers}");
            return Err(value.invalid(&must));
        }
        Ok(count)
    })?;
    let producer_expiry =
        fields.read("producer_expiry", |it| it.duration(Duration::from_millis(1)))?;
    Ok(KafkaConfig {
        brokers,
        properties,
        password_file,
        tokens,
        create_topics,
        min_producers,
        max_producers,
        producer_expiry,
    })
}

/// A list, or one text with commas, as environment variables have it.
fn brokers(field: &Field<'_>) -> Result<Vec<String>, ConfigError> {
    let has_port = |broker: &str| match broker.rsplit_once(':') {
        Some((host, port)) => !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0),
        None => false,
    };
    let mut brokers = Vec::new();
    for item in field.one_or_more() {
        for broker in item.text()?.split(',').map(str::trim).filter(|it| !it.is_empty()) {
            if !has_port(broker) {
                return Err(ConfigError::invalid(
                    item.location,
                    format!("`{}` must be `host:port`, not `{broker}`", field.path),
                ));
            }
            brokers.push(broker.to_owned());
        }
    }
    if brokers.is_empty() {
        return Err(field.invalid("must name a broker, as in `localhost:9092`"));
    }
    Ok(brokers)
}

fn properties(
    field: &Field<'_>,
) -> Result<(BTreeMap<String, Secret>, Option<PathBuf>), ConfigError> {
    let mut properties = BTreeMap::new();
    let mut password_file = None;
    for (name, property) in field.named()? {
        if let Some(reason) = refused(name) {
            let message = format!("`{name}` cannot be set: {reason}");
            field.record(ConfigError::invalid(property.key_location, message))?;
            continue;
        }
        // librdkafka removes this prefix from a name that it does not know. Releases before 0.3.0 accepted such names.
        if let Some(reason) = name.strip_prefix("topic.").and_then(refused) {
            warn!(fix = "remove the property", "ignoring the Kafka property `{name}`: {reason}");
            continue;
        }
        let value = match name {
            "sasl.password" => {
                let (password, file) = secret_and_file(property)?;
                password_file = file;
                password
            }
            name if is_secret(name) => property.secret()?,
            _ => Secret::new(property.text()?),
        };
        if matches!(name, "sasl.mechanism" | "sasl.mechanisms") {
            mechanism(value.expose()).or_else(|must| field.record(property.invalid(&must)))?;
        }
        properties.insert(name.to_owned(), value);
    }
    // librdkafka would take GSSAPI if no mechanism is given.
    let has_mechanism = properties.keys().any(|name| name.starts_with("sasl.mechanism"));
    let protocol = properties.get("security.protocol").map_or("", Secret::expose);
    if protocol.to_ascii_lowercase().starts_with("sasl_") && !has_mechanism {
        return Err(field.invalid("needs `sasl.mechanism` when `security.protocol` uses SASL"));
    }
    Ok((properties, password_file))
}

/// Whether librdkafka's property `name` may hold a secret, and not only the path of one.
fn is_secret(name: &str) -> bool {
    ["password", "secret", ".pem"].iter().any(|part| name.contains(part))
}

/// Why the user may not set librdkafka's property `name`; `None` if they may.
///
/// Names are those of librdkafka's CONFIGURATION.md, with their aliases.
fn refused(name: &str) -> Option<&'static str> {
    const INTERNAL: &str = "it is reserved for internal use";
    Some(match name {
        "bootstrap.servers" | "metadata.broker.list" => "set the sink's `brokers` instead",
        "acks" | "request.required.acks" => "all in-sync replicas must acknowledge an event",
        "enable.idempotence"
        | "enable.gapless.guarantee"
        | "max.in.flight"
        | "max.in.flight.requests.per.connection"
        | "queuing.strategy" => "event ordering depends on it",
        "retries"
        | "message.send.max.retries"
        | "message.timeout.ms"
        | "delivery.timeout.ms"
        | "topic.metadata.propagation.max.ms" => {
            "the relay retries each event until it is acknowledged"
        }
        "request.timeout.ms" => "it is derived from `socket.timeout.ms`",
        "message.max.bytes" => "it is derived from `source.postgres.max_event_size`",
        "queue.buffering.max.messages" | "queue.buffering.max.kbytes" => {
            "it is derived from `source.postgres.window`"
        }
        "partitioner" | "sticky.partitioning.linger.ms" => {
            "the relay uses the same partitioner as the Java client"
        }
        "transactional.id" | "transaction.timeout.ms" => "transactions are not supported yet",
        "allow.auto.create.topics" => {
            "use the sink's `create_topics` or the broker setting `auto.create.topics.enable`"
        }
        "plugin.library.paths" | "interceptors" | "ssl.engine.location" | "ssl.providers" => {
            "plugins are not supported"
        }
        "default_topic_conf"
        | "delivery.report.only.error"
        | "enabled_events"
        | "log.queue"
        | "log_level"
        | "opaque"
        | "produce.offset.report"
        | "statistics.interval.ms"
        | "internal.termination.signal" => INTERNAL,
        _ if name.ends_with("_cb") || name.ends_with("_cmp") => INTERNAL,
        _ if name.starts_with("test.") => INTERNAL,
        _ if name.starts_with("sasl.kerberos.") => "GSSAPI is not supported",
        _ if kafka_token::is_refused(name) => {
            "tokens are obtained with `token_command` or OAuth client credentials"
        }
        _ => return None,
    })
}

fn mechanism(name: &str) -> Result<(), String> {
    match name {
        "GSSAPI" => Err("cannot be GSSAPI, which is not supported".to_owned()),
        "PLAIN" | "SCRAM-SHA-256" | "SCRAM-SHA-512" | "OAUTHBEARER" | "AWS_MSK_IAM" => Ok(()),
        _ => {
            Err("must be `PLAIN`, `SCRAM-SHA-256`, `SCRAM-SHA-512`, `OAUTHBEARER` or `AWS_MSK_IAM`"
                .to_owned())
        }
    }
}
