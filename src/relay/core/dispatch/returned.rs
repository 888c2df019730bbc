//! Deliveries that a broker gives back one by one: when they are made again, and what they say about
//! their destination.

use std::time::Duration;

use rand::Rng;

use crate::primitives::backoff::Pauses;
use crate::primitives::failure::{Class, Failure};
use crate::sink::NO_ROUTE;

/// The return that is worth a line in the log: some tenths of a second after the first. A queue that is full
/// for a moment is none of an operator's business.
const WORTH_A_LINE: u16 = 3;
/// After so many returns an event counts as refused. Until then, a queue that is full for a moment looks like any other
/// refusal.
const PATIENCE: u16 = 10;

/// Pauses while the refusal may be over in a moment: so short that an operator hears within seconds that it
/// is not.
const BRIEF: Pauses = Pauses { first: Duration::from_millis(100), longest: Duration::from_secs(2) };

/// The pause before a delivery is made again that has come back `returns` times.
pub fn pause_after(returns: u16, jitter: &mut impl Rng) -> Duration {
    BRIEF.jittered(returns.saturating_sub(1).into(), jitter)
}

/// Whether to log that a delivery has come back for the `returns`th time.
pub fn is_worth_a_line(returns: u16) -> bool {
    returns == WORTH_A_LINE
}

/// Whether a delivery that has come back `returns` times, now for this reason, is better tried again later, beside
/// the others. What an operator must fix is at once.
pub fn is_lasting(failure: &Failure, returns: u16) -> bool {
    // A queue that does not answer has had seconds for that already, and minutes the next times.
    let is_silent = failure.peer_code() == Some("unconfirmed");
    failure.class() != Class::Transient || is_silent || returns >= PATIENCE
}

/// Whether no queue is bound for the message, and the sink will not declare one.
pub fn is_unroutable(failure: &Failure) -> bool {
    failure.class() == Class::Fixable && failure.peer_code() == Some(NO_ROUTE)
}

/// Whether a queue may have the message all the same: a nack comes from one of the bound queues, and a confirm can be late.
pub fn may_be_written(failure: &Failure) -> bool {
    matches!(failure.peer_code(), Some("nack" | "unconfirmed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The case A04 gives thirty seconds, and the broker and the status want some of them.
    #[test]
    fn that_a_refusal_lasts_is_known_within_fifteen_seconds() {
        let until_known: Duration =
            (1..PATIENCE).map(|returns| pause_after(returns, &mut rand::rng())).sum();
        assert!(until_known < Duration::from_secs(15), "{until_known:?}");
        assert!(pause_after(1, &mut rand::rng()) < Duration::from_millis(100));
    }

    #[test]
    fn a_delivery_is_worth_one_line_and_not_at_its_first_return() {
        let lines: Vec<u16> = (1..=20).filter(|returns| is_worth_a_line(*returns)).collect();
        assert_eq!(lines, [WORTH_A_LINE]);
    }

    #[test]
    fn what_an_operator_must_fix_is_not_tried_again_at_once() {
        assert!(is_lasting(&Failure::fixable("no route"), 1));
        assert!(!is_lasting(&Failure::transient("nack"), PATIENCE - 1));
        assert!(is_lasting(&Failure::transient("nack"), PATIENCE));
    }
}
