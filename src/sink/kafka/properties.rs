//! librdkafka's properties: the user's, and those that the guarantees need.

use std::env;
use std::str::FromStr;
use std::time::Duration;

use rdkafka::config::{ClientConfig, RDKafkaLogLevel};

use super::identity::ClusterIdentity;
use super::pool::STATISTICS_INTERVAL;
use crate::config::KafkaConfig;
use crate::sink::Pace;

/// `batch.size` unless something asks for less: librdkafka's default.
const BATCH_SIZE: u32 = 1_000_000;

/// `socket.timeout.ms` unless it is set, in ms: how long a broker may owe an answer before its connection
/// is given up. Nothing else notices a connection that a firewall dropped without telling either end.
const SOCKET_TIMEOUT: u32 = 18_000;

/// Requests that may stand in line, each of which a broker may take `request.timeout.ms` for: it answers
/// one at a time, five are with it, and one waits for its turn.
const REQUESTS_IN_LINE: u32 = 6;

/// Azure Event Hubs requires a `request.timeout.ms` above 20 s, and recommends 30 to 60 s.
const EVENT_HUBS_REQUEST_TIMEOUT: u32 = 30_000;
const EVENT_HUBS_SOCKET_TIMEOUT: u32 = 60_000;

/// A Redpanda leader steps down if an idempotent write fails, also by exceeding `request.timeout.ms` (`rm_stm.cc`). A short timeout
/// would turn a disk stall into an election, so Redpanda gets librdkafka's default.
const REDPANDA_REQUEST_TIMEOUT_MS: u32 = 30_000;

/// librdkafka's own ceiling of `message.max.bytes`.
const MESSAGE_MAX: usize = 1_000_000_000;

/// Bytes that the client may hold beyond the window, for keys and headers made by templates.
const SLACK: usize = 1024 * 1024;

/// Properties of every client of a sink: the user's, on top of defaults of ours.
///
/// With `creates_nothing`, brokers do not create a topic because of a question about it: librdkafka says so
/// in every metadata request, whatever kind of client it is (`rdkafka_metadata.c`; brokers from 0.11 on heed
/// it).
pub(super) fn client(config: &KafkaConfig, client_id: &str, creates_nothing: bool) -> ClientConfig {
    let is_event_hubs = is_event_hubs(&config.brokers.join(","));
    let socket_timeout = if is_event_hubs { EVENT_HUBS_SOCKET_TIMEOUT } else { SOCKET_TIMEOUT };
    let mut client = ClientConfig::new();
    client
        .set("client.id", client_id)
        // The relay batches events itself, and does not delay a lone one.
        .set("linger.ms", "0")
        .set("socket.keepalive.enable", "true")
        .set("socket.timeout.ms", socket_timeout.to_string())
        // After an outage events wait for this, not for the broker.
        .set("reconnect.backoff.max.ms", "2000")
        .set("enable.metrics.push", "false")
        .set("metadata.recovery.strategy", "rebootstrap");
    // An OpenSSL that came with the program looks for root certificates where its own build has them, which
    // is nowhere. These variables it heeds, like the rest of the relay.
    if ["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().all(|name| env::var_os(name).is_none()) {
        client.set("ssl.ca.location", "probe");
    }
    for (name, value) in &config.properties {
        client.set(name, value.expose());
    }
    let debug = config.properties.contains_key("debug");
    client.set_log_level(if debug { RDKafkaLogLevel::Debug } else { RDKafkaLogLevel::Info });
    client.set("bootstrap.servers", config.brokers.join(","));
    if creates_nothing {
        client.set("allow.auto.create.topics", "false");
    }
    client
}

/// Adds to a client's properties what a producer needs to keep the guarantees.
pub(super) fn producer(
    client: &ClientConfig,
    window_bytes: usize,
    max_event_size: usize,
) -> ClientConfig {
    let most = |value: usize, limit: usize| value.clamp(1, limit).to_string();
    let int = usize::try_from(i32::MAX).unwrap_or(usize::MAX);
    let message = max_event_size.saturating_mul(2).saturating_add(SLACK);
    // An event that alone exceeds the client's queue would be refused for ever.
    let queue = window_bytes.saturating_add(message).div_ceil(1024);
    // A replica that hangs holds an acknowledgement up for `replica.lag.time.max.ms`, 30 s. The broker says
    // so by then and is asked again, while one that says nothing is gone.
    let socket_timeout = number(client, "socket.timeout.ms").unwrap_or(SOCKET_TIMEOUT);
    let request_timeout = socket_timeout / (REQUESTS_IN_LINE + 1);
    let is_event_hubs = client.get("bootstrap.servers").is_some_and(is_event_hubs);
    let least = if is_event_hubs { EVENT_HUBS_REQUEST_TIMEOUT } else { 1 };
    let mut producer = client.clone();
    producer
        .set("request.timeout.ms", request_timeout.max(least).to_string())
        // For the throttle times.
        .set("statistics.interval.ms", STATISTICS_INTERVAL.as_millis().to_string())
        .set("acks", "all")
        .set("enable.idempotence", "true")
        .set("enable.gapless.guarantee", "true")
        .set("message.timeout.ms", "0")
        // The longest that does not overflow: a failed delivery must be our decision, never the client's,
        // which fails what waits and then goes on with what comes later.
        .set("topic.metadata.propagation.max.ms", "2000000")
        .set("message.max.bytes", most(message, MESSAGE_MAX))
        // No limit: the relay's window bounds their number, while the client still counts those that it has
        // just reported.
        .set("queue.buffering.max.messages", "0")
        .set("queue.buffering.max.kbytes", most(queue, int));
    producer
}

/// Adapts a producer's properties to the cluster, if a broker has identified it.
pub(super) fn for_cluster(
    producer: &ClientConfig,
    cluster: Option<&ClusterIdentity>,
) -> ClientConfig {
    let mut adapted = producer.clone();
    if cluster.is_some_and(is_redpanda) {
        let derived: u32 = number(producer, "request.timeout.ms").unwrap_or_default();
        adapted.set("request.timeout.ms", derived.max(REDPANDA_REQUEST_TIMEOUT_MS).to_string());
    }
    adapted
}

/// Redpanda prefixes its cluster ID so that clients can recognize it.
pub(super) fn is_redpanda(cluster: &ClusterIdentity) -> bool {
    cluster.id.starts_with("redpanda.")
}

/// Adds to a producer's properties what this pace needs, with batches of at most `batch_size` bytes.
pub(super) fn paced(producer: &ClientConfig, pace: Pace, batch_size: u32) -> ClientConfig {
    let mut paced = producer.clone();
    paced.set("batch.size", batch_size.to_string());
    if pace == Pace::OneByOne {
        // There is only one per partition; waiting for more would only cost time.
        paced.set("batch.num.messages", "1").set("linger.ms", "0");
    }
    paced
}

pub(super) fn socket_timeout(client: &ClientConfig) -> Duration {
    Duration::from_millis(number(client, "socket.timeout.ms").unwrap_or(SOCKET_TIMEOUT).into())
}

/// The largest batch if no topic asks for less.
pub(super) fn batch_size(client: &ClientConfig) -> u32 {
    number(client, "batch.size").unwrap_or(BATCH_SIZE)
}

/// Whether batches are compressed.
pub(super) fn is_compressed(client: &ClientConfig) -> bool {
    let names = [
        "compression.type",
        "compression.codec",
        "topic.compression.type",
        "topic.compression.codec",
    ];
    let mut codecs = names.into_iter().filter_map(|name| client.get(name));
    codecs.any(|codec| !matches!(codec, "none" | "inherit"))
}

/// A namespace is `NAME.servicebus.windows.net`, with other suffixes in Azure's national clouds.
pub(super) fn is_event_hubs(brokers: &str) -> bool {
    brokers.to_ascii_lowercase().contains(".servicebus.")
}

pub(super) fn number<T: FromStr>(config: &ClientConfig, name: &str) -> Option<T> {
    config.get(name)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Secret, SinkConfig};
    use crate::primitives::failure::Class;
    use crate::sink::kafka::error;

    fn config(properties: &[(&str, &str)]) -> KafkaConfig {
        KafkaConfig {
            brokers: vec!["b:9092".to_owned()],
            properties: properties
                .iter()
                .map(|(name, value)| ((*name).to_owned(), Secret::new(*value)))
                .collect(),
            password_file: None,
            tokens: None,
            create_topics: None,
            min_producers: 1,
            max_producers: 8,
            producer_expiry: None,
        }
    }

    fn client(properties: &[(&str, &str)]) -> ClientConfig {
        super::client(&config(properties), "c", false)
    }

    fn refusal(properties: &[(&str, &str)]) -> String {
        let refused = producer(&client(properties), 1, 1).create_native_config();
        let failure = error::creation(&refused.err().expect("must be refused"));
        assert_eq!(failure.class(), Class::Configuration);
        failure.to_string()
    }

    #[test]
    fn what_the_producer_depends_on_cannot_be_configured() {
        let client = client(&[]);
        let producer = producer(&client, 1, 1);
        let mut names: Vec<&str> = producer.config_map().into_keys().collect();
        names.retain(|name| client.get(name) != producer.get(name));
        assert!(names.contains(&"enable.idempotence"));
        names.push("bootstrap.servers");
        let parse = |name: &str| {
            let source = "source: {postgres: {url: postgres://localhost/shop, slot: orders}}";
            let kafka = format!("{{brokers: h:1, properties: {{{name}: 1}}}}");
            let file = format!("{source}\nsinks: {{events: {{kafka: {kafka}}}}}\n");
            Config::parse(&file, None, &|_| None)
        };
        for name in names {
            let error = parse(name).unwrap_err().to_string();
            assert!(error.contains(&format!("`{name}` cannot be set")), "{error}");
            let (_, sink) = parse(&format!("topic.{name}")).unwrap().sinks.remove(0);
            assert!(matches!(sink, SinkConfig::Kafka(it) if it.properties.is_empty()), "{name}");
        }
    }

    #[test]
    fn unknown_properties_and_bad_values_are_named() {
        assert!(refusal(&[("compresion.type", "lz4")]).contains("compresion.type"));
        assert!(refusal(&[("linger.ms", "soon")]).contains("linger.ms"));
    }

    #[test]
    fn a_broker_that_is_slow_answers_before_its_connection_is_given_up() {
        let timeouts = |properties: &[(&str, &str)]| {
            let producer = producer(&client(properties), 1, 1).create_native_config().unwrap();
            ["socket.timeout.ms", "request.timeout.ms"]
                .map(|name| producer.get(name).unwrap().parse::<u32>().unwrap())
        };
        for (properties, least, most) in
            [(&[][..], 10_000, 20_000), (&[("socket.timeout.ms", "60000")][..], 60_000, 60_000)]
        {
            let [socket, request] = timeouts(properties);
            assert!((least..=most).contains(&socket), "{socket}");
            assert!(REQUESTS_IN_LINE * request < socket, "{request} of {socket}");
        }
    }

    #[test]
    fn event_hubs_gets_the_timeouts_that_it_requires() {
        let brokers = vec!["shop.servicebus.windows.net:9093".to_owned()];
        let client = super::client(&KafkaConfig { brokers, ..config(&[]) }, "c", false);
        let producer = producer(&client, 1, 1);
        let timeouts = ["request.timeout.ms", "socket.timeout.ms"].map(|name| producer.get(name));
        assert_eq!(timeouts, [Some("30000"), Some("60000")]);
    }

    #[test]
    fn only_redpanda_gets_a_longer_request_timeout_and_keeps_the_socket_timeout() {
        let producer = producer(&client(&[]), 1, 1);
        for (id, expected) in [("redpanda.7f3a", "30000"), ("MkU3OEVBNTcwNTJENDM2Qk", "2571")] {
            let cluster = ClusterIdentity::new(id.to_owned(), "b:9092");
            let adapted = for_cluster(&producer, Some(&cluster));
            assert_eq!(adapted.get("request.timeout.ms"), Some(expected));
            assert_eq!(adapted.get("socket.timeout.ms"), Some("18000"));
        }
    }

    #[test]
    fn usual_properties_pass() {
        let usual = [
            ("compression.type", "zstd"),
            ("linger.ms", "20"),
            ("security.protocol", "sasl_ssl"),
            ("sasl.mechanism", "SCRAM-SHA-512"),
            ("sasl.username", "app"),
            ("sasl.password", "secret"),
        ];
        assert!(producer(&client(&usual), 1, 1).create_native_config().is_ok());
    }
}
