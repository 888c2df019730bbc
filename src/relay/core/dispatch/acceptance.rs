//! Whether a sink has accepted an event since one of its destinations last became unavailable.
//!
//! That distinguishes one failing destination from an outage. An earlier acknowledgement proves nothing, because the
//! fault may have hit idle destinations too.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::routing::Destination;

/// A busy sink is not stalled between a new failure and its next acknowledgement.
const QUIET: Duration = Duration::from_secs(1);
/// Retries of a failing destination are closer together than this, so a later failure is a new one.
const FORGET_AFTER: Duration = Duration::from_secs(300);
/// Routing can produce any number of destinations.
const MAX_DESTINATIONS: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Acceptance {
    /// Destinations that have acknowledged nothing since they failed, with the time of the last failure.
    failing: HashMap<String, Instant>,
    acknowledged_at: Option<Instant>,
    /// Nothing was acknowledged since a destination began to fail.
    is_in_doubt: bool,
}

impl Acceptance {
    pub(super) fn on_unavailable(&mut self, destination: &str, now: Instant) {
        if self.failing.len() >= MAX_DESTINATIONS {
            self.failing.clear();
        }
        let last = self.failing.insert(destination.to_owned(), now);
        self.is_in_doubt |= last.is_none_or(|last| now >= last + FORGET_AFTER);
    }

    pub(super) fn on_acknowledged(&mut self, destination: &Destination, now: Instant) {
        (self.acknowledged_at, self.is_in_doubt) = (Some(now), false);
        if !self.failing.is_empty() {
            self.failing.remove(&*destination.name());
        }
    }

    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.is_in_doubt && self.acknowledged_at.is_none_or(|at| now >= at + QUIET)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_acknowledgement_counts_until_another_destination_fails() {
        let (mut sink, start) = (Acceptance::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let healthy = Destination::Topic("b".into());
        sink.on_acknowledged(&healthy, at(0));
        sink.on_unavailable("a", at(0));
        assert!(!sink.is_stalled(at(0)) && sink.is_stalled(at(10)));

        sink.on_acknowledged(&healthy, at(20));
        sink.on_unavailable("a", at(50));
        assert!(!sink.is_stalled(at(60)), "a retry of `a` says nothing about `b`");
        sink.on_unavailable("b", at(70));
        assert!(sink.is_stalled(at(70)));
    }
}
