//! Sizes the batches so that live events wait behind about two intervals of scheduled ones.

use std::time::Duration;

/// Between two batches. The relay publishes its backlog at the same rate.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);
/// The backlog that is allowed before the sink's rate is known.
const INITIAL_BACKLOG: u64 = 100;
const MIN_BATCH: u64 = 5;

#[derive(Debug, Default)]
pub(super) struct MovePace {
    received: u64,
    unsettled: u64,
    /// An estimate of the moved rows that the relay has not read yet.
    unread: u64,
}

impl MovePace {
    /// How many rows may move now. `received` is the relay's total, and `elapsed` the time since the last call.
    pub(super) fn allowance(&mut self, received: u64, unsettled: u64, elapsed: Duration) -> u64 {
        let read = received.saturating_sub(self.received);
        let settled = (read + self.unsettled).saturating_sub(unsettled);
        let settled = (settled as f64 * INTERVAL.div_duration_f64(elapsed.max(INTERVAL))) as u64;
        // The estimate decays, because another shard or a row filter may take the rows.
        *self = Self { received, unsettled, unread: self.unread.saturating_sub(read) * 7 / 8 };
        let room = (settled * 2).max(INITIAL_BACKLOG).saturating_sub(unsettled + self.unread);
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

    /// The last batch and the backlog behind it, for a sink that settles `capacity` events per interval.
    fn steady_state(capacity: u64, live: u64) -> (u64, u64) {
        let (mut pace, mut received, mut backlog, mut batch) = (MovePace::default(), 0, 0_u64, 0);
        for _ in 0..100 {
            backlog = backlog.saturating_sub(capacity);
            batch = pace.allowance(received, backlog, INTERVAL);
            pace.on_moved(batch);
            (received, backlog) = (received + batch + live, backlog + batch + live);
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
}
