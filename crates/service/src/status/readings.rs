//! Defines [`Readings`], the snapshot from which alert metrics and gauges are computed.
//!
//! The task that evaluates the alerts also keeps a [`History`], for the values that need a
//! comparison with earlier snapshots.

use std::collections::VecDeque;

use pgoutbox_postgres::monitor::{SlotReport, SlotStatistics};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::metrics::FailureCount;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::status::state::RelayStatus;
use tokio::time::Instant;

use super::pauses::unpaused_events;
use super::reload::ReloadStatus;

/// How long a relay counts as warming up after it first becomes active. After a reload, its
/// delivery metrics look healthy until a faulty sink has reported its fault again, which happens
/// within this time. Meanwhile, those metrics must not resolve a firing alert.
const WARM_UP_SECONDS: f64 = 30.0;

/// How long delays are still expected after the end of a pause of all sinks. The rules in
/// `deploy/prometheus` use the same duration.
const RESUME_GRACE_SECONDS: f64 = 60.0;

/// A point in time on two clocks: the monotonic `instant` measures durations, and the wall-clock
/// `time` is for display.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    pub instant: Instant,
    pub time: Timestamp,
}

#[derive(Clone, Debug, Default)]
pub struct Readings {
    pub relay: RelayStatus,
    /// The monitor's latest report, even if it is outdated.
    pub monitor: SlotReport,
    /// Whether the relay has run too briefly to tell that its sinks work.
    pub is_warming_up: bool,
    /// Whether every sink is paused, or was paused so recently that the relay has had no time to
    /// advance.
    pub is_delay_expected: bool,
    pub reload: ReloadStatus,
    /// When the readings were taken.
    pub time: Timestamp,
    /// The number of outbox tables with daily partitions that have none for tomorrow.
    pub missing_partitions: i64,
    /// How long events have been waiting, in memory or parked, without any being acknowledged.
    pub seconds_since_delivery: f64,
    /// How long the confirmed position has stood still although there is WAL past it.
    pub seconds_since_confirm: f64,
    /// The delivery failures of the last minute by sink and reason, the most frequent first.
    /// Paused sinks are left out.
    pub failures: Vec<FailureCount>,
}

/// The earlier values with which the next readings are compared.
#[derive(Debug, Default)]
pub struct History {
    /// When the relay first became active.
    first_active_at: Option<Moment>,
    /// The last time at which every sink was paused.
    fully_paused_at: Option<Moment>,
    /// The number of delivered events, and since when it has been unchanged. It is `None` while no
    /// event waits.
    delivered: Option<(u64, Moment)>,
    /// The confirmed position, and since when it has been unchanged. It is `None` while it is not
    /// expected to advance.
    confirmed: Option<(Lsn, Moment)>,
    /// The cumulative failure counts at each reading of about the last minute, oldest first.
    failures: VecDeque<(Moment, Vec<FailureCount>)>,
}

impl Readings {
    /// The monitor's latest report. It is `None` before the first sample, and while the monitor
    /// fails, because its last sample may be long out of date.
    pub(super) fn sample(&self) -> Option<&SlotReport> {
        let lag = &self.monitor.lag;
        (lag.looked_at.is_some() && lag.failure.is_none()).then_some(&self.monitor)
    }

    /// The relay's replication slot in the current [sample](Self::sample).
    pub(super) fn sampled_slot(&self) -> Option<&SlotStatistics> {
        self.sample()?.slot.as_ref()
    }

    /// Whether the monitor's current sample shows that the server has invalidated the slot.
    pub fn is_slot_lost(&self) -> bool {
        self.sampled_slot().is_some_and(SlotStatistics::is_lost)
    }
}

impl Moment {
    pub fn now() -> Self {
        Self { instant: Instant::now(), time: Timestamp::now() }
    }

    pub fn seconds_since(self, earlier: Self) -> f64 {
        self.instant.saturating_duration_since(earlier.instant).as_secs_f64()
    }
}

impl History {
    /// Creates a history in which the cumulative `failures` up to `now` do not count as recent.
    pub fn since(now: Moment, failures: Vec<FailureCount>) -> Self {
        Self { failures: VecDeque::from([(now, failures)]), ..Self::default() }
    }

    /// Returns the readings at `now`, and remembers what the next call needs. `failures` has the
    /// cumulative counts since the process started. The caller fills in the fields `reload` and
    /// `missing_partitions` of the result.
    pub fn take_readings(
        &mut self,
        relay: RelayStatus,
        monitor: SlotReport,
        failures: Vec<FailureCount>,
        now: Moment,
    ) -> Readings {
        let delivered = relay.sinks.iter().map(|sink| sink.delivered).sum();
        // The time since a delivery counts only while events wait. Passing `None` to
        // `seconds_unchanged` resets it.
        let delivered = (unpaused_events(&relay) > 0).then_some(delivered);

        // A relay on standby has no position of its own.
        let has_position = relay.confirmed.lsn() != Lsn::ZERO && !relay.ownership.is_standby();
        let is_behind = relay.received.lsn().max(monitor.wal_position) > relay.confirmed.lsn();
        // A backfill holds the position back by design.
        let should_advance = has_position && is_behind && monitor.backfill.is_none();
        let confirmed = should_advance.then_some(relay.confirmed.lsn());

        if relay.ownership.is_owner() && self.first_active_at.is_none() {
            self.first_active_at = Some(now);
        }
        let has_just_started =
            self.first_active_at.is_none_or(|at| now.seconds_since(at) < WARM_UP_SECONDS);
        // A streaming or standby relay without undelivered events has no delivery that could still
        // fail, so it needs no warm-up.
        let is_idle = relay.state.is_ready() && relay.undelivered() == 0;

        if relay.is_every_sink_paused() {
            self.fully_paused_at = Some(now);
        }
        let is_delay_expected =
            self.fully_paused_at.is_some_and(|at| now.seconds_since(at) < RESUME_GRACE_SECONDS);
        let mut failures = self.failures_of_last_minute(failures, now);
        failures.retain(|count| !relay.is_paused(&count.sink));

        Readings {
            is_delay_expected,
            is_warming_up: !is_idle && has_just_started,
            time: now.time,
            seconds_since_delivery: seconds_unchanged(&mut self.delivered, delivered, now),
            seconds_since_confirm: seconds_unchanged(&mut self.confirmed, confirmed, now),
            failures,
            relay,
            monitor,
            ..Readings::default()
        }
    }

    /// Records the cumulative `counts`, and returns their increases over the last minute, the
    /// largest first.
    fn failures_of_last_minute(
        &mut self,
        counts: Vec<FailureCount>,
        now: Moment,
    ) -> Vec<FailureCount> {
        let is_a_minute_old = |(taken, _): &(Moment, _)| now.seconds_since(*taken) >= 60.0;
        // Keep the newest entry that is at least a minute old at the front, as the baseline.
        while self.failures.get(1).is_some_and(is_a_minute_old) {
            self.failures.pop_front();
        }

        let baseline = self.failures.front().map_or(&[][..], |(_, counts)| counts);
        let increases = counts.iter().map(|current| {
            let earlier = baseline
                .iter()
                .find(|count| count.sink == current.sink && count.reason == current.reason);
            let earlier_total = earlier.map_or(0.0, |count| count.total);
            FailureCount { total: current.total - earlier_total, ..current.clone() }
        });
        let mut failed: Vec<FailureCount> = increases.filter(|count| count.total > 0.0).collect();
        failed.sort_by(|one, other| other.total.total_cmp(&one.total));
        self.failures.push_back((now, counts));
        failed
    }
}

/// Returns for how many seconds `value` has been the same, or 0 if it is `None`. It also updates
/// `last_change`, which holds the previous value and the moment at which that first appeared.
fn seconds_unchanged<T: PartialEq>(
    last_change: &mut Option<(T, Moment)>,
    value: Option<T>,
    now: Moment,
) -> f64 {
    *last_change = match (last_change.take(), value) {
        (Some((old, since)), Some(value)) if old == value => Some((value, since)),
        (_, value) => value.map(|value| (value, now)),
    };
    last_change.as_ref().map_or(0.0, |(_, since)| now.seconds_since(*since))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failures_before_a_reload_are_not_recent() {
        let failures =
            |total| vec![FailureCount { sink: "events".into(), reason: "denied".into(), total }];
        let mut history = History::since(Moment::now(), failures(500.0));
        let recent = history.failures_of_last_minute(failures(502.0), Moment::now());
        assert_eq!(recent, failures(2.0));
    }
}
