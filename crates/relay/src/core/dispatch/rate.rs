//! Enforces `max_rate`, the limit on the events per second that a sink is handed.
//!
//! This is a token bucket, from which the sink's dispatcher takes one token per event. The bucket
//! is small, so that events are sent evenly. Once it is empty, the relay waits until it is half
//! full, so that it does not wake for each event.

use std::time::Duration;

use tokio::time::Instant;

/// A full bucket holds the tokens of this many seconds.
const BURST_SECONDS: f64 = 0.05;

/// A token counts as complete if it lacks at most this fraction. The wakeup time is rounded to
/// nanoseconds, so the token can be very slightly short by then, and the caller would spin.
const TOKEN_TOLERANCE: f64 = 1e-6;

#[derive(Clone, Debug)]
pub struct RateLimiter {
    per_second: f64,
    tokens: f64,
    refilled_at: Instant,
}

impl RateLimiter {
    /// Creates a bucket that starts with one token.
    pub fn new(per_second: usize, now: Instant) -> Self {
        #[expect(clippy::cast_precision_loss, reason = "no relay is as fast as 2^52 a second")]
        let per_second = per_second as f64;
        Self { per_second, tokens: 1.0, refilled_at: now }
    }

    /// Takes the token for one event if there is one, and returns whether it did.
    pub fn try_take_token(&mut self, now: Instant) -> bool {
        let gained =
            now.saturating_duration_since(self.refilled_at).as_secs_f64() * self.per_second;
        self.tokens = (self.tokens + gained).min(self.capacity());
        self.refilled_at = self.refilled_at.max(now);
        let has_token = self.tokens >= 1.0 - TOKEN_TOLERANCE;
        if has_token {
            self.tokens -= 1.0;
        }
        has_token
    }

    /// Puts back the token of an event that could not be sent after all.
    pub fn refund_token(&mut self) {
        self.tokens += 1.0;
    }

    /// When the bucket will be half full and have at least one token, so that the caller should try
    /// again.
    pub fn next_due(&self) -> Instant {
        let missing = (self.capacity() / 2.0).max(1.0) - self.tokens;
        self.refilled_at + Duration::from_secs_f64(missing.max(0.0) / self.per_second)
    }

    fn capacity(&self) -> f64 {
        (self.per_second * BURST_SECONDS).max(1.0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Counts the events that are allowed within `millis` if the caller wakes at each due time.
    /// Panics if a due time is not in the future, which would make the caller spin.
    fn count_allowed(per_second: usize, millis: u64) -> usize {
        let begun = Instant::now();
        let end = begun + Duration::from_millis(millis);
        let mut rate = RateLimiter::new(per_second, begun);
        let mut now = begun;
        let mut count = 0;
        while now <= end {
            while rate.try_take_token(now) {
                count += 1;
            }
            let due = rate.next_due();
            // "Hot" refers to a hot loop, in which the caller would wake again without sleeping.
            assert!(due > now, "{per_second} a second: hot");
            now = due;
        }
        count
    }

    proptest! {
        #[test]
        fn a_limited_sink_gets_its_rate_and_no_more(per_second in 1_usize..100_000) {
            let seconds = 10;
            let count = count_allowed(per_second, seconds * 1000);
            // Besides ten seconds at the rate, the count may include the initial token and one full
            // bucket, which holds the tokens of a twentieth of a second. It must reach 95% of the
            // rate.
            let most = per_second * 10 + (per_second / 20).max(1) + 1;
            prop_assert!(count <= most, "{count} in {seconds} s at {per_second} a second");
            prop_assert!(count * 100 >= per_second * 10 * 95, "{count} at {per_second} a second");
        }
    }

    #[test]
    fn rounding_never_makes_the_caller_spin() {
        for per_second in 1..100 {
            count_allowed(per_second, 10_000);
        }
    }

    #[test]
    fn unused_tokens_accumulate_only_up_to_the_capacity() {
        let begun = Instant::now();
        let mut rate = RateLimiter::new(1000, begun);
        let later = begun + Duration::from_secs(3600);
        let mut burst = 0;
        while rate.try_take_token(later) {
            burst += 1;
        }
        // The capacity is 0.05 s at 1,000 events per second.
        assert_eq!(burst, 50);
    }

    #[test]
    fn a_refunded_token_can_be_taken_again() {
        let now = Instant::now();
        let mut rate = RateLimiter::new(1, now);
        assert!(rate.try_take_token(now) && !rate.try_take_token(now));
        rate.refund_token();
        assert!(rate.try_take_token(now));
    }
}
