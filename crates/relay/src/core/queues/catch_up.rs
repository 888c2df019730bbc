//! Estimates when a catch-up will end, and notices when the store holds it up. This only serves the
//! [status](super::status), and never affects delivery.

use std::collections::VecDeque;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use super::Queues;
use super::groups::FailureGroup;

/// The rate of a catch-up is measured over this time.
const RATE_WINDOW: Duration = Duration::from_secs(30);
/// A shorter measurement gives no estimate.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(3);
/// The status blames the store if a load or removal has had no answer for this long. The store
/// retries a failed removal without telling the core, so silence is the only sign of that failure.
const MAX_STORE_SILENCE: Duration = Duration::from_secs(10);

/// How long the status shows a failed load, unless a later load succeeds. The next load for a
/// poison event follows only after a long backoff, during which the status should say how to fix
/// the event, and not blame the store. In an outage, loads are retried sooner than this, so a
/// lasting failure stays visible.
const LOAD_FAILURE_LIFETIME: Duration = Duration::from_secs(35);

#[derive(Debug, Default)]
pub struct CatchUpObserver {
    /// Recent samples of the number of parked events, oldest first. Empty unless a catch-up is
    /// running.
    samples: VecDeque<(Instant, u64)>,
    /// Since when a load or removal has been pending without any answer from the store.
    silent_since: Option<Instant>,
    /// Why and when the last load failed.
    load_failure: Option<(Failure, Instant)>,
}

impl CatchUpObserver {
    /// Ends the store's silence, because any answer shows that it is working.
    pub fn on_store_answer(&mut self) {
        self.silent_since = None;
    }

    /// Discards the measured rate, because the limit on parking during a catch-up has been reached.
    ///
    /// A key's new events are parked behind its older ones, but only up to that limit. The rest
    /// wait in the source, and their number is unknown, so the rate no longer says when the
    /// catch-up will end.
    pub(super) fn on_limit_reached(&mut self) {
        self.samples.clear();
    }

    pub fn on_loaded(&mut self) {
        self.load_failure = None;
    }

    pub fn on_load_failed(&mut self, failure: Failure, now: Instant) {
        self.load_failure = Some((failure, now));
    }

    /// The time to deliver this many events at the recent net rate: deliveries minus newly parked
    /// events. `None` unless the number of parked events is falling.
    pub(super) fn seconds_to_deliver(&self, events: u64) -> Option<u64> {
        let (first_at, first_count) = *self.samples.front()?;
        let (last_at, last_count) = *self.samples.back()?;
        let elapsed = last_at - first_at;
        let decrease = first_count.saturating_sub(last_count);
        if events == 0 || decrease == 0 || elapsed < MIN_RATE_WINDOW {
            return None;
        }
        let time_left = elapsed.mul_f64(events as f64 / decrease as f64);
        // Round up to whole seconds.
        Some(time_left.as_secs() + 1)
    }

    /// Why the store keeps parked events from being delivered, whatever the state of their
    /// destination.
    pub(super) fn store_failure(&self, now: Instant) -> Option<String> {
        if let Some((failure, failed_at)) = &self.load_failure
            && now - *failed_at < LOAD_FAILURE_LIFETIME
        {
            return Some(failure.to_string());
        }
        let is_silent = now - self.silent_since? >= MAX_STORE_SILENCE;
        is_silent
            .then(|| "the database has not completed a read or removal of parked events".to_owned())
    }
}

impl Queues {
    /// Samples the number of parked events, and notes whether the store owes an answer. Call it on
    /// every tick.
    pub fn observe_catch_up(&mut self, now: Instant) {
        let awaits_store = !self.retries.loading.is_empty() || !self.retries.removing.is_empty();
        if awaits_store {
            self.catch_up.silent_since.get_or_insert(now);
        }

        let samples = &mut self.catch_up.samples;
        if self.groups.all.values().any(FailureGroup::is_catching_up) {
            samples.retain(|(at, _)| now - *at <= RATE_WINDOW);
            samples.push_back((now, self.store.parked_events));
        } else {
            samples.clear();
        }
    }
}
