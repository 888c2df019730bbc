//! Checks whether a Kafka topic has the expected records at the offsets that receipts name.
//!
//! `pgoutbox verify` uses this for events that are not where the current routes would send them, to
//! distinguish a change of routes from a loss.

use std::collections::HashMap;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_sink::RecordOffset;
use pgoutbox_sink_kafka::log::{PartitionSpan, TopicLogs, TopicRecord, WantedHeaders};

use super::compared::id_hash;
use super::encoding::normalize_id_header;
use super::partitions::ComparedTopic;
use super::sinks::{KAFKA_CLIENT_ID, kafka_sinks};
use crate::check::compacted_topics;

/// A record that should exist according to a receipt.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpectedRecord {
    /// The caller's index of the event.
    pub(super) event_index: usize,
    pub(super) location: RecordOffset,
    /// The hash of the event's normalized ID, which the record's ID header must match.
    pub(super) id_hash: u32,
}

/// What the topic has at an expected record's offset.
#[derive(Clone, Copy, Debug)]
pub(super) enum RecordState<'a> {
    /// The record at the offset has the event's ID.
    Present(&'a TopicRecord),
    /// Retention or compaction has removed the offset.
    Removed,
    /// The topic does not exist or may not be read.
    Unreadable,
    /// The record at the offset has no ID header, so it may be any event's.
    WithoutId,
    /// The offset holds another event or lies beyond the partition's end, so the topic was
    /// recreated or truncated.
    Lost,
}

/// Expected records by partition and offset. After a topic was recreated, several receipts can name
/// one offset.
type RecordsByOffset = HashMap<(u32, i64), Vec<ExpectedRecord>>;

/// Calls `on_result` once for each of `expected`, with its event index and state. Each partition is
/// read from the lowest to the highest expected offset. `headers` names the headers that can hold
/// the event ID. `logs` reads the topic.
pub(super) async fn check_records(
    config: &Config<PostgresConfig>,
    logs: &TopicLogs,
    topic: &ComparedTopic,
    headers: &WantedHeaders,
    expected: Vec<ExpectedRecord>,
    mut on_result: impl FnMut(usize, RecordState<'_>),
) -> Result<(), Failure> {
    if logs.partitions(&topic.name) == 0 {
        for record in expected {
            on_result(record.event_index, RecordState::Unreadable);
        }
        return Ok(());
    }

    // An expected offset outside the range that a partition still has can be judged without a read.
    let since_ms = None;
    let retained = logs.spans(&topic.name, since_ms).await?;
    let mut pending = RecordsByOffset::new();
    for record in expected {
        let RecordOffset { partition, offset } = record.location;
        let offset = offset.cast_signed();
        match retained.get(partition as usize) {
            Some(span) if offset < span.start => {
                on_result(record.event_index, RecordState::Removed);
            }
            Some(span) if offset < span.end => {
                pending.entry((partition, offset)).or_default().push(record);
            }
            _ => on_result(record.event_index, RecordState::Lost),
        }
    }
    if pending.is_empty() {
        return Ok(());
    }

    let read = read_pending(logs, topic, headers, &mut pending, &mut on_result).await;
    // No record was read for the entries that are still pending. Only compaction explains such a
    // hole within the retained range.
    let state_of_rest = match read {
        Ok(()) if pending.is_empty() => return Ok(()),
        Ok(()) if is_compacted(config, topic).await? => RecordState::Removed,
        Ok(()) => RecordState::Lost,
        // Fixable failures include denied access, which is to be expected for a topic that no route
        // uses any more.
        Err(failure) if failure.class() == FailureClass::Fixable => RecordState::Unreadable,
        Err(failure) => return Err(failure),
    };
    for record in pending.into_values().flatten() {
        on_result(record.event_index, state_of_rest);
    }
    Ok(())
}

/// Reports and removes the `pending` entries at whose offsets the topic has a record. The others
/// stay in `pending`.
async fn read_pending(
    logs: &TopicLogs,
    topic: &ComparedTopic,
    headers: &WantedHeaders,
    pending: &mut RecordsByOffset,
    on_result: &mut impl FnMut(usize, RecordState<'_>),
) -> Result<(), Failure> {
    let mut batches = logs.read(&topic.name, &covering_spans(pending), headers);
    while let Some(batch) = batches.recv().await {
        for record in batch? {
            let Some(expected) = pending.remove(&(record.partition, record.offset)) else {
                continue;
            };
            let found_hash = record.id.as_deref().map(|id| id_hash(&normalize_id_header(id)));
            for wanted in expected {
                let state = match found_hash {
                    Some(hash) if hash == wanted.id_hash => RecordState::Present(&record),
                    Some(_) => RecordState::Lost,
                    None => RecordState::WithoutId,
                };
                on_result(wanted.event_index, state);
            }
        }
    }
    Ok(())
}

/// Returns, for each partition, the smallest range of offsets that includes all its pending
/// records.
fn covering_spans(pending: &RecordsByOffset) -> Vec<PartitionSpan> {
    let mut spans = HashMap::new();
    for &(partition, offset) in pending.keys() {
        // `end` is exclusive, and `is_truncated` does not affect a read.
        let single =
            PartitionSpan { partition, start: offset, end: offset + 1, is_truncated: false };
        let span = spans.entry(partition).or_insert(single);
        span.start = span.start.min(single.start);
        span.end = span.end.max(single.end);
    }
    spans.into_values().collect()
}

async fn is_compacted(
    config: &Config<PostgresConfig>,
    topic: &ComparedTopic,
) -> Result<bool, Failure> {
    let Some((_, kafka)) = kafka_sinks(config).find(|(sink, _)| *sink == topic.sink) else {
        return Ok(false);
    };
    Ok(!compacted_topics(kafka, KAFKA_CLIENT_ID, vec![topic.name.to_string()]).await?.is_empty())
}
