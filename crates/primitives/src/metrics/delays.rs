//! Estimates percentiles of the delivery latency, so that pgoutbox can show them without a
//! Prometheus server. The histogram has the same buckets as the metric `delivery_seconds`.
//!
//! Every estimate is a latency that was measured. The upper buckets are wide, so interpolating
//! within one, as Prometheus does, could report a delay of three minutes as nine minutes.

use super::LATENCY_BOUNDS_SECONDS;

/// There is one bucket for each upper bound, and an overflow bucket for the latencies above all
/// bounds.
const BUCKET_COUNT: usize = LATENCY_BOUNDS_SECONDS.len() + 1;

/// The deliveries in each latency bucket. Unlike Prometheus' counts, these are not cumulative.
#[derive(Clone, Debug, Default)]
pub struct LatencyHistogram([Bucket; BUCKET_COUNT]);

#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    deliveries: u64,
    /// The highest latency of these deliveries.
    max_seconds: f64,
}

impl LatencyHistogram {
    /// Counts one delivery that took `seconds`.
    pub fn add(&mut self, seconds: f64) {
        let index = LATENCY_BOUNDS_SECONDS.partition_point(|bound| *bound < seconds);
        if let Some(bucket) = self.0.get_mut(index) {
            bucket.deliveries += 1;
            bucket.max_seconds = bucket.max_seconds.max(seconds);
        }
    }

    /// Returns the sum of the two histograms.
    #[must_use]
    pub fn merged_with(mut self, other: &Self) -> Self {
        for (bucket, other_bucket) in self.0.iter_mut().zip(other.0) {
            bucket.deliveries += other_bucket.deliveries;
            bucket.max_seconds = bucket.max_seconds.max(other_bucket.max_seconds);
        }
        self
    }

    pub fn count(&self) -> u64 {
        self.0.iter().map(|bucket| bucket.deliveries).sum()
    }

    /// Returns a latency in seconds that `fraction` (0 to 1) of the deliveries did not exceed: the
    /// highest one in the bucket that contains this quantile. Returns `None` if the histogram
    /// is empty.
    pub fn quantile(&self, fraction: f64) -> Option<f64> {
        let rank = self.count() as f64 * fraction;
        let mut deliveries = 0.0;
        for bucket in &self.0 {
            deliveries += bucket.deliveries as f64;
            if bucket.deliveries > 0 && deliveries >= rank {
                return Some(bucket.max_seconds);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_quantile_is_a_measured_latency() {
        let mut fast = LatencyHistogram::default();
        assert_eq!(fast.quantile(0.5), None);
        for _ in 0..98 {
            fast.add(0.004);
        }

        // 170 s is in the bucket from 120 to 600 s, and 10,000 s exceeds the highest bound.
        let mut slow = LatencyHistogram::default();
        slow.add(170.0);
        slow.add(10_000.0);

        let all = fast.merged_with(&slow);
        let quantiles = [0.5, 0.99, 1.0].map(|fraction| all.quantile(fraction).unwrap());
        assert_eq!(quantiles, [0.004, 170.0, 10_000.0]);
        assert_eq!(all.count(), 100);
    }
}
