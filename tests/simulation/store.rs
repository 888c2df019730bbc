//! Implements the store of parked events and receipts in memory, for the simulation.
//! [`crate::conformance`] tests it and the real stores against the same expectations.
//!
//! A *queue* is the stored events of one table, sink and ordering key. An event without a key is a
//! queue of its own. Each row has one of these states:
//!
//! | State | Meaning |
//! |---|---|
//! | `Parked` | The event waits in its queue for a retry |
//! | `Halted` | The event has halted the relay. The next session removes the row, and reads the event from the source again |
//! | `Dead` | The event is a dead letter, and has left its queue |
//! | `Skipped` | An operator has skipped the event. If it is also in `erased`, its row is blank |

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_config::Config;
use pgoutbox_outbox::Place;
use pgoutbox_outbox::{Position, Tuple, Value};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::control::ParkedRequest;
use pgoutbox_relay::parked::{
    Assignment, ParkedEvent, ParkedFilter, ParkedPage, ParkedQueueSummary, ParkedState, Refusal,
    Rerouter, SelectedEvent,
};
use pgoutbox_relay::receipt::{ReceiptBatch, ReceiptKey};
use pgoutbox_relay::store::{ParkOutcome, StoreAnswer, StoreContent, StoreJob};

/// The WAL of the server that has the store.
pub trait Log {
    /// Commits a write.
    fn append(&mut self);
    /// Returns the barrier for a write that has just committed, or `None` if the source uses no
    /// barriers.
    fn barrier(&self) -> Option<Position>;
}

#[derive(Clone, Default)]
pub struct MemoryStore {
    pub rows: BTreeMap<Place, ParkedEvent>,
    /// The places of the erased rows.
    pub erased: BTreeSet<Place>,
    /// The events that have left their queues for as long as a backfill reads their rows.
    pub fallbacks: BTreeMap<Place, ParkedEvent>,
    pub receipts: BTreeSet<ReceiptKey>,
    /// The fencing epoch, which each session increments when it opens the store.
    epoch: u32,
}

/// A session's right to write, until the next session opens the store.
#[derive(Clone, Copy)]
pub struct Lease {
    epoch: u32,
    /// The position from which the session reads its source.
    start: Position,
}

impl MemoryStore {
    /// Opens the store for a session that reads from `start`, and fences all earlier sessions.
    pub fn open(&mut self, start: Position, wal: &mut impl Log) -> (Lease, StoreContent) {
        self.epoch += 1;
        self.rows.retain(|_, row| row.state != ParkedState::Halted);
        wal.append();
        (Lease { epoch: self.epoch, start }, self.content(start, wal.barrier()))
    }

    /// Gives each row the sink, destination and key that the routes of `config` assign. Returns
    /// whether any row changed.
    pub fn reroute(&mut self, config: &Config) -> bool {
        let mut rerouter = Rerouter::new(config);
        let mut has_changed = false;
        for row in self.rows.values_mut().filter(|row| !self.erased.contains(&row.place)) {
            let assignment = rerouter.assign(row);
            if assignment != Assignment::of(row) {
                has_changed = true;
            }
            set_route(row, assignment);
        }
        has_changed
    }

    /// Removes a backfill's rows at or after `cursor`, because the backfill will read them again.
    /// Skipped rows stay. All rows of one backfill have the same commit LSN.
    pub fn remove_backfilled_from(&mut self, cursor: Place) {
        self.rows.retain(|place, row| {
            let is_read_again = place.commit_lsn == cursor.commit_lsn && *place >= cursor;
            !is_read_again || row.state == ParkedState::Skipped
        });
    }

    pub fn record_receipts(&mut self, batches: &[ReceiptBatch]) {
        self.receipts.extend(batches.iter().flat_map(|it| ReceiptKey::unpack(&it.keys)));
    }

    pub fn has_receipt(&self, id: usize) -> bool {
        self.receipts.contains(&receipt_key(id))
    }

    pub fn is_held_by(&self, lease: Lease) -> bool {
        lease.epoch == self.epoch
    }

    /// Runs `job` and returns its answer. Returns `None` for `RecordRejection`, which is best
    /// effort.
    pub fn execute(
        &mut self,
        lease: Lease,
        job: &StoreJob,
        wal: &mut impl Log,
    ) -> Option<StoreAnswer> {
        // `WriteReceipts` is exempt from fencing, because an event's outcome is true
        // whichever relay records it.
        let needs_lease = is_write(job) && !matches!(job, StoreJob::WriteReceipts(_));
        if needs_lease && !self.is_held_by(lease) {
            if matches!(job, StoreJob::RecordRejection(..)) {
                return None;
            }
            let fenced = StoreAnswer::Fenced(Failure::definite("another relay holds the slot"));
            return Some(fenced);
        }

        if is_write(job) {
            wal.append();
        }
        let barrier = wal.barrier();

        Some(match job {
            StoreJob::Park(events) => {
                for event in events {
                    self.park(event);
                }
                StoreAnswer::Parked(Ok(ParkOutcome { missing: Vec::new(), barrier }))
            }
            StoreJob::Load(queue_heads, limit) => {
                let pages = queue_heads.iter().map(|head| self.load_page(*head, *limit));
                StoreAnswer::Loaded(Ok(pages.collect()))
            }
            StoreJob::Remove(places, dead) => {
                // All `places` leave their queues. Those in `dead` were permanently rejected, and
                // the others were delivered.
                for (place, rejection) in dead {
                    self.make_dead_letter(*place, rejection);
                }
                let is_delivered = |place: &Place| {
                    places.contains(place) && dead.iter().all(|(dead_place, _)| dead_place != place)
                };
                self.rows.retain(|place, row| !(is_waiting(row) && is_delivered(place)));
                StoreAnswer::Removed { events: places.len().saturating_sub(dead.len()), barrier }
            }
            StoreJob::RecordRejection(place, rejection) => {
                self.record_rejection(*place, rejection);
                return None;
            }
            StoreJob::WriteReceipts(batches) => {
                self.record_receipts(batches);
                StoreAnswer::ReceiptsWritten
            }
            StoreJob::ApplyRequest(request) => {
                let affected_places = match request {
                    // These requests change no stored row.
                    ParkedRequest::Refresh | ParkedRequest::Resend | ParkedRequest::Locate(_) => {
                        Vec::new()
                    }
                    ParkedRequest::Retry(filter) => match self.retry(filter) {
                        Ok(places) => places,
                        Err(refusal) => return Some(StoreAnswer::RequestApplied(Err(refusal))),
                    },
                    ParkedRequest::Skip { filter, erase: false, .. } => self.skip(filter),
                    ParkedRequest::Skip { filter, erase: true, .. } => self.erase(filter),
                };
                StoreAnswer::RequestApplied(Ok((
                    affected_places,
                    self.content(lease.start, barrier),
                )))
            }
        })
    }

    /// Stores `event`. If a row already exists at its place, only these parts of it change:
    ///
    /// - A halted row takes the event's route and state.
    /// - A parked row becomes dead or skipped if the event is.
    /// - The row's record of failed deliveries (`refusal`) is replaced if the event has one.
    ///
    /// An erased row does not change.
    fn park(&mut self, event: &ParkedEvent) {
        if self.erased.contains(&event.place) {
            return;
        }
        let row = self.rows.entry(event.place).or_insert_with(|| event.clone());
        match (row.state, event.state) {
            (ParkedState::Halted, _) => {
                set_route(row, Assignment::of(event));
                row.state = event.state;
            }
            (ParkedState::Parked, ParkedState::Dead | ParkedState::Skipped) => {
                row.state = event.state;
            }
            _ => {}
        }
        if let Some(rejection) = &event.refusal {
            row.refusal = Some(rejection.clone());
        }
    }

    /// Records a rejection in the row at `place`, and returns that row. Returns `None` if no event
    /// waits there.
    fn record_rejection(&mut self, place: Place, rejection: &Refusal) -> Option<&mut ParkedEvent> {
        let row = self.rows.get_mut(&place).filter(|row| is_waiting(row))?;
        row.refusal = Some(rejection.clone());
        Some(row)
    }

    /// Takes a permanently rejected event out of its queue. If it has yet to reach a dead-letter
    /// destination, it stays parked for that destination, without a key.
    fn make_dead_letter(&mut self, place: Place, rejection: &Refusal) {
        let Some(row) = self.record_rejection(place, rejection) else { return };
        // `letter` is the message for the dead-letter destination, if one has yet to be delivered.
        match &rejection.letter {
            Some(letter) => {
                row.key = None;
                row.destination = letter.destination.clone();
            }
            None => row.state = ParkedState::Dead,
        }
    }

    /// Returns up to `limit` parked events of the queue that starts at `first`.
    fn load_page(&self, first: Place, limit: usize) -> ParkedPage {
        let head = self.rows.get(&first);
        let rows = self.rows.range(first..).map(|(_, row)| row);
        let mut rows = rows.filter(|row| {
            row.state == ParkedState::Parked && head.is_some_and(|head| same_queue(head, row))
        });
        let events = rows.by_ref().take(limit).cloned().collect();
        ParkedPage { first, events, next: rows.next().map(|row| row.place) }
    }

    /// Skips the rows that match `filter`, and returns the places of those that were not skipped
    /// before.
    fn skip(&mut self, filter: &ParkedFilter) -> Vec<Place> {
        let mut skipped_places = Vec::new();
        for row in self.rows.values_mut() {
            if row.state != ParkedState::Skipped && matches_filter(filter, row) {
                row.state = ParkedState::Skipped;
                skipped_places.push(row.place);
            }
        }
        skipped_places
    }

    /// Skips and blanks the rows that match `filter`, and returns the places of those that were not
    /// erased before.
    fn erase(&mut self, filter: &ParkedFilter) -> Vec<Place> {
        let mut erased_places = Vec::new();
        for row in self.rows.values_mut() {
            if matches_filter(filter, row) && self.erased.insert(row.place) {
                row.state = ParkedState::Skipped;
                row.event.tuple = Tuple::from_values(row.event.tuple.values().map(|_| Value::Null));
                row.destination.clear();
                row.key = None;
                row.refusal = None;
                erased_places.push(row.place);
            }
        }
        erased_places
    }

    /// Returns the dead and skipped rows that `filter` revives to the state `Parked`. The result is
    /// the first place of each queue that has a matching row.
    fn retry(&mut self, filter: &ParkedFilter) -> Result<Vec<Place>, Failure> {
        let selected = self.rows.values().filter(|row| matches_filter(filter, row));
        filter.refuse_retry_of_skipped(selected.map(|row| SelectedEvent {
            id: &row.id,
            state: row.state,
            is_erased: self.erased.contains(&row.place),
        }))?;
        let revivable = self.rows.values_mut().filter(|row| !self.erased.contains(&row.place));
        for row in revivable.filter(|row| !is_waiting(row)) {
            if matches_filter(filter, row) && filter.retried_states().contains(&row.state) {
                row.state = ParkedState::Parked;
            }
        }

        let queues = self.queues(is_waiting).into_iter();
        let selected = queues.filter(|rows| rows.iter().any(|row| matches_filter(filter, row)));
        Ok(selected.map(|rows| rows[0].place).collect())
    }

    /// Groups the rows that satisfy `includes` into their queues, each ordered by place.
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

    /// Summarizes the store for a session that reads from `start`: its queues, its totals, and the
    /// events it may see again.
    fn content(&self, start: Position, barrier: Option<Position>) -> StoreContent {
        let mut content = StoreContent { barrier, ..StoreContent::default() };
        for rows in self.queues(|row| row.state == ParkedState::Parked) {
            let ParkedEvent { place: first, event, id, sink, destination, key, refusal, .. } =
                rows[0].clone();
            let schema = event.shape.schema.clone();
            let table = event.shape.table.clone();
            let events = rows.len() as u64;
            content.queues.push(ParkedQueueSummary {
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

        for row in self.rows.values().filter(|row| row.state != ParkedState::Halted) {
            if row.state != ParkedState::Skipped {
                content.totals.events += 1;
                content.totals.bytes += row.event.tuple.size() as u64;
            }
            // The source may redeliver this event, so the core must know that it is already stored.
            if row.place.commit_lsn >= start.lsn() {
                content.kept.insert((row.place, row.id.clone()));
            }
        }
        content
    }
}

/// Returns the key under which the receipt of the event `id` is stored.
pub fn receipt_key(id: usize) -> ReceiptKey {
    let created_at = None;
    ReceiptKey::new(id.to_string().as_bytes(), created_at)
}

/// Returns whether `job` commits a write. An operator's retry writes only if it names event IDs,
/// because only then does it return dead or skipped rows to the state `Parked`. `Locate` never
/// gets here, because the core answers that request itself.
pub fn is_write(job: &StoreJob) -> bool {
    match job {
        StoreJob::Load(..)
        | StoreJob::ApplyRequest(ParkedRequest::Refresh | ParkedRequest::Resend) => false,
        StoreJob::ApplyRequest(ParkedRequest::Retry(filter)) => !filter.ids.is_empty(),
        _ => true,
    }
}

/// Returns whether the event still waits to be delivered.
pub fn is_waiting(row: &ParkedEvent) -> bool {
    matches!(row.state, ParkedState::Parked | ParkedState::Halted)
}

fn set_route(row: &mut ParkedEvent, Assignment { sink, destination, key }: Assignment) {
    row.sink = sink;
    row.destination = destination;
    row.key = key;
}

fn same_queue(a: &ParkedEvent, b: &ParkedEvent) -> bool {
    let is_same_table = a.event.shape.table == b.event.shape.table;
    // An event without a key shares its queue with no other event.
    let is_same_key = a.key == b.key && (a.key.is_some() || a.place == b.place);
    is_same_table && a.sink == b.sink && is_same_key
}

/// Returns whether `row` matches `filter`. Only `all` and `ids` are implemented. The core passes
/// the other conditions to the store unread, so simulating them would test nothing.
fn matches_filter(filter: &ParkedFilter, row: &ParkedEvent) -> bool {
    filter.all || filter.ids.contains(&row.id)
}

fn filter_by_ids(ids: &[usize]) -> ParkedFilter {
    ParkedFilter { ids: ids.iter().map(usize::to_string).collect(), ..ParkedFilter::default() }
}

/// Builds an operator's request to retry the events `ids`, even if they are skipped.
pub fn retry(ids: &[usize]) -> ParkedRequest {
    ParkedRequest::Retry(ParkedFilter { revives_skipped: true, ..filter_by_ids(ids) })
}

/// Builds the request of an operator who does not know that one of the events `ids` may be skipped.
pub fn retry_unless_skipped(ids: &[usize]) -> ParkedRequest {
    ParkedRequest::Retry(filter_by_ids(ids))
}

pub fn retry_all() -> ParkedRequest {
    ParkedRequest::Retry(ParkedFilter { all: true, ..ParkedFilter::default() })
}

/// Builds an operator's request to skip the events `ids`.
pub fn skip(ids: &[usize]) -> ParkedRequest {
    skip_request(ids, /* erase */ false)
}

/// Builds an operator's request to erase the events `ids`.
pub fn erase(ids: &[usize]) -> ParkedRequest {
    skip_request(ids, /* erase */ true)
}

fn skip_request(ids: &[usize], erase: bool) -> ParkedRequest {
    ParkedRequest::Skip {
        filter: filter_by_ids(ids),
        reason: "test".to_owned(),
        by: "operator".to_owned(),
        erase,
    }
}
