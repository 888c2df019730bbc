//! Sizes the batches so that live events wait behind about two intervals of scheduled ones.

use std::time::Duration;

use crate::relay::report::state::RelayStatus;

/// Between two batches. The relay publishes its backlog at the same rate.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);
/// The backlog that is allowed before the sink's rate is known.
const INITIAL_BACKLOG: u64 = 100;
const MIN_BATCH: u64 = 5;

/// The relay's counts of events.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RelayLoad {
    received: u64,
    /// In memory or parked. Parking an event shows no capacity of the sink.
    undelivered: u64,
    /// The part of those that new events would queue behind.
    backlog: u64,
}

impl RelayLoad {
    pub(super) fn new(received: u64, relay: &RelayStatus) -> Self {
        // Without WAL pressure, parked events have failed, and delay only their own keys.
        let has_pressure = relay.wal_budget.is_some_and(|it| it.state.is_pressure());
        let backlog = if has_pressure { relay.undelivered() } else { relay.window_events };
        Self { received, undelivered: relay.undelivered(), backlog }
    }
}

#[derive(Debug, Default)]
pub(super) struct MovePace {
    load: RelayLoad,
    /// An estimate of the moved rows that the relay has not read yet.
    unread: u64,
}

impl MovePace {
    /// How many rows may move now. `elapsed` is the time since the last call.
    pub(super) fn allowance(&mut self, load: RelayLoad, elapsed: Duration) -> u64 {
        let read = load.received.saturating_sub(self.load.received);
        let settled = (read + self.load.undelivered).saturating_sub(load.undelivered);
        let settled = (settled as f64 * INTERVAL.div_duration_f64(elapsed.max(INTERVAL))) as u64;
        // The estimate decays, because another shard or a row filter may take the rows.
        *self = Self { load, unread: self.unread.saturating_sub(read) * 7 / 8 };
        let room = (settled * 2).max(INITIAL_BACKLOG).saturating_sub(load.backlog + self.unread);
        // A permanent backlog of live events must not starve the schedule.
        room.max(settled / 4).max(MIN_BATCH)
    }

    pub(super) fn on_moved(&mut self, rows: u64) {
        self.unread += rows;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::report::state::{BudgetState, BudgetStatus};

    /// The last batch and the backlog behind it, for a sink that settles `capacity` events per interval.
    fn steady_state(capacity: u64, live: u64) -> (u64, u64) {
        let mut pace = MovePace::default();
        let mut received = 0;
        let mut backlog = 0_u64;
        let mut batch = 0;
        for _ in 0..100 {
            backlog = backlog.saturating_sub(capacity);
            batch = pace.allowance(RelayLoad { received, undelivered: backlog, backlog }, INTERVAL);
            pace.on_moved(batch);
            received = received + batch + live;
            backlog = backlog + batch + live;
        }
        (batch, backlog)
    }

    #[test]
    fn a_burst_uses_the_spare_capacity_and_keeps_the_backlog_short() {
        assert_eq!(steady_state(1000, 0), (1000, 2000));
        assert_eq!(steady_state(100, 60), (40, 260));
    }

    #[test]
    fn an_overloaded_sink_still_gets_scheduled_events() {
        assert_eq!(steady_state(1000, 1200).0, 250);
    }

    #[test]
    fn parked_events_are_a_backlog_only_under_wal_pressure() {
        for (state, expected) in [(BudgetState::Idle, 100), (BudgetState::Parking, MIN_BATCH)] {
            let wal_budget = Some(BudgetStatus { state, ..BudgetStatus::default() });
            let mut relay = RelayStatus { wal_budget, ..RelayStatus::default() };
            relay.parked.events = 5000;
            let allowance = MovePace::default().allowance(RelayLoad::new(5000, &relay), INTERVAL);
            assert_eq!(allowance, expected);
        }
    }
}
