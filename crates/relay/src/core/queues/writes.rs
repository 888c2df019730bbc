//! Decides which held events are written to the store, and tracks how full it is.
//!
//! Parking calls [`Queues::begin_write`], and reports the store's answer. Only one write is pending
//! at a time.
//!
//! - A write is *required* if stored events could never be retried without it. It is made even if
//!   the store is full.
//! - A queue is *halted* if it has a halting event. Its events may get copies, which do not settle
//!   them.
//! - While parking is *suspended*, the events of unavailable destinations stay in memory, unless
//!   their write is required. That keeps a short outage from moving its backlog into the store.

use std::time::Duration;

use pgoutbox_outbox::Place;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::sabotage;
use tokio::time::Instant;

use super::catch_up_limit::CatchUpLimit;
use super::{BlockedKey, Cause, HeldEvent, HeldEvents, KeyState, QueueId, Queues};
use crate::parked::{ParkedState, ParkedTotals};

/// Most failures end within this time, so an event is held for this long before it is written.
const PARKING_DELAY: Duration = Duration::from_secs(10);
const FAILED_WRITE_DELAY: Duration = Duration::from_secs(2);
/// The store copies an oversized value from the event's outbox row. If that row is missing, the
/// write is repeated after this time, because the slot can deliver a row before queries see it.
const MISSING_ROW_DELAY: Duration = Duration::from_secs(10);
/// The size limit of one write. Its last event may exceed the limit on bytes.
const MAX_WRITE_SIZE: ParkedTotals = ParkedTotals { events: 1000, bytes: 8 << 20 };

/// Which held events to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flush {
    /// Writes dead letters, and the queues whose first event has waited for [`PARKING_DELAY`].
    Overdue,
    /// Writes events without that delay, usually because the window is filling up.
    All,
    /// Writes all events before a stop, even beyond the [`CatchUpLimit`]. An event that stayed in
    /// memory would hold back the confirmed position, so a restart would send every later event
    /// again.
    ForStop,
    /// Writes all events, and copies of halted ones, so that an operator's request finds them.
    ForRequest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// Moves the events to the store, which settles them.
    Park,
    /// Parks this many leading events of a halted queue, which would normally stay in memory. This
    /// avoids a deadlock: held events are not sent while their key has stored ones, and the
    /// stored ones are not retried until these events are stored.
    ParkHalted(usize),
    /// Writes copies of a halted queue's events, which stay in memory and unsettled.
    Copy,
}

/// The usage of the store, and the state of the writes to it.
#[derive(Debug, Default)]
pub struct StoreWrites {
    /// The most events and bytes that the store may hold.
    pub(super) limits: ParkedTotals,
    /// How many events all blocked keys have in the store.
    pub(super) parked_events: u64,
    /// How many dead letters the store has, which count towards its limits too.
    pub(super) dead_events: u64,
    /// The size of all stored events. It is an estimate, which [`Self::set_usage`] corrects.
    pub(super) bytes: u64,
    /// The queues in the pending write. It is empty if no write is pending.
    pub(super) writing: Vec<(QueueId, WriteMode)>,
    /// The failure of the last write, and the time of the next attempt.
    pub(super) failure: Option<(Failure, Instant)>,
    pub(super) catch_up_limit: CatchUpLimit,
}

impl StoreWrites {
    pub(super) fn total_events(&self) -> u64 {
        self.parked_events + self.dead_events
    }

    pub fn is_full(&self) -> bool {
        self.total_events() >= self.limits.events || self.bytes >= self.limits.bytes
    }

    /// Replaces the estimates with the store's own counts, because an operator may have deleted
    /// dead letters.
    pub fn set_usage(&mut self, dead_events: u64, bytes: u64) {
        self.dead_events = dead_events;
        self.bytes = bytes;
    }

    /// The most that the next write may contain. A full store gets only required writes, which may
    /// exceed its limits.
    fn write_limit(&self) -> ParkedTotals {
        if self.is_full() {
            return MAX_WRITE_SIZE;
        }
        let room = self.room();
        ParkedTotals {
            events: MAX_WRITE_SIZE.events.min(room.events),
            bytes: MAX_WRITE_SIZE.bytes.min(room.bytes),
        }
    }

    /// Returns how much more fits into the store.
    pub fn room(&self) -> ParkedTotals {
        ParkedTotals {
            events: self.limits.events.saturating_sub(self.total_events()),
            bytes: self.limits.bytes.saturating_sub(self.bytes),
        }
    }
}

/// The decision to write the held events of one queue.
struct PlannedWrite {
    /// The number of the queue's first held event. The oldest events are written first.
    first_number: u64,
    id: QueueId,
    mode: WriteMode,
    /// The events must fit within the [`CatchUpLimit`].
    is_catch_up_write: bool,
}

impl Queues {
    /// Starts a write, and returns its events, each with its queue and the state that it will have
    /// in the store. `is_suspended` says that parking is suspended.
    pub fn begin_write(
        &mut self,
        flush: Flush,
        is_suspended: bool,
        now: Instant,
    ) -> Vec<(QueueId, &HeldEvent, ParkedState)> {
        let usage = ParkedTotals { events: self.store.total_events(), bytes: self.store.bytes };
        let catch_up_room = self.store.catch_up_limit.update(usage, self.store.limits);
        let is_delayed = self.store.failure.as_ref().is_some_and(|(_, until)| now < *until);
        if is_delayed || !self.store.writing.is_empty() {
            return Vec::new();
        }

        let plan = |(id, held): (&QueueId, &HeldEvents)| {
            let first = held.events.front()?;
            // If a test caps the backoffs, the delay shrinks to a third of that cap, so that an
            // event is still parked before its next retry.
            let is_overdue =
                now - first.waiting_since >= PARKING_DELAY.min(sabotage::max_wait() / 3);
            let required = self.required_write(*id, held, flush, is_overdue);
            let is_catch_up_write = required.is_none()
                && matches!(flush, Flush::Overdue | Flush::All)
                && first.state == ParkedState::Parked
                && self.only_awaits_catch_up(*id);
            let is_withheld = (is_suspended && self.awaits_recovery(*id))
                || self.stays_in_memory_for_schema_refresh(*id, held, now);
            // The delay leaves time for a retry, which helps neither a paused sink nor an event
            // behind a gap. An omitted value must be copied before the application deletes its
            // outbox row.
            let is_retry_futile = self.is_paused(id.sink) || first.event.waits_for_gap();
            let is_due = is_overdue || is_retry_futile || first.has_omitted_value;
            let mode = match required {
                Some(mode) => mode,
                None if self.store.is_full() => return None,
                None => self.optional_write(held, flush, is_due, is_withheld)?,
            };
            Some(PlannedWrite { first_number: first.number, id: *id, mode, is_catch_up_write })
        };
        let mut planned: Vec<_> = self.writable(now).filter_map(plan).collect();
        planned.sort_unstable_by_key(|write| (write.first_number, write.id));

        // Take events from the front of each of these queues, until a limit is reached.
        let limit = self.store.write_limit();
        let mut events = 0;
        let mut bytes = 0;
        for PlannedWrite { id, mode, is_catch_up_write, .. } in planned {
            let Some(held) = self.held.get_mut(&id) else { continue };
            let mut count = held.events.len();
            if let WriteMode::ParkHalted(leading_events) = mode {
                count = leading_events;
                for event in held.events.range_mut(..count) {
                    event.state = ParkedState::Parked;
                }
            }
            for event in held.events.range(..count) {
                if events >= limit.events || bytes >= limit.bytes {
                    break;
                }
                let size = event.event.tuple.size() as u64;
                let fits_catch_up =
                    events < catch_up_room.events && bytes + size <= catch_up_room.bytes;
                if is_catch_up_write && !fits_catch_up {
                    // Reset the status's estimate of when the catch-up ends, because a backlog of
                    // unknown size is waiting.
                    self.catch_up.on_limit_reached();
                    break;
                }
                events += 1;
                bytes += size;
                held.writing_count += 1;
                // The store copies a value that was too large to read from the event's
                // outbox row, which fails if that row is missing. The key's later
                // events must not be stored without it, so they wait for another write.
                if event.has_omitted_value {
                    break;
                }
            }
            if held.writing_count > 0 {
                self.store.writing.push((id, mode));
            }
        }

        let mut batch = Vec::new();
        for (id, mode) in &self.store.writing {
            let Some(held) = self.held.get(id) else { continue };
            for event in held.events.range(..held.writing_count) {
                let state =
                    if *mode == WriteMode::Copy { ParkedState::Halted } else { event.state };
                batch.push((*id, event, state));
            }
        }
        batch
    }

    /// Returns how to write this queue, if a write is required.
    ///
    /// A key's stored events are not retried until two conditions hold, each of which can need a
    /// write:
    ///
    /// - The key has no earlier event in memory. Any such event must therefore be stored.
    /// - The replay has ended, for which the source must keep reading. Held events of any key can
    ///   prevent that: they fill the window, and a source that reads from a table may wait for them
    ///   to be settled.
    fn required_write(
        &self,
        id: QueueId,
        held: &HeldEvents,
        flush: Flush,
        is_overdue: bool,
    ) -> Option<WriteMode> {
        let next_stored = self.keys.get(&id).and_then(BlockedKey::next_page);
        let earlier_events = match next_stored {
            Some(stored_place) => held.events.partition_point(|event| event.place < stored_place),
            None => 0,
        };
        let is_replaying = !self.replay.is_complete();
        if held.is_halted() {
            // Halted events normally stay in memory, so only those that precede the stored ones are
            // parked. If they are overdue while their own key's stored events wait for
            // the replay to end, all are parked, so that the source can continue.
            let stalls_replay = is_replaying && is_overdue && next_stored.is_some();
            let count = if stalls_replay { held.events.len() } else { earlier_events };
            return (count > 0).then_some(WriteMode::ParkHalted(count));
        }
        let stalls_replay =
            is_replaying && (is_overdue || matches!(flush, Flush::All | Flush::ForStop));
        (earlier_events > 0 || stalls_replay).then_some(WriteMode::Park)
    }

    /// Returns how to write this queue if `flush` selects it, so that the position can advance or
    /// an operator can see its events. `is_overdue` says that its first event has waited for
    /// [`PARKING_DELAY`], or need not wait. `is_withheld` keeps the events in memory,
    /// because parking is suspended or they wait for a schema refresh.
    fn optional_write(
        &self,
        held: &HeldEvents,
        flush: Flush,
        is_overdue: bool,
        is_withheld: bool,
    ) -> Option<WriteMode> {
        if held.is_halted() {
            return (flush == Flush::ForRequest && !self.is_copied(held))
                .then_some(WriteMode::Copy);
        }
        let is_wanted = match flush {
            // The delay gives a retry the chance to succeed. A dead letter is never retried, so it
            // need not wait.
            Flush::Overdue => is_overdue || held.events.front()?.state == ParkedState::Dead,
            Flush::All | Flush::ForStop => true,
            // Events with up-to-date copies need no write, because the operator's request finds the
            // copies. A dead letter is written in any case, because it awaits no retry and only
            // this write settles it.
            Flush::ForRequest => {
                !self.is_copied(held) || held.events.front()?.state == ParkedState::Dead
            }
        };
        (is_wanted && !is_withheld).then_some(WriteMode::Park)
    }

    /// Completes a write. Returns the sequence numbers of the events that this settles, and their
    /// total size in bytes.
    ///
    /// `missing` has the places of the events that the store could not take, which stay in memory.
    /// For example, an event is oversized and its outbox row was not found, or an event that was
    /// parked under an earlier configuration occupies its place.
    pub fn on_written(&mut self, missing: &[Place], now: Instant) -> (Vec<u64>, u64) {
        self.store.failure = None;
        let mut settled = Vec::new();
        let bytes_before = self.store.bytes;
        for (id, mode) in std::mem::take(&mut self.store.writing) {
            let Some(mut held) = self.held.remove(&id) else { continue };
            let is_written = |event: &&HeldEvent| !missing.contains(&event.place);
            let submitted = held.events.range(..held.writing_count);
            // How many leading events now live only in the store. Those behind a missing one stay
            // in memory.
            let moved = match mode {
                WriteMode::Copy => 0,
                _ => submitted.clone().take_while(is_written).count(),
            };
            // Any other written event is now both in memory and in the store, so its row counts as
            // a copy.
            for event in submitted.skip(moved).filter(is_written) {
                self.record_copy(event);
            }
            if mode != WriteMode::Copy {
                held.next_write_at =
                    (moved < held.writing_count).then_some(now + MISSING_ROW_DELAY);
            }

            for event in held.events.drain(..moved) {
                settled.push(event.number);
                // If the event had a copy, that row becomes its only record, and must not be
                // deleted.
                self.keep_stored_row(event.number);
                self.count_stored(id, &event);
            }
            held.end_write();
            if !held.events.is_empty() {
                self.held.insert(id, held);
            }
        }
        (settled, self.store.bytes - bytes_before)
    }

    /// Updates the counters for an event that has moved from memory to the store.
    fn count_stored(&mut self, id: QueueId, event: &HeldEvent) {
        self.held_count -= 1;
        self.store.bytes += event.event.tuple.size() as u64;
        if event.state == ParkedState::Dead {
            self.store.dead_events += 1;
            return;
        }
        self.update_stored(id, |key| {
            key.stored_count += 1;
            // If a load of the key is pending, the store runs it after this write, so the load's
            // answer accounts for this event, and sets `next_page_start`.
            if !matches!(key.state, KeyState::Loading(_)) {
                key.next_page_start = key.next_page_start.min(event.place);
            }
        });
    }

    pub fn on_write_failed(&mut self, failure: Failure, now: Instant) {
        for (id, _) in self.store.writing.drain(..) {
            self.held.entry(id).and_modify(HeldEvents::end_write);
        }
        self.store.failure = Some((failure, now + FAILED_WRITE_DELAY));
    }

    /// Whether [`Flush::ForStop`] would write more.
    pub fn has_unwritten(&self, is_suspended: bool, now: Instant) -> bool {
        let stays_in_memory = |(id, held): (&QueueId, &HeldEvents)| {
            held.is_halted()
                || (is_suspended && self.awaits_recovery(*id))
                || self.stays_in_memory_for_schema_refresh(*id, held, now)
        };
        let store_accepts_events = self.store.failure.is_none() && !self.store.is_full();
        store_accepts_events && !self.writable(now).all(stays_in_memory)
    }

    /// Returns the queues whose held events may be written now, regardless of the store's limits.
    /// This leaves out a queue that waits for [`MISSING_ROW_DELAY`]. It also leaves out a key that
    /// may be retrying its last stored page, because further writes would keep a busy key blocked
    /// forever ([`BlockedKey::accepts_writes`]).
    fn writable(&self, now: Instant) -> impl Iterator<Item = (&QueueId, &HeldEvents)> {
        self.held.iter().filter(move |(id, held)| {
            let is_delayed = held.next_write_at.is_some_and(|at| now < at);
            !is_delayed && self.keys.get(id).is_none_or(BlockedKey::accepts_writes)
        })
    }

    /// Whether any held event waits to be sent to a dead-letter destination.
    pub fn holds_dead_letters(&self) -> bool {
        self.held.values().any(is_dead_letter_queue)
    }

    /// Whether a key waits only for the delivery of its parked events: neither it nor its
    /// destination is failing.
    fn only_awaits_catch_up(&self, id: QueueId) -> bool {
        let Some(key) = self.keys.get(&id) else { return false };
        self.groups.is_catching_up(key.group)
            && !key.backoff.has_failed()
            && !self.is_paused(id.sink)
            && !self.deferred.contains(&id)
    }

    /// Whether a key waits for an unavailable or paused destination, so that a suspension applies
    /// to it. Dead letters are exempt, because they would hold back the confirmed position if
    /// they had to stay in memory.
    fn awaits_recovery(&self, id: QueueId) -> bool {
        // A cause without a sink belongs to an event that has no route, and so no destination that
        // could recover.
        let cause = self.group_of(id).and_then(|group| self.groups.cause(group));
        let is_unavailable = |cause: &Cause| {
            self.is_paused(id.sink) || (cause.sink.is_some() && cause.failure.is_unavailability())
        };
        !self.held.get(&id).is_some_and(is_dead_letter_queue) && cause.is_some_and(is_unavailable)
    }
}

/// Whether this queue waits for a dead-letter destination. Each dead letter has its own queue, so
/// the first event decides.
fn is_dead_letter_queue(held: &HeldEvents) -> bool {
    let rejection = held.events.front().and_then(|event| event.rejection.as_ref());
    rejection.is_some_and(|rejection| rejection.dead_letter_cause().is_some())
}
