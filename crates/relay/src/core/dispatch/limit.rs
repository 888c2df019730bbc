//! Adapts a limit on requests to the receiver's capacity, by additive increase and multiplicative
//! decrease.
//!
//! An overload halves the number of requests in flight, down to a floor. With a short round trip,
//! even one request at a time can exceed the receiver's rate limit. At the floor, further overloads
//! therefore add *spacing*, a minimum time between the starts of two requests.

use std::time::Duration;

use pgoutbox_primitives::failure::{Failure, FailureKind};
use tokio::time::Instant;

/// The limit is counted in *steps*. Each success adds one step, and this many steps allow one more
/// request in flight.
const STEPS_PER_REQUEST: usize = 4;
/// An overload at the floor multiplies the spacing by this factor.
const SPACING_GROWTH_FACTOR: f64 = 1.1;
/// A success multiplies the spacing by this factor, so about four successes undo one failure. The
/// rate therefore levels off where a rate limiter rejects a fifth of the requests, and rarer random
/// failures build up no spacing.
const SPACING_DECAY_FACTOR: f64 = 0.975;
/// This is added to the spacing before it is multiplied, and subtracted afterwards. Multiplication
/// alone could neither raise a spacing of zero nor bring one back to zero.
const SPACING_OFFSET: Duration = Duration::from_millis(5);
/// Caps the spacing, so that a recovery is quick.
const MAX_SPACING: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct AdaptiveLimit {
    /// The current limit on requests in flight, which stays between the floor and the ceiling.
    current_steps: usize,
    floor_steps: usize,
    ceiling_steps: usize,
    spacing: Duration,
    /// The earliest start of the next request that the spacing allows.
    next_start: Option<Instant>,
    /// The end of the receiver's `Retry-After`.
    retry_after_end: Option<Instant>,
}

impl AdaptiveLimit {
    /// Creates a limit that varies between `floor` and `ceiling` requests in flight, and starts at
    /// `ceiling`.
    pub(super) fn new(floor: usize, ceiling: usize) -> Self {
        let ceiling_steps = ceiling.saturating_mul(STEPS_PER_REQUEST);
        Self {
            current_steps: ceiling_steps,
            floor_steps: floor.min(ceiling).saturating_mul(STEPS_PER_REQUEST),
            ceiling_steps,
            spacing: Duration::ZERO,
            next_start: None,
            retry_after_end: None,
        }
    }

    /// How many requests may be in flight.
    pub(super) fn concurrency(&self) -> usize {
        self.current_steps / STEPS_PER_REQUEST
    }

    /// Whether overloads have left the limit below its ceiling, or with some spacing.
    pub(super) fn is_reduced(&self) -> bool {
        self.current_steps < self.ceiling_steps || !self.spacing.is_zero()
    }

    /// When the next request may start, or `None` if it may start now.
    pub(super) fn delayed_until(&self, now: Instant) -> Option<Instant> {
        let earliest_start =
            self.next_start.unwrap_or(now).max(self.retry_after_end.unwrap_or(now));
        (earliest_start > now).then_some(earliest_start)
    }

    /// Records that a request has started, so that the next one must wait for the spacing.
    pub(super) fn on_start(&mut self, now: Instant) {
        self.next_start = Some(now + self.spacing);
    }

    /// Relaxes the limit. The spacing shrinks first, and only once it is zero are more requests
    /// allowed in flight.
    pub(super) fn on_success(&mut self) {
        if self.spacing.is_zero() {
            self.current_steps = self.ceiling_steps.min(self.current_steps.saturating_add(1));
        } else {
            self.scale_spacing(SPACING_DECAY_FACTOR);
        }
    }

    /// Shrinks the spacing much faster than a success does, for a receiver whose quota has
    /// evidently been renewed.
    pub(super) fn halve_spacing(&mut self) {
        self.scale_spacing(0.5);
    }

    /// Halves the limit. If that is already at its floor, any failure but a timeout increases the
    /// spacing.
    pub(super) fn on_overload(&mut self, failure: &Failure, now: Instant) {
        if self.current_steps == self.floor_steps && failure.kind() != FailureKind::TimedOut {
            self.scale_spacing(SPACING_GROWTH_FACTOR);
            // The spacing keeps accepted requests within the receiver's rate limit. This request
            // was rejected and has used none of that quota, so the next one waits for
            // only a quarter of the spacing.
            self.next_start = Some(now + self.spacing / 4);
        }
        self.current_steps = self.floor_steps.max(self.current_steps / 2);
    }

    /// Delays all requests until the failure's `Retry-After` ends, if it has one. An existing delay
    /// is never shortened.
    pub(super) fn apply_retry_after(&mut self, failure: &Failure, now: Instant) {
        if let Some(delay) = failure.retry_after() {
            let until = now + delay;
            self.retry_after_end = Some(self.retry_after_end.unwrap_or(until).max(until));
        }
    }

    pub(super) fn reset(&mut self) {
        *self =
            Self::new(self.floor_steps / STEPS_PER_REQUEST, self.ceiling_steps / STEPS_PER_REQUEST);
    }

    fn scale_spacing(&mut self, factor: f64) {
        self.spacing = (self.spacing + SPACING_OFFSET)
            .mul_f64(factor)
            .saturating_sub(SPACING_OFFSET)
            .min(MAX_SPACING);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Delivers 1,000 events with a round trip of 1 ms, and returns how many requests and whole
    /// seconds that took. `accepts` gets the time of a request in milliseconds, and says
    /// whether the receiver accepts it.
    fn deliver(mut accepts: impl FnMut(u64) -> bool) -> (u64, u64) {
        let mut limit = AdaptiveLimit::new(1, 32);
        let start = Instant::now();
        let mut requests = 0;
        let mut delivered = 0;
        let mut millis = 0;
        while delivered < 1000 {
            millis += 1;
            let now = start + Duration::from_millis(millis);
            if limit.delayed_until(now).is_some() {
                continue;
            }
            for _ in 0..limit.concurrency() {
                limit.on_start(now);
                requests += 1;
                if accepts(millis) {
                    delivered += 1;
                    limit.on_success();
                } else {
                    limit.on_overload(&Failure::transient("busy"), now);
                }
            }
        }
        (requests, millis / 1000)
    }

    #[test]
    fn the_limit_converges_on_the_rate_of_a_rate_limiter() {
        // The receiver accepts `burst` requests in any period of `50 * burst` ms. That is one per
        // 50 ms on average, so the optimum is 1,000 requests in 50 s. The assertion allows
        // 40% more of each.
        for burst in [1, 20] {
            let mut accepted: Vec<u64> = Vec::new();
            let (requests, seconds) = deliver(|now| {
                accepted.retain(|at| now < at + 50 * burst);
                let has_quota = (accepted.len() as u64) < burst;
                if has_quota {
                    accepted.push(now);
                }
                has_quota
            });
            assert!(requests < 1400 && seconds < 70, "{burst}: {requests} in {seconds} s");
        }
    }

    #[test]
    fn occasional_failures_add_no_spacing() {
        let mut requests = 0..;
        let all_but_every_tenth = |_| requests.next().unwrap() % 10 > 0;
        let (_, seconds) = deliver(all_but_every_tenth);
        // Spacing would allow at most one request per round trip, so the 1,000 events would take
        // over a second.
        assert_eq!(seconds, 0);
    }
}
