//! The sink `kafka`, from the producer's properties.

mod login;
mod certificates;

use super::connector::{DebeziumConnector, Setting};
use super::difference::DifferenceKind;
use super::reference::{Ours, plain, variable_for};
use super::yaml::Mapping;
use crate::config::ConfigError;

/// Where a producer's properties stand: Kafka Connect's, and Debezium Server's.
const PLACES: [&str; 2] = ["producer.override.", "sink.kafka.producer."];

/// Java's properties that librdkafka has under the same name, or under another one.
const SAME: [(&str, &str); 12] = [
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
struct Producer<'a>(&'a DebeziumConnector);

impl<'a> Producer<'a> {
    /// The property, even if it is empty.
    fn find(self, name: &str) -> Option<&'a Setting> {
        PLACES.iter().find_map(|place| self.0.find(&format!("{place}{name}")))
    }

    fn get(self, name: &str) -> Option<&'a Setting> {
        self.find(name).filter(|setting| !setting.value.is_empty())
    }
}

pub(super) fn sink(connector: &DebeziumConnector) -> Result<Mapping, ConfigError> {
    let producer = Producer(connector);
    let mut kafka = Mapping::default();
    let mut properties = Mapping::default();
    let brokers = brokers(producer);
    kafka.noted(brokers.notes, "brokers", brokers.text);
    for (java, ours) in SAME {
        if let Some(setting) = producer.get(java) {
            let value = plain(&setting.value, &variable_for("KAFKA", java));
            properties.noted(value.notes, ours, value.text);
        }
    }
    login::set(producer, &mut kafka, &mut properties)?;
    certificates::set(producer, &mut properties);
    report_plugins(producer);
    if !properties.is_empty() {
        kafka.set("properties", properties);
    }
    if let Some(topics) = create_topics(connector) {
        kafka.set("create_topics", topics);
    }
    Ok(Mapping::of("kafka", kafka))
}

fn brokers(producer: Producer<'_>) -> Ours {
    let Some(setting) = producer.get("bootstrap.servers") else {
        let note = "Use the Kafka Connect worker's brokers, and add its TLS and SASL settings, or \
                    import again with `--worker`.";
        return Ours { text: "${env:KAFKA_BROKERS}".to_owned(), notes: vec![note.to_owned()] };
    };
    // Java ignores the listener in `PLAINTEXT://kafka:9092`.
    let brokers = setting.items().map(|broker| match broker.split_once("://") {
        Some((listener, address)) if !listener.contains('$') => address,
        _ => broker,
    });
    plain(&brokers.collect::<Vec<_>>().join(","), "KAFKA_BROKERS")
}

/// Java classes that change where a record goes, or what it holds.
fn report_plugins(producer: Producer<'_>) {
    let is_custom = |it: &&Setting| !it.value.ends_with(".DefaultPartitioner");
    let class = producer.get("partitioner.class").filter(is_custom);
    if let Some(setting) =
        class.or(producer.get("partitioner.ignore.keys").filter(|it| it.is_true()))
    {
        producer.0.differs(
            DifferenceKind::Partitioning,
            format!(
                "Keys move to other partitions: `{}` is `{}`, but pgoutbox uses Kafka's default \
             partitioner. To choose partitions, set a route's `partition` column.",
                setting.written, setting.value
            ),
        );
    }
    let is_own = |it: &&Setting| !it.value.starts_with("org.apache.kafka.common.serialization.");
    for name in ["interceptor.classes", "key.serializer", "value.serializer"] {
        if let Some(Setting { written, value, .. }) = producer.get(name).filter(is_own) {
            producer.0.differs(
                DifferenceKind::Interceptors,
                format!("Records do not pass through `{value}` (`{written}`)."),
            );
        }
    }
}

/// What Kafka Connect makes topics with.
fn create_topics(connector: &DebeziumConnector) -> Option<Mapping> {
    let mut topics = Mapping::default();
    let mut config = Mapping::default();
    for (name, setting) in connector.below("topic.creation.default.") {
        let Ours { text, notes } = plain(&setting.value, &variable_for("KAFKA_TOPIC", name));
        match name {
            // Left to the brokers.
            _ if setting.value == "-1" => {}
            "include" | "exclude" => {}
            "partitions" => topics.noted(notes, "partitions", text),
            "replication.factor" => topics.noted(notes, "replication_factor", text),
            _ => config.noted(notes, name, text),
        }
    }
    if !config.is_empty() {
        topics.set("config", config);
    }
    (!topics.is_empty()).then_some(topics)
}
