//! Pauses before another try (pure, but for the jitter).

use std::time::Duration;

use rand::Rng;

use super::sabotage;

/// How long pauses are: doubled after each try that failed.
#[derive(Clone, Copy, Debug)]
pub struct Pauses {
    /// The first one.
    pub first: Duration,
    /// None is longer.
    pub longest: Duration,
}

impl Pauses {
    /// The pause after `tries` failed ones before this one.
    pub fn whole(self, tries: u32) -> Duration {
        self.first.saturating_mul(1 << tries.min(16)).min(self.longest).min(sabotage::max_wait())
    }

    /// The same with jitter, since what failed together must not all come back at one moment.
    pub fn after(self, tries: u32) -> Duration {
        self.jittered(tries, &mut rand::rng())
    }

    /// The same with jitter from `rng`.
    pub fn jittered(self, tries: u32, rng: &mut impl Rng) -> Duration {
        self.whole(tries).mul_f64(rng.random_range(0.5..1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_longest_with_jitter_below() {
        let pauses = Pauses { first: Duration::from_millis(250), longest: Duration::from_secs(2) };
        for (tries, most) in [(0, 250), (1, 500), (2, 1000), (9, 2000), (u32::MAX, 2000)] {
            let most = Duration::from_millis(most);
            let pause = pauses.after(tries);
            assert_eq!(pauses.whole(tries), most);
            assert!(most / 2 <= pause && pause < most, "{tries}: {pause:?}");
        }
    }
}
