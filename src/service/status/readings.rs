//! What the relay's parts show at one moment, together with what only a comparison with earlier moments
//! can show.

use std::collections::VecDeque;

use tokio::time::Instant;

use crate::postgres::monitor::{SlotFigures, SlotReport};
use crate::primitives::lsn::Lsn;
use crate::primitives::metrics::FailureCount;
use crate::primitives::timestamp::Timestamp;
use crate::relay::report::state::{RelayStatus, State};

/// A sink reports a fault within this many seconds of its first events.
const WARM_UP: f64 = 30.0;

/// One moment on both clocks: durations are measured on the one that never jumps, and the other is
/// shown.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    pub instant: Instant,
    pub time: Timestamp,
}

#[derive(Clone, Debug, Default)]
pub struct Readings {
    pub relay: RelayStatus,
    pub slot: SlotReport,
    /// Whether this relay holds the slot.
    pub is_active: bool,
    /// This relay has not run for long enough to tell that its sinks work.
    pub is_warming_up: bool,
    pub time: Timestamp,
    /// Outbox tables in daily partitions that have none for tomorrow.
    pub missing_partitions: i64,
    /// Seconds for which events have been waiting, in memory or parked, and none has been acknowledged.
    pub since_delivery: f64,
    /// Seconds for which the WAL has been past the confirmed position, and that has not moved.
    pub since_confirm: f64,
    /// Of the last minute, the most frequent first.
    pub failures: Vec<FailureCount>,
}

/// What must be remembered for the next readings.
#[derive(Debug, Default)]
pub struct History {
    first_session: Option<Moment>,
    delivered: Option<(u64, Moment)>,
    confirmed: Option<(Lsn, Moment)>,
    /// All failures so far, as they were counted within about the last minute.
    failures: VecDeque<(Moment, Vec<FailureCount>)>,
}

impl Readings {
    /// The monitor's latest report. It is `None` before the first sample, and while the monitor fails, because its last
    /// sample may be long out of date.
    pub(super) fn sample(&self) -> Option<&SlotReport> {
        let lag = &self.slot.lag;
        (lag.looked_at.is_some() && lag.failure.is_none()).then_some(&self.slot)
    }

    /// The relay's replication slot in the current [sample](Self::sample).
    pub(super) fn sampled_slot(&self) -> Option<&SlotFigures> {
        self.sample()?.slot.as_ref()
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
    /// `failures` are counted since the relay began.
    pub fn read(
        &mut self,
        relay: RelayStatus,
        slot: SlotReport,
        is_active: bool,
        failures: Vec<FailureCount>,
        now: Moment,
    ) -> Readings {
        let delivered = relay.sinks.iter().map(|sink| sink.delivered).sum();
        let delivered = (relay.undelivered() > 0).then_some(delivered);
        // A relay on standby has no position of its own.
        let has_position =
            relay.confirmed.lsn() != Lsn::ZERO && !matches!(relay.state, State::Standby { .. });
        let is_behind = relay.received.lsn().max(slot.wal_position) > relay.confirmed.lsn();
        // A backfill holds the position by design.
        let confirmed =
            (has_position && is_behind && slot.backfill.is_none()).then_some(relay.confirmed.lsn());
        self.first_session = self.first_session.or(is_active.then_some(now));
        let is_idle = relay.state.is_ready() && relay.undelivered() == 0;
        Readings {
            is_warming_up: !is_idle
                && self.first_session.is_none_or(|at| now.seconds_since(at) < WARM_UP),
            time: now.time,
            since_delivery: unchanged_for(&mut self.delivered, delivered, now),
            since_confirm: unchanged_for(&mut self.confirmed, confirmed, now),
            failures: self.failures_of_last_minute(failures, now),
            relay,
            slot,
            is_active,
            ..Readings::default()
        }
    }

    fn failures_of_last_minute(
        &mut self,
        counts: Vec<FailureCount>,
        now: Moment,
    ) -> Vec<FailureCount> {
        let is_old = |(taken, _): &(Moment, _)| now.seconds_since(*taken) >= 60.0;
        // The counts are compared with the latest ones that are old enough.
        while self.failures.get(1).is_some_and(is_old) {
            self.failures.pop_front();
        }
        let before = self.failures.front().map_or(&[][..], |(_, counts)| counts);
        let grown = counts.iter().map(|now| {
            let is_same = |it: &&FailureCount| it.sink == now.sink && it.reason == now.reason;
            let known = before.iter().find(is_same).map_or(0.0, |before| before.total);
            FailureCount { total: now.total - known, ..now.clone() }
        });
        let mut failed: Vec<FailureCount> = grown.filter(|count| count.total > 0.0).collect();
        failed.sort_by(|one, other| other.total.total_cmp(&one.total));
        self.failures.push_back((now, counts));
        failed
    }
}

/// For how many seconds `value` has been the same; 0 if there is none.
fn unchanged_for<T: PartialEq>(
    known: &mut Option<(T, Moment)>,
    value: Option<T>,
    now: Moment,
) -> f64 {
    *known = match (known.take(), value) {
        (Some((old, since)), Some(value)) if old == value => Some((value, since)),
        (_, value) => value.map(|value| (value, now)),
    };
    known.as_ref().map_or(0.0, |(_, since)| now.seconds_since(*since))
}
