//! Estimates the *age* of a WAL position: the time since the server's WAL was first seen beyond it.
//! The slot monitor uses the age of the confirmed position to express the lag in seconds.

use std::collections::VecDeque;
use std::time::Duration;

use pgoutbox_primitives::lsn::Lsn;

/// The most samples that are kept. Older samples are thinned out, so that even an age of months is
/// accurate to a few percent.
const MAX_SAMPLES: usize = 512;

/// The history of the WAL's end position, back to the oldest unconfirmed WAL. It reads no clock:
/// all times are offsets from an origin that the caller chooses.
#[derive(Debug, Default)]
pub(super) struct WalAges {
    /// The time at which each end position was first seen, in ascending order.
    samples: VecDeque<(Duration, Lsn)>,
    /// The position of the last sample that was dropped because the relay had confirmed it. For
    /// this or a later position, the samples show when the WAL passed it. For an earlier
    /// position, or while this is `None`, they give only a minimum age.
    covered_from: Option<Lsn>,
}

/// The age of a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Age {
    Known(Duration),
    /// The WAL was past the position before the first sample.
    AtLeast(Duration),
}

impl WalAges {
    /// Records that the WAL has reached `position`. If the position has moved backward, as after a
    /// failover, the history is discarded.
    pub(super) fn add_sample(&mut self, now: Duration, position: Lsn) {
        match self.samples.back() {
            Some((_, last)) if *last == position => return,
            Some((_, last)) if *last > position => *self = Self::default(),
            _ => {}
        }
        if self.samples.len() == MAX_SAMPLES {
            self.drop_least_useful_sample(now);
        }
        self.samples.push_back((now, position));
    }

    /// Returns the age of the oldest WAL after `confirmed`, or zero if there is none. Drops the
    /// samples up to `confirmed`.
    pub(super) fn age_of(&mut self, now: Duration, confirmed: Lsn) -> Age {
        // The last sample always stays, because `add_sample` needs it to notice that the WAL has
        // moved backward.
        while self.samples.len() > 1
            && let Some((_, position)) = self.samples.front()
            && *position <= confirmed
        {
            self.covered_from = Some(*position);
            self.samples.pop_front();
        }

        let Some((seen, position)) = self.samples.front() else {
            return Age::AtLeast(Duration::ZERO);
        };
        if *position <= confirmed {
            return Age::Known(Duration::ZERO);
        }
        let age = now.saturating_sub(*seen);
        match self.covered_from {
            Some(from) if from <= confirmed => Age::Known(age),
            _ => Age::AtLeast(age),
        }
    }

    /// Drops the sample whose loss causes the smallest relative error. Once a sample is dropped, a
    /// position can appear younger by up to the time between that sample's two neighbors, which
    /// matters less the older the position is.
    fn drop_least_useful_sample(&mut self, now: Duration) {
        let samples = self.samples.make_contiguous();
        let relative_error = |window: &[(Duration, Lsn)]| match window {
            [(before, _), _, (after, _)] => {
                let gap = after.saturating_sub(*before).as_secs_f64();
                gap / now.saturating_sub(*after).as_secs_f64()
            }
            _ => f64::INFINITY,
        };
        let errors = samples.windows(3).map(relative_error).enumerate();
        if let Some((index, _)) = errors.min_by(|(_, one), (_, other)| one.total_cmp(other)) {
            // The sample is the middle one of its three.
            self.samples.remove(index + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Builds a history from pairs of a time in seconds and an LSN.
    fn ages(samples: &[(u64, u64)]) -> WalAges {
        let mut ages = WalAges::default();
        for (seconds, position) in samples {
            ages.add_sample(secs(*seconds), Lsn::new(*position));
        }
        ages
    }

    #[test]
    fn age_counts_from_the_first_sample_beyond_the_position() {
        let mut ages = ages(&[(0, 100), (10, 200), (20, 300), (30, 400)]);
        // The WAL was first seen beyond LSN 100 at 10 s, and beyond LSN 250 at 20 s.
        assert_eq!(ages.age_of(secs(35), Lsn::new(100)), Age::Known(secs(25)));
        assert_eq!(ages.age_of(secs(36), Lsn::new(250)), Age::Known(secs(16)));
        assert_eq!(ages.age_of(secs(60), Lsn::new(250)), Age::Known(secs(40)));
    }

    #[test]
    fn age_is_zero_without_unconfirmed_wal() {
        let mut ages = ages(&[(0, 100), (10, 200)]);
        assert_eq!(ages.age_of(secs(1000), Lsn::new(200)), Age::Known(secs(0)));
        // The idle time before new WAL does not count toward its age.
        ages.add_sample(secs(2000), Lsn::new(300));
        assert_eq!(ages.age_of(secs(2000), Lsn::new(200)), Age::Known(secs(0)));
        assert_eq!(ages.age_of(secs(2005), Lsn::new(200)), Age::Known(secs(5)));
    }

    #[test]
    fn a_position_before_the_first_sample_has_only_a_minimum_age() {
        let mut ages = ages(&[(10, 200), (20, 300)]);
        assert_eq!(ages.age_of(secs(40), Lsn::new(150)), Age::AtLeast(secs(30)));
        assert_eq!(ages.age_of(secs(40), Lsn::new(200)), Age::Known(secs(20)));
        // Before PostgreSQL 17, a restart of the server can move the confirmed position backward.
        // The previous call has dropped the sample at 10 s, so the minimum now counts from
        // the one at 20 s.
        assert_eq!(ages.age_of(secs(40), Lsn::new(150)), Age::AtLeast(secs(20)));
    }

    #[test]
    fn a_position_that_moves_backward_resets_the_history() {
        let mut ages = ages(&[(0, 1000), (10, 2000), (20, 500)]);
        assert_eq!(ages.age_of(secs(25), Lsn::new(500)), Age::Known(secs(0)));
        assert_eq!(ages.age_of(secs(25), Lsn::new(400)), Age::AtLeast(secs(5)));
    }

    #[test]
    fn a_long_outage_takes_few_samples_and_has_little_error() {
        let mut ages = WalAges::default();
        // The WAL starts at LSN 100 and grows by one byte every 5 s, for 100,000 s.
        for index in 0..20_000 {
            ages.add_sample(secs(5 * index), Lsn::new(100 + index));
        }
        assert!(ages.samples.len() <= MAX_SAMPLES);
        let now = secs(100_000);
        for position in [100, 1000, 10_000, 19_000] {
            // The true age counts from the sample that saw `position + 1`.
            let truth = now - secs(5 * (position + 1 - 100));
            let Age::Known(found) = ages.age_of(now, Lsn::new(position)) else { panic!() };
            let error = found.abs_diff(truth).as_secs_f64() / truth.as_secs_f64();
            assert!(error < 0.1, "{position}: {found:?}, not {truth:?}");
        }
    }
}
