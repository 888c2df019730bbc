//! The Kafka sinks of a configuration, whose topics can be read back.

use std::collections::HashMap;

use crate::config::{Config, KafkaConfig, PostgresConfig, SinkConfig, TargetConfig};
use crate::primitives::failure::Failure;
use crate::sink::kafka::log::TopicLogs;

pub(super) const CLIENT: &str = "pgoutbox-verify";

/// The topics of each Kafka sink, by the sink's index. Fails if there is no such sink.
pub(super) async fn topic_logs(
    config: &Config<PostgresConfig>,
) -> Result<HashMap<usize, TopicLogs>, Failure> {
    let mut logs = HashMap::new();
    for (index, kafka) in kafka_sinks(config) {
        logs.insert(index, TopicLogs::find(kafka, CLIENT).await?);
    }
    if logs.is_empty() {
        return Err(Failure::configuration(
            "`verify` requires a Kafka sink: it cannot read back from RabbitMQ, NATS or a webhook",
        ));
    }
    Ok(logs)
}

pub(super) fn kafka_sinks(
    config: &Config<PostgresConfig>,
) -> impl Iterator<Item = (usize, &KafkaConfig)> {
    config.sinks.iter().enumerate().filter_map(|(index, (_, sink))| match sink {
        SinkConfig::Kafka(kafka) => Some((index, kafka)),
        _ => None,
    })
}

pub(super) fn literal_topic(target: &TargetConfig) -> Option<String> {
    if let TargetConfig::Topic { topic, .. } = target { topic.literal() } else { None }
}
