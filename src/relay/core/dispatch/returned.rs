//! The backoff of a returned delivery, which stays in its lane until its failure counts as persistent.

use std::time::Duration;

use rand::Rng;

use crate::primitives::backoff::Pauses;
use crate::primitives::failure::{Class, Failure, FailureKind};
use crate::relay::core::budget::RetryBudget;
use crate::sink::NO_ROUTE;

/// The only attempt that is logged. A queue that is full for less time needs no operator.
pub const LOGGED_ATTEMPT: u16 = 3;
const MAX_ATTEMPTS: u16 = 10;
/// Without a token, a key that fails again leaves its lane.
pub(super) const BUDGET: RetryBudget = RetryBudget::new(Duration::from_millis(100), 100);
const BACKOFF: Pauses =
    Pauses { first: Duration::from_millis(100), longest: Duration::from_secs(2) };

/// The delay after this many failed attempts, which is at least one.
pub fn backoff(attempts: u16, jitter: &mut impl Rng) -> Duration {
    BACKOFF.jittered(u32::from(attempts) - 1, jitter)
}

/// Whether the event should leave its lane and block its key. A timeout has already taken seconds.
pub fn is_persistent(failure: &Failure, attempts: u16) -> bool {
    matches!(failure.kind(), FailureKind::Rejected | FailureKind::TimedOut)
        || attempts >= MAX_ATTEMPTS
}

/// Whether no queue is bound for the message, and the sink will not declare one.
pub fn is_unroutable(failure: &Failure) -> bool {
    failure.class() == Class::Fixable && failure.peer_code() == Some(NO_ROUTE)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Case A04 allows 30 s, of which the broker and the status need some.
    #[test]
    fn a_persistent_failure_is_known_within_fifteen_seconds() {
        let total: Duration = (1..MAX_ATTEMPTS).map(|it| backoff(it, &mut rand::rng())).sum();
        assert!(total < Duration::from_secs(15), "{total:?}");
        assert!(backoff(1, &mut rand::rng()) < Duration::from_millis(100));
    }

    #[test]
    fn only_an_unavailable_destination_is_retried_in_its_lane() {
        assert!(is_persistent(&Failure::fixable("no route"), 1));
        assert!(is_persistent(&Failure::transient("silent").with_kind(FailureKind::TimedOut), 1));
        assert!(!is_persistent(&Failure::transient("nack"), MAX_ATTEMPTS - 1));
        assert!(is_persistent(&Failure::transient("nack"), MAX_ATTEMPTS));
    }
}
