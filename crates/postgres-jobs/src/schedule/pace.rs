//! Limits how many scheduled events are moved to the outbox in each interval.
//!
//! The events that the application inserts directly queue behind the moved ones. The limit
//! therefore keeps the relay's backlog at about what the sink delivers in two intervals.

use std::time::Duration;

use pgoutbox_relay::status::state::RelayStatus;

/// The time between two batches. The relay reports its backlog at the same rate.
pub(super) const MOVE_INTERVAL: Duration = Duration::from_millis(250);
/// The backlog that is allowed before the sink's rate is known.
const INITIAL_BACKLOG_EVENTS: u64 = 100;
const MIN_BATCH_ROWS: u64 = 5;

/// The relay's counts of events.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RelayLoad {
    /// The total of events that the relay has read so far.
    received: u64,
    /// The events that are in memory or parked. If parked events were left out, parking would look
    /// like delivery, and the sink's rate would be overestimated.
    undelivered: u64,
    /// The undelivered events that a new event would queue behind.
    backlog: u64,
}

impl RelayLoad {
    pub(super) fn new(received: u64, relay: &RelayStatus) -> Self {
        // Under pressure from the WAL budget, the relay parks all waiting events, so new events
        // queue behind the parked ones. Otherwise, an event is parked because of a rejection, and
        // delays only its own key. The backlog then consists only of the events in memory.
        let has_pressure = relay.wal_budget.is_some_and(|it| it.state.is_under_pressure());
        let backlog = if has_pressure { relay.undelivered() } else { relay.window_events };
        Self { received, undelivered: relay.undelivered(), backlog }
    }
}

/// Derives the size of each batch from how the relay's counts have changed since the last one.
#[derive(Debug, Default)]
pub(super) struct MovePace {
    /// The counts at the previous call of `allowance`.
    load: RelayLoad,
    /// An estimate of the moved rows that the relay has not read yet.
    unread: u64,
}

impl MovePace {
    /// Creates the pace of a relay that has already `received` events, as before a reload.
    pub(super) fn after(received: u64) -> Self {
        Self { load: RelayLoad { received, ..RelayLoad::default() }, unread: 0 }
    }

    /// Returns how many rows may be moved now. `elapsed` is the time since the last call.
    pub(super) fn allowance(&mut self, load: RelayLoad, elapsed: Duration) -> u64 {
        let read = load.received.saturating_sub(self.load.received);
        // Whatever was undelivered at the last call or was read since, and is not undelivered now,
        // has been delivered.
        let delivered = (read + self.load.undelivered).saturating_sub(load.undelivered);
        let delivered_per_interval =
            (delivered as f64 * MOVE_INTERVAL.div_duration_f64(elapsed.max(MOVE_INTERVAL))) as u64;

        self.load = load;
        // This relay never reads the moved rows that belong to another shard, or that a row filter
        // excludes. The estimate decays by an eighth in each call, so that those rows do
        // not accumulate in it.
        self.unread = self.unread.saturating_sub(read) * 7 / 8;

        let target_backlog = (delivered_per_interval * 2).max(INITIAL_BACKLOG_EVENTS);
        let room = target_backlog.saturating_sub(load.backlog + self.unread);
        // Scheduled events get at least a quarter of the throughput, so that a permanent backlog
        // cannot starve them.
        room.max(delivered_per_interval / 4).max(MIN_BATCH_ROWS)
    }

    pub(super) fn on_moved(&mut self, rows: u64) {
        self.unread += rows;
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_relay::status::state::{BudgetState, BudgetStatus};

    use super::*;

    /// Simulates 100 intervals, in each of which the sink delivers `capacity` events and the
    /// application inserts `live` ones directly. Returns the size of the last batch, and the final
    /// backlog.
    fn steady_state(capacity: u64, live: u64) -> (u64, u64) {
        let mut pace = MovePace::default();
        let mut received = 0;
        let mut backlog = 0_u64;
        let mut batch = 0;
        for _ in 0..100 {
            backlog = backlog.saturating_sub(capacity);
            batch = pace
                .allowance(RelayLoad { received, undelivered: backlog, backlog }, MOVE_INTERVAL);
            pace.on_moved(batch);
            received = received + batch + live;
            backlog = backlog + batch + live;
        }
        (batch, backlog)
    }

    #[test]
    fn the_events_before_a_reload_do_not_enlarge_the_first_batch() {
        let load = RelayLoad { received: 1_000_000, ..RelayLoad::default() };
        let allowance = MovePace::after(load.received).allowance(load, MOVE_INTERVAL);
        assert_eq!(allowance, INITIAL_BACKLOG_EVENTS);
    }

    #[test]
    fn a_burst_uses_the_spare_capacity_and_keeps_the_backlog_short() {
        // The batch is the capacity minus the live events. The backlog is twice the capacity, plus
        // the live events.
        assert_eq!(steady_state(1000, 0), (1000, 2000));
        assert_eq!(steady_state(100, 60), (40, 260));
    }

    #[test]
    fn an_overloaded_sink_still_gets_scheduled_events() {
        let (batch, _backlog) = steady_state(1000, 1200);
        // They get a quarter of the capacity.
        assert_eq!(batch, 250);
    }

    #[test]
    fn parked_events_are_a_backlog_only_under_wal_pressure() {
        // Without pressure (`Idle`), all 100 of `INITIAL_BACKLOG_EVENTS` may be moved. Under
        // pressure (`Parking`), the 5000 parked events exceed that backlog, which leaves
        // only the minimum.
        for (state, expected) in [(BudgetState::Idle, 100), (BudgetState::Parking, MIN_BATCH_ROWS)]
        {
            let wal_budget = Some(BudgetStatus { state, ..BudgetStatus::default() });
            let mut relay = RelayStatus { wal_budget, ..RelayStatus::default() };
            relay.parked.events = 5000;
            let allowance =
                MovePace::default().allowance(RelayLoad::new(5000, &relay), MOVE_INTERVAL);
            assert_eq!(allowance, expected);
        }
    }
}
