//! Reads a delivered record back from Kafka.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::Serialize;

use super::TracedEvent;
use crate::config::{Config, PostgresConfig, SinkConfig};
use crate::primitives::failure::Failure;
use crate::sink::RecordOffset;
use crate::sink::kafka::log::{TopicLogs, WholeRecord};

#[derive(Clone, Debug, Serialize)]
pub struct StoredRecord {
    pub key: Option<String>,
    pub headers: Vec<(String, Option<String>)>,
    pub value: Option<String>,
    /// Set unless the key, the value and all header values are UTF-8. It then applies to all of them.
    pub is_base64: bool,
}

/// `None` if the event was not delivered to Kafka.
pub async fn read_record(
    config: &Config<PostgresConfig>,
    event: &TracedEvent,
) -> Result<Option<StoredRecord>, Failure> {
    let TracedEvent {
        sink: Some(sink),
        destination: Some(topic),
        partition: Some(partition),
        offset: Some(offset),
        ..
    } = event
    else {
        return Ok(None);
    };
    let Some((_, SinkConfig::Kafka(kafka))) = config.sinks.iter().find(|(name, _)| name == sink)
    else {
        return Err(Failure::definite(format!(
            "the configuration no longer has the Kafka sink `{sink}`"
        )));
    };
    let logs = TopicLogs::find(kafka, "pgoutbox-trace").await?;
    let Some(WholeRecord { key, value, headers, .. }) =
        logs.record(topic, RecordOffset { partition: *partition, offset: *offset }).await?
    else {
        return Err(Failure::definite(format!(
            "topic `{topic}` no longer has offset {offset} of partition {partition}: retention or compaction has removed it, or the topic was recreated"
        )));
    };
    let mut all =
        key.iter().chain(&value).chain(headers.iter().filter_map(|(_, value)| value.as_ref()));
    let is_base64 = all.any(|bytes| str::from_utf8(bytes).is_err());
    let text = |bytes: Vec<u8>| {
        if is_base64 {
            BASE64_STANDARD.encode(bytes)
        } else {
            String::from_utf8_lossy(&bytes).into_owned()
        }
    };
    let headers = headers.into_iter().map(|(name, value)| (name, value.map(text))).collect();
    Ok(Some(StoredRecord { key: key.map(text), headers, value: value.map(text), is_base64 }))
}
