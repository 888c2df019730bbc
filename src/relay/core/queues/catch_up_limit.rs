//! Limits how far the store of parked events may fill during a *catch-up*, which delivers them after their destination has recovered.
//!
//! While a key's parked events are being delivered, its newer events are parked behind them, so that the position advances and other
//! keys continue. The source is much faster than a sink, so without a limit its whole backlog would move into the store. That would
//! raise the alert `PgoutboxParkingFull` after the outage has ended, and leave no room for events that really fail.

use crate::relay::parked::ParkedTotals;

/// A catch-up may fill half of the store. If an outage has filled more, the catch-up may only replace the rows that it removes.
#[derive(Debug, Default)]
pub(super) struct CatchUpLimit {
    /// The usage of the store, in events and in bytes, up to which a catch-up may park newer events.
    ceiling: ParkedTotals,
}

impl CatchUpLimit {
    /// Adjusts the limit to the store's current `usage`, and returns how much a catch-up may add to it.
    pub(super) fn update(
        &mut self,
        usage: ParkedTotals,
        store_limits: ParkedTotals,
    ) -> ParkedTotals {
        self.ceiling = ParkedTotals {
            events: next_ceiling(self.ceiling.events, usage.events, store_limits.events),
            bytes: next_ceiling(self.ceiling.bytes, usage.bytes, store_limits.bytes),
        };
        ParkedTotals {
            events: self.ceiling.events - usage.events,
            bytes: self.ceiling.bytes - usage.bytes,
        }
    }
}

/// Returns half of `store_limit`, or the highest usage since the store was last at most half full.
fn next_ceiling(ceiling: u64, usage: u64, store_limit: u64) -> u64 {
    let half = store_limit / 2;
    if usage <= half { half } else { ceiling.max(usage) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_up_to_half_of_the_store_or_what_was_removed() {
        let totals = |events| ParkedTotals { events, bytes: events * 10 };
        let mut limit = CatchUpLimit::default();
        for (usage, room) in [(10, 40), (50, 0), (70, 0), (60, 10), (45, 5), (55, 0)] {
            assert_eq!(limit.update(totals(usage), totals(100)), totals(room), "at {usage}");
        }
    }
}
