//! The retry policy for a *returned* event, which the broker did not accept but may accept soon, as
//! after a nack.
//!
//! The sink's dispatcher retries such an event in its lane, with a short backoff. Once the failure
//! counts as *persistent*, the event leaves the lane, and parking holds it and the later events of
//! its key.

use std::time::Duration;

use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::{Failure, FailureClass, FailureKind};
use pgoutbox_sink::NO_ROUTE;
use rand::RngExt;

use crate::core::retry_limit::RetryLimiter;

/// A warning is logged for this failed attempt of an event, and for no other. A problem that ends
/// sooner, such as a briefly full queue, needs no operator.
pub const LOGGED_ATTEMPT: u16 = 3;
/// After this many failed attempts, any failure counts as persistent.
const MAX_ATTEMPTS: u16 = 10;
/// Replaces [`MAX_ATTEMPTS`] for a throttled batch. The relay keeps raising its rate to find the
/// receiver's quota, so an event can be throttled many times by chance.
pub(super) const MAX_ATTEMPTS_OVER_QUOTA: u16 = 20;
/// A token bucket that limits the retries after failures for which the sink cannot tell whether the
/// event or its destination is at fault. Each such retry after an event's first takes a token. If
/// there is none, the event goes to parking without using up its [`MAX_ATTEMPTS`]. A sink that
/// sends batches multiplies the bucket's rate and size by its batch size.
pub(super) const RETRY_LIMITER: RetryLimiter = RetryLimiter::new(Duration::from_millis(100), 100);
const BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(100), longest: Duration::from_secs(2) };

/// The delay before the next retry. `attempts` counts the failed attempts so far, and must be at
/// least 1.
pub fn backoff(attempts: u16, jitter: &mut impl RngExt) -> Duration {
    BACKOFF.jittered_delay_with(u32::from(attempts) - 1, jitter)
}

/// The mean of [`backoff`], for the events of a throttled batch. Jitter would scatter them over
/// several requests, each of which would use up quota.
pub(super) fn backoff_over_quota(attempts: u16) -> Duration {
    // The jitter is a random factor between 0.5 and 1, so its mean is 0.75.
    BACKOFF.delay(u32::from(attempts) - 1).mul_f64(0.75)
}

/// Whether the event should leave its lane and go to parking. That happens after [`MAX_ATTEMPTS`],
/// or at once for two kinds of failure. `Rejected` means that the broker works but refuses the
/// event, so a quick retry would not help. With `TimedOut`, a single attempt takes seconds, so
/// retries would block the lane for too long.
pub fn is_persistent(failure: &Failure, attempts: u16) -> bool {
    matches!(failure.kind(), FailureKind::Rejected | FailureKind::TimedOut)
        || attempts >= MAX_ATTEMPTS
}

/// Whether RabbitMQ has no queue bound for the message, and an operator must create one (the class
/// `Fixable`). If the sink is about to declare the queue itself, it reports the same code with the
/// class `Transient`.
pub fn is_unroutable(failure: &Failure) -> bool {
    failure.class() == FailureClass::Fixable && failure.error_code() == Some(NO_ROUTE)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status must show a persistent failure within 30 s, and the broker and the status update
    /// need part of that time.
    #[test]
    fn a_persistent_failure_is_known_within_fifteen_seconds() {
        let total: Duration =
            (1..MAX_ATTEMPTS).map(|attempts| backoff(attempts, &mut rand::rng())).sum();
        assert!(total < Duration::from_secs(15), "{total:?}");
        assert!(backoff(1, &mut rand::rng()) < Duration::from_millis(100));
    }

    #[test]
    fn only_an_unavailable_destination_is_retried_in_its_lane() {
        // By default, a fixable failure has the kind `Rejected`, and a transient one, such as a
        // nack, `Unavailable`.
        assert!(is_persistent(&Failure::fixable("no route"), 1));
        assert!(is_persistent(&Failure::transient("silent").with_kind(FailureKind::TimedOut), 1));
        assert!(!is_persistent(&Failure::transient("nack"), MAX_ATTEMPTS - 1));
        assert!(is_persistent(&Failure::transient("nack"), MAX_ATTEMPTS));
    }
}
