//! Reads Kafka records and converts them for `judge`, which checks deliveries against the history
//! of a test's writes.

use std::collections::HashSet;

use uuid::Uuid;

use super::{Content, Delivery, Event, ExpectedMessage, History, Report, judge};
use crate::support::{ORIGINAL_TIMESTAMP_HEADER, Reader, Record, Topics};

/// Converts records to deliveries, sorted by topic, partition and offset.
pub fn deliveries_from_records(records: &[Record]) -> Vec<Delivery> {
    let mut records: Vec<&Record> = records.iter().collect();
    records.sort_by_key(|record| (&record.topic, record.partition, record.offset));
    records.into_iter().map(delivery).collect()
}

/// Reads until every committed event has arrived at least once, and then to the end of each
/// partition.
pub fn read_all_committed<'a>(history: &History, reader: &'a mut Reader) -> &'a [Record] {
    let mut missing: HashSet<Uuid> = history.committed().map(|event| event.id).collect();
    let mut checked_count = 0;
    let description = format!("all of {} events", history.len());
    reader.read_until(&description, |records| {
        for record in &records[checked_count..] {
            if let Some(id) = event_id(record) {
                missing.remove(&id);
            }
        }
        checked_count = records.len();
        missing.is_empty()
    });
    reader.read_to_end()
}

/// Judges a relay with the default route: a topic for each aggregate type, the aggregate id as key,
/// and the headers `id` and `eventType`.
pub fn judge_topics(history: &History, records: &[Record], topics: &Topics) -> Report {
    judge(history, &deliveries_from_records(records), |event| {
        vec![expected_in_topic(event, topics)]
    })
}

/// Returns the record that the default route must produce for an event.
pub fn expected_in_topic(event: &Event, topics: &Topics) -> ExpectedMessage {
    ExpectedMessage {
        destination: topics.name(&event.aggregate_type),
        key: Some(event.aggregate_id.clone().into_bytes()),
        headers: vec![
            ("id".to_owned(), event.id.to_string().into_bytes()),
            ("eventType".to_owned(), event.event_type.clone().into_bytes()),
        ],
    }
}

fn event_id(record: &Record) -> Option<Uuid> {
    Uuid::parse_str(record.header("id")?).ok()
}

/// Converts a record for the judge. A record that was sent late gets its original timestamp back
/// from the header, so that its duplicates must still agree on that time.
fn delivery(record: &Record) -> Delivery {
    let mut headers = record.headers.clone();
    headers.retain(|(name, _)| name != ORIGINAL_TIMESTAMP_HEADER);
    let timestamp = record.timestamp.map(|sent| record.original_timestamp().unwrap_or(sent));
    Delivery {
        id: event_id(record),
        lane: (record.topic.clone(), record.partition),
        content: Content {
            key: record.key.clone(),
            value: record.value.clone(),
            headers,
            timestamp,
        },
    }
}
