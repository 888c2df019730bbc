//! When a resend gives up on a key. Failures during an outage do not count.

use std::time::Duration;

use tokio::time::Instant;

use super::FailedAttempt;
use crate::primitives::failure::FailureScope;
use crate::primitives::sabotage;

/// More failing keys than this, with no success beside them, are an outage.
pub const FEW_FAILURES: usize = 10;
/// A key is stopped after this many attempts, but not before an unavailable receiver has had time to recover.
const MAX_ATTEMPTS: u32 = 4;
const RECOVERY_TIME: Duration = Duration::from_secs(30);

/// The consecutive failures of one event.
#[derive(Clone, Copy, Debug)]
pub struct Attempts {
    pub total: u32,
    /// The latest failure is not the key's own.
    pub is_outage: bool,
    counted: u32,
    since: Instant,
}

impl Attempts {
    pub fn new(now: Instant) -> Self {
        Self { total: 0, is_outage: false, counted: 0, since: now }
    }

    /// Records a failure while `failing` of `keys` keys fail. Returns whether the attempts are exhausted.
    pub fn record(
        &mut self,
        attempt: &FailedAttempt,
        failing: usize,
        keys: usize,
        now: Instant,
    ) -> bool {
        let FailedAttempt { failure, healthy_at, is_blocked } = attempt;
        let is_rare = failing <= FEW_FAILURES;
        let is_healthy = *healthy_at >= Some(self.since);
        let is_own = match failure.retry_after() {
            _ if *is_blocked => is_healthy,
            _ if failure.scope() != FailureScope::Unknown => false,
            // A rate limit is no fault of the key, but a server error for one key must not stall the others.
            Some(_) => is_rare && failing < keys && (is_healthy || failure.is_in_doubt()),
            None => is_rare || is_healthy,
        };
        self.total += 1;
        self.counted += u32::from(is_own);
        self.is_outage = !is_own;
        let may_recover = failure.is_unavailability()
            && now < self.since + RECOVERY_TIME.min(sabotage::max_wait());
        is_own && self.counted >= MAX_ATTEMPTS && !may_recover
    }
}
