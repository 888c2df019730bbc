//! Chooses the number of producers in a Kafka sink's pool, which is its *size*.
//!
//! The size doubles while requests queue in the client, returns to its old value if that did not help, and halves when
//! the pool is idle. The load is measured in consecutive *periods*, and a decision is made at the end of each. A partition
//! is *busy* while it has events in flight. The pool supplies the samples and the time, and carries out the resizes.
//!
//! | State | Condition | Next state |
//! |---|---|---|
//! | `Steady` | Requests keep queueing | `EvaluatingGrowth` |
//! | `EvaluatingGrowth` | The next period is better, or the resize is abandoned | `Steady` |
//! | `EvaluatingGrowth` | The next period is no better, or a broker throttles | `Shrinking` |
//! | `Shrinking` | The pool has its earlier size | `Steady` |

use std::time::Duration;

use tokio::time::Instant;

use super::assignment::Assignment;
use crate::primitives::backoff::Pauses;
use crate::primitives::sabotage;
use crate::sink::Lane;
use crate::sink::kafka::MAX_IN_FLIGHT;

/// How often a producer emits its statistics, which show whether a broker throttles it.
pub(in crate::sink::kafka) const STATISTICS_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum length of a period. A period also lasts at least twice the latency that the previous one measured.
const WINDOW: Duration = Duration::from_millis(700);
/// A period is *saturated* if, for at least this fraction of it, some connection has more busy partitions than the
/// `MAX_IN_FLIGHT` requests that it allows. Each partition needs its own request, so requests then queue in the client.
const SATURATED: f64 = 0.75;
/// One producer is enough below this latency. More would save little time, and cost the broker more requests.
const MIN_LATENCY_TO_GROW: Duration = Duration::from_millis(40);
/// With more active topics than this, the pool is kept at its minimum size, because every producer keeps statistics for its topics.
pub(super) const MAX_TOPICS: usize = 256;
/// Growth has helped if the latency has fallen, or the throughput has risen, by this factor.
const MIN_GAIN: f64 = 1.2;
/// The pool is idle if its busiest connection averages fewer partitions with events in flight than this. Half as many producers
/// could serve that load.
const IDLE_DEPTH: f64 = 2.0;
/// How long the pool must be idle before it is halved.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to back off before the next resize, after one that failed or did not help.
const RETRY: Pauses = Pauses { first: Duration::from_secs(15), longest: Duration::from_secs(1800) };
/// From this latency on, growth is judged by the rate of requests. The latency and the rate of events would mislead: the
/// queue is still building up before the resize, and afterwards the pool delivers the backlog that arose while the resize
/// waited for the events in flight.
const HIGH_LATENCY: Duration = Duration::from_secs(1);
/// Caps the measured latency, and thereby the length of a period and the delay before new producers are measured.
const MAX_LATENCY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sink::kafka) enum ClusterState {
    Healthy,
    /// A broker is enforcing a quota. All producers share that quota, so adding more would not help.
    Throttled,
    /// A broker is unreachable, or a partition is stalled for another reason than queued requests.
    Degraded,
}

/// The load during one period.
#[derive(Clone, Copy, Debug, Default)]
struct Measurement {
    /// How long the period has lasted.
    seconds: f64,
    /// For how long requests queued in the client.
    saturated: f64,
    /// The number of busy partitions on the busiest connection, integrated over time.
    depth: f64,
    /// The number of events in flight, integrated over time.
    in_flight: f64,
    acknowledged: f64,
    /// An estimate of how many requests carried the acknowledged events.
    requests: f64,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Steady,
    /// The pool is growing from `from` producers. The growth is undone unless the next period is better than `baseline`.
    Trial {
        from: usize,
        baseline: Measurement,
    },
    /// The pool is returning to this size, because its growth did not help or a broker began to throttle.
    Shrinking(usize),
}

#[derive(Debug)]
pub(super) struct Scaling {
    min_size: usize,
    max_size: usize,
    stage: Stage,
    window: Measurement,
    /// The last completed period of the current producers.
    previous: Option<Measurement>,
    /// The mean time from send to acknowledgement in the previous period, capped at `MAX_LATENCY`.
    latency: Duration,
    /// The number of busy partitions on the busiest connection, and the number of events in flight, at the last sample. Both are assumed
    /// to stay constant from `sampled_at` until the next sample.
    sample: (usize, usize),
    /// When the last sample was taken. While new producers warm up, it is the future time at which measuring resumes.
    sampled_at: Instant,
    /// The last time that there was no reason to grow, because requests did not queue or the cluster was not healthy.
    unsaturated_at: Instant,
    /// The last time that the pool was not idle.
    busy_at: Instant,
    /// How many recent resizes were abandoned or did not help. This determines the backoff.
    failures: u32,
    /// When the backoff after the last failed resize ends.
    retry_at: Instant,
}

impl Measurement {
    /// The mean seconds from send to acknowledgement, by Little's law.
    fn latency(self) -> f64 {
        self.in_flight / self.acknowledged.max(1.0)
    }

    fn is_saturated(self) -> bool {
        self.saturated >= self.seconds * SATURATED
    }

    fn has_high_latency(self) -> bool {
        self.latency() >= HIGH_LATENCY.as_secs_f64()
    }

    fn request_rate(self) -> f64 {
        self.requests / self.seconds
    }

    /// Returns the measurement with the lower latency or, if both latencies are high, with the higher rate of requests.
    fn best(self, other: Self) -> Self {
        let is_best = if self.has_high_latency() && other.has_high_latency() {
            self.request_rate() > other.request_rate()
        } else {
            self.latency() < other.latency()
        };
        if is_best { self } else { other }
    }

    /// Whether this period has improved enough on `other` to justify the pool's growth.
    fn is_better_than(self, other: Self) -> bool {
        // Without a queue, the rate of requests shows the demand and not the capacity.
        if other.has_high_latency() && self.is_saturated() {
            return self.request_rate() > other.request_rate() * MIN_GAIN;
        }

        let event_rate = |period: Self| period.acknowledged / period.seconds;
        let has_much_lower_latency = self.latency() * MIN_GAIN < other.latency();
        let has_much_higher_throughput = event_rate(self) > event_rate(other) * MIN_GAIN;
        has_much_lower_latency || (has_much_higher_throughput && self.latency() < other.latency())
    }
}

impl Scaling {
    pub(super) fn new(max_size: usize, now: Instant) -> Self {
        Self {
            min_size: 1,
            max_size,
            stage: Stage::Steady,
            window: Measurement::default(),
            previous: None,
            latency: Duration::ZERO,
            sample: (0, 0),
            sampled_at: now,
            unsaturated_at: now,
            busy_at: now,
            failures: 0,
            retry_at: now,
        }
    }

    pub(super) fn min_size(&self) -> usize {
        self.min_size
    }

    pub(super) fn set_min_size(&mut self, min_size: usize) {
        self.min_size = min_size;
    }

    /// Adds the time since the last sample to the current period, and takes a new sample. `acknowledged` has the lane of each
    /// event that was acknowledged meanwhile.
    pub(super) fn record(&mut self, assignment: &Assignment, acknowledged: &[Lane], now: Instant) {
        let (busy_partitions, in_flight) = self.sample;
        self.sample = (assignment.depth(), assignment.in_flight());
        // Nothing is measured while new producers warm up.
        let Some(elapsed) = now.checked_duration_since(self.sampled_at) else { return };

        let period = &mut self.window;
        let seconds = elapsed.as_secs_f64();
        self.sampled_at = now;
        period.seconds += seconds;
        if busy_partitions > MAX_IN_FLIGHT {
            period.saturated += seconds;
        }
        period.depth += seconds * busy_partitions as f64;
        period.in_flight += seconds * in_flight as f64;
        period.acknowledged += acknowledged.len() as f64;
        // A request carries the events of one partition, which are reported together, so each run of equal lanes is one request.
        period.requests += acknowledged.chunk_by(|left, right| left == right).count() as f64;
    }

    /// Returns the size that a pool of `size` producers should change to now, or `None` if it should keep its size.
    pub(super) fn decide(
        &mut self,
        size: usize,
        cluster: ClusterState,
        active_topics: usize,
        now: Instant,
    ) -> Option<usize> {
        if cluster != ClusterState::Healthy {
            self.unsaturated_at = now;
        }
        if cluster == ClusterState::Degraded {
            self.window = Measurement::default();
            return None;
        }

        let doubled = (size * 2).min(self.max_size);
        // Tests can force a resize at a fixed interval, which cycles through 1, 2, 4 and 8 producers.
        if let Some(interval) = sabotage::resize_interval() {
            if now < self.busy_at + interval {
                return None;
            }
            self.busy_at = now;
            return Some(if size < 8 { size * 2 } else { 1 });
        }

        let period = self.end_window(size, now)?;
        if size < self.min_size || active_topics > MAX_TOPICS {
            self.stage = Stage::Steady;
            // Without an active topic, a resize has no leader to test the new connections with.
            let may_resize = active_topics > 0 && now >= self.retry_at;
            if may_resize && size != self.min_size {
                return Some(self.min_size);
            }
            return None;
        }

        // Growth must beat the better of two periods, so that the end of a spike does not count as a gain.
        let previous = self.previous.replace(period);
        let baseline = previous.map_or(period, |it| it.best(period));

        // Conclude the previous growth before considering another resize.
        match self.stage {
            Stage::Trial { from, baseline: before_growth }
                if cluster == ClusterState::Throttled || !period.is_better_than(before_growth) =>
            {
                self.postpone(now);
                self.stage = Stage::Shrinking(from);
                return Some(from);
            }
            // The pool has not shrunk yet, so retry after the backoff.
            Stage::Shrinking(to) if to < size => return (now >= self.retry_at).then_some(to),
            _ => self.stage = Stage::Steady,
        }

        if now < self.retry_at {
            None
        } else if doubled > size && now > self.unsaturated_at + STATISTICS_INTERVAL {
            // Requests have queued for a whole statistics interval, which would have revealed a quota as the cause.
            self.stage = Stage::Trial { from: size, baseline };
            Some(doubled)
        } else {
            // `sabotage::max_wait` shortens the timeout only in tests.
            let is_idle = now >= self.busy_at + IDLE_TIMEOUT.min(sabotage::max_wait());
            let halved = size.div_ceil(2).max(self.min_size);
            (is_idle && halved < size).then_some(halved)
        }
    }

    /// Whether the producers may be exchanged for as many new ones, without disturbing a resize or a cluster that has a problem.
    pub(super) fn may_renew(&self, cluster: ClusterState, now: Instant) -> bool {
        cluster == ClusterState::Healthy
            && matches!(self.stage, Stage::Steady)
            && now >= self.retry_at
    }

    /// Ends and returns the current period if it has lasted long enough, and notes whether it was saturated or idle.
    fn end_window(&mut self, size: usize, now: Instant) -> Option<Measurement> {
        if self.window.seconds < WINDOW.max(self.latency * 2).as_secs_f64() {
            return None;
        }

        let period = std::mem::take(&mut self.window);
        self.latency = Duration::from_secs_f64(period.latency().min(MAX_LATENCY.as_secs_f64()));
        let is_one_producer_enough = size == 1 && self.latency < MIN_LATENCY_TO_GROW;
        if !period.is_saturated() || is_one_producer_enough {
            self.unsaturated_at = now;
        }
        if period.depth >= period.seconds * IDLE_DEPTH {
            self.busy_at = now;
        }
        Some(period)
    }

    /// Whether the resize under way is still wanted.
    pub(super) fn may_continue(&self, cluster: ClusterState) -> bool {
        match cluster {
            ClusterState::Healthy => true,
            ClusterState::Throttled => !matches!(self.stage, Stage::Trial { .. }),
            ClusterState::Degraded => false,
        }
    }

    /// Returns the mean time from send to acknowledgement in the last period.
    pub(super) fn latency(&self) -> Duration {
        self.latency
    }

    /// Discards the measurements of the old producers, and delays the next period. New producers start with one event in
    /// flight per partition, which would distort it.
    pub(super) fn on_created(&mut self, now: Instant) {
        self.window = Measurement::default();
        self.previous = None;
        self.busy_at = now;
        self.sampled_at = now + (WINDOW / 2).max(self.latency * 2);
    }

    /// Records that the pool is being replaced by `size` producers. If that leaves it no larger than before its last growth,
    /// there is no growth left to evaluate.
    pub(super) fn on_replaced(&mut self, size: usize) {
        if matches!(self.stage, Stage::Trial { from, .. } if from >= size) {
            self.stage = Stage::Steady;
        }
    }

    /// Records that a resize was cancelled, and delays the next one.
    pub(super) fn on_abandoned(&mut self, now: Instant) {
        if matches!(self.stage, Stage::Trial { .. }) {
            self.stage = Stage::Steady;
        }
        self.postpone(now);
    }

    /// Delays the next resize with exponential backoff, which starts over after a long time without a failed resize.
    fn postpone(&mut self, now: Instant) {
        let earlier_failures = if now > self.retry_at + RETRY.longest { 0 } else { self.failures };
        self.retry_at = now + RETRY.whole(earlier_failures);
        self.failures = earlier_failures.saturating_add(1);
    }
}
