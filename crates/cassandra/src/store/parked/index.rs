//! Keeps the metadata of a relay's parked events in memory, and loads their column values from
//! Cassandra on demand.
//!
//! The store's worker and the commands use this index. Only the active instance writes parked
//! events, so its copy stays current. A record's `refusal` is the history of its failed deliveries.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use pgoutbox_config::TableConfig;
use pgoutbox_outbox::{Place, Position};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::parked::{ParkedEvent, ParkedFilter, ParkedQueueSummary, ParkedState};
use pgoutbox_relay::store::StoreContent;

use super::record::{self, ParkedRecord};
use crate::client::{Consistency, Query};
use crate::store::table::StatePartition;

/// The value of the state table's `kind` column for parked events.
pub(super) const KIND: &str = "parked";

#[derive(Debug)]
pub struct ParkedIndex {
    pub records: BTreeMap<Place, ParkedRecord>,
    /// The relay's partition of the state table.
    pub(super) partition: StatePartition,
    /// The outbox table from which the events came.
    table: TableConfig,
}

impl ParkedIndex {
    #[boxed]
    pub async fn read(partition: &StatePartition, table: &TableConfig) -> Result<Self, Failure> {
        let mut records = BTreeMap::new();
        for (name, record) in partition.list::<ParkedRecord>(KIND).await? {
            let Some(place) = record::parse_row_name(&name) else {
                // A row's name encodes its place. Ignoring this row could lose it, because
                // `deletions` deletes whole ranges of rows, and spares only those in the index.
                return Err(Failure::definite(format!(
                    "parked event `{name}` has an invalid name in the state table"
                )));
            };
            records.insert(place, record);
        }
        Ok(Self { records, partition: partition.clone(), table: table.clone() })
    }

    /// Returns the keyspace and the name of the outbox table.
    pub fn table(&self) -> (String, String) {
        (self.table.schema.clone(), self.table.table.clone())
    }

    /// Returns the events that an operator's filter selects, oldest first.
    pub fn selected<'a>(
        &'a self,
        filter: &'a ParkedFilter,
    ) -> impl Iterator<Item = (Place, &'a ParkedRecord)> {
        let (keyspace, table) = self.table();
        let has_table = filter.includes_table(&keyspace, &table);
        self.iter().filter(move |(_, record)| has_table && record.is_selected(filter))
    }

    /// Reads the complete events at these places. Fails if one is missing or cannot be decoded.
    #[boxed]
    pub async fn load(&self, places: &[Place]) -> Result<Vec<ParkedEvent>, Failure> {
        let Self { partition, table, records } = self;
        // The column `body` holds the encoded column values of an event.
        let queries: Vec<_> = places
            .iter()
            .map(|place| partition.select("body", KIND, &record::row_name(*place)))
            .collect();
        let bodies =
            partition.client.run_all(&partition.table, &queries, Consistency::Quorum).await?;

        // Consecutive events with the same columns share one shape, which `to_event` keeps here.
        let mut cached_shape = None;
        let events = places.iter().zip(&bodies).map(|(place, result)| {
            let record = records.get(place)?;
            let body = result.rows.first()?.bytes(0)?;
            record.to_event(table, *place, body, &mut cached_shape)
        });
        let missing_event =
            || Failure::transient(format!("a parked event is missing from `{}`", partition.table));
        events.collect::<Option<_>>().ok_or_else(missing_event)
    }

    /// Summarizes the store for the core: the queues, the totals, and the stored events that the
    /// source may redeliver. `start` is the position at which the session's source began.
    pub fn content(&self, start: Position) -> StoreContent {
        let mut content = StoreContent::default();
        let (schema, table) = self.table();
        for queue in self.queues(|record| record.state == ParkedState::Parked) {
            let Some(&(first, record)) = queue.first() else { continue };
            content.queues.push(ParkedQueueSummary {
                sink: record.sink.clone(),
                schema: schema.clone(),
                table: table.clone(),
                key: record.key(),
                first,
                refusal: record.refusal(),
                destination: record.destination.clone(),
                id: record.id.clone(),
                events: queue.len() as u64,
            });
        }

        // A halted event does not count as stored. It is still unsettled, and its record is only a
        // copy for commands to show.
        for (place, record) in self.iter().filter(|(_, record)| record.state != ParkedState::Halted)
        {
            if record.state != ParkedState::Skipped {
                content.totals.events += 1;
                content.totals.bytes += record.bytes;
            }
            let may_be_redelivered = Position::of_commit(place) >= start;
            if may_be_redelivered {
                // `kept` lists the stored events that the source may read again, so that the core
                // does not send or store them twice.
                content.kept.insert((place, record.id.clone()));
            }
        }
        content
    }

    /// Returns the parked events that are in the same queue as the event at `first`, from that
    /// place on.
    pub(super) fn queue_from(&self, first: Place) -> impl Iterator<Item = (Place, &ParkedRecord)> {
        let queue = self.records.get(&first).map(|head| head.queue_id(first));
        let later = self.records.range(first..).map(|(place, record)| (*place, record));
        later.filter(move |(place, record)| {
            record.state == ParkedState::Parked && Some(record.queue_id(*place)) == queue
        })
    }

    /// Groups the events for which `includes` holds into queues, and returns the queues sorted by
    /// their oldest event.
    pub(super) fn queues(
        &self,
        includes: fn(&ParkedRecord) -> bool,
    ) -> Vec<Vec<(Place, &ParkedRecord)>> {
        let mut queues = HashMap::<_, Vec<_>>::new();
        for (place, record) in self.iter().filter(|(_, record)| includes(record)) {
            queues.entry(record.queue_id(place)).or_default().push((place, record));
        }
        let mut queues: Vec<_> = queues.into_values().collect();
        queues.sort_unstable_by_key(|queue| queue.first().map(|(place, _)| *place));
        queues
    }

    /// Builds the statements that delete the `removed` events. Each deletes the whole range between
    /// two remaining events.
    ///
    /// A tombstone per event would eventually make the partition unreadable, whereas a wider range
    /// tombstone replaces the narrower ones.
    pub(super) fn deletions(&self, removed: &BTreeSet<Place>) -> Vec<Query> {
        let mut deletions = Vec::new();
        // Row names are hexadecimal, so "" sorts before all of them, and "z" after all of them.
        let mut last_kept_name = String::new();
        let mut has_removed_since_last_kept = false;
        for place in self.records.keys() {
            if removed.contains(place) {
                has_removed_since_last_kept = true;
                continue;
            }
            let name = record::row_name(*place);
            if has_removed_since_last_kept {
                deletions.push(self.partition.delete_range_statement(KIND, &last_kept_name, &name));
                has_removed_since_last_kept = false;
            }
            last_kept_name = name;
        }
        if has_removed_since_last_kept {
            deletions.push(self.partition.delete_range_statement(KIND, &last_kept_name, "z"));
        }
        deletions
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Place, &ParkedRecord)> {
        self.records.iter().map(|(place, record)| (*place, record))
    }
}
