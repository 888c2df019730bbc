//! Tracks whether one topic accepts events, when its metadata is next due, and which of its
//! partitions are stalled.
//!
//! The monitor updates one tracker per topic, and supplies the time. A *sample* reads the
//! partitions' counters. A *closure* is a change to `Closed`.
//!
//! ```text
//!  Unknown, NeedsLookup or Closed ── a lookup finds the topic ───▶ Open
//!  Open ── a broker rejects a lookup or all writes ──────────────▶ Closed
//!  Open ── the topic is healthy and idle ────────────────────────▶ NeedsLookup
//!  Any ─── an idle topic is deleted, or stays unhealthy ─────────▶ Unknown
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_primitives::backoff::BackoffPolicy;
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::time::Instant;

use super::error;
use super::health::STALL_TIMEOUT;

/// The backoff between lookups of a topic that is not open.
const LOOKUP_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(100), longest: Duration::from_secs(5) };

/// How long a topic stays closed the first time, if it or one of its partitions is missing.
const FIRST_BACKOFF_IF_MISSING: Duration = Duration::from_millis(250);
/// How long a topic stays closed the first time, after any other error.
const FIRST_BACKOFF_IF_REJECTED: Duration = Duration::from_secs(5);
const MAX_CLOSURE_BACKOFF: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TopicAvailability {
    /// The topic accepts no events until a lookup opens it. This is the initial state. A topic also
    /// waits here while the sink replaces producers that do not suit it, for example because
    /// their batches exceed its size limit.
    Unknown,
    /// The topic accepts events.
    Open,
    /// The topic was open until it was retired. It needs a lookup before its next event.
    NeedsLookup,
    /// The topic is missing, or rejects all of the sink's writes.
    Closed,
}

/// The monitor's record of one topic: its availability, the schedule of its metadata lookups, and
/// how long each partition has waited.
#[derive(Debug)]
pub(super) struct TopicTracker {
    pub(super) availability: TopicAvailability,
    /// When the availability last changed. After a closure, this is the end of the backoff, which
    /// may be in the future.
    since: Instant,
    /// The time of the last lookup, or `None` if there was none since the availability changed.
    last_lookup: Option<Instant>,
    /// The number of lookups since the availability changed.
    lookup_count: u32,
    /// The total of acknowledged events when the topic was last closed.
    acked_at_closure: u64,
    /// How often the topic was closed without an acknowledgement in between.
    consecutive_closures: u32,
    /// The oldest delivery in flight of each partition.
    oldest_deliveries: Vec<OldestDelivery>,
    /// The broker ID of each partition's leader, by partition, from the last lookup that found the
    /// topic.
    pub(super) leaders: BTreeMap<usize, i32>,
    /// The partitions that were stalled at the last sample, if any.
    pub(super) stall: Option<Stall>,
}

/// Tracks how long a partition's oldest event in flight has waited.
#[derive(Debug, Default)]
struct OldestDelivery {
    /// How many of the partition's deliveries were acknowledged before this one.
    acked: u64,
    /// When a sample first found this delivery in flight, or `None` if nothing is in flight.
    since: Option<Instant>,
}

impl OldestDelivery {
    fn age(&self, now: Instant) -> Duration {
        self.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }
}

/// How long a partition has waited for an acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartitionWait {
    /// The leader's ID, which is negative if there is none.
    pub(super) leader: i32,
    pub(super) age: Duration,
}

/// The partitions that have waited at least `STALL_TIMEOUT` for an acknowledgement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stall {
    pub(super) partitions: Vec<usize>,
    /// The longest wait among these partitions.
    pub(super) age: Duration,
    /// The topic's total of acknowledged events at the time of the sample. A higher total shows
    /// progress.
    pub(super) acked: u64,
}

impl TopicTracker {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            availability: TopicAvailability::Unknown,
            since: now,
            last_lookup: None,
            lookup_count: 0,
            acked_at_closure: 0,
            consecutive_closures: 0,
            oldest_deliveries: Vec::new(),
            leaders: BTreeMap::new(),
            stall: None,
        }
    }

    pub(super) fn open(&mut self, now: Instant) {
        self.set_availability(TopicAvailability::Open, now);
        // A lookup has just opened the topic, so the next one is not due yet.
        self.last_lookup = Some(now);
    }

    /// Closes the topic because of `code`. `acked` is its total of acknowledged events.
    ///
    /// The topic stays closed for a backoff, even if its metadata shows nothing wrong. Metadata
    /// does not reveal a missing write permission, so the next write may fail too. Such
    /// attempts must be rare, because each failed write forces the sink to replace the
    /// producers that all topics share.
    pub(super) fn close(&mut self, code: Code, acked: u64, now: Instant) {
        // An acknowledgement since the last closure shows that the topic had recovered, so the
        // backoff starts over.
        let earlier_closures =
            if self.acked_at_closure == acked { self.consecutive_closures } else { 0 };
        self.acked_at_closure = acked;
        self.consecutive_closures = earlier_closures + 1;

        let is_missing = error::is_missing(code) || code == Code::UnknownPartition;
        let first = if is_missing { FIRST_BACKOFF_IF_MISSING } else { FIRST_BACKOFF_IF_REJECTED };
        // The backoff doubles with each consecutive closure, and has no jitter.
        let backoff = BackoffPolicy { first, longest: MAX_CLOSURE_BACKOFF }.delay(earlier_closures);
        self.set_availability(TopicAvailability::Closed, now + backoff);
    }

    /// Sets the availability, and makes a lookup due at `since`.
    pub(super) fn set_availability(&mut self, availability: TopicAvailability, since: Instant) {
        self.availability = availability;
        self.since = since;
        self.last_lookup = None;
        self.lookup_count = 0;
    }

    /// Ends the backoff of a closed topic, so that its lookup is due immediately.
    pub(super) fn end_backoff(&mut self, now: Instant) {
        if self.availability == TopicAvailability::Closed {
            self.set_availability(TopicAvailability::Closed, self.since.min(now));
        }
    }

    /// Records a lookup, and returns how long the availability has been unchanged.
    pub(super) fn on_lookup(&mut self, now: Instant) -> Duration {
        self.last_lookup = Some(now);
        self.lookup_count += 1;
        now.saturating_duration_since(self.since)
    }

    /// When the topic was last looked up, if that was after its availability changed.
    pub(super) fn last_lookup(&self) -> Option<Instant> {
        self.last_lookup
    }

    /// Returns when the next lookup is due. An open topic is looked up once per `interval`, and any
    /// other with a backoff.
    pub(super) fn next_lookup_at(&self, interval: Duration) -> Instant {
        let wait = if self.availability == TopicAvailability::Open {
            interval
        } else {
            LOOKUP_BACKOFF.delay(self.lookup_count)
        };
        self.last_lookup.map_or(self.since, |last_lookup| last_lookup + wait)
    }

    /// Takes a sample, and updates `stall`. For each partition that has had an acknowledgement
    /// since the last sample, it calls `on_progress` with how long that partition had waited.
    ///
    /// A partition's deliveries are acknowledged in order. If it has events in flight and got no
    /// acknowledgement between two samples, its oldest delivery is therefore still the same.
    pub(super) fn observe(
        &mut self,
        partition_counters: &[PartitionCounters],
        now: Instant,
        mut on_progress: impl FnMut(PartitionWait),
    ) {
        self.oldest_deliveries.resize_with(partition_counters.len(), OldestDelivery::default);
        for (partition, (oldest, counters)) in
            self.oldest_deliveries.iter_mut().zip(partition_counters).enumerate()
        {
            if oldest.acked != counters.acked {
                if let Some(leader) = self.leaders.get(&partition) {
                    on_progress(PartitionWait { leader: *leader, age: oldest.age(now) });
                }
                *oldest = OldestDelivery { acked: counters.acked, since: None };
            }
            if counters.sent > counters.acked {
                oldest.since.get_or_insert(now);
            } else {
                oldest.since = None;
            }
        }
        self.update_stall(now);
    }

    /// Returns the partition's leader, and how long its oldest event in flight has waited.
    pub(super) fn wait_of(&self, partition: usize, now: Instant) -> PartitionWait {
        PartitionWait {
            leader: self.leaders.get(&partition).copied().unwrap_or(-1),
            age: self
                .oldest_deliveries
                .get(partition)
                .map_or(Duration::ZERO, |oldest| oldest.age(now)),
        }
    }

    /// Deducts an outage of the whole cluster from each partition's wait, so that the outage does
    /// not make the partitions count as stalled.
    pub(super) fn deduct_outage(&mut self, outage: Duration, now: Instant) {
        for oldest in &mut self.oldest_deliveries {
            let deducted = oldest.age(now).min(outage);
            if let Some(since) = &mut oldest.since {
                *since += deducted;
            }
        }
        self.update_stall(now);
    }

    fn update_stall(&mut self, now: Instant) {
        let mut stall = Stall { partitions: Vec::new(), age: Duration::ZERO, acked: 0 };
        for (partition, oldest) in self.oldest_deliveries.iter().enumerate() {
            stall.acked += oldest.acked;
            let age = oldest.age(now);
            if age >= STALL_TIMEOUT {
                stall.partitions.push(partition);
                stall.age = stall.age.max(age);
            }
        }
        self.stall = (!stall.partitions.is_empty()).then_some(stall);
    }

    /// Resets the waits of all partitions, because nothing is in flight any longer.
    pub(super) fn clear_in_flight(&mut self) {
        for oldest in &mut self.oldest_deliveries {
            oldest.since = None;
        }
        self.stall = None;
    }
}

/// The totals of one partition's sent and acknowledged events. Their difference is the number in
/// flight.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PartitionCounters {
    pub(super) sent: u64,
    pub(super) acked: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The interval between lookups of an open topic. It has no effect here, because the tests ask
    /// only about closed ones.
    const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

    /// Closes and reopens the topic, and returns the backoff of that closure.
    fn backoff(tracker: &mut TopicTracker, acked: u64, now: Instant) -> Duration {
        tracker.close(Code::TopicAuthorizationFailed, acked, now);
        let backoff = tracker.next_lookup_at(REFRESH_INTERVAL) - now;
        tracker.open(now);
        backoff
    }

    #[test]
    fn repeated_closures_double_the_backoff() {
        let now = Instant::now();
        let mut tracker = TopicTracker::new(now);
        // The topic's total of acknowledged events stays at 7 for three closures.
        let first = backoff(&mut tracker, 7, now);
        // Even the first closure needs a backoff, because each failed write replaces the producers
        // of all topics.
        assert!(first > Duration::ZERO, "each try costs the other topics a fresh producer");
        assert_eq!(backoff(&mut tracker, 7, now), 2 * first);
        assert_eq!(backoff(&mut tracker, 7, now), 4 * first);
        // The topic has acknowledged another event, so the backoff starts over.
        assert_eq!(backoff(&mut tracker, 8, now), first, "it has taken something");
    }

    #[test]
    fn a_retry_request_ends_the_backoff() {
        let now = Instant::now();
        let mut tracker = TopicTracker::new(now);
        // The total of acknowledged events is arbitrary, because it matters only between two
        // closures.
        let acked = 7;
        tracker.close(Code::TopicAuthorizationFailed, acked, now);
        assert!(tracker.next_lookup_at(REFRESH_INTERVAL) > now);
        tracker.end_backoff(now);
        assert_eq!(tracker.next_lookup_at(REFRESH_INTERVAL), now);
    }

    /// Samples two partitions at each of the given times since the start, and returns the final
    /// stall.
    fn stall_after(samples: &[(Duration, [PartitionCounters; 2])]) -> Option<Stall> {
        let start = Instant::now();
        let mut tracker = TopicTracker::new(start);
        for (after, partition_counters) in samples {
            let ignore_progress = drop;
            tracker.observe(partition_counters, start + *after, ignore_progress);
        }
        tracker.stall
    }

    #[test]
    fn only_a_partition_without_progress_is_stalled() {
        // Partition 0 stays idle, and partition 1 has the given totals.
        let partition_counters =
            |sent, acked| [PartitionCounters::default(), PartitionCounters { sent, acked }];
        let with_progress =
            [(Duration::ZERO, partition_counters(5, 3)), (STALL_TIMEOUT, partition_counters(9, 4))];
        assert_eq!(stall_after(&with_progress), None);

        let then_without_progress =
            [&with_progress[..], &[(2 * STALL_TIMEOUT, partition_counters(9, 4))]].concat();
        assert_eq!(
            stall_after(&then_without_progress),
            Some(Stall { partitions: vec![1], age: STALL_TIMEOUT, acked: 4 })
        );
    }

    #[test]
    fn the_wait_starts_over_after_a_partition_had_nothing_in_flight() {
        let partition_counters =
            |sent, acked| [PartitionCounters { sent, acked }, PartitionCounters::default()];
        let samples = [
            (Duration::ZERO, partition_counters(5, 3)),
            (STALL_TIMEOUT / 2, partition_counters(5, 5)),
            (STALL_TIMEOUT, partition_counters(6, 5)),
        ];
        assert_eq!(stall_after(&samples), None);
    }
}
