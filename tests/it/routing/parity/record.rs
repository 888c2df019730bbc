//! Normalizes Kafka records for the Debezium parity tests, which compare them and save them as
//! JSON. Normalizing removes whatever differs from run to run.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::support::Record;

/// A Kafka record whose key, value and header values have the form that [`bytes_to_json`] returns.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NormalizedRecord {
    /// The number that the row's ID ends with.
    pub(super) id: u64,
    topic: String,
    /// This is `None` for a record without a key, because the producer may choose any partition
    /// for it.
    partition: Option<i32>,
    key: Value,
    value: Value,
    headers: Vec<(String, Value)>,
    /// Milliseconds since the Unix epoch. A time at or after the start of the test run, such as a
    /// commit time, would differ in every run, and is replaced with `None`.
    timestamp: Option<i64>,
}

/// The result of running Debezium or pgoutbox on one test case.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Outcome {
    pub(super) records: Vec<NormalizedRecord>,
    /// The error that kept the program from delivering all rows, if there was one.
    pub(super) failure: Option<String>,
}

impl NormalizedRecord {
    /// Normalizes `record`, or returns `None` if it has no event ID, as is the case for a
    /// heartbeat. `run_start_ms` is the Unix time at which the test run began.
    pub(super) fn new(record: &Record, run_start_ms: i64) -> Option<Self> {
        let headers = record.headers.iter().map(|(name, value)| match name.as_str() {
            // Debezium's run ID differs in every run, so it is replaced with a fixed placeholder.
            "__debezium.context.runId" => (name.clone(), json!("of this run")),
            _ => (name.clone(), bytes_to_json(value.as_deref())),
        });
        Some(Self {
            id: last_number_in(record.header("id")?)?,
            topic: record.topic.clone(),
            partition: record.key.is_some().then_some(record.partition),
            key: bytes_to_json(record.key.as_deref()),
            value: bytes_to_json(record.value.as_deref()),
            headers: headers.collect(),
            timestamp: record.timestamp.filter(|time| *time < run_start_ms),
        })
    }

    /// Sorts by topic and partition, keeping the order within a partition. Records without a key
    /// have no partition, and sort by ID.
    pub(super) fn sort(records: &mut [Self]) {
        records.sort_by_key(|record| {
            // The constant 0 makes the records of a partition compare equal, so the stable sort
            // keeps their order.
            let id = if record.partition.is_none() { record.id } else { 0 };
            (record.topic.clone(), record.partition, id)
        });
    }
}

/// Returns null for `None`, a string for UTF-8 text without NUL characters, and otherwise `{"hex":
/// "…"}`.
fn bytes_to_json(bytes: Option<&[u8]>) -> Value {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    bytes.map_or(Value::Null, |bytes| match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => json!(text),
        _ => json!({"hex": hex(bytes)}),
    })
}

/// Parses the last run of digits in `id`. A Kafka Connect converter may have wrapped the ID in
/// quotes or in JSON.
fn last_number_in(id: &str) -> Option<u64> {
    let id = id.trim_end_matches(|c: char| !c.is_ascii_digit());
    id.rsplit(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}
