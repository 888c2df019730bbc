//! Estimates percentiles of the delivery latency, so that pgoutbox can show them without a Prometheus server. The histogram
//! has the same buckets as the metric `delivery_seconds`.

use super::LATENCY_BOUNDS_SECONDS;

/// There is one bucket for each upper bound, and an overflow bucket for the latencies above all bounds.
const BUCKET_COUNT: usize = LATENCY_BOUNDS_SECONDS.len() + 1;

/// The number of deliveries in each latency bucket. Unlike Prometheus' counts, these are not cumulative.
#[derive(Clone, Debug, Default)]
pub struct LatencyHistogram([u64; BUCKET_COUNT]);

impl LatencyHistogram {
    /// Converts a Prometheus histogram, given the `cumulative` count of each bound and the `total` number of samples.
    pub(super) fn from_cumulative(cumulative: impl Iterator<Item = u64>, total: u64) -> Self {
        let mut counts = [0; BUCKET_COUNT];
        let mut previous = 0;
        // The total is the cumulative count of the overflow bucket.
        for (count, cumulative) in counts.iter_mut().zip(cumulative.chain([total])) {
            *count = cumulative.saturating_sub(previous);
            previous = cumulative;
        }
        Self(counts)
    }

    /// Counts one delivery that took `seconds`.
    pub fn add(&mut self, seconds: f64) {
        let bucket = LATENCY_BOUNDS_SECONDS.partition_point(|bound| *bound < seconds);
        if let Some(count) = self.0.get_mut(bucket) {
            *count += 1;
        }
    }

    /// Returns the sum of the two histograms.
    #[must_use]
    pub fn merged_with(mut self, other: &Self) -> Self {
        for (count, other_count) in self.0.iter_mut().zip(other.0) {
            *count += other_count;
        }
        self
    }

    /// Returns the deliveries that were counted after `earlier`, an older copy of this histogram. If `earlier` has more
    /// deliveries than `self`, the counters were reset in between, so all deliveries of `self` are returned.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        if earlier.count() > self.count() {
            return self.clone();
        }
        let mut difference = self.clone();
        for (count, earlier_count) in difference.0.iter_mut().zip(earlier.0) {
            *count = count.saturating_sub(earlier_count);
        }
        difference
    }

    pub fn count(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Estimates the latency in seconds that `fraction` (0 to 1) of the deliveries did not exceed, by linear interpolation
    /// within a bucket. Returns `None` if the histogram is empty.
    pub fn quantile(&self, fraction: f64) -> Option<f64> {
        let rank = self.count() as f64 * fraction;
        let lower_bounds = [0.0].into_iter().chain(LATENCY_BOUNDS_SECONDS);
        // The overflow bucket has no upper bound, so its latencies are reported as the highest bound.
        let upper_bounds =
            LATENCY_BOUNDS_SECONDS.into_iter().chain(LATENCY_BOUNDS_SECONDS.last().copied());

        let mut count_below = 0.0;
        for ((lower, upper), count) in lower_bounds.zip(upper_bounds).zip(self.0) {
            if count == 0 {
                continue;
            }
            let count = count as f64;
            if count_below + count >= rank {
                return Some(lower + (upper - lower) * (rank - count_below) / count);
            }
            count_below += count;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_is_within_its_bucket() {
        let mut histogram = LatencyHistogram::default();
        assert_eq!(histogram.quantile(0.5), None);

        // Of 100 deliveries, 98 are fast, one is slow, and one exceeds the highest bound of 600 s.
        for _ in 0..98 {
            histogram.add(0.004);
        }
        histogram.add(0.2);
        histogram.add(10_000.0);
        let [p50, p99, p100] =
            [0.5, 0.99, 1.0].map(|fraction| histogram.quantile(fraction).unwrap());
        // These ranges are the buckets that contain 0.004 s and 0.2 s.
        assert!((0.0025..=0.005).contains(&p50), "{p50}");
        assert!((0.1..=0.25).contains(&p99), "{p99}");
        assert_eq!((p100, histogram.count()), (600.0, 100));
    }

    #[test]
    fn histograms_can_be_subtracted_and_merged() {
        // There are five deliveries, all in the second bucket.
        let mut histogram = LatencyHistogram::from_cumulative([0, 5, 5].into_iter(), 5);
        let before = histogram.clone();
        histogram.add(0.2);
        assert_eq!(histogram.since(&before).count(), 1);
        // A total that has decreased is taken for a counter reset.
        assert_eq!(before.since(&histogram).count(), 5, "counted anew");
        assert_eq!(before.clone().merged_with(&histogram).count(), 11);
    }
}
