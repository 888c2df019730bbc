//! An adaptive limit on requests: additive increase, multiplicative decrease.
//!
//! One request at a time is still too much for a nearby rate limiter, so at its floor the limit spaces requests instead.

use std::time::Duration;

use tokio::time::Instant;

use crate::primitives::failure::{Failure, FailureKind};

/// This many successes add one request in flight.
const STEPS: usize = 4;
/// Four successes undo one failure, so a rate limiter rejects a fifth of the requests, and fewer random failures than that
/// add no spacing.
const SLOWDOWN: f64 = 1.1;
const SPEEDUP: f64 = 0.975;
/// Added to the spacing while it is scaled, so that it can leave and reach zero.
const OFFSET: Duration = Duration::from_millis(5);
/// From here, full speed returns within 8 s.
const MAX_SPACING: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct AdaptiveLimit {
    /// In steps.
    current: usize,
    floor: usize,
    ceiling: usize,
    spacing: Duration,
    next_start: Option<Instant>,
    paused_until: Option<Instant>,
}

impl AdaptiveLimit {
    pub(super) fn new(floor: usize, ceiling: usize) -> Self {
        let [floor, ceiling] = [floor.min(ceiling), ceiling].map(|it| it.saturating_mul(STEPS));
        Self {
            current: ceiling,
            floor,
            ceiling,
            spacing: Duration::ZERO,
            next_start: None,
            paused_until: None,
        }
    }

    pub(super) fn concurrency(&self) -> usize {
        self.current / STEPS
    }

    pub(super) fn is_reduced(&self) -> bool {
        self.current < self.ceiling || !self.spacing.is_zero()
    }

    /// When the next request may start, if not now.
    pub(super) fn delayed_until(&self, now: Instant) -> Option<Instant> {
        self.next_start.max(self.paused_until).filter(|it| *it > now)
    }

    pub(super) fn on_start(&mut self, now: Instant) {
        self.next_start = Some(now + self.spacing);
    }

    pub(super) fn on_success(&mut self) {
        if self.spacing.is_zero() {
            self.current = self.ceiling.min(self.current.saturating_add(1));
        } else {
            self.scale_spacing(SPEEDUP);
        }
    }

    pub(super) fn on_overload(&mut self, failure: &Failure, now: Instant) {
        if self.current == self.floor && failure.kind() != FailureKind::TimedOut {
            self.scale_spacing(SLOWDOWN);
            // A rejected request has used none of the receiver's quota.
            self.next_start = Some(now + self.spacing / 4);
        }
        self.current = self.floor.max(self.current / 2);
    }

    pub(super) fn pause(&mut self, failure: &Failure, now: Instant) {
        self.paused_until = self.paused_until.max(failure.retry_after().map(|it| now + it));
    }

    pub(super) fn reset(&mut self) {
        *self = Self::new(self.floor / STEPS, self.ceiling / STEPS);
    }

    fn scale_spacing(&mut self, factor: f64) {
        self.spacing =
            (self.spacing + OFFSET).mul_f64(factor).saturating_sub(OFFSET).min(MAX_SPACING);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The requests and seconds for 1,000 events, with a round trip of 1 ms. `accepts` takes the time in milliseconds.
    fn deliver(mut accepts: impl FnMut(u64) -> bool) -> (u64, u64) {
        let mut limit = AdaptiveLimit::new(1, 32);
        let start = Instant::now();
        let mut requests = 0;
        let mut delivered = 0;
        let mut millis = 0;
        while delivered < 1000 {
            millis += 1;
            let now = start + Duration::from_millis(millis);
            for _ in 0..limit.delayed_until(now).map_or(limit.concurrency(), |_| 0) {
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
    fn it_finds_the_rate_of_a_limiter() {
        for burst in [1, 20] {
            let mut accepted: Vec<u64> = Vec::new();
            let (requests, seconds) = deliver(|now| {
                accepted.retain(|at| now < at + 50 * burst);
                ((accepted.len() as u64) < burst).then(|| accepted.push(now)).is_some()
            });
            assert!(requests < 1400 && seconds < 70, "{burst}: {requests} in {seconds} s");
        }
    }

    #[test]
    fn occasional_failures_add_no_spacing() {
        let mut requests = 0..;
        assert_eq!(deliver(|_| requests.next().unwrap() % 10 > 0).1, 0);
    }
}
