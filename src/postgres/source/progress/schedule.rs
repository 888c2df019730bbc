//! Decides when the tracker runs its next check.
//!
//! Checks run periodically, and sooner on request. *Routine* requests can wait, so one check serves
//! several of them. An *immediate* request is served almost without delay, for example because the
//! WAL reader cannot continue without a new permit.

use std::time::Duration;

use tokio::time::Instant;

use super::Urgency;

/// The least time between two checks.
pub(super) const MIN_PAUSE: Duration = Duration::from_millis(5);
/// The least time between two routine checks.
const ROUTINE_PAUSE: Duration = Duration::from_millis(300);

/// The timing of the next check. The tracker resets it when a check begins or fails.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// When the last check completed. It is `None` while one is in progress, or while the
    /// tracker's SQL session reconnects.
    checked_at: Option<Instant>,
    /// When the first routine request since the reset arrived.
    routine_request: Option<Instant>,
    has_immediate_request: bool,
}

impl Schedule {
    pub(super) fn on_check_completed(&mut self, now: Instant) {
        self.checked_at = Some(now);
    }

    pub(super) fn request(&mut self, now: Instant, urgency: Urgency) {
        match urgency {
            Urgency::Routine => self.routine_request = self.routine_request.or(Some(now)),
            Urgency::Immediate => self.has_immediate_request = true,
        }
    }

    pub(super) fn has_routine_request(&self) -> bool {
        self.routine_request.is_some()
    }

    /// Returns when the next check is due, or `None` during a check or a reconnect.
    ///
    /// `interval` is the time between the periodic checks of an idle relay. `is_busy` says that
    /// there will soon be progress to store, and periodic checks then run as often as routine
    /// ones.
    pub(super) fn next_check(
        &self,
        interval: Duration,
        table_count: usize,
        is_busy: bool,
    ) -> Option<Instant> {
        let checked_at = self.checked_at?;
        // A check costs more with more tables. Pausing a millisecond per table keeps the load on
        // the server constant.
        let pause = Duration::from_millis(table_count as u64).max(ROUTINE_PAUSE);
        let periodic = checked_at + if is_busy { pause } else { interval };
        // A routine request waits for a whole pause, so that one check also serves the requests
        // that arrive meanwhile.
        let routine = self.routine_request.map(|at| at.max(checked_at) + pause);
        let immediate = self.has_immediate_request.then(|| checked_at + MIN_PAUSE);
        [Some(periodic), routine, immediate].into_iter().flatten().min()
    }
}
