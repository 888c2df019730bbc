//! Chooses the number of producers in a Kafka sink's pool, which is its *size*.
//!
//! A producer allows only `MAX_IN_FLIGHT` requests per broker connection. Further requests queue in
//! librdkafka, and more producers shorten that queue. A connection *needs* as many requests as it
//! would take to carry all its unacknowledged events at once. With merged requests, that number
//! depends on their bytes, so requests queue only under a large backlog. Without merging, each
//! partition with such events needs a request of its own.
//!
//! The size doubles while requests queue, returns to its old value if that did not help, and halves
//! when the pool is idle. The load is measured in consecutive *periods*, and a decision is made at
//! the end of each. The pool supplies the samples and the time, and carries out the resizes. A
//! resize is *abandoned* if it cannot complete. New producers are measured only after a short
//! *warm-up*.
//!
//! | State | Condition | Next state |
//! |---|---|---|
//! | `Steady` | Requests keep queueing | `EvaluatingGrowth` |
//! | `EvaluatingGrowth` | The next period is better, or the resize is abandoned | `Steady` |
//! | `EvaluatingGrowth` | The next period is no better, or a broker throttles | `Shrinking` |
//! | `Shrinking` | The pool has its earlier size | `Steady` |

use std::time::Duration;

use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::sabotage;
use pgoutbox_sink::Lane;
use tokio::time::Instant;

use super::assignment::Assignment;
use crate::MAX_IN_FLIGHT;

/// How often a producer emits its statistics, which show whether a broker throttles it.
pub(crate) const STATISTICS_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum length of a period. A period also lasts at least twice the latency that the previous
/// one measured.
const MIN_PERIOD: Duration = Duration::from_millis(700);
/// A period is *saturated* if, for at least this fraction of it, some connection needs more than
/// the `MAX_IN_FLIGHT` requests that it allows. Requests then queue in the client.
const MIN_SATURATED_FRACTION: f64 = 0.75;
/// One producer is enough below this latency. More would save little time, and cost the broker more
/// requests.
const MIN_LATENCY_TO_GROW: Duration = Duration::from_millis(40);
/// With more topics in use than this, the pool is kept at its minimum size. Every producer keeps
/// statistics for each of its topics, so more producers would cost too much memory.
pub(super) const MAX_TOPICS_TO_GROW: usize = 256;
/// Growth has helped if the latency has fallen, or the throughput has risen, by this factor.
const MIN_GAIN: f64 = 1.2;
/// The pool is idle if its busiest connection needs fewer requests than this on average. Half as
/// many producers could serve that load.
const IDLE_BELOW_NEEDED_REQUESTS: f64 = 2.0;
/// How long the pool must be idle before it is halved.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to back off before the next resize, after one that failed or did not help.
const RESIZE_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(15), longest: Duration::from_secs(1800) };
/// Growth is normally judged by the latency and the rate of events. From this latency on, it is
/// judged by the rate of completed batches instead, because the normal measures would mislead.
/// Before the resize, the queue is still building up, so the latency is understated.
/// The resize then pauses sending, and the resulting backlog inflates both the latency and the rate
/// of events.
const HIGH_LATENCY: Duration = Duration::from_secs(1);
/// Caps the measured latency, and thereby the length of a period and the delay before new producers
/// are measured.
const MAX_LATENCY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterState {
    Healthy,
    /// A broker is enforcing a quota. All producers share that quota, so adding more would not
    /// help.
    Throttled,
    /// A broker is unreachable, or a partition's acknowledgement is overdue by more than the queue
    /// of requests explains.
    Degraded,
}

/// The load during one period.
#[derive(Clone, Copy, Debug, Default)]
struct Measurement {
    /// How long the period has lasted.
    seconds: f64,
    /// For how long requests queued in the client.
    saturated_seconds: f64,
    /// The number of requests that the busiest connection needs, integrated over time.
    needed_request_seconds: f64,
    /// The number of events in flight, integrated over time.
    in_flight_event_seconds: f64,
    acknowledged_events: f64,
    /// An estimate of how many batches carried the acknowledged events.
    batches: f64,
}

#[derive(Clone, Copy, Debug)]
enum ScalingState {
    Steady,
    /// The pool is growing from `from` producers. The growth is undone unless the next period is
    /// better than `baseline`.
    EvaluatingGrowth {
        from: usize,
        baseline: Measurement,
    },
    /// The pool is returning to this size, because its growth did not help or a broker began to
    /// throttle.
    Shrinking(usize),
}

#[derive(Debug)]
pub(super) struct Scaling {
    min_size: usize,
    max_size: usize,
    /// The capacity of a merged request, or `None` if each partition needs its own request.
    merged_request_bytes: Option<usize>,
    state: ScalingState,
    current_period: Measurement,
    /// The last completed period of the current producers.
    previous_period: Option<Measurement>,
    /// The mean time from send to acknowledgement in the previous period, capped at `MAX_LATENCY`.
    latency: Duration,
    /// The number of requests that the busiest connection needs, and the number of events in
    /// flight, at the last sample. Both are assumed to stay constant from `sampled_at` until
    /// the next sample.
    sample: (usize, usize),
    /// When the last sample was taken. While new producers warm up, it is the future time at which
    /// measuring resumes.
    sampled_at: Instant,
    /// The last time that there was no reason to grow, because requests did not queue or the
    /// cluster was not healthy.
    unsaturated_at: Instant,
    /// The last time that the pool was not idle.
    busy_at: Instant,
    /// How many recent resizes were abandoned or did not help. This determines the backoff.
    failed_resizes: u32,
    /// When the backoff after the last failed resize ends.
    retry_at: Instant,
}

impl Measurement {
    /// The mean seconds from send to acknowledgement, by Little's law.
    fn latency(self) -> f64 {
        self.in_flight_event_seconds / self.acknowledged_events.max(1.0)
    }

    fn is_saturated(self) -> bool {
        self.saturated_seconds >= self.seconds * MIN_SATURATED_FRACTION
    }

    fn has_high_latency(self) -> bool {
        self.latency() >= HIGH_LATENCY.as_secs_f64()
    }

    fn batch_rate(self) -> f64 {
        self.batches / self.seconds
    }

    /// Returns the measurement with the lower latency or, if both latencies are high, with the
    /// higher rate of batches.
    fn best(self, other: Self) -> Self {
        let is_best = if self.has_high_latency() && other.has_high_latency() {
            self.batch_rate() > other.batch_rate()
        } else {
            self.latency() < other.latency()
        };
        if is_best { self } else { other }
    }

    /// Whether this period has improved enough on `other` to justify the pool's growth.
    fn is_better_than(self, other: Self) -> bool {
        // At a high latency, compare the rates of batches, but only if requests still queue.
        // Otherwise the producers have spare capacity, so their rate shows how much there
        // was to send, and not how much they could send.
        if other.has_high_latency() && self.is_saturated() {
            return self.batch_rate() > other.batch_rate() * MIN_GAIN;
        }

        let event_rate = |period: Self| period.acknowledged_events / period.seconds;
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
            merged_request_bytes: None,
            state: ScalingState::Steady,
            current_period: Measurement::default(),
            previous_period: None,
            latency: Duration::ZERO,
            sample: (0, 0),
            sampled_at: now,
            unsaturated_at: now,
            busy_at: now,
            failed_resizes: 0,
            retry_at: now,
        }
    }

    pub(super) fn min_size(&self) -> usize {
        self.min_size
    }

    pub(super) fn set_min_size(&mut self, min_size: usize) {
        self.min_size = min_size;
    }

    pub(super) fn set_merged_request_bytes(&mut self, bytes: Option<usize>) {
        self.merged_request_bytes = bytes;
    }

    /// Adds the time since the last sample to the current period, and takes a new sample.
    /// `acknowledged` has the lane of each event that was acknowledged meanwhile. `assignment`
    /// knows each partition's producer and its events in flight.
    pub(super) fn record(&mut self, assignment: &Assignment, acknowledged: &[Lane], now: Instant) {
        let (needed_requests, in_flight) = self.sample;
        self.sample =
            (assignment.max_needed_requests(self.merged_request_bytes), assignment.in_flight());
        // Nothing is measured while new producers warm up.
        let Some(elapsed) = now.checked_duration_since(self.sampled_at) else { return };

        let period = &mut self.current_period;
        let seconds = elapsed.as_secs_f64();
        self.sampled_at = now;
        period.seconds += seconds;
        if needed_requests > MAX_IN_FLIGHT {
            period.saturated_seconds += seconds;
        }
        period.needed_request_seconds += seconds * needed_requests as f64;
        period.in_flight_event_seconds += seconds * in_flight as f64;
        period.acknowledged_events += acknowledged.len() as f64;
        // A batch has the events of one partition, which are reported together, so each run of
        // equal lanes is one batch.
        period.batches += acknowledged.chunk_by(|left, right| left == right).count() as f64;
    }

    /// Returns the size that a pool of `size` producers should change to now, or `None` if it
    /// should keep its size.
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
            self.current_period = Measurement::default();
            return None;
        }

        let doubled = (size * 2).min(self.max_size);
        // Tests can force a resize at a fixed interval, which cycles through 1, 2, 4 and 8
        // producers. `busy_at` then serves as its timer.
        if let Some(interval) = sabotage::resize_interval() {
            if now < self.busy_at + interval {
                return None;
            }
            self.busy_at = now;
            return Some(if size < 8 { size * 2 } else { 1 });
        }

        let period = self.end_period_if_due(size, now)?;
        // Return to the minimum size if there are too many topics, or if the pool is below that
        // size. The latter happens after a failure, when the pool restarts with a single
        // producer.
        if size < self.min_size || active_topics > MAX_TOPICS_TO_GROW {
            self.state = ScalingState::Steady;
            // A resize tests its new producers by connecting them to the leaders of the topics in
            // use. Without such a topic, it could not show that the brokers accept more
            // connections, so wait for one.
            let may_resize = active_topics > 0 && now >= self.retry_at;
            if may_resize && size != self.min_size {
                return Some(self.min_size);
            }
            return None;
        }

        // If the pool grows now, it must beat the better of the last two periods. Otherwise the end
        // of a short load spike would look like a gain from the growth.
        let previous = self.previous_period.replace(period);
        let baseline = previous.map_or(period, |it| it.best(period));

        // Conclude the previous growth before considering another resize.
        match self.state {
            ScalingState::EvaluatingGrowth { from, baseline: before_growth }
                if cluster == ClusterState::Throttled || !period.is_better_than(before_growth) =>
            {
                self.back_off(now);
                self.state = ScalingState::Shrinking(from);
                return Some(from);
            }
            // The pool has not shrunk yet, so retry after the backoff.
            ScalingState::Shrinking(to) if to < size => {
                return (now >= self.retry_at).then_some(to);
            }
            _ => self.state = ScalingState::Steady,
        }

        if now < self.retry_at {
            None
        } else if doubled > size && now > self.unsaturated_at + STATISTICS_INTERVAL {
            // Requests have queued for a whole statistics interval. If a quota were the cause, the
            // statistics would by now have shown the throttling, so more producers may
            // help.
            self.state = ScalingState::EvaluatingGrowth { from: size, baseline };
            Some(doubled)
        } else {
            // A sabotage can shorten the timeout.
            let is_idle = now >= self.busy_at + IDLE_TIMEOUT.min(sabotage::max_wait());
            let halved = size.div_ceil(2).max(self.min_size);
            (is_idle && halved < size).then_some(halved)
        }
    }

    /// Whether the producers may be exchanged for the same number of new ones now. This waits until
    /// the cluster is healthy, no growth is being evaluated or undone, and the backoff has ended.
    pub(super) fn may_renew(&self, cluster: ClusterState, now: Instant) -> bool {
        cluster == ClusterState::Healthy
            && matches!(self.state, ScalingState::Steady)
            && now >= self.retry_at
    }

    /// Ends and returns the current period if it has lasted long enough, and notes whether it was
    /// saturated or idle.
    fn end_period_if_due(&mut self, size: usize, now: Instant) -> Option<Measurement> {
        if self.current_period.seconds < MIN_PERIOD.max(self.latency * 2).as_secs_f64() {
            return None;
        }

        let period = std::mem::take(&mut self.current_period);
        self.latency = Duration::from_secs_f64(period.latency().min(MAX_LATENCY.as_secs_f64()));
        let is_one_producer_enough = size == 1 && self.latency < MIN_LATENCY_TO_GROW;
        if !period.is_saturated() || is_one_producer_enough {
            self.unsaturated_at = now;
        }
        if period.needed_request_seconds >= period.seconds * IDLE_BELOW_NEEDED_REQUESTS {
            self.busy_at = now;
        }
        Some(period)
    }

    /// Whether the resize under way is still wanted. Throttling cancels only growth, because more
    /// producers would share the same quota.
    pub(super) fn may_continue(&self, cluster: ClusterState) -> bool {
        match cluster {
            ClusterState::Healthy => true,
            ClusterState::Throttled => !matches!(self.state, ScalingState::EvaluatingGrowth { .. }),
            ClusterState::Degraded => false,
        }
    }

    /// Returns the mean time from send to acknowledgement in the last period.
    pub(super) fn latency(&self) -> Duration {
        self.latency
    }

    /// Discards the measurements of the old producers, and begins the warm-up of the new ones. At
    /// first, these have only one event in flight per partition, so measuring them at once
    /// would understate their capacity.
    pub(super) fn on_created(&mut self, now: Instant) {
        self.current_period = Measurement::default();
        self.previous_period = None;
        self.busy_at = now;
        // The warm-up lasts two round trips at the last measured latency, and at least half of the
        // shortest period.
        self.sampled_at = now + (MIN_PERIOD / 2).max(self.latency * 2);
    }

    /// Records that all producers are being closed outside a resize, for example after a failure,
    /// and that `size` new ones will follow. If that undoes the growth that is being evaluated,
    /// the evaluation ends.
    pub(super) fn on_replaced(&mut self, size: usize) {
        if matches!(self.state, ScalingState::EvaluatingGrowth { from, .. } if from >= size) {
            self.state = ScalingState::Steady;
        }
    }

    /// Records that a resize was cancelled, and delays the next one.
    pub(super) fn on_abandoned(&mut self, now: Instant) {
        if matches!(self.state, ScalingState::EvaluatingGrowth { .. }) {
            self.state = ScalingState::Steady;
        }
        self.back_off(now);
    }

    /// Delays the next resize with exponential backoff, which starts over after a long time without
    /// a failed resize.
    fn back_off(&mut self, now: Instant) {
        let earlier_failures =
            if now > self.retry_at + RESIZE_BACKOFF.longest { 0 } else { self.failed_resizes };
        self.retry_at = now + RESIZE_BACKOFF.delay(earlier_failures);
        self.failed_resizes = earlier_failures.saturating_add(1);
    }
}
