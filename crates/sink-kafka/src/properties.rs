//! Builds the librdkafka configuration of a Kafka sink's clients.
//!
//! [`client`] applies the user's properties on top of the relay's defaults. [`producer`] adds the
//! properties that the delivery guarantees depend on, which the user cannot override. Whenever
//! producers are created, [`for_cluster`] and [`with_batching`] adapt the result.

use std::env;
use std::str::FromStr;
use std::time::Duration;

use pgoutbox_config::KafkaConfig;
use pgoutbox_sink::ClusterIdentity;
use pgoutbox_sink::Pace;
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};

use super::pool::STATISTICS_INTERVAL;

/// librdkafka's default for `batch.size`.
const DEFAULT_BATCH_BYTES: u32 = 1_000_000;

/// The default for `socket.timeout.ms`, which is how long the client waits for a response before it
/// closes the connection. Nothing else detects a connection that a firewall has silently dropped.
const DEFAULT_SOCKET_TIMEOUT_MS: u32 = 18_000;

/// The default for `connections.max.idle.ms`. A load balancer or NAT gateway silently forgets an
/// idle connection, Azure's after four minutes, and the next request then waits for the socket
/// timeout. TCP keepalives do not prevent that, because Linux by default sends the first after two
/// hours.
///
/// librdkafka reports no error when it closes such a connection, and a producer keeps its ID and
/// sequence numbers.
const DEFAULT_MAX_IDLE_MS: u32 = 180_000;

/// How many requests can be pending on a connection: five in flight, and one waiting in the client.
/// A broker answers them one at a time, and may take `request.timeout.ms` for each.
pub(super) const MAX_PENDING_REQUESTS: u32 = 6;

/// Azure Event Hubs requires a `request.timeout.ms` above 20 s, and recommends 30 to 60 s.
const EVENT_HUBS_REQUEST_TIMEOUT_MS: u32 = 30_000;
const EVENT_HUBS_SOCKET_TIMEOUT_MS: u32 = 60_000;

/// A Redpanda leader steps down if an idempotent write fails, and exceeding `request.timeout.ms`
/// counts as a failure (see Redpanda's `rm_stm.cc`). The relay's usual short timeout would turn a
/// disk stall into an election, so Redpanda gets librdkafka's default.
const REDPANDA_REQUEST_TIMEOUT_MS: u32 = 30_000;

/// The highest `message.max.bytes` that librdkafka accepts.
const MESSAGE_BYTES_CEILING: usize = 1_000_000_000;

/// The room that the client's size limits leave for the keys and headers that templates add to an
/// event.
const TEMPLATE_MARGIN_BYTES: usize = 1024 * 1024;

/// Returns the properties that all clients of a sink share: the relay's defaults, overridden by the
/// user's properties.
///
/// With `disable_auto_creation`, a metadata request does not make the brokers create a missing
/// topic. This uses `allow.auto.create.topics`, which librdkafka applies to every kind of client,
/// not only to consumers (`rdkafka_metadata.c`). Brokers honor it from version 0.11.
pub(super) fn client(
    config: &KafkaConfig,
    client_id: &str,
    disable_auto_creation: bool,
) -> ClientConfig {
    let is_event_hubs = is_event_hubs(&config.brokers.join(","));
    let socket_timeout =
        if is_event_hubs { EVENT_HUBS_SOCKET_TIMEOUT_MS } else { DEFAULT_SOCKET_TIMEOUT_MS };
    let mut client = ClientConfig::new();
    client
        .set("client.id", client_id)
        // The relay collects events into batches before it hands them to the client, so waiting
        // here would only add latency.
        .set("linger.ms", "0")
        .set("socket.keepalive.enable", "true")
        .set("socket.timeout.ms", socket_timeout.to_string())
        .set("connections.max.idle.ms", DEFAULT_MAX_IDLE_MS.to_string())
        // Keep this short, because it delays the events after a broker has come back.
        .set("reconnect.backoff.max.ms", "2000")
        .set("enable.metrics.push", "false")
        // If none of the known brokers is reachable, start over from the bootstrap servers.
        .set("metadata.recovery.strategy", "rebootstrap");

    // A bundled OpenSSL looks for root certificates in a directory that was fixed at build time and
    // does not exist here, so let librdkafka probe the usual locations. Skip that if one of
    // these variables names the certificates, because OpenSSL then uses those, as the
    // relay's other TLS connections do.
    if ["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().all(|name| env::var_os(name).is_none()) {
        client.set("ssl.ca.location", "probe");
    }

    for (name, value) in &config.properties {
        client.set(name, value.expose());
    }
    let debug = config.properties.contains_key("debug");
    client.set_log_level(if debug { RDKafkaLogLevel::Debug } else { RDKafkaLogLevel::Info });
    client.set("bootstrap.servers", config.brokers.join(","));
    if disable_auto_creation {
        client.set("allow.auto.create.topics", "false");
    }
    client
}

/// Returns the `client` properties plus those that a producer needs to keep the delivery
/// guarantees.
pub(super) fn producer(
    client: &ClientConfig,
    window_bytes: usize,
    max_event_size: usize,
) -> ClientConfig {
    let capped = |value: usize, limit: usize| value.clamp(1, limit).to_string();
    let max_int_property = usize::try_from(i32::MAX).unwrap_or(usize::MAX);
    // A message can be larger than its event, because a route may re-encode the payload, and adds a
    // key and headers.
    let max_message_bytes = max_event_size.saturating_mul(2).saturating_add(TEMPLATE_MARGIN_BYTES);
    // The queue holds the window plus one message. An event that alone exceeded the queue could
    // never be sent.
    let queue_kib = window_bytes.saturating_add(max_message_bytes).div_ceil(1024);

    // A socket timeout should mean that the broker is unavailable. But a hanging replica can make a
    // live leader wait for 30 s (`replica.lag.time.max.ms`), which exceeds the default socket
    // timeout. The request timeout makes the leader answer with a retriable error instead. It is
    // short enough for all pending requests, plus one, to time out in turn before the socket does.
    let socket_timeout = number(client, "socket.timeout.ms").unwrap_or(DEFAULT_SOCKET_TIMEOUT_MS);
    let request_timeout = socket_timeout / (MAX_PENDING_REQUESTS + 1);
    let is_event_hubs = client.get("bootstrap.servers").is_some_and(is_event_hubs);
    let min_request_timeout = if is_event_hubs { EVENT_HUBS_REQUEST_TIMEOUT_MS } else { 1 };

    let mut producer = client.clone();
    producer
        .set("request.timeout.ms", request_timeout.max(min_request_timeout).to_string())
        // The statistics carry the brokers' throttle times.
        .set("statistics.interval.ms", STATISTICS_INTERVAL.as_millis().to_string())
        .set("acks", "all")
        .set("enable.idempotence", "true")
        // Stop the producer if a batch fails permanently, instead of letting later events overtake
        // it.
        .set("enable.gapless.guarantee", "true")
        // 0 lets the client retry forever, so that only the relay decides when to give up on an
        // event.
        .set("message.timeout.ms", "0")
        // When a topic has been missing for this long, the client fails its queued events but
        // continues with later ones, which would break their order. So use about the
        // longest time that does not overflow in librdkafka, and leave it to the relay to give up.
        .set("topic.metadata.propagation.max.ms", "2000000")
        .set("message.max.bytes", capped(max_message_bytes, MESSAGE_BYTES_CEILING))
        // 0 disables the limit, because the relay's window already bounds the number of events. A
        // limit could even refuse an event for which the window has room, because the client
        // briefly keeps counting the events that it has reported as delivered.
        .set("queue.buffering.max.messages", "0")
        .set("queue.buffering.max.kbytes", capped(queue_kib, max_int_property));
    producer
}

/// Adapts a producer's properties to the cluster, if a broker has identified it.
pub(super) fn for_cluster(
    producer: &ClientConfig,
    cluster: Option<&ClusterIdentity>,
) -> ClientConfig {
    let mut adapted = producer.clone();
    if cluster.is_some_and(is_redpanda) {
        let current_timeout: u32 = number(producer, "request.timeout.ms").unwrap_or_default();
        adapted.set(
            "request.timeout.ms",
            current_timeout.max(REDPANDA_REQUEST_TIMEOUT_MS).to_string(),
        );
    }
    adapted
}

/// Redpanda prefixes its cluster ID so that clients can recognize it.
pub(super) fn is_redpanda(cluster: &ClusterIdentity) -> bool {
    cluster.id.starts_with("redpanda.")
}

/// Returns the `producer` properties with batches of at most `batch_size` bytes. With
/// `Pace::OneByOne`, a batch holds a single event, so that a rejection identifies that event.
pub(super) fn with_batching(producer: &ClientConfig, pace: Pace, batch_size: u32) -> ClientConfig {
    let mut adapted = producer.clone();
    adapted.set("batch.size", batch_size.to_string());
    if pace == Pace::OneByOne {
        // Only one event per partition is in flight, so lingering for more would only cost time.
        adapted.set("batch.num.messages", "1").set("linger.ms", "0");
    }
    adapted
}

pub(super) fn socket_timeout(client: &ClientConfig) -> Duration {
    Duration::from_millis(
        number(client, "socket.timeout.ms").unwrap_or(DEFAULT_SOCKET_TIMEOUT_MS).into(),
    )
}

/// Returns the configured or default `batch.size` in bytes. The sink uses less if a topic has a
/// lower limit.
pub(super) fn batch_size(client: &ClientConfig) -> u32 {
    number(client, "batch.size").unwrap_or(DEFAULT_BATCH_BYTES)
}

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

/// Whether the bootstrap servers name an Azure Event Hubs namespace. Its host is
/// `NAME.servicebus.windows.net`, with other suffixes in Azure's national clouds.
pub(super) fn is_event_hubs(brokers: &str) -> bool {
    brokers.to_ascii_lowercase().contains(".servicebus.")
}

/// Parses a numeric property. Returns `None` if it is unset or invalid.
pub(super) fn number<T: FromStr>(config: &ClientConfig, name: &str) -> Option<T> {
    config.get(name)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::{Config, Secret, SinkConfig};
    use pgoutbox_primitives::failure::FailureClass;

    use super::*;
    use crate::error;

    /// A window or event size for tests that do not depend on it.
    const ANY_BYTES: usize = 1;

    fn config(properties: &[(&str, &str)]) -> KafkaConfig {
        KafkaConfig {
            properties: properties
                .iter()
                .map(|(name, value)| ((*name).to_owned(), Secret::new(*value)))
                .collect(),
            ..KafkaConfig::new(vec!["b:9092".to_owned()])
        }
    }

    fn client(properties: &[(&str, &str)]) -> ClientConfig {
        let disable_auto_creation = false;
        super::client(&config(properties), "c", disable_auto_creation)
    }

    /// Returns the message of the configuration error that these properties cause.
    fn configuration_error(properties: &[(&str, &str)]) -> String {
        let refused = producer(&client(properties), ANY_BYTES, ANY_BYTES).create_native_config();
        let failure = error::client_creation_failed(&refused.err().expect("must be refused"));
        assert_eq!(failure.class(), FailureClass::Configuration);
        failure.to_string()
    }

    #[test]
    fn users_cannot_override_the_properties_that_the_guarantees_need() {
        // Collect the names of the properties that `producer` adds.
        let client = client(&[]);
        let producer = producer(&client, ANY_BYTES, ANY_BYTES);
        let mut names: Vec<&str> = producer.config_map().into_keys().collect();
        names.retain(|name| client.get(name) != producer.get(name));
        assert!(names.contains(&"enable.idempotence"));
        // This one is forbidden too, because it comes from the sink's `brokers` setting.
        names.push("bootstrap.servers");

        let parse_config_with = |name: &str| {
            let source = "source: {postgres: {url: postgres://localhost/shop, slot: orders}}";
            let kafka = format!("{{brokers: h:1, properties: {{{name}: 1}}}}");
            let file = format!("{source}\nsinks: {{events: {{kafka: {kafka}}}}}\n");
            // The text refers to no files or environment variables, so it needs neither a path nor
            // an environment.
            Config::parse(&file, None, &|_| None)
        };
        for name in names {
            let error = parse_config_with(name).unwrap_err().to_string();
            assert!(error.contains(&format!("`{name}` cannot be set")), "{error}");

            // librdkafka also accepts a `topic.` prefix. The parser drops such a property, so it
            // cannot bypass the check.
            let (_, sink) = parse_config_with(&format!("topic.{name}")).unwrap().sinks.remove(0);
            assert!(matches!(sink, SinkConfig::Kafka(it) if it.properties.is_empty()), "{name}");
        }
    }

    #[test]
    fn unknown_properties_and_bad_values_are_named() {
        assert!(configuration_error(&[("compresion.type", "lz4")]).contains("compresion.type"));
        assert!(configuration_error(&[("linger.ms", "soon")]).contains("linger.ms"));
    }

    #[test]
    fn all_pending_requests_time_out_before_the_socket_does() {
        let timeouts = |properties: &[(&str, &str)]| {
            let producer =
                producer(&client(properties), ANY_BYTES, ANY_BYTES).create_native_config().unwrap();
            ["socket.timeout.ms", "request.timeout.ms"]
                .map(|name| producer.get(name).unwrap().parse::<u32>().unwrap())
        };
        // The default socket timeout must be between 10 and 20 s, and a configured one must be used
        // as it is.
        for (properties, min_socket_ms, max_socket_ms) in
            [(&[][..], 10_000, 20_000), (&[("socket.timeout.ms", "60000")][..], 60_000, 60_000)]
        {
            let [socket, request] = timeouts(properties);
            assert!((min_socket_ms..=max_socket_ms).contains(&socket), "{socket}");
            assert!(MAX_PENDING_REQUESTS * request < socket, "{request} of {socket}");
        }
    }

    #[test]
    fn idle_connections_close_within_four_minutes_unless_the_user_decides() {
        let name = "connections.max.idle.ms";
        let default = producer(&client(&[]), ANY_BYTES, ANY_BYTES);
        let max_idle_ms: u32 = number(&default, name).unwrap();
        assert!((1..240_000).contains(&max_idle_ms), "{max_idle_ms}");
        assert_eq!(client(&[(name, "0")]).get(name), Some("0"));
    }

    #[test]
    fn event_hubs_gets_the_timeouts_that_it_requires() {
        let brokers = vec!["shop.servicebus.windows.net:9093".to_owned()];
        let disable_auto_creation = false;
        let client =
            super::client(&KafkaConfig { brokers, ..config(&[]) }, "c", disable_auto_creation);
        let producer = producer(&client, ANY_BYTES, ANY_BYTES);
        let timeouts = ["request.timeout.ms", "socket.timeout.ms"].map(|name| producer.get(name));
        assert_eq!(timeouts, [Some("30000"), Some("60000")]);
    }

    #[test]
    fn only_redpanda_gets_a_longer_request_timeout_and_keeps_the_socket_timeout() {
        let producer = producer(&client(&[]), ANY_BYTES, ANY_BYTES);
        // The second ID is that of a Kafka cluster, whose request timeout stays at a seventh of the
        // socket timeout.
        for (id, expected) in [("redpanda.7f3a", "30000"), ("MkU3OEVBNTcwNTJENDM2Qk", "2571")] {
            let cluster = ClusterIdentity::new(id.to_owned(), "b:9092");
            let adapted = for_cluster(&producer, Some(&cluster));
            assert_eq!(adapted.get("request.timeout.ms"), Some(expected));
            assert_eq!(adapted.get("socket.timeout.ms"), Some("18000"));
        }
    }

    #[test]
    fn librdkafka_accepts_common_user_properties() {
        let usual = [
            ("compression.type", "zstd"),
            ("linger.ms", "20"),
            ("security.protocol", "sasl_ssl"),
            ("sasl.mechanism", "SCRAM-SHA-512"),
            ("sasl.username", "app"),
            ("sasl.password", "secret"),
        ];
        assert!(producer(&client(&usual), ANY_BYTES, ANY_BYTES).create_native_config().is_ok());
    }
}
