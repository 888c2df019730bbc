//! Decides which held events are written to the store, and tracks how full it is.

use std::time::Duration;

use tokio::time::Instant;

use super::catch_up_limit::CatchUpLimit;
use super::{BlockedKey, HeldEvent, HeldEvents, KeyState, QueueId, Queues};
use crate::outbox::Place;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage;
use crate::relay::core::pressure::parking_cost;
use crate::relay::parked::{Fate, ParkedTotals};

/// Most failures end within this time, so an event is held for this long before it is written.
const PARKING_DELAY: Duration = Duration::from_secs(10);
const FAILED_WRITE_DELAY: Duration = Duration::from_secs(2);
/// The slot can deliver a row before queries see it, so a missing row is looked up again.
const MISSING_ROW_DELAY: Duration = Duration::from_secs(10);
/// One event may exceed the bytes.
const MAX_WRITE: ParkedTotals = ParkedTotals { events: 1000, bytes: 8 << 20 };

/// Which held events to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flush {
    /// Those that have waited for the parking delay.
    Overdue,
    /// The window is filling up.
    All,
    /// All, even beyond the [`CatchUpLimit`], because a restart repeats everything after an event that stays in memory.
    ForStop,
    /// All, and copies of halted events, so that an operator's request finds them.
    ForRequest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// Moves the events to the store, which settles them.
    Park,
    /// The same for this many events of a halted queue, which would otherwise deadlock.
    ParkHalted(usize),
    /// A halted queue stays in memory.
    Copy,
}

#[derive(Debug, Default)]
pub struct StoreWrites {
    pub(super) limits: ParkedTotals,
    /// The stored events of all keys.
    pub(super) parked: u64,
    pub(super) dead: u64,
    /// An estimate between two reads of the store.
    pub(super) bytes: u64,
    pub(super) writing: Vec<(QueueId, WriteMode)>,
    /// The failure of the last write, and the time of the next attempt.
    pub(super) failure: Option<(Failure, Instant)>,
    pub(super) catch_up_limit: CatchUpLimit,
}

impl StoreWrites {
    pub(super) fn events(&self) -> u64 {
        self.parked + self.dead
    }

    pub fn is_full(&self) -> bool {
        self.events() >= self.limits.events || self.bytes >= self.limits.bytes
    }

    /// Takes the store's own counts, because an operator may have deleted dead letters.
    pub fn set_usage(&mut self, dead: u64, bytes: u64) {
        self.dead = dead;
        self.bytes = bytes;
    }

    /// A full store gets only required writes, which may exceed its limits.
    fn write_limit(&self) -> ParkedTotals {
        if self.is_full() {
            return MAX_WRITE;
        }
        let room = self.room();
        ParkedTotals {
            events: MAX_WRITE.events.min(room.events),
            bytes: MAX_WRITE.bytes.min(room.bytes),
        }
    }

    pub fn room(&self) -> ParkedTotals {
        ParkedTotals {
            events: self.limits.events.saturating_sub(self.events()),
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
    /// The events count against the allowance for unavailable destinations.
    is_metered: bool,
    /// The events must fit within the [`CatchUpLimit`].
    is_catch_up_write: bool,
}

impl Queues {
    /// The events to write now, each with its fate in the store. Those of unavailable destinations may cost
    /// `allowance` bytes, unless their write is required.
    pub fn begin_write(
        &mut self,
        flush: Flush,
        mut allowance: u64,
        now: Instant,
    ) -> Vec<(QueueId, &HeldEvent, Fate)> {
        let usage = ParkedTotals { events: self.store.events(), bytes: self.store.bytes };
        let catch_up_room = self.store.catch_up_limit.update(usage, self.store.limits);
        let is_delayed = self.store.failure.as_ref().is_some_and(|(_, until)| now < *until);
        if is_delayed || !self.store.writing.is_empty() {
            return Vec::new();
        }
        let plan = |(id, held): (&QueueId, &HeldEvents)| {
            let first = held.events.front()?;
            let is_overdue = now - first.since >= PARKING_DELAY.min(sabotage::max_wait() / 3);
            let required = self.required_write(*id, held, flush, is_overdue);
            let is_metered = required.is_none()
                && !held.is_halted()
                && allowance < u64::MAX
                && self.awaits_recovery(*id);
            let is_catch_up_write = required.is_none()
                && matches!(flush, Flush::Overdue | Flush::All)
                && first.fate == Fate::Parked
                && self.only_awaits_catch_up(*id);
            let is_withheld =
                is_metered && allowance == 0 || self.stays_for_schemas(*id, held, now);
            let mode = match required {
                Some(mode) => mode,
                None if self.store.is_full() => return None,
                None => self.optional_write(held, flush, is_overdue, is_withheld)?,
            };
            Some(PlannedWrite {
                first_number: first.number,
                id: *id,
                mode,
                is_metered,
                is_catch_up_write,
            })
        };
        let mut planned: Vec<_> = self.writable(now).filter_map(plan).collect();
        planned.sort_unstable_by_key(|write| (write.first_number, write.id));

        let limit = self.store.write_limit();
        let mut events = 0;
        let mut bytes = 0;
        for PlannedWrite { id, mode, is_metered, is_catch_up_write, .. } in planned {
            let Some(held) = self.held.get_mut(&id) else { continue };
            let mut count = held.events.len();
            if let WriteMode::ParkHalted(first) = mode {
                count = first;
                held.events.range_mut(..count).for_each(|event| event.fate = Fate::Parked);
            }
            for event in held.events.range(..count) {
                if events >= limit.events || bytes >= limit.bytes {
                    break;
                }
                let size = event.event.tuple.size() as u64;
                let fits_catch_up =
                    events < catch_up_room.events && bytes + size <= catch_up_room.bytes;
                if is_catch_up_write && !fits_catch_up {
                    self.catch_up.on_limit_reached();
                    break;
                }
                // Later events must not take the allowance that a large one waits for.
                if is_metered {
                    allowance = allowance.saturating_sub(parking_cost(&event.event));
                    if allowance == 0 {
                        break;
                    }
                }
                events += 1;
                bytes += size;
                held.writing += 1;
                // Its row may be gone, and later events must not be stored without it.
                if event.is_partial {
                    break;
                }
            }
            self.store.writing.extend((held.writing > 0).then_some((id, mode)));
        }
        let mut batch = Vec::new();
        for (id, mode) in &self.store.writing {
            let events = self.held.get(id).into_iter().flat_map(|it| it.events.range(..it.writing));
            let fate = (*mode == WriteMode::Copy).then_some(Fate::Halted);
            batch.extend(events.map(|event| (*id, event, fate.unwrap_or(event.fate))));
        }
        batch
    }

    /// A write without which stored events could never be retried. They wait for two things: earlier held events of their
    /// key, and the end of the replay, which any held event can stall by filling the window or holding back a table read.
    fn required_write(
        &self,
        id: QueueId,
        held: &HeldEvents,
        flush: Flush,
        is_overdue: bool,
    ) -> Option<WriteMode> {
        let next_page = self.keys.get(&id).and_then(BlockedKey::next_page);
        let earlier = held.events.partition_point(|event| Some(event.place) < next_page);
        let is_replaying = !self.replay.is_complete();
        if held.is_halted() {
            let stalls_replay = is_replaying && is_overdue && next_page.is_some();
            let count = if stalls_replay { held.events.len() } else { earlier };
            return (count > 0).then_some(WriteMode::ParkHalted(count));
        }
        let stalls_replay =
            is_replaying && (is_overdue || matches!(flush, Flush::All | Flush::ForStop));
        (earlier > 0 || stalls_replay).then_some(WriteMode::Park)
    }

    /// A write that lets the position advance, or shows events to an operator.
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
            Flush::Overdue => is_overdue || held.events.front()?.fate == Fate::Dead,
            Flush::All | Flush::ForStop => true,
            Flush::ForRequest => !self.is_copied(held) || held.events.front()?.fate == Fate::Dead,
        };
        (is_wanted && !is_withheld).then_some(WriteMode::Park)
    }

    /// The store has all events of the write but the `missing` ones. Returns the numbers and the size of those that this settles.
    pub fn on_written(&mut self, missing: &[Place], now: Instant) -> (Vec<u64>, u64) {
        self.store.failure = None;
        let mut settled = Vec::new();
        let before = self.store.bytes;
        for (id, mode) in std::mem::take(&mut self.store.writing) {
            let Some(mut held) = self.held.remove(&id) else { continue };
            let is_written = |event: &&HeldEvent| !missing.contains(&event.place);
            let submitted = held.events.range(..held.writing);
            // How many leading events now live only in the store. Those behind a missing one stay in memory.
            let moved = match mode {
                WriteMode::Copy => 0,
                _ => submitted.clone().take_while(is_written).count(),
            };
            for event in submitted.skip(moved).filter(is_written) {
                self.record_copy(event);
            }
            if mode != WriteMode::Copy {
                held.next_write = (moved < held.writing).then_some(now + MISSING_ROW_DELAY);
            }
            for event in held.events.drain(..moved) {
                settled.push(event.number);
                self.keep_stored_row(event.number);
                self.count_stored(id, &event);
            }
            held.end_write();
            self.held.extend((!held.events.is_empty()).then_some((id, held)));
        }
        (settled, self.store.bytes - before)
    }

    fn count_stored(&mut self, id: QueueId, event: &HeldEvent) {
        self.held_count -= 1;
        self.store.bytes += event.event.tuple.size() as u64;
        if event.fate == Fate::Dead {
            return self.store.dead += 1;
        }
        self.update_stored(id, |key| {
            key.stored += 1;
            // The store runs that load after this write, so its answer covers the event.
            if !matches!(key.state, KeyState::Loading(_)) {
                key.next_stored = key.next_stored.min(event.place);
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
    pub fn has_unwritten(&self, allowance: u64, now: Instant) -> bool {
        let is_capped =
            allowance < u64::MAX && self.held().any(|it| parking_cost(&it.event) >= allowance);
        let stays = |(id, held): (&QueueId, &HeldEvents)| {
            held.is_halted()
                || is_capped && self.awaits_recovery(*id)
                || self.stays_for_schemas(*id, held, now)
        };
        self.store.failure.is_none() && !self.store.is_full() && !self.writable(now).all(stays)
    }

    fn writable(&self, now: Instant) -> impl Iterator<Item = (&QueueId, &HeldEvents)> {
        self.held.iter().filter(move |(id, held)| {
            held.next_write <= Some(now) && self.keys.get(id).is_none_or(BlockedKey::accepts_writes)
        })
    }

    pub fn holds_letters(&self) -> bool {
        self.held.values().any(is_letter)
    }

    /// Whether a key waits only for the delivery of its parked events: neither it nor its destination is failing.
    fn only_awaits_catch_up(&self, id: QueueId) -> bool {
        let Some(key) = self.keys.get(&id) else { return false };
        self.groups.is_catching_up(key.group)
            && !key.backoff.has_failed()
            && !self.deferred.contains(&id)
    }

    /// Whether a key waits for an unavailable destination. A dead letter does not count: it must not hold back the position.
    fn awaits_recovery(&self, id: QueueId) -> bool {
        let cause = self.group_of(id).and_then(|group| self.groups.cause(group));
        !self.held.get(&id).is_some_and(is_letter)
            && cause.is_some_and(|it| it.sink.is_some() && it.failure.is_unavailability())
    }
}

/// A dead letter has a queue of its own.
fn is_letter(held: &HeldEvents) -> bool {
    held.events.front().and_then(|it| it.refusal.as_ref()?.letter()).is_some()
}
