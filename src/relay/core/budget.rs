//! A token bucket that limits the rate of retries, however many keys fail.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct RetryBudget {
    /// The time in which one token is refilled.
    interval: Duration,
    burst: u32,
    full_at: Option<Instant>,
}

impl RetryBudget {
    pub(super) const fn new(interval: Duration, burst: u32) -> Self {
        Self { interval, burst, full_at: None }
    }

    pub(super) fn has_token(&self, now: Instant) -> bool {
        self.full_at <= Some(now + self.interval * (self.burst - 1))
    }

    /// Returns whether there was a token.
    pub(super) fn take(&mut self, now: Instant) -> bool {
        let has_token = self.has_token(now);
        if has_token {
            self.full_at = Some(self.full_at.map_or(now, |it| it.max(now)) + self.interval);
        }
        has_token
    }

    /// Successes add tokens, so that the budget grows with the traffic.
    pub(super) fn refill(&mut self, tokens: f64) {
        self.full_at = self.full_at.and_then(|it| it.checked_sub(self.interval.mul_f64(tokens)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_and_successes_refill_it_up_to_the_burst() {
        let mut budget = RetryBudget::new(Duration::from_secs(1), 5);
        let start = Instant::now();
        let drain = |budget: &mut RetryBudget, seconds| {
            (0..100).filter(|_| budget.take(start + Duration::from_secs(seconds))).count()
        };
        assert_eq!([0, 2, 60].map(|seconds| drain(&mut budget, seconds)), [5, 2, 5]);
        (0..8).for_each(|_| budget.refill(0.25));
        assert_eq!(drain(&mut budget, 60), 2);
    }
}
