//! The retry policy for a *returned* event, which the broker did not accept but may accept soon, as after a nack.
//!
//! The sink's dispatcher retries such an event in its lane, with a short backoff. Once the failure counts as *persistent*,
//! the event leaves the lane, and parking holds it and the later events of its key.

use std::time::Duration;

use rand::Rng;

use crate::primitives::backoff::BackoffPolicy;
use crate::primitives::failure::{Failure, FailureClass, FailureKind};
use crate::relay::core::budget::RetryBudget;
use crate::sink::NO_ROUTE;

/// A warning is logged only when this attempt fails. A problem that ends sooner, such as a briefly full queue, needs no operator.
pub const LOGGED_ATTEMPT: u16 = 3;
/// After this many failed attempts, any failure counts as persistent.
const MAX_ATTEMPTS: u16 = 10;
/// Each sink may repeat retries at a rate of one per 100 ms, in bursts of up to 100. When this budget is used up, an event
/// that fails again, and may itself be the cause, leaves its lane early.
pub(super) const RETRY_BUDGET: RetryBudget = RetryBudget::new(Duration::from_millis(100), 100);
const BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(100), longest: Duration::from_secs(2) };

/// The delay before the next retry. `attempts` counts the failed attempts so far, and must be at least 1.
pub fn backoff(attempts: u16, jitter: &mut impl Rng) -> Duration {
    BACKOFF.jittered_delay_with(u32::from(attempts) - 1, jitter)
}

/// Whether the event should leave its lane and block its key. A rejection is persistent at once, and so is a timeout,
/// because that single attempt has already taken seconds.
pub fn is_persistent(failure: &Failure, attempts: u16) -> bool {
    matches!(failure.kind(), FailureKind::Rejected | FailureKind::TimedOut)
        || attempts >= MAX_ATTEMPTS
}

/// Whether RabbitMQ has no queue bound for the message, and the sink will not declare one. If the sink were about to
/// declare one, the failure's class would be `Transient`.
pub fn is_unroutable(failure: &Failure) -> bool {
    failure.class() == FailureClass::Fixable && failure.error_code() == Some(NO_ROUTE)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status must show a persistent failure within 30 s, and the broker and the status update need part of that time.
    #[test]
    fn a_persistent_failure_is_known_within_fifteen_seconds() {
        let total: Duration =
            (1..MAX_ATTEMPTS).map(|attempts| backoff(attempts, &mut rand::rng())).sum();
        assert!(total < Duration::from_secs(15), "{total:?}");
        assert!(backoff(1, &mut rand::rng()) < Duration::from_millis(100));
    }

    #[test]
    fn only_an_unavailable_destination_is_retried_in_its_lane() {
        // A fixable failure has the kind `Rejected` by default.
        assert!(is_persistent(&Failure::fixable("no route"), 1));
        assert!(is_persistent(&Failure::transient("silent").with_kind(FailureKind::TimedOut), 1));
        assert!(!is_persistent(&Failure::transient("nack"), MAX_ATTEMPTS - 1));
        assert!(is_persistent(&Failure::transient("nack"), MAX_ATTEMPTS));
    }
}
