//! Adaptive batching: decides when each Kafka partition's events are *released*, so that they may be handed to librdkafka.
//!
//! librdkafka sends one request per partition, and a request costs the broker far more than the events in it. Delaying a
//! partition briefly lets more events share a request. This is the only module that works around that behavior, and it can be
//! removed once librdkafka combines several partitions in one request. See also docs/internals/tuning.md.
//!
//! Partitions share a *budget*, which is a rate of requests, and the one that has waited longest goes first. The budget is
//! measured in time: *credit* accrues as time passes, and each request costs a fixed interval. While there is credit, no
//! partition waits. Without credit, a partition is *delayed*, but never past its deadline.
//!
//! Each producer's connection allows `MAX_IN_FLIGHT` (5) requests in flight. Beyond that, events wait inside librdkafka,
//! which does not serve partitions fairly. So while the connections are full, a partition also stays delayed until its
//! previous request is answered.
//!
//! The sink's dispatcher keeps the events themselves, and sends those whose partition is not delayed.

use std::collections::VecDeque;
use std::time::Duration;

use foldhash::HashSet;
use tokio::time::Instant;

use crate::sink::{DeliveryId, Lane, MAX_IN_FLIGHT};

/// The credit that one request costs if there is a single producer. It allows 800 requests per second.
const BASE_REQUEST_INTERVAL: Duration = Duration::from_micros(1250);
/// The most unused credit that can accrue.
const MAX_CREDIT: Duration = Duration::from_millis(20);
/// Delayed partitions are checked again when new events arrive, or at the latest after this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// A request that is unanswered this long after its batch's deadline is stuck, and no longer counts as in flight.
const STUCK_REQUEST_TIMEOUT: Duration = Duration::from_millis(250);

/// How the relay is keeping up with its source, which determines whether events may be delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Events arrive soon after their commit, so latency matters.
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
    /// The ID of the batch's first event. Outcomes are reported per event rather than per request, so the request counts
    /// as answered once this event is settled.
    first_delivery: DeliveryId,
    /// The batch is released at this time even without credit.
    deadline: Instant,
}

#[derive(Debug)]
pub struct Batching {
    /// The longest time for which a partition may be delayed.
    max_delay: Duration,
    /// How many requests all producers together can have in flight.
    max_in_flight: usize,
    /// The credit that one request costs with the current number of producers.
    request_interval: Duration,
    /// The batches of the delayed partitions, earliest deadline first.
    queue: VecDeque<PartitionBatch>,
    /// The lanes that have a batch in `queue`.
    delayed_lanes: HashSet<Lane>,
    /// The batches that were released under [`Load::Live`], and whose requests are not answered yet.
    in_flight: Vec<PartitionBatch>,
    /// The credit is the time that has passed since this instant. `None` means full credit.
    spent_until: Option<Instant>,
    /// Since the last check, an event has arrived or a request on a full connection has finished. The delayed partitions
    /// are then checked again without waiting for `next_check_at`.
    has_changed: bool,
    /// When to check the delayed partitions again, or `None` if there are none.
    next_check_at: Option<Instant>,
}

impl Batching {
    pub fn new(max_delay: Duration) -> Self {
        Self {
            max_delay,
            max_in_flight: MAX_IN_FLIGHT,
            request_interval: BASE_REQUEST_INTERVAL,
            queue: VecDeque::new(),
            delayed_lanes: HashSet::default(),
            in_flight: Vec::new(),
            spent_until: None,
            has_changed: false,
            next_check_at: None,
        }
    }

    /// Adapts the limits to the number of producers. Each producer after the first raises the request rate by only a
    /// quarter of the base rate, because the budget protects the broker, whose cost per request is the same with more producers.
    pub fn set_producer_count(&mut self, producers: usize) {
        self.max_in_flight = MAX_IN_FLIGHT * producers;
        self.request_interval = BASE_REQUEST_INTERVAL.div_f64(0.75 + 0.25 * producers as f64);
    }

    /// Records that the event `id` was queued for the partition `lane`. The partition is delayed until it is released.
    pub fn push(&mut self, lane: Lane, id: DeliveryId, now: Instant) {
        self.has_changed = true;
        if self.delayed_lanes.insert(lane) {
            self.queue.push_back(PartitionBatch {
                lane,
                first_delivery: id,
                deadline: now + self.max_delay,
            });
        }
    }

    /// Forgets the requests that are no longer in flight.
    pub fn forget_finished_requests(
        &mut self,
        is_unsettled: impl Fn(DeliveryId) -> bool,
        now: Instant,
    ) {
        let count_before = self.in_flight.len();
        self.in_flight.retain(|batch| {
            now < batch.deadline + STUCK_REQUEST_TIMEOUT && is_unsettled(batch.first_delivery)
        });

        let were_connections_full = count_before >= self.max_in_flight;
        if were_connections_full && self.in_flight.len() < count_before {
            self.has_changed = true;
        }
    }

    pub fn is_delayed(&self, lane: Lane) -> bool {
        self.delayed_lanes.contains(&lane)
    }

    /// When to call [`Batching::release`] at the latest.
    pub fn next_due(&self) -> Option<Instant> {
        self.next_check_at
    }

    /// Releases the partitions that are due, and returns whether the caller should try to send. That is so if a partition
    /// was released, or if none was delayed to begin with.
    pub fn release(&mut self, load: Load, now: Instant) -> bool {
        if self.queue.is_empty() {
            return true;
        }
        let has_changed = std::mem::take(&mut self.has_changed);
        let is_check_due = has_changed || self.next_check_at.is_none_or(|due| due <= now);
        if !is_check_due && load != Load::Urgent {
            return false;
        }

        let delayed_before = self.queue.len();
        let has_released_recently = self.spent_until.is_some_and(|at| now < at + self.max_delay);
        let is_before_deadline = self.queue.front().is_some_and(|batch| now < batch.deadline);
        match load {
            Load::Live => self.release_within_budget(now),
            // A backlog is sent in the largest batches: all partitions together, once per `max_delay`.
            Load::Backlog if has_released_recently && is_before_deadline => {}
            Load::Backlog | Load::Urgent => {
                // Release every partition, which uses up all credit.
                self.spent_until = Some(now);
                self.queue.clear();
                self.delayed_lanes.clear();
            }
        }
        self.next_check_at =
            self.queue.front().map(|batch| (now + CHECK_INTERVAL).min(batch.deadline));
        self.queue.len() < delayed_before
    }

    /// Releases the partitions for which there is credit, and those that have reached their deadline. The latter can use
    /// up the credit, but never make it negative.
    fn release_within_budget(&mut self, now: Instant) {
        let mut credit = self
            .spent_until
            .map_or(MAX_CREDIT, |at| now.saturating_duration_since(at).min(MAX_CREDIT));
        self.queue.retain(|batch| {
            let awaits_previous_request = || {
                self.in_flight.len() >= self.max_in_flight
                    && self.in_flight.iter().any(|request| request.lane == batch.lane)
            };
            // A batch that is close to its deadline is released early, which saves a wakeup just for that batch.
            let can_wait = batch.deadline > now + CHECK_INTERVAL / 2;
            let stays_delayed =
                can_wait && (credit < self.request_interval || awaits_previous_request());
            if !stays_delayed {
                credit = credit.saturating_sub(self.request_interval);
                self.delayed_lanes.remove(&batch.lane);
                self.in_flight.push(*batch);
            }
            stays_delayed
        });
        self.spent_until = now.checked_sub(credit);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    /// Gives each partition an event every `every_ms` for a second, and then runs for another second without events.
    /// No partition may be delayed for longer than `max_delay_ms`.
    /// The broker answers immediately. Returns the number of requests, and the longest wait of an event in milliseconds.
    fn simulate(partitions: u64, every_ms: u64, max_delay_ms: u64, load: Load) -> (usize, u64) {
        let mut batching = Batching::new(Duration::from_millis(max_delay_ms));
        let start = Instant::now();
        // For each delayed partition, the millisecond in which its oldest unreleased event arrived.
        let mut waiting = HashMap::new();
        let mut requests = 0;
        let mut longest = 0;
        for ms in 0..2000 {
            let now = start + Duration::from_millis(ms);
            let has_events = ms < 1000 && ms % every_ms == 0;
            if has_events {
                for lane in (0..partitions).map(Lane) {
                    batching.push(lane, DeliveryId(ms), now);
                    waiting.entry(lane).or_insert(ms);
                }
            }
            let is_unsettled = |_: DeliveryId| false;
            batching.forget_finished_requests(is_unsettled, now);
            if (has_events || batching.next_due().is_some_and(|due| due <= now))
                && batching.release(load, now)
            {
                for (_, since) in waiting.extract_if(|lane, _| !batching.is_delayed(*lane)) {
                    requests += 1;
                    longest = longest.max(ms - since);
                }
            }
        }
        assert!(waiting.is_empty());
        (requests, longest)
    }

    #[test]
    fn nothing_waits_within_the_budget() {
        // Each event gets its own request: 3 partitions have 100 events each, and then 60 partitions have 10 each.
        assert_eq!(simulate(3, 10, 40, Load::Live), (300, 0));
        assert_eq!(simulate(60, 100, 40, Load::Backlog), (600, 0));
    }

    #[test]
    fn partitions_take_turns_beyond_the_budget() {
        // 20 partitions get 4,000 events in a second. `budget` is the 800 requests that one second allows. The margin of 40 covers
        // the 16 requests of the initial credit (20 ms at 1.25 ms each), and a final request for each partition after that second.
        let budget = usize::try_from(1_000_000 / BASE_REQUEST_INTERVAL.as_micros()).unwrap();
        let (requests, longest) = simulate(20, 5, 500, Load::Live);
        assert!((budget..budget + 40).contains(&requests), "{requests}");
        // An event waits at most for one request of each partition, and then for the next check.
        assert!(
            Duration::from_millis(longest) <= BASE_REQUEST_INTERVAL * 20 + CHECK_INTERVAL,
            "{longest}"
        );
    }

    #[test]
    fn on_a_full_connection_a_partition_waits_for_its_previous_request() {
        let mut batching = Batching::new(Duration::from_millis(40));
        let now = Instant::now();
        // The first five requests, two of them for lane 3, fill the connection. Lanes 4 and 5 are still released,
        // because they have no previous request to wait for. Lanes 0 and 1 do have one, so their next events are delayed.
        for (id, lane) in (0..).zip([0, 1, 2, 3, 3, 4, 5].map(Lane)) {
            batching.push(lane, DeliveryId(id), now);
            assert!(batching.release(Load::Live, now));
        }
        batching.push(Lane(0), DeliveryId(7), now);
        batching.push(Lane(1), DeliveryId(8), now);
        assert!(!batching.release(Load::Live, now));

        // Lane 1 is released when its request is answered, and lane 0 only at its deadline.
        batching.forget_finished_requests(|id| id != DeliveryId(1), now);
        batching.release(Load::Live, now);
        assert!(batching.is_delayed(Lane(0)) && !batching.is_delayed(Lane(1)));
        batching.release(Load::Live, now + batching.max_delay);
        assert!(!batching.is_delayed(Lane(0)));
    }

    #[test]
    fn each_producer_raises_the_budget_and_the_in_flight_limit() {
        // Counts the requests that are released for 100 events, while no time passes and no request is answered.
        let released = |producers, partitions: u64| {
            let mut batching = Batching::new(Duration::from_millis(40));
            let now = Instant::now();
            batching.set_producer_count(producers);
            for id in 0..100 {
                batching.push(Lane(id % partitions), DeliveryId(id), now);
                batching.release(Load::Live, now);
            }
            batching.in_flight.len()
        };
        // With 100 partitions, the credit is the limit: it covers 16 requests, and five producers double that.
        // With 2 partitions, the limit is 5 requests in flight per producer.
        assert_eq!(
            [released(1, 100), released(5, 100), released(1, 2), released(4, 2)],
            [16, 32, 5, 20]
        );
    }

    #[test]
    fn the_deadline_and_urgency_override_the_budget() {
        // 1,000 partitions with an event every 5 ms far exceed the budget, so events wait until about their deadline. The lower
        // bound is loose, because a batch may be released a little early.
        for (load, max_delay) in [(Load::Live, 0), (Load::Live, 33), (Load::Backlog, 33)] {
            let (_, longest_wait) = simulate(1000, 5, max_delay, load);
            assert!((max_delay / 2..=max_delay).contains(&longest_wait));
        }
        let (_, longest_wait) = simulate(1000, 5, 40, Load::Urgent);
        assert_eq!(longest_wait, 0);
    }
}
