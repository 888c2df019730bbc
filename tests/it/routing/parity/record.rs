//! A record as it is compared, and written down: without what is another one in every run.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::support::Record;

/// One record, as a line of JSON.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Sent {
    /// The number that the row's id ends with.
    pub(super) id: u64,
    topic: String,
    /// `None` for a record without a key, which goes to any.
    partition: Option<i32>,
    key: Value,
    value: Value,
    headers: Vec<(String, Value)>,
    /// Milliseconds since 1970; `None` where that is the time of the run.
    timestamp: Option<i64>,
}

/// All of one relay for one case.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Outcome {
    pub(super) records: Vec<Sent>,
    /// Why it went no further, where it did not.
    pub(super) stopped: Option<String>,
}

impl Sent {
    /// `None` for what came of no row: heartbeats, say. The run began at `begin`, in milliseconds.
    pub(super) fn new(record: &Record, begin: i64) -> Option<Self> {
        let headers = record.headers.iter().map(|(name, value)| match name.as_str() {
            "__debezium.context.runId" => (name.clone(), json!("of this run")),
            _ => (name.clone(), readable(value.as_deref())),
        });
        Some(Self {
            id: number_of(record.header("id")?)?,
            topic: record.topic.clone(),
            partition: record.key.is_some().then_some(record.partition),
            key: readable(record.key.as_deref()),
            value: readable(record.value.as_deref()),
            headers: headers.collect(),
            timestamp: record.timestamp.filter(|time| *time < begin),
        })
    }

    /// In their partitions' order, which is no order where there is no key.
    pub(super) fn sort(records: &mut [Self]) {
        records.sort_by_key(|sent| {
            let id = if sent.partition.is_none() { sent.id } else { 0 };
            (sent.topic.clone(), sent.partition, id)
        });
    }
}

/// Text as text, and everything else in hexadecimal.
fn readable(bytes: Option<&[u8]>) -> Value {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    bytes.map_or(Value::Null, |bytes| match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => json!(text),
        _ => json!({"hex": hex(bytes)}),
    })
}

/// A converter may have put quotes or more around the id.
fn number_of(id: &str) -> Option<u64> {
    let id = id.trim_end_matches(|c: char| !c.is_ascii_digit());
    id.rsplit(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}
