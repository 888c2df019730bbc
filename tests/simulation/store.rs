//! An in-memory store. [`crate::conformance`] tests it and the PostgreSQL store against the same expectations.

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox::internals::config::Config;
use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::outbox::Position;
use pgoutbox::internals::parked::{
    Assignment, Fate, ParkedEvent, ParkedFilter, ParkedPage, ParkedUnit, Place, Refusal, Rerouter,
};
use pgoutbox::internals::relay::{
    ParkReceipt, ParkedRequest, ReceiptBatch, ReceiptKey, StoreAnswer, StoreContent, StoreJob,
};

/// The WAL of the server that has the store.
pub trait Log {
    /// Commits a write.
    fn append(&mut self);
    /// The barrier for a write that has just committed.
    fn barrier(&self) -> Option<Position>;
}

#[derive(Clone, Default)]
pub struct MemoryStore {
    pub rows: BTreeMap<Place, ParkedEvent>,
    pub receipts: BTreeSet<ReceiptKey>,
    epoch: u32,
}

/// A session's right to write, until the next session opens the store.
#[derive(Clone, Copy)]
pub struct Lease {
    epoch: u32,
    start: Position,
}

impl MemoryStore {
    pub fn open(&mut self, start: Position, wal: &mut impl Log) -> (Lease, StoreContent) {
        self.epoch += 1;
        self.rows.retain(|_, row| row.fate != Fate::Halted);
        wal.append();
        (Lease { epoch: self.epoch, start }, self.content(start, wal.barrier()))
    }

    /// Returns whether any row changed.
    pub fn reroute(&mut self, config: &Config) -> bool {
        let mut rerouter = Rerouter::new(config);
        let mut has_changed = false;
        for row in self.rows.values_mut() {
            let assignment = rerouter.assign(row);
            has_changed |= assignment != Assignment::of(row);
            assign(row, assignment);
        }
        has_changed
    }

    /// Removes the rows that a table read parked from its cursor on, since it reads them again.
    pub fn forget_from(&mut self, cursor: Place) {
        self.rows.retain(|place, row| {
            place.commit_lsn != cursor.commit_lsn || *place < cursor || row.fate == Fate::Skipped
        });
    }

    pub fn record(&mut self, batches: &[ReceiptBatch]) {
        self.receipts.extend(batches.iter().flat_map(|it| ReceiptKey::unpack(&it.keys)));
    }

    pub fn has_receipt(&self, id: usize) -> bool {
        self.receipts.contains(&receipt_key(id))
    }

    pub fn is_held_by(&self, lease: Lease) -> bool {
        lease.epoch == self.epoch
    }

    pub fn execute(
        &mut self,
        lease: Lease,
        job: &StoreJob,
        wal: &mut impl Log,
    ) -> Option<StoreAnswer> {
        // A receipt is a fact whoever writes it.
        if is_write(job) && !matches!(job, StoreJob::Record(_)) && !self.is_held_by(lease) {
            let fenced = StoreAnswer::Fenced(Failure::definite("another relay holds the slot"));
            return (!matches!(job, StoreJob::Refuse(..))).then_some(fenced);
        }
        if is_write(job) {
            wal.append();
        }
        let barrier = wal.barrier();
        Some(match job {
            StoreJob::Park(events) => {
                events.iter().for_each(|event| self.park(event));
                StoreAnswer::Parked(Ok(ParkReceipt { missing: Vec::new(), barrier }))
            }
            StoreJob::Load(firsts, limit) => StoreAnswer::Loaded(Ok(firsts
                .iter()
                .map(|first| self.page(*first, *limit))
                .collect())),
            StoreJob::Remove(places, dead) => {
                dead.iter().for_each(|(place, refusal)| self.bury(*place, refusal));
                let is_delivered =
                    |place: &Place| places.contains(place) && dead.iter().all(|it| it.0 != *place);
                self.rows.retain(|place, row| !(is_waiting(row) && is_delivered(place)));
                StoreAnswer::Removed { events: places.len().saturating_sub(dead.len()), barrier }
            }
            StoreJob::Refuse(place, refusal) => {
                self.refuse(*place, refusal);
                return None;
            }
            StoreJob::Record(batches) => {
                self.record(batches);
                StoreAnswer::Recorded
            }
            StoreJob::Ask(request) => {
                let affected = match request {
                    ParkedRequest::Refresh | ParkedRequest::Resend | ParkedRequest::Locate(_) => {
                        Vec::new()
                    }
                    ParkedRequest::Retry(filter) => self.retry(filter),
                    ParkedRequest::Skip { filter, .. } => self.skip(filter),
                };
                StoreAnswer::Asked(Ok((affected, self.content(lease.start, barrier))))
            }
        })
    }

    fn park(&mut self, event: &ParkedEvent) {
        let row = self.rows.entry(event.place).or_insert_with(|| event.clone());
        if row.fate == Fate::Halted {
            assign(row, Assignment::of(event));
        }
        if let (Fate::Halted, _) | (Fate::Parked, Fate::Dead | Fate::Skipped) =
            (row.fate, event.fate)
        {
            row.fate = event.fate;
        }
        row.refusal = event.refusal.clone().or(row.refusal.take());
    }

    fn refuse(&mut self, place: Place, refusal: &Refusal) -> Option<&mut ParkedEvent> {
        let row = self.rows.get_mut(&place).filter(|row| is_waiting(row))?;
        row.refusal = Some(refusal.clone());
        Some(row)
    }

    fn bury(&mut self, place: Place, refusal: &Refusal) {
        let Some(row) = self.refuse(place, refusal) else { return };
        match &refusal.letter {
            Some(letter) => (row.key, row.destination) = (None, letter.destination.clone()),
            None => row.fate = Fate::Dead,
        }
    }

    fn page(&self, first: Place, limit: usize) -> ParkedPage {
        let head = self.rows.get(&first);
        let rows = self.rows.range(first..).map(|(_, row)| row);
        let mut rows = rows.filter(|row| {
            row.fate == Fate::Parked && head.is_some_and(|head| same_queue(head, row))
        });
        let events = rows.by_ref().take(limit).cloned().collect();
        ParkedPage { first, events, next: rows.next().map(|row| row.place) }
    }

    fn skip(&mut self, filter: &ParkedFilter) -> Vec<Place> {
        let rows =
            self.rows.values_mut().filter(|row| row.fate != Fate::Skipped && selects(filter, row));
        let skip = |row: &mut ParkedEvent| {
            row.fate = Fate::Skipped;
            row.place
        };
        rows.map(skip).collect()
    }

    fn retry(&mut self, filter: &ParkedFilter) -> Vec<Place> {
        for row in
            self.rows.values_mut().filter(|row| !is_waiting(row) && filter.ids.contains(&row.id))
        {
            row.fate = Fate::Parked;
        }
        let queues = self.queues(is_waiting).into_iter();
        queues
            .filter(|rows| rows.iter().any(|row| selects(filter, row)))
            .map(|rows| rows[0].place)
            .collect()
    }

    fn queues(&self, includes: fn(&ParkedEvent) -> bool) -> Vec<Vec<&ParkedEvent>> {
        let mut queues: Vec<Vec<&ParkedEvent>> = Vec::new();
        for row in self.rows.values().filter(|row| includes(row)) {
            match queues.iter_mut().find(|rows| same_queue(rows[0], row)) {
                Some(rows) => rows.push(row),
                None => queues.push(vec![row]),
            }
        }
        queues
    }

    fn content(&self, start: Position, barrier: Option<Position>) -> StoreContent {
        let mut content = StoreContent { barrier, ..StoreContent::default() };
        for rows in self.queues(|row| row.fate == Fate::Parked) {
            let ParkedEvent { place: first, event, id, sink, destination, key, refusal, .. } =
                rows[0].clone();
            let schema = event.shape.schema.clone();
            let table = event.shape.table.clone();
            let events = rows.len() as u64;
            content.units.push(ParkedUnit {
                sink,
                schema,
                table,
                key,
                first,
                refusal,
                destination,
                id,
                events,
            });
        }
        for row in self.rows.values().filter(|row| row.fate != Fate::Halted) {
            if row.fate != Fate::Skipped {
                content.totals.events += 1;
                content.totals.bytes += row.event.tuple.size() as u64;
            }
            if row.place.commit_lsn >= start.lsn() {
                content.kept.insert((row.place, row.id.clone()));
            }
        }
        content
    }
}

pub fn receipt_key(id: usize) -> ReceiptKey {
    ReceiptKey::new(id.to_string().as_bytes(), None)
}

pub fn is_write(job: &StoreJob) -> bool {
    match job {
        StoreJob::Load(..) | StoreJob::Ask(ParkedRequest::Refresh | ParkedRequest::Resend) => false,
        StoreJob::Ask(ParkedRequest::Retry(filter)) => !filter.ids.is_empty(),
        _ => true,
    }
}

pub fn is_waiting(row: &ParkedEvent) -> bool {
    matches!(row.fate, Fate::Parked | Fate::Halted)
}

fn assign(row: &mut ParkedEvent, Assignment { sink, destination, key }: Assignment) {
    row.sink = sink;
    row.destination = destination;
    row.key = key;
}

fn same_queue(a: &ParkedEvent, b: &ParkedEvent) -> bool {
    let is_same_table = a.event.shape.table == b.event.shape.table;
    is_same_table && a.sink == b.sink && a.key == b.key && (a.key.is_some() || a.place == b.place)
}

/// Supports the filters of the requests below. The core passes the others through unread.
fn selects(filter: &ParkedFilter, row: &ParkedEvent) -> bool {
    filter.all || filter.ids.contains(&row.id)
}

fn by_ids(ids: &[usize]) -> ParkedFilter {
    ParkedFilter { ids: ids.iter().map(usize::to_string).collect(), ..ParkedFilter::default() }
}

pub fn retry(ids: &[usize]) -> ParkedRequest {
    ParkedRequest::Retry(by_ids(ids))
}

pub fn retry_all() -> ParkedRequest {
    ParkedRequest::Retry(ParkedFilter { all: true, ..ParkedFilter::default() })
}

pub fn skip(ids: &[usize]) -> ParkedRequest {
    ParkedRequest::Skip {
        filter: by_ids(ids),
        reason: "test".to_owned(),
        by: "operator".to_owned(),
    }
}
