//! Decides when a resend stops retrying an event, and gives up on its ordering key. Both backends
//! use it.
//!
//! Only failures that are specific to the key count towards the limit, so that a resend outlasts an
//! outage.

use std::time::Duration;

use pgoutbox_primitives::failure::FailureScope;
use pgoutbox_primitives::sabotage;
use tokio::time::Instant;

use super::FailedAttempt;

/// If more keys than this are failing, and the destination is not known to work, the failures count
/// as an outage.
pub const MAX_ISOLATED_FAILING_KEYS: usize = 10;
/// The resend gives up on a key after this many key-specific failures.
const MAX_ATTEMPTS: u32 = 4;
/// While the receiver seems unavailable, retries continue for at least this long.
const RECOVERY_TIME: Duration = Duration::from_secs(30);

/// The consecutive failures of one event.
#[derive(Clone, Copy, Debug)]
pub struct Attempts {
    /// The number of failures, including those during an outage.
    pub total: u32,
    /// Whether the latest failure is attributed to an outage, and not to the key.
    pub is_outage: bool,
    key_specific_failures: u32,
    first_failed_at: Instant,
}

impl Attempts {
    pub fn new(now: Instant) -> Self {
        Self { total: 0, is_outage: false, key_specific_failures: 0, first_failed_at: now }
    }

    /// Records a failed attempt, and returns whether to give up. `total_keys` are being resent, of
    /// which `failing_keys` currently fail.
    pub fn record(
        &mut self,
        attempt: &FailedAttempt,
        failing_keys: usize,
        total_keys: usize,
        now: Instant,
    ) -> bool {
        let FailedAttempt { failure, healthy_at, is_blocked } = attempt;
        let few_keys_fail = failing_keys <= MAX_ISOLATED_FAILING_KEYS;
        // `healthy_at` is when the destination was last known to work.
        let destination_works =
            healthy_at.is_some_and(|healthy_at| healthy_at >= self.first_failed_at);
        let is_key_specific = if *is_blocked {
            // The event was not sent, because it waits behind held or parked events. If the
            // destination works meanwhile, those events are stuck for a reason of their
            // own.
            destination_works
        } else if failure.scope() != FailureScope::Unknown {
            // An event that is itself at fault is not retried, so it never gets here. A known scope
            // therefore means that the whole destination or sink is failing.
            false
        } else if failure.retry_after().is_some() {
            // `Retry-After` usually means a rate limit, which is no fault of the key. But it can
            // also come with a server error that only this key causes, and retrying that forever
            // would stall the other keys. So the key is blamed if only a few of the keys fail, and
            // either the destination works or the failure is in doubt. A failure is *in doubt* if
            // the receiver may have processed the event, which is true after a server error but not
            // after a rate limit.
            few_keys_fail
                && failing_keys < total_keys
                && (destination_works || failure.is_in_doubt())
        } else {
            // The failure gives no hint of its cause. Assume an outage only if many keys fail and
            // the destination is not known to work.
            few_keys_fail || destination_works
        };

        self.total += 1;
        if is_key_specific {
            self.key_specific_failures += 1;
        }
        self.is_outage = !is_key_specific;

        let may_recover = failure.is_unavailability()
            && now < self.first_failed_at + RECOVERY_TIME.min(sabotage::max_wait());
        is_key_specific && self.key_specific_failures >= MAX_ATTEMPTS && !may_recover
    }
}
