//! `verify --migration` on Debezium's recorded records: it must report exactly those that the case lists as different.

use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::{Value, json};

use super::case::Case;
use super::relays::imported;
use super::stage::{Scene, Stage};
use crate::admin::verify::verify;

/// Returns the wrong verdict of each scene, if it has one.
pub(super) async fn verdicts(
    cases: &[Case],
    stage: &Stage,
    scenes: &[Scene],
) -> Vec<Option<String>> {
    let mut verdicts = Vec::new();
    for scene in scenes {
        let case = cases.iter().find(|case| case.name == scene.name).unwrap();
        verdicts.push(verdict(case, stage, scene).await);
    }
    verdicts
}

async fn verdict(case: &Case, stage: &Stage, scene: &Scene) -> Option<String> {
    let recorded = case.debezium().records;
    let ours: Vec<Value> =
        case.expected(&recorded).0.iter().map(|it| compared(json!(it))).collect();
    let theirs: Vec<Value> = recorded.iter().map(|it| json!(it)).collect();
    if theirs.is_empty() {
        return None;
    }
    produce(&stage.brokers(), &theirs);
    // Whether pgoutbox sends an event at all is not the command's question.
    let sent = theirs.iter().filter(|it| ours.iter().any(|ours| ours["id"] == it["id"]));
    let different = sent.filter(|it| !ours.contains(&compared((*it).clone()))).count();
    let settings = imported(&scene.connector, &stage.brokers(), stage.mode());
    let (_, report) = verify(&settings, &["--migration"]);
    let count = |name: &str| usize::try_from(report[name].as_u64().unwrap()).unwrap();
    if (count("different"), count("with_row") + count("without_row")) != (different, theirs.len()) {
        return Some(format!("{different} of {} differ, but: {report}", theirs.len()));
    }
    stage.database.sql().run(&format!("TRUNCATE {}.outbox", case.name)).await;
    let (is_good, report) = verify(&settings, &["--migration"]);
    (different == 0 && !is_good).then(|| format!("without rows: {report}"))
}

/// The parts of a record that the command compares.
fn compared(mut record: Value) -> Value {
    record["timestamp"].take();
    let headers = record["headers"].as_array_mut().unwrap();
    headers.retain(|header| !header[0].as_str().unwrap().starts_with("__debezium.context."));
    headers.sort_by_key(|header| header[0].to_string());
    record
}

fn produce(brokers: &str, records: &[Value]) {
    let producer: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", brokers).create().unwrap();
    for record in records {
        let headers = record["headers"].as_array().unwrap().iter();
        let headers = headers.fold(OwnedHeaders::new(), |all, header| {
            all.insert(Header {
                key: header[0].as_str().unwrap(),
                value: bytes(&header[1]).as_ref(),
            })
        });
        let key = bytes(&record["key"]);
        let value = bytes(&record["value"]);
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

pub(super) fn bytes(recorded: &Value) -> Option<Vec<u8>> {
    let Some(hex) = recorded["hex"].as_str() else { return recorded.as_str().map(Vec::from) };
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    Some((0..hex.len()).step_by(2).map(byte).collect())
}
