//! Builds the records that the stdout sink should print, and compares the printed ones with them.

use std::collections::{BTreeMap, HashSet};

use serde_json::{Value, json};

const RESENT_HEADER: &str = "pgoutbox-resent";

/// The fields that differ between a streamed row and one that is read from the table.
const COMMIT_FIELDS: [&str; 3] = ["lsn", "commit_time", "timestamp"];

/// The printed records without their `COMMIT_FIELDS`, in order and including duplicates.
#[derive(Default)]
pub(super) struct Deliveries {
    pub(super) live: Vec<Value>,
    /// The records of a resend, without the header that identifies them.
    pub(super) resent: Vec<Value>,
}

impl Deliveries {
    pub(super) fn from_printed(printed: Vec<Value>) -> Self {
        let mut deliveries = Self::default();
        for mut record in printed {
            for field in COMMIT_FIELDS {
                record.as_object_mut().unwrap().remove(field);
            }
            match record["headers"].as_object_mut().unwrap().remove(RESENT_HEADER) {
                Some(_) => deliveries.resent.push(record),
                None => deliveries.live.push(record),
            }
        }
        deliveries
    }
}

/// Returns the record of the event with this ID. The columns of the event's row all have different
/// values, so that no mix-up goes unnoticed. The fixture's route fills the headers `area` and
/// `gate` from the columns `region` and `channel`.
pub(super) fn expected_record(id: u32, key: &str) -> Value {
    let event_type = format!("happened-{id}");
    json!({
        "id": id.to_string(),
        "aggregate_type": "order",
        "aggregate_id": key,
        "event_type": event_type,
        "topic": "order",
        "key": key,
        "headers": {"id": id.to_string(), "eventType": event_type, "area": format!("area-{id}"), "gate": "open"},
        "payload": format!("[{id}]"),
    })
}

pub(super) fn ids(records: &[Value]) -> Vec<&str> {
    records.iter().map(|record| record["id"].as_str().unwrap()).collect()
}

/// Returns `Ok` if every expected event was delivered, and otherwise the IDs of the missing ones.
pub(super) fn check_complete(delivered: &[Value], expected: &[Value]) -> Result<(), String> {
    let delivered_ids = ids(delivered);
    let mut missing = ids(expected);
    missing.retain(|id| !delivered_ids.contains(id));
    if missing.is_empty() { Ok(()) } else { Err(format!("missing events {missing:?}")) }
}

/// Asserts that exactly the expected records were delivered, in order within each key. Identical
/// duplicates are allowed.
pub(super) fn assert_same_records(delivered: &[Value], expected: &[Value]) {
    for record in delivered {
        assert_eq!(Some(record), expected.iter().find(|it| it["id"] == record["id"]));
    }
    assert_eq!(distinct_ids_by_key(delivered), distinct_ids_by_key(expected));
}

/// Maps each key to the ID of its last record, which is the one that a compacted topic would keep.
pub(super) fn last_id_by_key(records: &[Value]) -> BTreeMap<&str, &str> {
    records.iter().map(key_of).zip(ids(records)).collect()
}

fn distinct_ids_by_key(records: &[Value]) -> BTreeMap<&str, Vec<&str>> {
    let mut seen = HashSet::new();
    let mut by_key: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (record, id) in records.iter().zip(ids(records)) {
        if seen.insert(id) {
            by_key.entry(key_of(record)).or_default().push(id);
        }
    }
    by_key
}

fn key_of(record: &Value) -> &str {
    record["key"].as_str().unwrap()
}
