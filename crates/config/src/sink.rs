//! Parses the `sinks` section, including the settings of Kafka sinks. The other kinds of sinks have
//! their own modules.
//!
//! The methods of [`SinkConfig`] describe how the kinds differ, so that other code need not match
//! on them. The parser rejects the librdkafka properties that would break the relay's guarantees on
//! delivery and order.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use pgoutbox_primitives::log::warn;

use super::addressing::TOPIC_RULES;
use super::amazon::parse_amazon;
use super::command::parse_secret_command;
use super::create::parse_create_topics;
use super::field::Field;
use super::http_sink::{PATH_RULES, parse_http_sink};
use super::nats::{SUBJECT_RULES, parse_nats};
use super::password::parse_secret_and_path;
use super::rabbitmq::parse_rabbitmq;
use super::{
    AmazonConfig, AmazonService, AmqpUrl, CloudEventsBinding, ConfigError, CreateTopics,
    HttpSinkConfig, KafkaTokens, NameRules, NatsConfig, RabbitMqConfig, Secret, TemplateText,
    is_plain_name, kafka_token,
};

/// The relay indexes its sinks by a `u8`.
const MAX_SINKS: usize = 255;

/// The upper limit of a Kafka sink's `max_producers`.
const MAX_PRODUCERS: usize = 64;

/// The keys of a route that name its destination, for all kinds of sinks.
pub(super) const DESTINATION_KEYS: [&str; 6] =
    ["topic", "exchange", "routing_key", "subject", "path", "queue"];

type SinkParser = fn(&Field<'_>) -> Result<SinkConfig, ConfigError>;

/// The YAML key of each kind of sink, and the parser of its settings.
const SINK_KINDS: &[(&str, SinkParser)] = &[
    ("kafka", |field| parse_kafka(field).map(SinkConfig::Kafka)),
    ("rabbitmq", |field| parse_rabbitmq(field).map(SinkConfig::RabbitMq)),
    ("http", |field| parse_http_sink(field).map(Box::new).map(SinkConfig::Http)),
    ("nats", |field| parse_nats(field).map(SinkConfig::Nats)),
    ("sqs", |field| parse_amazon(field, AmazonService::Sqs).map(SinkConfig::Amazon)),
    ("sns", |field| parse_amazon(field, AmazonService::Sns).map(SinkConfig::Amazon)),
    // This sink has no settings, so any key is an error.
    ("stdout", |field| field.map_with_keys(&[]).map(|_| SinkConfig::Stdout)),
];

#[derive(Clone, Debug)]
pub enum SinkConfig {
    Kafka(KafkaConfig),
    RabbitMq(RabbitMqConfig),
    Http(Box<HttpSinkConfig>),
    Nats(NatsConfig),
    /// An `sqs` or `sns` sink.
    Amazon(AmazonConfig),
    Stdout,
    /// This sink discards its events. Only benchmarks and tests can configure it, with the feature
    /// `internals`. It also stands for an invalid sink while an inspection continues.
    Null,
}

#[derive(Clone, Debug)]
pub struct KafkaConfig {
    /// The bootstrap servers, each as `host:port`. There is at least one.
    pub brokers: Vec<String>,
    /// The librdkafka properties by name. None of them overrides a property that the relay's
    /// guarantees depend on.
    pub properties: BTreeMap<String, Secret>,
    /// The file that `sasl.password` refers to, if any. The sink reads it again, so that the
    /// password can be rotated.
    pub password_file: Option<PathBuf>,
    /// The source of the tokens, if the sink authenticates with SASL OAUTHBEARER.
    pub tokens: Option<KafkaTokens>,
    /// How missing topics are created. With `None`, the relay creates none.
    pub create_topics: Option<CreateTopics>,
    /// The initial size and lower limit of the producer pool, at most `max_producers`.
    pub min_producers: usize,
    pub max_producers: usize,
    /// Whether a producer sends the batches of several partitions in one request. If not,
    /// librdkafka runs as if it were not patched.
    pub merge_requests: bool,
    /// Whether a session reads the ends of the partitions, and leaves out the events that an
    /// earlier one has already written.
    pub prevent_duplicates: bool,
    /// How long the brokers remember an idle idempotent producer (`producer.id.expiration.ms`), as
    /// the user states it. If a broker reports a shorter time, the sink uses the broker's.
    pub producer_expiry: Option<Duration>,
}

#[cfg(any(test, feature = "internals"))]
impl KafkaConfig {
    /// Returns the settings of a sink that sets only `brokers`, for tests.
    pub fn new(brokers: Vec<String>) -> Self {
        Self {
            brokers,
            properties: BTreeMap::new(),
            password_file: None,
            tokens: None,
            create_topics: None,
            min_producers: 1,
            max_producers: 8,
            merge_requests: true,
            prevent_duplicates: true,
            producer_expiry: None,
        }
    }
}

impl SinkConfig {
    /// Returns the value of the OpenTelemetry attribute `messaging.system`.
    pub fn messaging_system(&self) -> &'static str {
        match self {
            Self::Kafka(_) => "kafka",
            Self::RabbitMq(_) => "rabbitmq",
            Self::Http(_) => "http",
            Self::Nats(_) => "nats",
            Self::Amazon(amazon) => match amazon.service {
                AmazonService::Sqs => "aws_sqs",
                AmazonService::Sns => "aws.sns",
            },
            Self::Stdout | Self::Null => "stdout",
        }
    }

    /// Returns the rules for the sink's destination names, or `None` for RabbitMQ.
    pub fn name_rules(&self) -> Option<&'static NameRules> {
        match self {
            Self::Kafka(_) | Self::Stdout | Self::Null => Some(&TOPIC_RULES),
            Self::RabbitMq(_) => None,
            Self::Http(_) => Some(&PATH_RULES),
            Self::Nats(_) => Some(&SUBJECT_RULES),
            Self::Amazon(amazon) => Some(amazon.service.name_rules()),
        }
    }

    /// Returns the sink's term for a destination, such as `topic` or `exchange`.
    pub fn destination_word(&self) -> &'static str {
        self.name_rules().map_or("exchange", |rules| rules.word)
    }

    /// Returns how the sink's protocol carries CloudEvents attributes in headers.
    pub(super) fn cloudevents_binding(&self) -> CloudEventsBinding {
        let kafka = CloudEventsBinding::KAFKA;
        let http = CloudEventsBinding { prefix: "ce-", is_percent_encoded: true, ..kafka };
        match self {
            Self::Kafka(_) | Self::Stdout | Self::Null => kafka,
            // The AMQP binding prefers this prefix to `cloudEvents:`, which JMS clients cannot
            // read.
            Self::RabbitMq(_) => CloudEventsBinding { prefix: "cloudEvents_", ..kafka },
            Self::Http(_) => http,
            Self::Nats(_) => CloudEventsBinding { content_type: "ce-datacontenttype", ..http },
            // CloudEvents has no binding for SQS or SNS. Kafka's header names are valid attribute
            // names.
            Self::Amazon(_) => kafka,
        }
    }

    /// Whether the order at a destination depends on the message key, as in a Kafka topic or a FIFO
    /// queue or topic. `name` is the template of the destination's name. If it has a placeholder, a
    /// queue or topic of SQS or SNS is assumed to be FIFO.
    pub fn orders_by_message_key(&self, name: &TemplateText) -> bool {
        match self {
            Self::Kafka(_) => true,
            Self::Amazon(_) => name.literal().is_none_or(|name| AmazonConfig::is_fifo(&name)),
            Self::RabbitMq(_) | Self::Http(_) | Self::Nats(_) | Self::Stdout | Self::Null => false,
        }
    }

    /// Whether a route may set this header.
    pub(super) fn allows_header(&self, name: &str) -> bool {
        match self {
            Self::Http(_) => HttpSinkConfig::event_header(name).is_some(),
            Self::Nats(_) => NatsConfig::allows_header(name),
            Self::Amazon(_) => AmazonConfig::allows_header(name),
            Self::Kafka(_) | Self::RabbitMq(_) | Self::Stdout | Self::Null => true,
        }
    }

    /// Whether the receiver may discard a message that it already has.
    #[cfg(feature = "cassandra")]
    pub(super) fn deduplicates(&self) -> bool {
        match self {
            Self::Http(_) | Self::Nats(_) | Self::Amazon(_) => true,
            Self::Kafka(_) | Self::RabbitMq(_) | Self::Stdout | Self::Null => false,
        }
    }

    /// The addresses of the servers that the sink connects to, without credentials. Their hashes
    /// are stored, so their format must never change.
    pub fn server_addresses(&self) -> BTreeSet<String> {
        match self {
            Self::Kafka(kafka) => kafka.brokers.iter().cloned().collect(),
            Self::RabbitMq(rabbitmq) => {
                let address = |url: &AmqpUrl| format!("{}:{}/{}", url.host, url.port, url.vhost);
                rabbitmq.servers.iter().map(address).collect()
            }
            Self::Http(http) => BTreeSet::from([http.endpoint.address.clone()]),
            Self::Nats(nats) => nats.servers.iter().cloned().collect(),
            Self::Amazon(amazon) => BTreeSet::from([amazon.address()]),
            Self::Stdout | Self::Null => BTreeSet::new(),
        }
    }

    /// Whether both sinks connect to the same servers. The caller uses this to decide whether two
    /// sinks have failed for the same reason.
    ///
    /// With `with_client_settings`, Kafka sinks must also have the same librdkafka properties. That
    /// is for a failure that comes from the client library instead of a broker, and so may be
    /// caused by those properties.
    pub fn has_same_servers(&self, other: &Self, with_client_settings: bool) -> bool {
        match self {
            Self::Kafka(a) => {
                let Self::Kafka(b) = other else { return false };
                a.brokers == b.brokers && (!with_client_settings || a.properties == b.properties)
            }
            Self::RabbitMq(a) => {
                let Self::RabbitMq(b) = other else { return false };
                let [own_servers, other_servers] = [a, b].map(|config| {
                    config
                        .servers
                        .iter()
                        .map(|url| (&url.host, url.port, &url.vhost, &url.username))
                });
                own_servers.eq(other_servers)
            }
            Self::Stdout | Self::Null => false,
            _ => {
                self.messaging_system() == other.messaging_system()
                    && self.server_addresses() == other.server_addresses()
            }
        }
    }

    /// Whether the relay may delay this sink's events to form larger batches. That helps only
    /// Kafka, whose cost depends on the number of requests. An explicit `linger.ms`, or its
    /// alias, turns it off.
    pub fn batches_adaptively(&self) -> bool {
        let Self::Kafka(KafkaConfig { properties, .. }) = self else { return false };
        ["linger.ms", "queue.buffering.max.ms"].iter().all(|name| !properties.contains_key(*name))
    }

    /// Whether the sink requires a persistent slot. With a temporary one, the events that are
    /// written while the relay is down would never be delivered.
    fn needs_slot(&self) -> bool {
        !matches!(self, Self::Stdout | Self::Null)
    }

    /// Returns the certificate and key files that the sink's client reads only once, so that a
    /// change needs a reload. RabbitMQ and NATS read theirs again for each connection.
    pub(super) fn files_to_watch(&self) -> Vec<PathBuf> {
        match self {
            // librdkafka's file properties are named like `ssl.ca.location` and `ssl.key.location`.
            Self::Kafka(kafka) => {
                let files = kafka.properties.iter().filter(|(name, _)| name.ends_with(".location"));
                files.map(|(_, path)| PathBuf::from(path.expose())).collect()
            }
            Self::Http(http) => {
                let tls = http.endpoint.tls.clone();
                let mut files = Vec::new();
                if let Some((cert_file, key_file)) = tls.identity {
                    files.extend([cert_file, key_file]);
                }
                files.extend(tls.ca_file);
                files
            }
            Self::RabbitMq(_) | Self::Nats(_) | Self::Amazon(_) | Self::Stdout | Self::Null => {
                Vec::new()
            }
        }
    }
}

/// A sink's name and settings. The settings are `None` if they are invalid and an inspection has
/// continued.
pub(super) type DeclaredSink = (String, Option<SinkConfig>);

/// Parses all sinks in file order. `has_durable_position` is false for a PostgreSQL source without
/// `slot`.
pub(super) fn parse_sinks(
    field: &Field<'_>,
    has_durable_position: bool,
) -> Result<Vec<DeclaredSink>, ConfigError> {
    let mut sinks = Vec::new();
    for (name, settings) in field.map_entries()? {
        let reject =
            |message| field.fail_or_record(ConfigError::invalid(settings.key_location, message));
        if !is_plain_name(name) {
            reject(format!(
                "invalid sink name `{name}`: use only letters, digits, `_`, `-` and `.`"
            ))?;
        }
        let sink = settings.read_or_record_error(parse_sink)?;
        if sink.as_ref().is_some_and(SinkConfig::needs_slot) && !has_durable_position {
            reject(format!(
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

/// Parses one sink, which is a map whose only key is the kind of sink.
fn parse_sink(field: &Field<'_>) -> Result<SinkConfig, ConfigError> {
    // The sink that discards its events is not among the kinds, so that no error suggests it.
    #[cfg(feature = "internals")]
    if let [("null", settings)] = *field.map_entries()? {
        return settings.map_with_keys(&[]).map(|_| SinkConfig::Null);
    }

    let kinds: Vec<&str> = SINK_KINDS.iter().map(|(kind, _)| *kind).collect();
    field.map_with_keys(&kinds)?;
    let [(kind, settings)] = *field.map_entries()? else {
        return Err(
            field.invalid(&format!("must have exactly one of the keys `{}`", kinds.join("`, `")))
        );
    };
    match SINK_KINDS.iter().find(|(known, _)| *known == kind) {
        Some((_, parse_settings)) => parse_settings(settings),
        None => Err(field.invalid("has an unknown type")),
    }
}

fn parse_kafka(field: &Field<'_>) -> Result<KafkaConfig, ConfigError> {
    let fields = field.map_with_keys(&[
        "brokers",
        "properties",
        "token_command",
        "aws_iam",
        "create_topics",
        "min_producers",
        "max_producers",
        "merge_requests",
        "prevent_duplicates",
        "producer_expiry",
    ])?;
    let brokers = fields.require("brokers", "unset:9092", parse_brokers)?;
    let (mut properties, password_file) =
        fields.read("properties", parse_properties)?.unwrap_or_default();
    let command = fields.read("token_command", parse_secret_command)?;
    let iam = fields.read("aws_iam", super::aws::parse_aws_iam)?;
    // This also removes the OAuth settings from `properties`, because the relay obtains the tokens
    // instead of librdkafka.
    let tokens = kafka_token::extract_token_settings(field, command, iam, &mut properties)?;
    let create_topics = fields.read("create_topics", parse_create_topics)?;

    let max_producers =
        fields.read_or("max_producers", "8", |value| match value.positive_integer() {
            Ok(count) if count <= MAX_PRODUCERS => Ok(count),
            _ => Err(value.invalid("must be an integer from 1 to 64")),
        })?;
    let min_producers = fields.read_or("min_producers", "1", |value| {
        let count = value.positive_integer()?;
        if count > max_producers {
            let requirement = format!("must not exceed `max_producers`, which is {max_producers}");
            return Err(value.invalid(&requirement));
        }
        Ok(count)
    })?;
    let merge_requests = fields.read_or("merge_requests", "true", |value| {
        value.choice(&[("true", true), ("false", false)])
    })?;
    let prevent_duplicates = fields.read_or("prevent_duplicates", "true", |value| {
        value.choice(&[("true", true), ("false", false)])
    })?;
    let producer_expiry = fields
        .read("producer_expiry", |value| value.duration_at_least(Duration::from_millis(1)))?;
    Ok(KafkaConfig {
        brokers,
        properties,
        password_file,
        tokens,
        create_topics,
        min_producers,
        max_producers,
        merge_requests,
        prevent_duplicates,
        producer_expiry,
    })
}

/// Parses the brokers from a list or from a comma-separated string, which suits an environment
/// variable.
fn parse_brokers(field: &Field<'_>) -> Result<Vec<String>, ConfigError> {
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

/// Parses the librdkafka properties. Returns them by name, with the file that `sasl.password`
/// refers to, if any.
fn parse_properties(
    field: &Field<'_>,
) -> Result<(BTreeMap<String, Secret>, Option<PathBuf>), ConfigError> {
    let mut properties = BTreeMap::new();
    let mut password_file = None;
    for (name, property) in field.map_entries()? {
        if let Some(reason) = forbidden_reason(name) {
            let message = format!("`{name}` cannot be set: {reason}");
            field.fail_or_record(ConfigError::invalid(property.key_location, message))?;
            continue;
        }
        // librdkafka strips `topic.` from a name that it does not know, which would bypass the
        // check above. Such a name is therefore never passed on.
        if let Some(reason) = name.strip_prefix("topic.").and_then(forbidden_reason) {
            warn!(fix = "remove the property", "ignoring the Kafka property `{name}`: {reason}");
            continue;
        }

        let value = match name {
            "sasl.password" => {
                let (password, file) = parse_secret_and_path(property)?;
                password_file = file;
                password
            }
            name if is_secret(name) => property.secret()?,
            _ => Secret::new(property.text()?),
        };
        if matches!(name, "sasl.mechanism" | "sasl.mechanisms")
            && let Err(requirement) = validate_sasl_mechanism(value.expose())
        {
            field.fail_or_record(property.invalid(&requirement))?;
        }
        properties.insert(name.to_owned(), value);
    }

    // Without a mechanism, librdkafka would default to GSSAPI, which is not supported.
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

/// Returns the reason why the user may not set the librdkafka property `name`, or `None` if it is
/// allowed.
///
/// Names are those of librdkafka's CONFIGURATION.md, with their aliases.
fn forbidden_reason(name: &str) -> Option<&'static str> {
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
        "message.max.bytes" => "it is derived from the source's `max_event_size`",
        "queue.buffering.max.messages" | "queue.buffering.max.kbytes" => {
            "it is derived from the source's `window`"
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
        // These properties hold pointers to callbacks and comparison functions.
        _ if name.ends_with("_cb") || name.ends_with("_cmp") => INTERNAL,
        _ if name.starts_with("test.") => INTERNAL,
        _ if name.starts_with("sasl.kerberos.") => "GSSAPI is not supported",
        _ if kafka_token::is_unsupported_property(name) => {
            "tokens are obtained with `token_command` or OAuth client credentials"
        }
        _ => return None,
    })
}

fn validate_sasl_mechanism(name: &str) -> Result<(), String> {
    match name {
        "GSSAPI" => Err("cannot be GSSAPI, which is not supported".to_owned()),
        "PLAIN" | "SCRAM-SHA-256" | "SCRAM-SHA-512" | "OAUTHBEARER" | "AWS_MSK_IAM" => Ok(()),
        _ => {
            Err("must be `PLAIN`, `SCRAM-SHA-256`, `SCRAM-SHA-512`, `OAUTHBEARER` or `AWS_MSK_IAM`"
                .to_owned())
        }
    }
}
