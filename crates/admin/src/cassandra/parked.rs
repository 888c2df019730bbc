//! Reads one shard's parked events from Cassandra, for `pgoutbox parked` and `pgoutbox wait`. It
//! changes nothing.

use std::collections::BTreeMap;
use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use pgoutbox_cassandra::preflight::GroupConnection;
use pgoutbox_cassandra::store::parked::{ParkedIndex, ParkedRecord};
use pgoutbox_cassandra::store::table::StatePartition;
use pgoutbox_config::CassandraConfig;
use pgoutbox_outbox::{OutboxEvent, Place, Value, pairs, types};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_relay::parked::{ParkedFilter, ParkedState};
use pgoutbox_report::parked::{
    EventSelection, ListedEvent, ListedQueue, ParkedColumn, ParkedEventSummary, ParkedRow,
};

/// The metadata of one shard's parked events. Their column values are loaded on demand, so the
/// listings have no `aggregate_id`.
pub struct ParkedEvents {
    index: ParkedIndex,
}

impl ParkedEvents {
    /// Connects, and reads the parked events of the configured shard.
    #[boxed]
    pub async fn read(cassandra: &CassandraConfig) -> Result<Self, Failure> {
        let connection = GroupConnection::open(cassandra).await?;
        Self::read_shard(&connection.own_state(), cassandra).await
    }

    /// Reads the parked events of the shard whose state is stored in the partition `shard`.
    pub(super) async fn read_shard(
        shard: &StatePartition,
        cassandra: &CassandraConfig,
    ) -> Result<Self, Failure> {
        ParkedIndex::read(shard, &cassandra.event_table).await.map(|index| Self { index })
    }

    /// Groups the waiting events by sink and ordering key, and lists the resulting queues whose
    /// hashes exceed `after`. They are sorted by hash, so that a caller can page through them.
    pub fn list_queues(&self, after: Option<i64>) -> Vec<ListedQueue> {
        let everything = ParkedFilter { all: true, ..ParkedFilter::default() };
        let waiting = [ParkedState::Parked, ParkedState::Halted];
        let mut queues = BTreeMap::new();
        for summary in self.find(&everything, &waiting, /* after */ None, usize::MAX) {
            let hash = queue_hash(&summary);
            if after.is_none_or(|after| hash > after) {
                let first = ListedEvent { summary, aggregate_id: None };
                queues.entry(hash).or_insert(ListedQueue { hash, events: 0, first }).events += 1;
            }
        }
        queues.into_values().collect()
    }

    /// Lists all selected events that were not skipped.
    pub fn list_events(&self, selection: &EventSelection) -> Vec<ListedEvent> {
        let key = selection.key.clone();
        let filter = ParkedFilter { all: key.is_none(), key, ..ParkedFilter::default() };
        let states = [ParkedState::Parked, ParkedState::Halted, ParkedState::Dead];
        let mut found = self.find(&filter, &states, selection.after, usize::MAX);
        found.retain(|summary| selection.queue.is_none_or(|hash| hash == queue_hash(summary)));
        found.into_iter().map(|summary| ListedEvent { summary, aggregate_id: None }).collect()
    }

    /// Lists up to `limit` events that match `filter` and are in one of `states`. If `after` is
    /// given, the list starts after that place.
    pub fn find(
        &self,
        filter: &ParkedFilter,
        states: &[ParkedState],
        after: Option<Place>,
        limit: usize,
    ) -> Vec<ParkedEventSummary> {
        let found = self.index.selected(filter).filter(|(place, record)| {
            after.is_none_or(|after| *place > after) && states.contains(&record.state)
        });
        found.take(limit).map(|found| self.summarize(found)).collect()
    }

    /// Loads the events that match `filter` with their column values, for `parked show`.
    #[boxed]
    pub async fn show(&self, filter: &ParkedFilter) -> Result<Vec<ParkedRow>, Failure> {
        let summaries: Vec<_> =
            self.index.selected(filter).map(|found| self.summarize(found)).collect();
        let places: Vec<_> = summaries.iter().map(ParkedEventSummary::place).collect();
        let events = self.index.load(&places).await?;
        Ok(summaries
            .into_iter()
            .zip(events)
            .map(|(summary, parked)| ParkedRow { summary, columns: display_columns(&parked.event) })
            .collect())
    }

    /// Converts a stored record to its line in the command's output.
    fn summarize(&self, (place, record): (Place, &ParkedRecord)) -> ParkedEventSummary {
        // For Cassandra, the summary's `schema` is the keyspace.
        let (schema, table) = self.index.table();
        let rejection = record.refusal();
        let rejection = rejection.as_ref();
        let skip = record.skip.as_ref();
        let has_table_wide_key = record.key().is_some_and(|parts| parts.is_empty());
        ParkedEventSummary {
            id: record.id.clone(),
            state: record.state,
            sink: record.sink.clone(),
            destination: record.destination.clone(),
            key: record.key_text().filter(|_| !has_table_wide_key),
            has_table_wide_key,
            event_type: None,
            schema,
            table,
            // Cassandra has no LSNs. A place is the number of the page in which the relay read the
            // row, and the row's index in it.
            commit_lsn: place.commit_lsn,
            ordinal: place.ordinal,
            committed_at: record.written_at,
            code: rejection.and_then(|it| it.failure.error_code()).map(str::to_owned),
            reason: record.reason().map(str::to_owned),
            fix: rejection.and_then(|it| it.failure.known_fix()).map(str::to_owned),
            attempts: rejection.map_or(0, |it| it.attempts),
            first_tried_at: rejection.map(|it| it.first_failed_at),
            last_tried_at: rejection.map(|it| it.last_failed_at),
            parked_at: record.parked_at,
            skipped_at: skip.map(|it| it.at),
            skipped_by: skip.map(|it| it.by.clone()),
            skip_reason: skip.map(|it| it.reason.clone()),
            is_erased: record.is_erased(),
            bytes: record.bytes,
            is_poison: rejection.is_some_and(|it| it.failure.class() == FailureClass::Poison),
        }
    }
}

/// Identifies the queue of the event's sink and ordering key. An event without a key has a queue of
/// its own.
fn queue_hash(event: &ParkedEventSummary) -> i64 {
    let own_place = event.is_keyless().then(|| event.place());
    FixedState::default().hash_one((&event.sink, &event.key, own_place)).cast_signed()
}

/// Returns the event's columns for display. Values that are not UTF-8 are shown as CQL blob
/// literals.
fn display_columns(event: &OutboxEvent) -> Vec<ParkedColumn> {
    let blob_literal = |bytes: &[u8]| format!("0x{}", hex::encode(bytes));
    // A name that starts with `@` is metadata that the relay adds.
    let table_columns = event
        .shape
        .columns
        .iter()
        .zip(event.tuple.values())
        .filter(|(column, _)| !column.name.starts_with('@'));
    table_columns
        .map(|(column, value)| {
            let value = match value {
                // This type is the relay's encoding of a map, such as the headers.
                Value::Text(bytes) if column.type_oid == types::PAIRS => {
                    Some(pairs::to_json(bytes))
                }
                Value::Text(bytes) => Some(
                    std::str::from_utf8(bytes).map_or_else(|_| blob_literal(bytes), str::to_owned),
                ),
                _ => None,
            };
            ParkedColumn { name: column.name.clone(), value, omitted_bytes: None }
        })
        .collect()
}
