//! Limits how far the store may fill during a catch-up.
//!
//! While a key's parked events are being delivered, its newer events are parked behind them, so
//! that the position advances and other keys continue. The source is much faster than a sink, so
//! without a limit its whole backlog would move into the store. That would raise the alert
//! `PgoutboxParkingFull` after the outage has ended, and leave no room for events that really fail.

use crate::parked::ParkedTotals;

/// A catch-up may fill the store up to half of its limit. If the outage has already filled more,
/// one new event may be parked for every two that are delivered, so that the store shrinks while
/// the confirmed position still advances.
#[derive(Debug, Default)]
pub(super) struct CatchUpLimit {
    events: UsageCeiling,
    bytes: UsageCeiling,
}

/// The limit in one unit, which is either events or bytes.
#[derive(Debug, Default)]
struct UsageCeiling {
    /// The usage of the store up to which a catch-up may park newer events.
    ceiling: u64,
    previous_usage: u64,
}

impl CatchUpLimit {
    /// Adjusts the limit to the store's current `usage`, and returns how much a catch-up may add to
    /// it.
    pub(super) fn update(
        &mut self,
        usage: ParkedTotals,
        store_limits: ParkedTotals,
    ) -> ParkedTotals {
        ParkedTotals {
            events: self.events.update(usage.events, store_limits.events),
            bytes: self.bytes.update(usage.bytes, store_limits.bytes),
        }
    }
}

impl UsageCeiling {
    /// Returns the room between `usage` and the adjusted ceiling.
    fn update(&mut self, usage: u64, store_limit: u64) -> u64 {
        let removed = self.previous_usage.saturating_sub(usage);
        self.previous_usage = usage;

        // While the store is more than half full, the ceiling falls half as fast as the usage, and
        // the difference is the room. Failing events are parked regardless of the ceiling, and
        // raise it if they take the usage above it.
        let half = store_limit / 2;
        let lowered = self.ceiling.saturating_sub(removed / 2);
        self.ceiling = if usage <= half { half } else { lowered.max(usage) };
        self.ceiling - usage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_up_to_half_of_the_store_or_half_of_what_was_removed() {
        let totals = |events| ParkedTotals { events, bytes: events * 10 };
        let mut limit = CatchUpLimit::default();
        // The store's limit is 100 events. Up to a usage of 50, the room is the rest of that half.
        // The fall from 70 to 60 frees 10 events, of which 5 may be refilled.
        for (usage, room) in [(10, 40), (50, 0), (70, 0), (60, 5), (65, 0), (45, 5), (55, 0)] {
            assert_eq!(limit.update(totals(usage), totals(100)), totals(room), "at {usage}");
        }
    }
}
