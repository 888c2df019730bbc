//! Times the driver's ticks, and omits those that would have nothing to do.
//!
//! A quiet session's ticks are *suspended*. They resume at the times at which they would have come
//! anyway, so the suspension delays nothing.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use crate::core::TICK_INTERVAL;

/// A suspension lasts at most this long. The tick that ends it is the heartbeat for the liveness
/// probe, and notices any change that has failed to wake the driver.
pub(super) const MAX_SUSPENSION: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Ticker {
    ticks: Interval,
    /// When the last tick was due.
    last_tick_at: Instant,
    is_suspended: bool,
}

impl Ticker {
    /// Creates a ticker whose first tick is due immediately.
    pub(super) fn new() -> Self {
        let mut ticks = interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { ticks, last_tick_at: Instant::now(), is_suspended: false }
    }

    /// Waits for the next tick, which ends any suspension. Safe to cancel.
    pub(super) async fn tick(&mut self) {
        self.last_tick_at = self.ticks.tick().await;
        self.is_suspended = false;
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    pub(super) fn suspend(&mut self) {
        self.is_suspended = true;
        self.ticks.reset_after(MAX_SUSPENSION);
    }

    /// Ends the suspension, if there is one.
    pub(super) fn resume(&mut self) {
        if std::mem::take(&mut self.is_suspended) {
            let now = Instant::now();
            let mut next_tick_at = self.last_tick_at + TICK_INTERVAL;
            // A suspension that is over, for example after the process was stopped, has its tick
            // due already.
            while next_tick_at < now.min(self.last_tick_at + MAX_SUSPENSION) {
                next_tick_at += TICK_INTERVAL;
            }
            self.ticks.reset_at(next_tick_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn resumed_ticks_come_when_they_would_have_come_anyway() {
        for (resumed_at, expected) in [(0, 250), (100, 250), (1100, 1250), (4990, 5000)] {
            let start = Instant::now();
            let mut ticker = Ticker::new();
            ticker.tick().await;
            ticker.suspend();
            advance(Duration::from_millis(resumed_at)).await;
            ticker.resume();
            ticker.tick().await;
            assert_eq!(start.elapsed().as_millis(), expected);
            ticker.tick().await;
            assert_eq!(start.elapsed().as_millis(), expected + TICK_INTERVAL.as_millis());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_suspension_ends_without_a_wakeup() {
        let start = Instant::now();
        let mut ticker = Ticker::new();
        ticker.tick().await;
        ticker.suspend();
        ticker.tick().await;
        assert_eq!((start.elapsed(), ticker.is_suspended()), (MAX_SUSPENSION, false));
    }
}
