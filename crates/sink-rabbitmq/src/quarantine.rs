//! Keeps messages away from the RabbitMQ exchanges or destinations that currently fail.
//!
//! A publish to a missing exchange closes the shared channel, and fails all other messages on it. A
//! publish to a quorum queue without a majority can stall the channel.
//!
//! | State | Entered by | What happens to its messages |
//! |---|---|---|
//! | Not quarantined | Default, or [`Quarantine::release`] | They are published normally |
//! | Suspected | [`Quarantine::suspect`] | One becomes a probe, and the others wait |
//! | Failing | [`Quarantine::mark_failing`] | They go back to the relay, except for one probe after each backoff |

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

/// The backoff between the probes of a failing name. It must be shorter than the relay's retry
/// backoff, so that a probe is due when a retry arrives. Otherwise the sink would hand the event
/// back again without asking the broker.
const PROBE_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(500), longest: Duration::from_secs(15) };

/// The most names that each of the sink's per-destination collections holds, because routes can
/// produce any number of names. Forgetting a name is safe, since its state is discovered again.
pub(super) const MAX_TRACKED_NAMES: usize = 4096;

/// The exchanges or destinations that fail, or are suspected of it.
#[derive(Debug, Default)]
pub(super) struct Quarantine {
    /// The state of each, by name.
    states: HashMap<Arc<str>, QuarantineState, foldhash::fast::RandomState>,
}

#[derive(Debug)]
enum QuarantineState {
    /// The last probe has failed.
    Failing {
        /// Why the probe failed. Until the next probe, messages go back to the relay with this
        /// failure.
        failure: Failure,
        /// How many more probes have failed after the first.
        failed_retries: u32,
        next_probe_at: Instant,
    },
    /// The shared channel has failed, and this exchange or destination is among those that may have
    /// caused that.
    Suspected,
}

/// What the sink must do with a message.
#[derive(Debug)]
pub(super) enum PublishDecision {
    /// Publish the message on the shared channel.
    Publish,
    /// Publish the message as a probe. The value counts the earlier probes that have failed, and
    /// lengthens this probe's timeout, so that a slow queue eventually passes.
    Probe(u32),
    /// Keep the message until the running probe has ended.
    WaitForProbe,
    /// Return the message to the relay with this failure, without publishing it.
    ReturnToRelay(Failure),
}

impl Quarantine {
    pub(super) fn is_empty(&self) -> bool {
        self.states.is_empty()
    }

    /// Decides what to do with a message for `name`. `may_probe` is false while another probe is
    /// running.
    pub(super) fn decide(&self, name: &str, may_probe: bool, now: Instant) -> PublishDecision {
        match self.states.get(name) {
            None => PublishDecision::Publish,
            Some(QuarantineState::Suspected) => probe_or_wait(may_probe),
            Some(QuarantineState::Failing { failed_retries, next_probe_at, .. })
                if may_probe && now >= *next_probe_at =>
            {
                // The 1 counts the first failed probe.
                PublishDecision::Probe(failed_retries + 1)
            }
            Some(QuarantineState::Failing { failure, .. }) => {
                PublishDecision::ReturnToRelay(failure.clone())
            }
        }
    }

    /// Records a failed probe, and schedules the next one with exponential backoff.
    pub(super) fn mark_failing(&mut self, name: &Arc<str>, failure: Failure, now: Instant) {
        let failed_retries = match self.states.get(name) {
            Some(QuarantineState::Failing { failed_retries, .. }) => {
                failed_retries.saturating_add(1)
            }
            Some(QuarantineState::Suspected) | None => 0,
        };
        self.clear_if_full();
        let failing = QuarantineState::Failing {
            failure,
            failed_retries,
            next_probe_at: now + PROBE_BACKOFF.delay(failed_retries),
        };
        self.states.insert(Arc::clone(name), failing);
    }

    /// Quarantines `name` as suspected, unless it is already failing.
    pub(super) fn suspect(&mut self, name: &Arc<str>) {
        self.clear_if_full();
        self.states.entry(Arc::clone(name)).or_insert(QuarantineState::Suspected);
    }

    /// Releases all names if the map is full, to bound its memory. A name that still fails is
    /// quarantined again.
    fn clear_if_full(&mut self) {
        if self.states.len() >= MAX_TRACKED_NAMES {
            self.states.clear();
        }
    }

    /// Makes the next probe of every failing name due immediately.
    pub(super) fn end_backoffs(&mut self, now: Instant) {
        for state in self.states.values_mut() {
            if let QuarantineState::Failing { next_probe_at, .. } = state {
                *next_probe_at = now;
            }
        }
    }

    /// Ends the quarantine of `name`. Returns whether it was failing, as opposed to suspected or
    /// not quarantined.
    pub(super) fn release(&mut self, name: &str) -> bool {
        matches!(self.states.remove(name), Some(QuarantineState::Failing { .. }))
    }
}

/// Returns the decision for a message that needs a probe, when no probe of its destination has
/// failed yet.
pub(super) fn probe_or_wait(may_probe: bool) -> PublishDecision {
    if may_probe { PublishDecision::Probe(0) } else { PublishDecision::WaitForProbe }
}

#[cfg(test)]
mod tests {
    use super::*;

    // These are the values of `may_probe`.
    const MAY_PROBE: bool = true;
    const PROBE_RUNNING: bool = false;

    fn is_probe(decision: &PublishDecision) -> bool {
        matches!(decision, PublishDecision::Probe(_))
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_name_is_probed_with_exponential_backoff() {
        let mut quarantine = Quarantine::default();
        let name = Arc::from("x");
        let mut now = Instant::now();
        let mut backoff_seconds = Vec::new();
        // Fail seven probes in a row, and measure the time until the next is due.
        for _ in 0..7 {
            quarantine.mark_failing(&name, Failure::fixable("missing"), now);
            let mut backoff = Duration::ZERO;
            while !is_probe(&quarantine.decide("x", MAY_PROBE, now + backoff)) {
                backoff += Duration::from_millis(500);
            }
            now += backoff;
            backoff_seconds.push(backoff.as_secs_f32());
        }
        assert_eq!(backoff_seconds, [0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 15.0]);

        quarantine.mark_failing(&name, Failure::fixable("missing"), now);
        quarantine.end_backoffs(now);
        assert!(is_probe(&quarantine.decide("x", MAY_PROBE, now)));
        quarantine.release("x");
        assert!(matches!(quarantine.decide("x", MAY_PROBE, now), PublishDecision::Publish));
    }

    #[tokio::test(start_paused = true)]
    async fn a_suspected_name_waits_for_a_running_probe_but_a_healthy_one_does_not() {
        let mut quarantine = Quarantine::default();
        let now = Instant::now();
        quarantine.suspect(&Arc::from("x"));
        assert!(is_probe(&quarantine.decide("x", MAY_PROBE, now)));
        assert!(matches!(
            quarantine.decide("x", PROBE_RUNNING, now),
            PublishDecision::WaitForProbe
        ));
        assert!(matches!(quarantine.decide("y", PROBE_RUNNING, now), PublishDecision::Publish));

        quarantine.mark_failing(&Arc::from("x"), Failure::fixable("refused"), now);
        assert!(matches!(
            quarantine.decide("x", MAY_PROBE, now),
            PublishDecision::ReturnToRelay(_)
        ));
    }
}
