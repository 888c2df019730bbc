//! A token bucket that limits the rate of retries, however many keys fail.
//!
//! Each retry takes one token. Instead of counting tokens, the bucket stores the time at which it
//! will be full again. Taking a token moves that time one interval into the future.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct RetryLimiter {
    /// The time in which one token is refilled.
    interval: Duration,
    /// How many tokens a full bucket holds. It must be at least 1.
    burst: u32,
    /// When the bucket will be full again. `None` or a time in the past means that it is full.
    full_at: Option<Instant>,
}

impl RetryLimiter {
    pub(super) const fn new(interval: Duration, burst: u32) -> Self {
        Self { interval, burst, full_at: None }
    }

    /// Returns a full bucket with `factor` times the size and the rate of this one.
    pub(super) fn scaled(&self, factor: usize) -> Self {
        let factor = u32::try_from(factor).unwrap_or(u32::MAX).max(1);
        Self::new(self.interval / factor, self.burst.saturating_mul(factor))
    }

    pub(super) fn has_token(&self, now: Instant) -> bool {
        // A token is left as long as at most `burst - 1` are missing.
        let max_refill_time = self.interval * (self.burst - 1);
        self.full_at.is_none_or(|full_at| full_at <= now + max_refill_time)
    }

    /// Takes a token if there is one, and returns whether it did.
    pub(super) fn try_take_token(&mut self, now: Instant) -> bool {
        let has_token = self.has_token(now);
        if has_token {
            let refill_starts_at = self.full_at.unwrap_or(now).max(now);
            self.full_at = Some(refill_starts_at + self.interval);
        }
        has_token
    }

    /// Adds `tokens`, which may be a fraction, as a reward for a successful delivery.
    pub(super) fn refill(&mut self, tokens: f64) {
        self.full_at =
            self.full_at.and_then(|full_at| full_at.checked_sub(self.interval.mul_f64(tokens)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_and_successes_refill_it_up_to_the_burst() {
        let mut limiter = RetryLimiter::new(Duration::from_secs(1), 5);
        let start = Instant::now();
        // Takes every token that is available `seconds` after the start, and returns their number.
        let take_all = |limiter: &mut RetryLimiter, seconds| {
            let mut taken = 0;
            for _ in 0..100 {
                if limiter.try_take_token(start + Duration::from_secs(seconds)) {
                    taken += 1;
                }
            }
            taken
        };
        // The bucket starts with 5 tokens, gains 2 in two seconds, and is capped at 5 after a
        // minute.
        assert_eq!([0, 2, 60].map(|seconds| take_all(&mut limiter, seconds)), [5, 2, 5]);

        // Eight refills of a quarter token each add two tokens, although no time passes.
        (0..8).for_each(|_| limiter.refill(0.25));
        assert_eq!(take_all(&mut limiter, 60), 2);
    }
}
