//! Exchanges, or destinations, that do not take messages at the moment.
//!
//! A publish to a missing exchange closes the channel, along with what else is on it; one to a queue without
//! a majority may [hold it up](super::destinations). So once a gate is known to be closed, its events come
//! back without being published, except for one now and then that is *tried* beside the channel.
//!
//! Pure: the time is an argument.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;

/// Pause before the first try, and the longest one. The relay tries events that came back after pauses of its own,
/// which are twice as long: its try should never be spent on an answer that is known already.
const PAUSES: Pauses =
    Pauses { first: Duration::from_millis(500), longest: Duration::from_secs(15) };

/// Most names that are remembered: routing can make them without end, and memory has one. What is forgotten
/// is found out again.
pub(super) const MOST: usize = 4096;

/// By name; those that are not here are open.
#[derive(Debug, Default)]
pub(super) struct Gates {
    closed: HashMap<Arc<str>, Closed, foldhash::fast::RandomState>,
}

#[derive(Debug)]
enum Closed {
    /// It does not take messages, and `tries` confirmed that.
    Known { failure: Failure, tries: u32, try_at: Instant },
    /// It or another one does not take messages.
    Suspected,
}

/// What to do with an event.
#[derive(Debug)]
pub(super) enum Way {
    /// Publish it.
    Open,
    /// Try the gate with it; how often that failed before.
    Try(u32),
    /// Keep it until what is being tried has ended.
    Wait,
    /// Return it.
    Back(Failure),
}

impl Gates {
    /// Whether all are open.
    pub(super) fn is_empty(&self) -> bool {
        self.closed.is_empty()
    }

    /// What to do with an event for `name`; `may_try` where nothing else is being tried.
    pub(super) fn way(&self, name: &str, may_try: bool, now: Instant) -> Way {
        match self.closed.get(name) {
            None => Way::Open,
            Some(Closed::Suspected) => first_try(may_try),
            Some(Closed::Known { tries, try_at, .. }) if may_try && now >= *try_at => {
                Way::Try(tries + 1)
            }
            Some(Closed::Known { failure, .. }) => Way::Back(failure.clone()),
        }
    }

    /// It does not take messages, as was just found; tried again after a pause.
    pub(super) fn close(&mut self, name: &Arc<str>, failure: Failure, now: Instant) {
        let tries = match self.closed.get(name) {
            Some(Closed::Known { tries, .. }) => tries.saturating_add(1),
            Some(Closed::Suspected) | None => 0,
        };
        self.forget_at_most();
        let closed = Closed::Known { failure, tries, try_at: now + PAUSES.whole(tries) };
        self.closed.insert(Arc::clone(name), closed);
    }

    /// It may be the one that does not take messages.
    pub(super) fn suspect(&mut self, name: &Arc<str>) {
        self.forget_at_most();
        self.closed.entry(Arc::clone(name)).or_insert(Closed::Suspected);
    }

    fn forget_at_most(&mut self) {
        if self.closed.len() >= MOST {
            self.closed.clear();
        }
    }

    /// Those that take no messages may be tried at once.
    pub(super) fn hurry(&mut self, now: Instant) {
        for closed in self.closed.values_mut() {
            if let Closed::Known { try_at, .. } = closed {
                *try_at = now;
            }
        }
    }

    /// It takes messages; `true` if it was known to take none.
    pub(super) fn open(&mut self, name: &str) -> bool {
        matches!(self.closed.remove(name), Some(Closed::Known { .. }))
    }
}

pub(super) fn first_try(may_try: bool) -> Way {
    if may_try { Way::Try(0) } else { Way::Wait }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_try(way: &Way) -> bool {
        matches!(way, Way::Try(_))
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_exchange_is_tried_less_and_less_often() {
        let mut gates = Gates::default();
        let name = Arc::from("x");
        let mut now = Instant::now();
        let mut pauses = Vec::new();
        for _ in 0..7 {
            gates.close(&name, Failure::fixable("missing"), now);
            let mut pause = Duration::ZERO;
            while !is_try(&gates.way("x", true, now + pause)) {
                pause += Duration::from_millis(500);
            }
            now += pause;
            pauses.push(pause.as_secs_f32());
        }
        assert_eq!(pauses, [0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 15.0]);
        gates.close(&name, Failure::fixable("missing"), now);
        gates.hurry(now);
        assert!(is_try(&gates.way("x", true, now)));
        gates.open("x");
        assert!(matches!(gates.way("x", true, now), Way::Open));
    }

    #[tokio::test(start_paused = true)]
    async fn one_is_tried_at_a_time_and_the_others_flow() {
        let mut gates = Gates::default();
        let now = Instant::now();
        gates.suspect(&Arc::from("x"));
        assert!(is_try(&gates.way("x", true, now)));
        assert!(matches!(gates.way("x", false, now), Way::Wait));
        assert!(matches!(gates.way("y", false, now), Way::Open));
        gates.close(&Arc::from("x"), Failure::fixable("refused"), now);
        assert!(matches!(gates.way("x", true, now), Way::Back(_)));
    }
}
