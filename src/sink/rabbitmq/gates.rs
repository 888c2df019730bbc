//! Keeps messages away from the RabbitMQ exchanges or destinations that currently fail. `destinations` consults it for
//! every message, and supplies the time.
//!
//! A publish to a missing exchange closes the shared channel, and fails all other messages on it. One to a quorum queue
//! without a majority can stall that channel. Each name therefore has a *gate*, which works like a circuit breaker. A *probe*
//! tests a gate by publishing one message on a separate channel, and only one probe runs at a time.
//!
//! | Gate | Entered by | What happens to its messages |
//! |---|---|---|
//! | Open | Default, or [`Gates::open`] | They are published normally |
//! | Suspected | [`Gates::suspect`] | One becomes a probe, and the others wait |
//! | Closed | [`Gates::close`] | They go back to the relay, except for one probe after each backoff |

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;

/// The backoff between the probes of a closed gate. The relay's own backoff for a returned event is twice as long, so its
/// retry finds a probe due, and is not wasted on the cached failure.
const PAUSES: Pauses =
    Pauses { first: Duration::from_millis(500), longest: Duration::from_secs(15) };

/// The most names that each of the sink's per-destination collections holds, because routes can produce any number of
/// names. Forgetting a name is safe, since its state is discovered again.
pub(super) const MOST: usize = 4096;

/// The gates of a set of exchanges or destinations.
#[derive(Debug, Default)]
pub(super) struct Gates {
    /// The closed and suspected gates, by name. All others are open.
    closed: HashMap<Arc<str>, Closed, foldhash::fast::RandomState>,
}

#[derive(Debug)]
enum Closed {
    /// The last probe has failed.
    Known {
        failure: Failure,
        /// How many more probes have failed after the one that closed the gate.
        tries: u32,
        try_at: Instant,
    },
    /// This is one of several names that may have caused a failure on the shared channel.
    Suspected,
}

/// What the sink must do with a message.
#[derive(Debug)]
pub(super) enum Way {
    /// Publish the message on the shared channel.
    Open,
    /// Publish the message as a probe. The value is the number of earlier probes that have failed.
    Try(u32),
    /// Keep the message until the running probe has ended.
    Wait,
    /// Return the message to the relay with this failure, without publishing it.
    Back(Failure),
}

impl Gates {
    pub(super) fn is_empty(&self) -> bool {
        self.closed.is_empty()
    }

    /// Decides what to do with a message for `name`. `may_probe` is false while another probe is running.
    pub(super) fn way(&self, name: &str, may_probe: bool, now: Instant) -> Way {
        match self.closed.get(name) {
            None => Way::Open,
            Some(Closed::Suspected) => first_try(may_probe),
            Some(Closed::Known { tries: failed_retries, try_at: next_probe_at, .. })
                if may_probe && now >= *next_probe_at =>
            {
                Way::Try(failed_retries + 1)
            }
            Some(Closed::Known { failure, .. }) => Way::Back(failure.clone()),
        }
    }

    /// Closes the gate after a failed probe, and schedules the next probe with exponential backoff.
    pub(super) fn close(&mut self, name: &Arc<str>, failure: Failure, now: Instant) {
        let failed_retries = match self.closed.get(name) {
            Some(Closed::Known { tries: failed_retries, .. }) => failed_retries.saturating_add(1),
            Some(Closed::Suspected) | None => 0,
        };
        self.forget_at_most();
        let closed = Closed::Known {
            failure,
            tries: failed_retries,
            try_at: now + PAUSES.whole(failed_retries),
        };
        self.closed.insert(Arc::clone(name), closed);
    }

    /// Makes an open gate suspected. A closed gate stays closed.
    pub(super) fn suspect(&mut self, name: &Arc<str>) {
        self.forget_at_most();
        self.closed.entry(Arc::clone(name)).or_insert(Closed::Suspected);
    }

    fn forget_at_most(&mut self) {
        if self.closed.len() >= MOST {
            self.closed.clear();
        }
    }

    /// Makes the next probe of every closed gate due immediately.
    pub(super) fn hurry(&mut self, now: Instant) {
        for gate in self.closed.values_mut() {
            if let Closed::Known { try_at: next_probe_at, .. } = gate {
                *next_probe_at = now;
            }
        }
    }

    /// Opens the gate. Returns whether it was closed, as opposed to suspected or already open.
    pub(super) fn open(&mut self, name: &str) -> bool {
        matches!(self.closed.remove(name), Some(Closed::Known { .. }))
    }
}

/// Returns the decision for a message that needs a probe, when no probe of its destination has failed yet.
pub(super) fn first_try(may_probe: bool) -> Way {
    if may_probe { Way::Try(0) } else { Way::Wait }
}

#[cfg(test)]
mod tests {
    use super::*;

    // These are the values of `may_probe`.
    const MAY_PROBE: bool = true;
    const PROBE_RUNNING: bool = false;

    fn is_try(decision: &Way) -> bool {
        matches!(decision, Way::Try(_))
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_exchange_is_tried_less_and_less_often() {
        let mut gates = Gates::default();
        let name = Arc::from("x");
        let mut now = Instant::now();
        let mut backoff_seconds = Vec::new();
        // Fail seven probes in a row, and measure the time until the next is due.
        for _ in 0..7 {
            gates.close(&name, Failure::fixable("missing"), now);
            let mut backoff = Duration::ZERO;
            while !is_try(&gates.way("x", MAY_PROBE, now + backoff)) {
                backoff += Duration::from_millis(500);
            }
            now += backoff;
            backoff_seconds.push(backoff.as_secs_f32());
        }
        assert_eq!(backoff_seconds, [0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 15.0]);

        gates.close(&name, Failure::fixable("missing"), now);
        gates.hurry(now);
        assert!(is_try(&gates.way("x", MAY_PROBE, now)));
        gates.open("x");
        assert!(matches!(gates.way("x", MAY_PROBE, now), Way::Open));
    }

    #[tokio::test(start_paused = true)]
    async fn one_is_tried_at_a_time_and_the_others_flow() {
        let mut gates = Gates::default();
        let now = Instant::now();
        gates.suspect(&Arc::from("x"));
        assert!(is_try(&gates.way("x", MAY_PROBE, now)));
        assert!(matches!(gates.way("x", PROBE_RUNNING, now), Way::Wait));
        assert!(matches!(gates.way("y", PROBE_RUNNING, now), Way::Open));

        gates.close(&Arc::from("x"), Failure::fixable("refused"), now);
        assert!(matches!(gates.way("x", MAY_PROBE, now), Way::Back(_)));
    }
}
