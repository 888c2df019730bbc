//! Adaptive batching: decides when each partition's events go to the client (docs/kafka.md).
//!
//! librdkafka sends one request per partition, and a request costs the broker far more than the events in it. This module
//! alone depends on that, and can go once the client combines partitions (librdkafka issue 1700).
//!
//! Partitions share a budget of requests, and the one that has waited longest goes first. Within the budget nothing waits,
//! and beyond it no partition waits past its deadline.

use std::collections::VecDeque;
use std::time::Duration;

use foldhash::HashSet;
use tokio::time::Instant;

use crate::sink::Lane;

/// The budget is one request in this time.
const PER_REQUEST: Duration = Duration::from_micros(1250);
/// Unused budget is kept for this long.
const BURST: Duration = Duration::from_millis(20);
/// Waiting partitions are released with the source's next events, or after this time.
const TICK: Duration = Duration::from_millis(10);

/// What the rest of the relay knows about the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    Live,
    /// The events are already late, so only throughput and cost matter.
    Backlog,
    /// Waiting would stall the source or the shutdown.
    Urgent,
}

#[derive(Debug)]
pub struct Batching {
    max_delay: Duration,
    /// The waiting partitions by deadline.
    queue: VecDeque<(Lane, Instant)>,
    held: HashSet<Lane>,
    /// The budget is spent up to this time.
    spent_until: Option<Instant>,
    has_new_events: bool,
    due: Option<Instant>,
}

impl Batching {
    pub fn new(max_delay: Duration) -> Self {
        let (queue, held) = Default::default();
        Self { max_delay, queue, held, spent_until: None, has_new_events: false, due: None }
    }

    /// Records an event for `lane`.
    pub fn push(&mut self, lane: Lane, now: Instant) {
        self.has_new_events = true;
        if self.held.insert(lane) {
            self.queue.push_back((lane, now + self.max_delay));
        }
    }

    pub fn holds(&self, lane: Lane) -> bool {
        self.held.contains(&lane)
    }

    /// When to call [`Batching::release`] at the latest.
    pub fn next_due(&self) -> Option<Instant> {
        self.due
    }

    /// Releases the partitions that are due. Returns false if some wait and none was released.
    pub fn release(&mut self, load: Load, now: Instant) -> bool {
        if self.queue.is_empty() {
            return true;
        }
        let is_tick =
            std::mem::take(&mut self.has_new_events) || self.due.is_none_or(|due| due <= now);
        if !is_tick && load != Load::Urgent {
            return false;
        }
        let count = match load {
            Load::Live => self.within_budget(now),
            Load::Backlog
                if self.spent_until.is_some_and(|at| now < at + self.max_delay)
                    && self.overdue(now) == 0 =>
            {
                0
            }
            Load::Backlog | Load::Urgent => {
                self.spent_until = Some(now);
                self.queue.len()
            }
        };
        self.queue.drain(..count).for_each(|(lane, _)| _ = self.held.remove(&lane));
        self.due = self.queue.front().map(|(_, deadline)| (now + TICK).min(*deadline));
        count > 0
    }

    /// How many partitions to release, which are charged to the budget. It never goes into debt.
    fn within_budget(&mut self, now: Instant) -> usize {
        let credit =
            self.spent_until.map_or(BURST, |at| now.saturating_duration_since(at).min(BURST));
        let affordable = usize::try_from(credit.as_micros() / PER_REQUEST.as_micros()).unwrap_or(0);
        // A deadline that is this close would need a wakeup of its own.
        let count = affordable.max(self.overdue(now + TICK / 2)).min(self.queue.len());
        let cost = PER_REQUEST * u32::try_from(count).unwrap_or(u32::MAX);
        self.spent_until = now.checked_sub(credit.saturating_sub(cost));
        count
    }

    fn overdue(&self, at: Instant) -> usize {
        self.queue.partition_point(|(_, deadline)| *deadline <= at)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    /// Every `every_ms` for a second, each partition gets an event. Returns the requests, and the longest wait in ms.
    fn run(partitions: u64, every_ms: u64, max_delay_ms: u64, load: Load) -> (usize, u64) {
        let (mut batching, start) =
            (Batching::new(Duration::from_millis(max_delay_ms)), Instant::now());
        let (mut waiting, mut requests, mut longest) = (HashMap::new(), 0, 0);
        for ms in 0..2000 {
            let (now, has_events) =
                (start + Duration::from_millis(ms), ms < 1000 && ms % every_ms == 0);
            for lane in (0..partitions).map(Lane).filter(|_| has_events) {
                batching.push(lane, now);
                waiting.entry(lane).or_insert(ms);
            }
            if (has_events || batching.next_due().is_some_and(|due| due <= now))
                && batching.release(load, now)
            {
                for (_, since) in waiting.extract_if(|lane, _| !batching.holds(*lane)) {
                    (requests, longest) = (requests + 1, longest.max(ms - since));
                }
            }
        }
        assert!(waiting.is_empty());
        (requests, longest)
    }

    #[test]
    fn nothing_waits_within_the_budget() {
        assert_eq!(run(3, 10, 40, Load::Live), (300, 0));
        assert_eq!(run(60, 100, 40, Load::Backlog), (600, 0));
    }

    #[test]
    fn partitions_take_turns_beyond_the_budget() {
        let budget = usize::try_from(1_000_000 / PER_REQUEST.as_micros()).unwrap();
        let (requests, longest) = run(20, 5, 500, Load::Live);
        assert!((budget..budget + 40).contains(&requests), "{requests}");
        assert!(Duration::from_millis(longest) <= PER_REQUEST * 20 + TICK, "{longest}");
    }

    #[test]
    fn the_deadline_and_urgency_override_the_budget() {
        for (load, max_delay) in [(Load::Live, 0), (Load::Live, 33), (Load::Backlog, 33)] {
            assert!((max_delay / 2..=max_delay).contains(&run(1000, 5, max_delay, load).1));
        }
        assert_eq!(run(1000, 5, 40, Load::Urgent).1, 0);
    }
}
