//! When the next check is due.

use std::time::Duration;

use tokio::time::Instant;

use super::Urgency;

/// The least time between two checks.
pub(super) const MIN_PAUSE: Duration = Duration::from_millis(5);
/// The least time between two routine checks.
const ROUTINE_PAUSE: Duration = Duration::from_millis(300);

/// The default has no check due: one is in progress, or the driver is reconnecting.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    checked_at: Option<Instant>,
    routine_request: Option<Instant>,
    has_immediate_request: bool,
}

impl Schedule {
    pub(super) fn checked(&mut self, now: Instant) {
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

    /// `is_busy` if there will be something to write soon.
    pub(super) fn next_check(
        &self,
        interval: Duration,
        tables: usize,
        is_busy: bool,
    ) -> Option<Instant> {
        let checked_at = self.checked_at?;
        // A millisecond per table keeps the cost of checks independent of their number.
        let pause = Duration::from_millis(tables as u64).max(ROUTINE_PAUSE);
        let periodic = checked_at + if is_busy { pause } else { interval };
        let routine = self.routine_request.map(|at| at.max(checked_at) + pause);
        let immediate = self.has_immediate_request.then(|| checked_at + MIN_PAUSE);
        [Some(periodic), routine, immediate].into_iter().flatten().min()
    }
}
