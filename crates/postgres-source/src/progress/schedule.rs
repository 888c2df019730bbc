//! Decides when the tracker runs its next check.
//!
//! Checks run periodically, and sooner on request or when there is progress to store. A check costs
//! the server the same however little has happened, so a small amount of work waits until the
//! *quiet pause* has passed. The [`Urgency`] of a request says how long it can wait, and one check
//! serves all the requests that have arrived by then.

use std::time::Duration;

use tokio::time::Instant;

use super::Urgency;

/// The least time between two checks.
pub(super) const MIN_PAUSE: Duration = Duration::from_millis(5);
/// The least time between two routine checks.
const ROUTINE_PAUSE: Duration = Duration::from_millis(300);
/// The usual value of [`TrackerConfig::quiet_pause`](super::TrackerConfig::quiet_pause).
pub const QUIET_PAUSE: Duration = Duration::from_secs(2);

/// Returns the least time between two checks that are not immediate. A check costs more with more
/// tables, so pausing a millisecond per table keeps the load on the server constant.
pub(super) fn routine_pause(table_count: usize) -> Duration {
    Duration::from_millis(table_count as u64).max(ROUTINE_PAUSE)
}

/// The timing of the next check. The tracker resets it when a check begins or fails.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// When the last check completed. It is `None` while one is in progress, or while the
    /// tracker's SQL session reconnects.
    checked_at: Option<Instant>,
    /// When the first deferred request since the reset arrived.
    deferred_request: Option<Instant>,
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
            Urgency::Deferred => self.deferred_request = self.deferred_request.or(Some(now)),
            Urgency::Routine => self.routine_request = self.routine_request.or(Some(now)),
            Urgency::Immediate => self.has_immediate_request = true,
        }
    }

    pub(super) fn has_request(&self, urgency: Urgency) -> bool {
        match urgency {
            Urgency::Deferred => self.deferred_request.is_some(),
            Urgency::Routine => self.routine_request.is_some(),
            Urgency::Immediate => self.has_immediate_request,
        }
    }

    /// Returns when the next check is due, or `None` during a check or a reconnect.
    ///
    /// `interval` is the time between the checks of an idle relay, and `pause` is the
    /// [`routine_pause`]. `work_at` is the time from which a check would have something to store or
    /// decide, if there is such work.
    pub(super) fn next_check(
        &self,
        interval: Duration,
        quiet_pause: Duration,
        pause: Duration,
        work_at: Option<Instant>,
    ) -> Option<Instant> {
        let checked_at = self.checked_at?;
        let periodic = match work_at {
            Some(work_at) => work_at.max(checked_at + pause),
            None => checked_at + interval,
        };
        // A request waits for a whole pause, so that one check also serves the requests that arrive
        // meanwhile.
        let after_pause = |requested_at: Instant| requested_at.max(checked_at) + pause;
        let deferred =
            self.deferred_request.map(|at| after_pause(at).max(checked_at + quiet_pause));
        let routine = self.routine_request.map(after_pause);
        let immediate = self.has_immediate_request.then(|| checked_at + MIN_PAUSE);
        [Some(periodic), deferred, routine, immediate].into_iter().flatten().min()
    }
}
