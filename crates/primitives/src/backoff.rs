//! Computes the exponential backoff between retries, with or without jitter. The caller counts the
//! retries and waits.

use std::time::Duration;

use rand::RngExt;

use super::sabotage;

/// Limits the exponent, so that the shift that computes the factor cannot overflow.
const MAX_DOUBLINGS: u32 = 16;

/// An exponential backoff, whose delay doubles with each retry until it reaches a maximum.
#[derive(Clone, Copy, Debug)]
pub struct BackoffPolicy {
    /// The delay before the first retry.
    pub first: Duration,
    /// The upper limit of every delay.
    pub longest: Duration,
}

impl BackoffPolicy {
    /// Returns the delay before the next retry, without jitter. `earlier_retries` is 0 for the
    /// first retry.
    pub fn delay(self, earlier_retries: u32) -> Duration {
        let factor = 1 << earlier_retries.min(MAX_DOUBLINGS);
        let delay = self.first.saturating_mul(factor).min(self.longest);
        // Tests can cap every delay to run faster.
        delay.min(sabotage::max_wait())
    }

    /// Returns a random delay between 50% and 100% of [`Self::delay`], so that operations that
    /// failed together are not all retried at the same moment.
    pub fn jittered_delay(self, earlier_retries: u32) -> Duration {
        self.jittered_delay_with(earlier_retries, &mut rand::rng())
    }

    /// Like [`Self::jittered_delay`], but takes the jitter from `rng`, which deterministic code can
    /// seed.
    pub fn jittered_delay_with(self, earlier_retries: u32, rng: &mut impl RngExt) -> Duration {
        self.delay(earlier_retries).mul_f64(rng.random_range(0.5..1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_the_maximum_and_jitter_at_most_halves_it() {
        let backoff =
            BackoffPolicy { first: Duration::from_millis(250), longest: Duration::from_secs(2) };
        for (earlier_retries, full_delay) in
            [(0, 250), (1, 500), (2, 1000), (9, 2000), (u32::MAX, 2000)]
        {
            let full_delay = Duration::from_millis(full_delay);
            let jittered = backoff.jittered_delay(earlier_retries);
            assert_eq!(backoff.delay(earlier_retries), full_delay);
            assert!(
                full_delay / 2 <= jittered && jittered < full_delay,
                "{earlier_retries}: {jittered:?}"
            );
        }
    }
}
