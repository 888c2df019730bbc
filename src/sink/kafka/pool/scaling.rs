//! Chooses the size of the pool: doubles it while requests queue, undoes growth that did not help, and halves it when idle. Pure.

use std::time::Duration;

use tokio::time::Instant;

use super::assignment::Assignment;
use crate::primitives::backoff::Pauses;
use crate::primitives::sabotage;
use crate::sink::Lane;
use crate::sink::kafka::MAX_IN_FLIGHT;

/// How often a producer emits its statistics, which show whether a broker throttles it.
pub(in crate::sink::kafka) const STATISTICS_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum length of a measurement window. A window also lasts at least twice the latency of the previous one.
const WINDOW: Duration = Duration::from_millis(700);
/// A window is saturated if, for at least this share of it, some connection has more than `MAX_IN_FLIGHT` partitions with events in
/// flight. Each partition needs its own request, so requests then queue in the client.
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
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to back off before the next resize, after one that failed or did not help.
const RETRY: Pauses = Pauses { first: Duration::from_secs(15), longest: Duration::from_secs(1800) };
/// From this latency on, growth is judged by the rate of requests. The latency and the rate of events would mislead: the queue is
/// still building up before the resize, and the backlog of the long drain is delivered after it.
const HIGH_LATENCY: Duration = Duration::from_secs(1);
/// Caps the measured latency, and thereby the length of a window and the delay before new producers are measured.
const MAX_LATENCY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sink::kafka) enum ClusterState {
    Healthy,
    /// A broker is enforcing a quota. All producers share that quota, so adding more would not help.
    Throttled,
    /// A broker is unreachable, or a partition is stalled for another reason than queued requests.
    Degraded,
}

/// The load during one measurement window, which has lasted for `seconds`.
///
/// - `saturated` is the number of seconds during which requests queued in the client.
/// - `depth` is the number of partitions with events in flight on the busiest connection, integrated over time.
/// - `in_flight` is the number of events in flight, integrated over time.
/// - `acknowledged` counts the acknowledged events, and `requests` estimates how many requests carried them.
#[derive(Clone, Copy, Debug, Default)]
struct Measurement {
    seconds: f64,
    saturated: f64,
    depth: f64,
    in_flight: f64,
    acknowledged: f64,
    requests: f64,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Steady,
    /// The pool is growing from `from` producers. The growth is undone unless the next window is better than `baseline`.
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
    /// The previous window at this size.
    previous: Option<Measurement>,
    /// The mean time from send to acknowledgement in the previous window, capped at `MAX_LATENCY`.
    latency: Duration,
    /// The number of busy partitions on the busiest connection, and the number of events in flight, at the last sample. Both are assumed
    /// to stay constant from `sampled_at` until the next sample.
    sample: (usize, usize),
    sampled_at: Instant,
    unsaturated_at: Instant,
    busy_at: Instant,
    failures: u32,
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

    /// Returns the measurement that is harder to beat.
    fn best(self, other: Self) -> Self {
        let is_best = if self.has_high_latency() && other.has_high_latency() {
            self.request_rate() > other.request_rate()
        } else {
            self.latency() < other.latency()
        };
        if is_best { self } else { other }
    }

    fn is_better_than(self, other: Self) -> bool {
        // Without a queue, the rate of requests shows the demand and not the capacity.
        if other.has_high_latency() && self.is_saturated() {
            return self.request_rate() > other.request_rate() * MIN_GAIN;
        }
        let rate = |it: Self| it.acknowledged / it.seconds;
        self.latency() * MIN_GAIN < other.latency()
            || rate(self) > rate(other) * MIN_GAIN && self.latency() < other.latency()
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

    pub(super) fn record(&mut self, assignment: &Assignment, acknowledged: &[Lane], now: Instant) {
        let (depth, in_flight) = self.sample;
        self.sample = (assignment.depth(), assignment.in_flight());
        let Some(elapsed) = now.checked_duration_since(self.sampled_at) else { return };
        let window = &mut self.window;
        let seconds = elapsed.as_secs_f64();
        self.sampled_at = now;
        window.seconds += seconds;
        if depth > MAX_IN_FLIGHT {
            window.saturated += seconds;
        }
        window.depth += seconds * depth as f64;
        window.in_flight += seconds * in_flight as f64;
        window.acknowledged += acknowledged.len() as f64;
        // A request has the events of one partition, and they are reported together.
        window.requests += acknowledged.chunk_by(|left, right| left == right).count() as f64;
    }

    /// The new size, if it should change.
    pub(super) fn decide(
        &mut self,
        size: usize,
        cluster: ClusterState,
        topics: usize,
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
        if let Some(interval) = sabotage::resize_interval() {
            if now < self.busy_at + interval {
                return None;
            }
            self.busy_at = now;
            return Some(if size < 8 { size * 2 } else { 1 });
        }
        let window = self.end_window(size, now)?;
        if size < self.min_size || topics > MAX_TOPICS {
            self.stage = Stage::Steady;
            // Without an active topic, a resize has no leader to test the new connections with.
            let may_resize = topics > 0 && now >= self.retry_at;
            return (may_resize && size != self.min_size).then_some(self.min_size);
        }
        // Growth must beat the better of two windows, so that the end of a spike does not count as a gain.
        let previous = self.previous.replace(window);
        let baseline = previous.map_or(window, |it| it.best(window));
        self.stage = match self.stage {
            Stage::Trial { from, baseline }
                if cluster == ClusterState::Throttled || !window.is_better_than(baseline) =>
            {
                self.postpone(now);
                self.stage = Stage::Shrinking(from);
                return Some(from);
            }
            Stage::Shrinking(to) if to < size => return (now >= self.retry_at).then_some(to),
            _ => Stage::Steady,
        };
        if now < self.retry_at {
            None
        } else if doubled > size && now > self.unsaturated_at + STATISTICS_INTERVAL {
            // Requests have queued for long enough to know that no quota is the cause.
            self.stage = Stage::Trial { from: size, baseline };
            Some(doubled)
        } else {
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

    fn end_window(&mut self, size: usize, now: Instant) -> Option<Measurement> {
        if self.window.seconds < WINDOW.max(self.latency * 2).as_secs_f64() {
            return None;
        }
        let window = std::mem::take(&mut self.window);
        self.latency = Duration::from_secs_f64(window.latency().min(MAX_LATENCY.as_secs_f64()));
        if !window.is_saturated() || size == 1 && self.latency < MIN_LATENCY_TO_GROW {
            self.unsaturated_at = now;
        }
        if window.depth >= window.seconds * IDLE_DEPTH {
            self.busy_at = now;
        }
        Some(window)
    }

    /// Whether the resize under way is still wanted.
    pub(super) fn may_continue(&self, cluster: ClusterState) -> bool {
        match cluster {
            ClusterState::Healthy => true,
            ClusterState::Throttled => !matches!(self.stage, Stage::Trial { .. }),
            ClusterState::Degraded => false,
        }
    }

    /// The mean time from send to acknowledgement in the last window.
    pub(super) fn latency(&self) -> Duration {
        self.latency
    }

    /// Discards the measurements of the old producers, and delays the next window. New producers start with one event in flight per
    /// partition, which would distort it.
    pub(super) fn on_created(&mut self, now: Instant) {
        self.window = Measurement::default();
        self.previous = None;
        self.busy_at = now;
        self.sampled_at = now + (WINDOW / 2).max(self.latency * 2);
    }

    /// Records that the pool is being replaced by `size` producers. This ends a trial, unless the pool is larger than before the trial.
    pub(super) fn on_replaced(&mut self, size: usize) {
        if matches!(self.stage, Stage::Trial { from, .. } if from >= size) {
            self.stage = Stage::Steady;
        }
    }

    pub(super) fn on_abandoned(&mut self, now: Instant) {
        if matches!(self.stage, Stage::Trial { .. }) {
            self.stage = Stage::Steady;
        }
        self.postpone(now);
    }

    fn postpone(&mut self, now: Instant) {
        let earlier = if now > self.retry_at + RETRY.longest { 0 } else { self.failures };
        self.retry_at = now + RETRY.whole(earlier);
        self.failures = earlier.saturating_add(1);
    }
}
