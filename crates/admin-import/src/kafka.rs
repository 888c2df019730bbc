//! Builds a `kafka` sink from the properties of the connector's Java producer, for `pgoutbox
//! import`.

mod login;
mod certificates;

use pgoutbox_config::ConfigError;

use super::connector::{DebeziumConnector, Setting};
use super::difference::DifferenceKind;
use super::reference::{ImportedValue, translate_value, variable_for};
use super::worker::EXACTLY_ONCE_OPTION;
use super::yaml::Mapping;

/// The prefixes of producer properties in Kafka Connect and in Debezium Server.
const PRODUCER_PREFIXES: [&str; 2] = ["producer.override.", "sink.kafka.producer."];

/// The properties that both clients have, as pairs of the Java name and the librdkafka name.
const EQUIVALENT_PROPERTIES: [(&str, &str); 12] = [
    ("batch.size", "batch.size"),
    ("client.id", "client.id"),
    ("compression.type", "compression.type"),
    ("connections.max.idle.ms", "connections.max.idle.ms"),
    ("linger.ms", "linger.ms"),
    ("metadata.max.age.ms", "metadata.max.age.ms"),
    ("receive.buffer.bytes", "socket.receive.buffer.bytes"),
    ("reconnect.backoff.max.ms", "reconnect.backoff.max.ms"),
    ("reconnect.backoff.ms", "reconnect.backoff.ms"),
    ("retry.backoff.ms", "retry.backoff.ms"),
    ("security.protocol", "security.protocol"),
    ("send.buffer.bytes", "socket.send.buffer.bytes"),
];

/// The properties of a connector's producer.
#[derive(Clone, Copy)]
struct Producer<'a> {
    connector: &'a DebeziumConnector,
}

impl<'a> Producer<'a> {
    fn get_even_if_empty(self, name: &str) -> Option<&'a Setting> {
        PRODUCER_PREFIXES
            .iter()
            .find_map(|prefix| self.connector.get_even_if_empty(&format!("{prefix}{name}")))
    }

    /// Returns the property, unless it is missing or empty.
    fn get(self, name: &str) -> Option<&'a Setting> {
        self.get_even_if_empty(name).filter(|setting| !setting.value.is_empty())
    }
}

/// Returns the sink's settings as the YAML mapping `{kafka: …}`.
pub(super) fn sink(connector: &DebeziumConnector) -> Result<Mapping, ConfigError> {
    let producer = Producer { connector };
    let mut kafka = Mapping::default();
    let mut properties = Mapping::default();
    let brokers = brokers(producer);
    kafka.set_with_comments(brokers.notes, "brokers", brokers.text);

    for (java_name, librdkafka_name) in EQUIVALENT_PROPERTIES {
        if let Some(setting) = producer.get(java_name) {
            let value = translate_value(&setting.value, &variable_for("KAFKA", java_name));
            properties.set_with_comments(value.notes, librdkafka_name, value.text);
        }
    }
    login::add_sasl_settings(producer, &mut kafka, &mut properties)?;
    certificates::add_tls_properties(producer, &mut properties);
    report_plugins(producer);
    report_exactly_once(connector);

    if !properties.is_empty() {
        kafka.set("properties", properties);
    }
    if let Some(topics) = create_topics(connector) {
        kafka.set("create_topics", topics);
    }
    Ok(Mapping::of("kafka", kafka))
}

fn brokers(producer: Producer<'_>) -> ImportedValue {
    let Some(setting) = producer.get("bootstrap.servers") else {
        // Only Debezium Server has a `sink.type`.
        let note = if producer.connector.get("sink.type").is_some() {
            "The imported file names no Kafka brokers. Set them, or replace this sink."
        } else {
            "Use the Kafka Connect worker's brokers, and add its TLS and SASL settings, or import \
             again with `--worker`."
        };
        return ImportedValue {
            text: "${env:KAFKA_BROKERS}".to_owned(),
            notes: vec![note.to_owned()],
        };
    };
    // The Java client ignores the listener name in `PLAINTEXT://kafka:9092`, so it is removed. If
    // there is a `$` before the `://`, that text belongs to a reference, which must stay
    // intact.
    let brokers = setting.items().map(|broker| match broker.split_once("://") {
        Some((listener, address)) if !listener.contains('$') => address,
        _ => broker,
    });
    translate_value(&brokers.collect::<Vec<_>>().join(","), "KAFKA_BROKERS")
}

/// Records each custom partitioner, interceptor and serializer as a difference, because pgoutbox
/// cannot run Java classes.
fn report_plugins(producer: Producer<'_>) {
    let is_custom_partitioner = |class: &&Setting| !class.value.ends_with(".DefaultPartitioner");
    let custom_partitioner = producer.get("partitioner.class").filter(is_custom_partitioner);
    let ignore_keys = producer.get("partitioner.ignore.keys").filter(|it| it.is_true());
    if let Some(setting) = custom_partitioner.or(ignore_keys) {
        producer.connector.record_difference(
            DifferenceKind::Partitioning,
            format!(
                "Keys move to other partitions: `{}` is `{}`, but pgoutbox uses Kafka's default \
             partitioner. To choose partitions, set a route's `partition` column.",
                setting.original_name, setting.value
            ),
        );
    }

    let is_custom_class =
        |class: &&Setting| !class.value.starts_with("org.apache.kafka.common.serialization.");
    for name in ["interceptor.classes", "key.serializer", "value.serializer"] {
        if let Some(Setting { original_name, value, .. }) =
            producer.get(name).filter(is_custom_class)
        {
            producer.connector.record_difference(
                DifferenceKind::Interceptors,
                format!("Records do not pass through `{value}` (`{original_name}`)."),
            );
        }
    }
}

/// Records a difference if the connector delivers exactly once. It does so if it requires that, or
/// if its worker has it enabled.
fn report_exactly_once(connector: &DebeziumConnector) {
    let is = |setting: &Setting, value: &str| setting.value.eq_ignore_ascii_case(value);
    let of_connector = connector.get("exactly.once.support");
    let of_worker = connector.get(EXACTLY_ONCE_OPTION);
    // The tests are negative, so that a variable counts as exactly-once delivery.
    let is_required = of_connector.is_some_and(|it| !is(it, "requested"));
    let is_enabled = of_worker.is_some_and(|it| !is(it, "disabled") && !is(it, "preparing"));

    if is_required || is_enabled {
        connector.record_difference(
            DifferenceKind::ExactlyOnce,
            "Delivery is at least once instead of exactly once. Grant the relay the ACL `Read` on \
             the topics, so that a crash normally repeats no record whose timestamp is the commit \
             time. Other faults, such as a frozen process, still can, so consumers must discard \
             duplicates by their `id` header: see docs/duplicates.md."
                .to_owned(),
        );
    } else if of_connector.is_some() && of_worker.is_none() {
        connector.record_assumption(format!(
            "The worker does not enable `{EXACTLY_ONCE_OPTION}`, so consumers already discard \
             duplicates. pgoutbox delivers at least once."
        ));
    }
}

/// Converts Kafka Connect's defaults for new topics to the sink's `create_topics`. Returns `None`
/// if there are none.
fn create_topics(connector: &DebeziumConnector) -> Option<Mapping> {
    let mut topics = Mapping::default();
    let mut config = Mapping::default();
    for (name, setting) in connector.read_with_prefix("topic.creation.default.") {
        let ImportedValue { text, notes } =
            translate_value(&setting.value, &variable_for("KAFKA_TOPIC", name));
        match name {
            // For `partitions` and `replication.factor`, -1 selects the default of the broker.
            "partitions" | "replication.factor" if setting.value == "-1" => {}
            // These options select topics, whereas `create_topics` applies to all of them.
            "include" | "exclude" => {}
            "partitions" => topics.set_with_comments(notes, "partitions", text),
            "replication.factor" => topics.set_with_comments(notes, "replication_factor", text),
            _ => config.set_with_comments(notes, name, text),
        }
    }
    if !config.is_empty() {
        topics.set("config", config);
    }
    (!topics.is_empty()).then_some(topics)
}
