//! Adaptive batching: decides when each partition's events go to the client (docs/internals/tuning.md).
//!
//! librdkafka sends one request per partition, and a request costs the broker far more than the events in it. This module
//! alone depends on that, and can go once the client combines partitions (librdkafka issue 1700).
//!
//! Partitions share a budget of requests, and the one that has waited longest goes first. Within the budget nothing waits,
//! and beyond it no partition waits past its deadline. On a full connection, a partition also waits for its previous request:
//! the client serves its queue in no fair order.

use std::collections::VecDeque;
use std::time::Duration;

use foldhash::HashSet;
use tokio::time::Instant;

use crate::sink::{DeliveryId, Lane, MAX_IN_FLIGHT};

/// The budget is one request in this time, with one producer.
const PER_REQUEST: Duration = Duration::from_micros(1250);
/// Unused budget is kept for this long.
const BURST: Duration = Duration::from_millis(20);
/// Waiting partitions are released with the source's next events, or after this time.
const TICK: Duration = Duration::from_millis(10);
/// An older request is stuck, and does not count as in flight.
const STUCK: Duration = Duration::from_millis(250);

/// What the rest of the relay knows about the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    Live,
    /// The events are already late, so only throughput and cost matter.
    Backlog,
    /// Waiting would stall the source or the shutdown.
    Urgent,
}

/// The events of one partition that make one request.
#[derive(Clone, Copy, Debug)]
struct PartitionBatch {
    lane: Lane,
    first: DeliveryId,
    deadline: Instant,
}

#[derive(Debug)]
pub struct Batching {
    max_delay: Duration,
    /// The most requests in flight, and the budget, for all producers.
    pipeline: usize,
    per_request: Duration,
    /// The waiting partitions by deadline.
    queue: VecDeque<PartitionBatch>,
    held: HashSet<Lane>,
    in_flight: Vec<PartitionBatch>,
    /// The budget is spent up to this time.
    spent_until: Option<Instant>,
    /// Events or acknowledgements have arrived since the last release.
    has_changed: bool,
    due: Option<Instant>,
}

impl Batching {
    pub fn new(max_delay: Duration) -> Self {
        let (queue, held, in_flight) = Default::default();
        Self {
            max_delay,
            pipeline: MAX_IN_FLIGHT,
            per_request: PER_REQUEST,
            queue,
            held,
            in_flight,
            spent_until: None,
            has_changed: false,
            due: None,
        }
    }

    /// Each further producer adds only a quarter of the budget, because it does not make requests cheaper for the broker.
    pub fn scale(&mut self, producers: usize) {
        self.pipeline = MAX_IN_FLIGHT * producers;
        self.per_request = PER_REQUEST.div_f64(0.75 + 0.25 * producers as f64);
    }

    /// Records an event for `lane`.
    pub fn push(&mut self, lane: Lane, id: DeliveryId, now: Instant) {
        self.has_changed = true;
        if self.held.insert(lane) {
            self.queue.push_back(PartitionBatch {
                lane,
                first: id,
                deadline: now + self.max_delay,
            });
        }
    }

    /// Forgets the requests that are no longer in flight.
    pub fn settle(&mut self, is_unsettled: impl Fn(DeliveryId) -> bool, now: Instant) {
        let before = self.in_flight.len();
        self.in_flight.retain(|it| now < it.deadline + STUCK && is_unsettled(it.first));
        self.has_changed |= before >= self.pipeline && self.in_flight.len() < before;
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
            std::mem::take(&mut self.has_changed) || self.due.is_none_or(|due| due <= now);
        if !is_tick && load != Load::Urgent {
            return false;
        }
        let waiting = self.queue.len();
        match load {
            Load::Live => self.release_within_budget(now),
            Load::Backlog
                if self.spent_until.is_some_and(|at| now < at + self.max_delay)
                    && self.queue.front().is_some_and(|it| now < it.deadline) => {}
            Load::Backlog | Load::Urgent => {
                self.spent_until = Some(now);
                self.queue.clear();
                self.held.clear();
            }
        }
        self.due = self.queue.front().map(|it| (now + TICK).min(it.deadline));
        self.queue.len() < waiting
    }

    /// The budget never goes into debt.
    fn release_within_budget(&mut self, now: Instant) {
        let mut credit =
            self.spent_until.map_or(BURST, |at| now.saturating_duration_since(at).min(BURST));
        let Self { queue, held, in_flight, pipeline, per_request, .. } = self;
        queue.retain(|batch| {
            let is_busy =
                || in_flight.len() >= *pipeline && in_flight.iter().any(|it| it.lane == batch.lane);
            // A deadline that is this close would need a wakeup of its own.
            let waits = batch.deadline > now + TICK / 2 && (credit < *per_request || is_busy());
            if !waits {
                credit = credit.saturating_sub(*per_request);
                held.remove(&batch.lane);
                in_flight.push(*batch);
            }
            waits
        });
        self.spent_until = now.checked_sub(credit);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    /// Every `every_ms` for a second, each partition gets an event. Returns the requests, and the longest wait in ms.
    fn run(partitions: u64, every_ms: u64, max_delay_ms: u64, load: Load) -> (usize, u64) {
        let mut batching = Batching::new(Duration::from_millis(max_delay_ms));
        let start = Instant::now();
        let mut waiting = HashMap::new();
        let mut requests = 0;
        let mut longest = 0;
        for ms in 0..2000 {
            let now = start + Duration::from_millis(ms);
            let has_events = ms < 1000 && ms % every_ms == 0;
            for lane in (0..partitions).map(Lane).filter(|_| has_events) {
                batching.push(lane, DeliveryId(ms), now);
                waiting.entry(lane).or_insert(ms);
            }
            batching.settle(|_| false, now);
            if (has_events || batching.next_due().is_some_and(|due| due <= now))
                && batching.release(load, now)
            {
                for (_, since) in waiting.extract_if(|lane, _| !batching.holds(*lane)) {
                    requests = requests + 1;
                    longest = longest.max(ms - since);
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
    fn on_a_full_connection_a_partition_waits_for_its_previous_request() {
        let mut batching = Batching::new(Duration::from_millis(40));
        let now = Instant::now();
        for (id, lane) in (0..).zip([0, 1, 2, 3, 3, 4, 5].map(Lane)) {
            batching.push(lane, DeliveryId(id), now);
            assert!(batching.release(Load::Live, now));
        }
        batching.push(Lane(0), DeliveryId(7), now);
        batching.push(Lane(1), DeliveryId(8), now);
        assert!(!batching.release(Load::Live, now));

        batching.settle(|id| id != DeliveryId(1), now);
        batching.release(Load::Live, now);
        assert!(batching.holds(Lane(0)) && !batching.holds(Lane(1)));
        batching.release(Load::Live, now + batching.max_delay);
        assert!(!batching.holds(Lane(0)));
    }

    #[test]
    fn each_producer_adds_to_the_budget_and_the_pipeline() {
        let released = |producers, partitions: u64| {
            let mut batching = Batching::new(Duration::from_millis(40));
            let now = Instant::now();
            batching.scale(producers);
            for id in 0..100 {
                batching.push(Lane(id % partitions), DeliveryId(id), now);
                batching.release(Load::Live, now);
            }
            batching.in_flight.len()
        };
        assert_eq!(
            [released(1, 100), released(5, 100), released(1, 2), released(4, 2)],
            [16, 32, 5, 20]
        );
    }

    #[test]
    fn the_deadline_and_urgency_override_the_budget() {
        for (load, max_delay) in [(Load::Live, 0), (Load::Live, 33), (Load::Backlog, 33)] {
            assert!((max_delay / 2..=max_delay).contains(&run(1000, 5, max_delay, load).1));
        }
        assert_eq!(run(1000, 5, 40, Load::Urgent).1, 0);
    }
}
