//! Finds and connects to the configured Kafka sinks for `pgoutbox verify`, which cannot read back
//! from any other sink.

use std::collections::HashMap;

use pgoutbox_config::{Config, KafkaConfig, PostgresConfig, SinkConfig, TargetConfig};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink_kafka::log::TopicLogs;

pub(super) const KAFKA_CLIENT_ID: &str = "pgoutbox-verify";

/// Connects a topic reader to each Kafka sink, and returns them by sink index. Fails if there is no
/// Kafka sink.
pub(super) async fn connect_topic_readers(
    config: &Config<PostgresConfig>,
) -> Result<HashMap<usize, TopicLogs>, Failure> {
    let mut logs = HashMap::new();
    for (index, kafka) in kafka_sinks(config) {
        logs.insert(index, TopicLogs::connect(kafka, KAFKA_CLIENT_ID).await?);
    }
    if logs.is_empty() {
        return Err(Failure::configuration(
            "`verify` requires a Kafka sink: it cannot read back from any other kind",
        ));
    }
    Ok(logs)
}

/// Returns each Kafka sink with its index among all configured sinks.
pub(super) fn kafka_sinks(
    config: &Config<PostgresConfig>,
) -> impl Iterator<Item = (usize, &KafkaConfig)> {
    config.sinks.iter().enumerate().filter_map(|(index, (_, sink))| match sink {
        SinkConfig::Kafka(kafka) => Some((index, kafka)),
        _ => None,
    })
}

/// Returns the target's topic name, unless the target is not a topic or its name has template
/// placeholders.
pub(super) fn literal_topic(target: &TargetConfig) -> Option<String> {
    if let TargetConfig::Topic { topic, .. } = target { topic.literal() } else { None }
}
