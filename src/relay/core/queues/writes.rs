//! From memory into the table.

use std::time::Duration;

use tokio::time::Instant;

use super::queue::{Awake, ParkingStage};
use super::{HeldEvent, Parking, QueueId, is_unavailability};
use crate::outbox::Place;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage;
use crate::relay::parked::{Fate, ParkedTotals};

/// An event waits in memory for this long before it is written: most refusals are over by then.
const PATIENCE: Duration = Duration::from_secs(10);
/// Before another try after a write has failed.
const WRITE_AGAIN: Duration = Duration::from_secs(2);
/// A row may be read before a query can see it: one that was not found is looked for again after this.
const LOOK_AGAIN: Duration = Duration::from_secs(10);
/// Most events, and about the most bytes, that are written at once.
const EVENTS: u64 = 1000;
const BYTES: u64 = 8 << 20;

/// Which events are to be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ripe {
    /// Those that have waited for long enough.
    Old,
    /// Everything that may be: the window is filling up, or the relay stops.
    All,
    /// Everything, and copies of what halts the relay.
    Copies,
}

impl Parking {
    /// What is to be written now, and as what, in the order of each queue. Nothing while something is being written, or
    /// while the table has no room. With `withholds`, events of unavailable destinations are written only if the order
    /// of their queue or the progress of the store depends on it.
    pub fn take_ripe(
        &mut self,
        ripe: Ripe,
        withholds: bool,
        now: Instant,
    ) -> Vec<(QueueId, &HeldEvent, Fate)> {
        let has_failed = self.failure.as_ref().is_some_and(|(_, again)| now < *again);
        if !self.writing.is_empty() || has_failed || self.waiting == 0 {
            return Vec::new();
        }
        let (is_full, mut queues) = (self.is_full(), Vec::new());
        for (id, awake) in &self.awake {
            let Some(first) = awake.waiting.front().filter(|_| awake.may_write(now)) else {
                continue;
            };
            let is_late = self.queues.get(id).is_some_and(|queue| awake.is_late(queue));
            let is_old = now.duration_since(first.since) >= PATIENCE.min(sabotage::max_wait() / 3);
            let is_stalled = is_old && !self.is_abreast;
            let blocking = self.queues.get(id).map_or(0, |it| awake.deadlocked(it, is_stalled));
            let is_ripe = match ripe {
                _ if blocking > 0 => true,
                _ if is_late && !(awake.halts() && awake.is_copied()) => true,
                // The store cannot drain until the stream has reached its last event, which needs room in the window.
                Ripe::All if !self.is_abreast => !awake.halts(),
                // A table read must be confirmed before the stream can reach that event.
                Ripe::Old if is_stalled => !awake.halts(),
                _ if is_full => false,
                // Nothing waits for it but the position.
                _ if first.fate == Fate::Dead => true,
                _ if withholds && self.awaits_recovery(*id) && !awake.halts() => false,
                Ripe::Old => is_old && !awake.halts(),
                Ripe::All => !awake.halts(),
                Ripe::Copies => !awake.is_copied(),
            };
            if is_ripe {
                queues.push((first.number, *id, blocking));
            }
        }
        queues.sort_unstable();
        let ParkedTotals { events: most, bytes: most_bytes } = self.room(is_full);
        let (mut events, mut bytes) = (0, 0);
        for (_, id, blocking) in queues {
            let Some(awake) = self.awake.get_mut(&id) else { continue };
            awake.waiting.iter_mut().take(blocking).for_each(|event| event.fate = Fate::Parked);
            for event in awake.waiting.iter().take(if blocking > 0 { blocking } else { usize::MAX })
            {
                if events >= most || bytes >= most_bytes {
                    break;
                }
                (events, bytes) = (events + 1, bytes + event.event.tuple.size() as u64);
                awake.writing += 1;
                // It may turn out that its row is gone: the others must not be in the table without it.
                if event.is_partial {
                    break;
                }
            }
            // What waits behind an event that halts is only copied as well.
            awake.is_copying = blocking == 0 && awake.halts();
            if awake.writing > 0 {
                self.writing.push((id, awake.writing));
            }
        }
        let Self { awake, writing, .. } = self;
        let of_queue = |(id, count): &(QueueId, usize)| {
            let Some(awake) = awake.get(id) else { return Vec::new() };
            let copies = awake.is_copying.then_some(Fate::Halted);
            let events = awake.waiting.iter().take(*count);
            events.map(|event| (*id, event, copies.unwrap_or(event.fate))).collect::<Vec<_>>()
        };
        writing.iter().flat_map(of_queue).collect()
    }

    /// Whether a queue waits for an unavailable destination.
    fn awaits_recovery(&self, id: QueueId) -> bool {
        let obstacle = self.queues.get(&id).and_then(|it| self.obstacles.all.get(&it.obstacle));
        obstacle.is_some_and(|it| it.cause.sink.is_some() && is_unavailability(&it.cause.failure))
    }

    /// How much may be written at once. What has to be there before the rest does not count.
    fn room(&self, is_full: bool) -> ParkedTotals {
        if is_full {
            return ParkedTotals { events: EVENTS, bytes: BYTES };
        }
        ParkedTotals {
            events: EVENTS.min(self.limits.events.saturating_sub(self.totals.events)),
            bytes: BYTES.min(self.limits.bytes.saturating_sub(self.totals.bytes)),
        }
    }

    /// They are in the table, except for those that are `missing`. Gives the numbers of those that are settled by that.
    pub fn written(&mut self, missing: &[Place], now: Instant) -> Vec<u64> {
        self.failure = None;
        let mut settled = Vec::new();
        for (id, count) in std::mem::take(&mut self.writing) {
            let Some(awake) = self.awake.get_mut(&id) else { continue };
            if awake.is_copying {
                let copies = awake.waiting.iter_mut().take(count);
                copies.for_each(|event| event.is_copied = !missing.contains(&event.place));
                awake.end_write();
                continue;
            }
            for nth in 0..count {
                let is_missing = |event: &HeldEvent| missing.contains(&event.place);
                if awake.waiting.front().is_none_or(is_missing) {
                    awake.stuck_until = Some(now + LOOK_AGAIN);
                    let others = awake.waiting.iter_mut().take(count - nth);
                    others.for_each(|event| event.is_copied = !missing.contains(&event.place));
                    break;
                }
                let Some(event) = awake.waiting.pop_front() else { break };
                settled.push(event.number);
                self.waiting -= 1;
                self.totals.events += 1;
                self.totals.bytes += event.event.tuple.size() as u64;
                if let Some(queue) = self.queues.get_mut(&id) {
                    // What is being read has all of this.
                    let is_read = matches!(awake.stage, ParkingStage::Loads { .. });
                    let is_first = queue.stored == 0 || event.place < queue.first && !is_read;
                    queue.first = if is_first { event.place } else { queue.first };
                    queue.stored += 1;
                }
            }
            awake.end_write();
            if awake.is_idle() {
                self.awake.remove(&id);
            }
        }
        settled
    }

    /// Nothing was written.
    pub fn not_written(&mut self, failure: Failure, now: Instant) {
        for (id, _) in std::mem::take(&mut self.writing) {
            if let Some(awake) = self.awake.get_mut(&id) {
                awake.end_write();
            }
        }
        self.failure = Some((failure, now + WRITE_AGAIN));
    }

    /// Whether more could be written.
    pub fn has_unwritten(&self, withholds: bool, now: Instant) -> bool {
        let may = |(id, awake): (&QueueId, &Awake)| {
            awake.may_write(now) && !awake.halts() && !(withholds && self.awaits_recovery(*id))
        };
        self.failure.is_none() && !self.is_full() && self.awake.iter().any(may)
    }

    /// Whether something is being written or removed: what the table has is not known for certain.
    pub fn is_busy(&self) -> bool {
        !self.writing.is_empty() || self.removing.is_some() || !self.loading.is_empty()
    }

    /// Whether the table may take nothing more.
    pub fn is_full(&self) -> bool {
        let ParkedTotals { events, bytes } = self.totals;
        events >= self.limits.events || bytes >= self.limits.bytes
    }
}
