//! How long deliveries took, counted in the buckets of `delivery_seconds`.

use super::DELIVERY_SECONDS;

/// One more for what took longer than all bounds.
const BUCKETS: usize = DELIVERY_SECONDS.len() + 1;

#[derive(Clone, Debug, Default)]
pub struct Delays([u64; BUCKETS]);

impl Delays {
    /// From a histogram's cumulative counts.
    pub(super) fn of(cumulative: impl Iterator<Item = u64>, total: u64) -> Self {
        let mut counts = [0; BUCKETS];
        let mut before = 0;
        for (count, cumulative) in counts.iter_mut().zip(cumulative.chain([total])) {
            *count = cumulative.saturating_sub(before);
            before = cumulative;
        }
        Self(counts)
    }

    pub fn add(&mut self, seconds: f64) {
        let bucket = DELIVERY_SECONDS.partition_point(|bound| *bound < seconds);
        self.0.iter_mut().skip(bucket).take(1).for_each(|count| *count += 1);
    }

    /// Those of both.
    #[must_use]
    pub fn with(mut self, other: &Self) -> Self {
        self.0.iter_mut().zip(other.0).for_each(|(count, other)| *count += other);
        self
    }

    /// What came since `earlier`; all of it if counting began anew in between.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        if earlier.count() > self.count() {
            return self.clone();
        }
        let mut later = self.clone();
        later
            .0
            .iter_mut()
            .zip(earlier.0)
            .for_each(|(it, earlier)| *it = it.saturating_sub(earlier));
        later
    }

    pub fn count(&self) -> u64 {
        self.0.iter().sum()
    }

    /// The seconds that this share of the deliveries did not exceed, taken to be spread evenly within a bucket; `None`
    /// if there were none.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let wanted = self.count() as f64 * share;
        let mut passed = 0.0;
        let lower = [0.0].into_iter().chain(DELIVERY_SECONDS);
        // What is past the last bound has no upper end.
        let upper = DELIVERY_SECONDS.into_iter().chain(DELIVERY_SECONDS.last().copied());
        for ((lower, upper), count) in lower.zip(upper).zip(self.0).filter(|(_, count)| *count > 0)
        {
            let count = count as f64;
            if passed + count >= wanted {
                return Some(lower + (upper - lower) * (wanted - passed) / count);
            }
            passed += count;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_is_within_its_bucket() {
        let mut delays = Delays::default();
        assert_eq!(delays.quantile(0.5), None);
        (0..98).for_each(|_| delays.add(0.004));
        delays.add(0.2);
        delays.add(10_000.0);
        let [p50, p99, all] = [0.5, 0.99, 1.0].map(|share| delays.quantile(share).unwrap());
        assert!((0.0025..=0.005).contains(&p50), "{p50}");
        assert!((0.1..=0.25).contains(&p99), "{p99}");
        assert_eq!((all, delays.count()), (600.0, 100));
    }

    #[test]
    fn only_what_came_since_counts() {
        let mut delays = Delays::of([0, 5, 5].into_iter(), 5);
        let before = delays.clone();
        delays.add(0.2);
        assert_eq!(delays.since(&before).count(), 1);
        assert_eq!(before.since(&delays).count(), 5, "counted anew");
        assert_eq!(before.clone().with(&delays).count(), 11);
    }
}
