//! A relay's parked events without their values. The lease holder is their only writer, so its copy stays current.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::record::{self, Record};
use crate::cassandra::client::{Consistency, Query};
use crate::cassandra::store::table::StatePartition;
use crate::config::TableConfig;
use crate::outbox::{Place, Position};
use crate::primitives::failure::Failure;
use crate::relay::parked::{Fate, ParkedEvent, ParkedFilter, ParkedUnit};
use crate::relay::store::StoreContent;

pub(super) const KIND: &str = "parked";

#[derive(Debug)]
pub struct ParkedIndex {
    pub records: BTreeMap<Place, Record>,
    pub(super) rows: StatePartition,
    table: TableConfig,
}

impl ParkedIndex {
    pub async fn read(rows: &StatePartition, table: &TableConfig) -> Result<Self, Failure> {
        let records = rows.list(KIND).await?.into_iter();
        // Ignoring such a row would let a range delete remove it.
        let invalid = |name: &str| {
            Failure::definite(format!(
                "parked event `{name}` has an invalid name in the state table"
            ))
        };
        let records = records
            .map(|(name, record)| Ok((record::place(&name).ok_or_else(|| invalid(&name))?, record)))
            .collect::<Result<_, Failure>>()?;
        Ok(Self { records, rows: rows.clone(), table: table.clone() })
    }

    /// Keyspace and table.
    pub fn table(&self) -> (String, String) {
        (self.table.schema.clone(), self.table.table.clone())
    }

    pub fn selected<'a>(
        &'a self,
        filter: &'a ParkedFilter,
    ) -> impl Iterator<Item = (Place, &'a Record)> {
        let (keyspace, table) = self.table();
        let has_table = filter.includes_table(&keyspace, &table);
        self.iter().filter(move |(_, record)| has_table && record.is_selected(filter))
    }

    /// The events at these places, with their values.
    pub async fn load(&self, places: &[Place]) -> Result<Vec<ParkedEvent>, Failure> {
        let Self { rows, table, records } = self;
        let queries: Vec<_> =
            places.iter().map(|it| rows.select("body", KIND, &record::name(*it))).collect();
        let bodies = rows.client.run_all(&rows.table, &queries, Consistency::Quorum).await?;
        let mut shape = None;
        let events = places.iter().zip(&bodies).map(|(place, body)| {
            records.get(place)?.event(table, *place, body.rows.first()?.bytes(0)?, &mut shape)
        });
        let changed =
            || Failure::transient(format!("a parked event is missing from `{}`", rows.table));
        events.collect::<Option<_>>().ok_or_else(changed)
    }

    /// `start` is where the session's source began.
    pub fn content(&self, start: Position) -> StoreContent {
        let mut content = StoreContent::default();
        let (schema, table) = self.table();
        for queue in self.queues(|record| record.fate == Fate::Parked) {
            let Some(&(first, record)) = queue.first() else { continue };
            content.units.push(ParkedUnit {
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
        for (place, record) in self.iter().filter(|(_, record)| record.fate != Fate::Halted) {
            if record.fate != Fate::Skipped {
                content.totals.events += 1;
                content.totals.bytes += record.bytes;
            }
            if Position::of_commit(place) >= start {
                content.kept.insert((place, record.id.clone()));
            }
        }
        content
    }

    /// The parked events of the queue that has `first`, from there on.
    pub(super) fn queue_from(&self, first: Place) -> impl Iterator<Item = (Place, &Record)> {
        let queue = self.records.get(&first).map(|head| head.queue(first));
        let later = self.records.range(first..).map(|(place, record)| (*place, record));
        later.filter(move |(place, it)| it.fate == Fate::Parked && Some(it.queue(*place)) == queue)
    }

    /// The included events by queue, oldest queue first.
    pub(super) fn queues(&self, includes: fn(&Record) -> bool) -> Vec<Vec<(Place, &Record)>> {
        let mut queues = HashMap::<_, Vec<_>>::new();
        for (place, record) in self.iter().filter(|(_, record)| includes(record)) {
            queues.entry(record.queue(place)).or_default().push((place, record));
        }
        let mut queues: Vec<_> = queues.into_values().collect();
        queues.sort_unstable_by_key(|queue| queue.first().map(|(place, _)| *place));
        queues
    }

    /// Deletes the whole gap around each removed event. A tombstone per event would eventually make the partition
    /// unreadable, whereas a wider range replaces the narrower ones.
    pub(super) fn deletions(&self, removed: &BTreeSet<Place>) -> Vec<Query> {
        let mut deletions = Vec::new();
        let mut after = String::new();
        let mut has_gap = false;
        for place in self.records.keys() {
            if removed.contains(place) {
                has_gap = true;
                continue;
            }
            let name = record::name(*place);
            deletions
                .extend(std::mem::take(&mut has_gap).then(|| self.rows.clear(KIND, &after, &name)));
            after = name;
        }
        deletions.extend(has_gap.then(|| self.rows.clear(KIND, &after, "z")));
        deletions
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Place, &Record)> {
        self.records.iter().map(|(place, record)| (*place, record))
    }
}
