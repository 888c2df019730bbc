//! Checks `pgoutbox verify --migration` for the parity tests. It writes Debezium's recorded records
//! to Kafka, and the command must then count as different exactly those that the case lists as
//! different.

use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::{Value, json};

use super::case::Case;
use super::fixture::{Fixture, PreparedCase};
use super::relays::import_connector;
use crate::admin::verify::verify;

/// Returns one entry per prepared case: what is wrong with the command's report, or `None` if it is
/// correct.
pub(super) async fn check_reports(
    cases: &[Case],
    fixture: &Fixture,
    prepared_cases: &[PreparedCase],
) -> Vec<Option<String>> {
    let mut failures = Vec::new();
    for prepared in prepared_cases {
        let case = cases.iter().find(|case| case.name == prepared.name).unwrap();
        failures.push(check_report(case, fixture, prepared).await);
    }
    failures
}

/// Runs the command for one case, and returns what is wrong with its report, if anything.
async fn check_report(case: &Case, fixture: &Fixture, prepared: &PreparedCase) -> Option<String> {
    let recorded = case.load_recording().records;
    // Applying the intended differences to Debezium's records gives the records that pgoutbox must
    // send.
    let (expected, _obsolete_differences) = case.apply_differences(&recorded);
    let pgoutbox_records: Vec<Value> =
        expected.iter().map(|record| comparable_parts(json!(record))).collect();
    let debezium_records: Vec<Value> = recorded.iter().map(|it| json!(it)).collect();
    if debezium_records.is_empty() {
        return None;
    }
    produce(&fixture.brokers(), &debezium_records);

    // Compute how many records the command must report as different. It does not report an event
    // that pgoutbox would not send at all, so count only the events that both programs send.
    let mut different = 0;
    for record in &debezium_records {
        let is_sent_by_both = pgoutbox_records.iter().any(|other| other["id"] == record["id"]);
        if is_sent_by_both && !pgoutbox_records.contains(&comparable_parts(record.clone())) {
            different += 1;
        }
    }

    // `pgoutbox import debezium` converts the connector's settings into the configuration with
    // which `verify` runs.
    let settings = import_connector(&prepared.connector, &fixture.brokers(), fixture.source_mode());
    let (_passed, report) = verify(&settings, &["--migration"]);
    let count = |name: &str| usize::try_from(report[name].as_u64().unwrap()).unwrap();
    // `with_row` counts the examined records whose outbox row exists, and `without_row` those whose
    // row is gone.
    let examined = count("with_row") + count("without_row");
    if count("different") != different || examined != debezium_records.len() {
        let total = debezium_records.len();
        return Some(format!("expected {different} of {total} to differ, but got {report}"));
    }

    // A case without differences must also pass after its rows are deleted. Each case has its
    // outbox in a schema of its own name.
    fixture.database.sql().run(&format!("TRUNCATE {}.outbox", case.name)).await;
    let (passed, report) = verify(&settings, &["--migration"]);
    (different == 0 && !passed).then(|| format!("fails once the rows are deleted: {report}"))
}

/// Reduces `record` to what the command compares, which excludes the timestamp, Debezium's context
/// headers and the order of the headers. Each header is a pair of a name and a value.
fn comparable_parts(mut record: Value) -> Value {
    record["timestamp"] = Value::Null;
    let headers = record["headers"].as_array_mut().unwrap();
    headers.retain(|header| !header[0].as_str().unwrap().starts_with("__debezium.context."));
    headers.sort_by_key(|header| header[0].to_string());
    record
}

/// Writes recorded `records` to their Kafka topics and partitions.
fn produce(brokers: &str, records: &[Value]) {
    let producer: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", brokers).create().unwrap();
    for record in records {
        let mut headers = OwnedHeaders::new();
        for header in record["headers"].as_array().unwrap() {
            let name = header[0].as_str().unwrap();
            headers =
                headers.insert(Header { key: name, value: recorded_bytes(&header[1]).as_ref() });
        }
        let key = recorded_bytes(&record["key"]);
        let value = recorded_bytes(&record["value"]);
        let record = BaseRecord {
            partition: record["partition"].as_i64().map(|it| i32::try_from(it).unwrap()),
            key: key.as_ref(),
            payload: value.as_ref(),
            ..BaseRecord::to(record["topic"].as_str().unwrap()).headers(headers)
        };
        producer.send(record).map_err(|(error, _)| error).unwrap();
    }
    producer.flush(Duration::from_secs(60)).unwrap();
}

/// Decodes a recorded key, value or header value, which is a string or `{"hex": "…"}`. Null becomes
/// `None`.
pub(super) fn recorded_bytes(recorded: &Value) -> Option<Vec<u8>> {
    let Some(hex) = recorded["hex"].as_str() else { return recorded.as_str().map(Vec::from) };
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    Some((0..hex.len()).step_by(2).map(byte).collect())
}
