//! Keeps the brokers' throttle times, which come from librdkafka's statistics. rdkafka does not
//! expose the callback for them.
//!
//! The times distinguish a quota from a hanging broker.

use std::time::Duration;

use tokio::time::Instant;

/// How long [`ThrottleTimes::describe`] reports a quota after a write was rejected for exceeding
/// it.
const REJECTION_REPORT_TIME: Duration = Duration::from_secs(10);

/// The evidence that brokers are throttling the sink.
#[derive(Debug, Default)]
pub(super) struct ThrottleTimes {
    /// The broker IDs and throttle times that the monitor has not taken yet.
    delays: Vec<(i32, Duration)>,
    /// When a broker last rejected a write for exceeding a quota. Azure Event Hubs does that if
    /// throttling the write would take longer than the request's timeout.
    rejected_at: Option<Instant>,
}

impl ThrottleTimes {
    /// Records throttle times, each with the ID of the broker that imposed it.
    pub(super) fn extend(&mut self, delays: impl Iterator<Item = (i32, Duration)>) {
        self.delays.extend(delays);
    }

    pub(super) fn take_delays(&mut self) -> Vec<(i32, Duration)> {
        std::mem::take(&mut self.delays)
    }

    /// Records that a broker has rejected a write for exceeding a quota.
    pub(super) fn on_rejected(&mut self, now: Instant) {
        self.rejected_at = Some(now);
    }

    /// Describes the quota that limits the sink, if any, in a clause where "it" is the sink.
    /// `is_delayed` is whether a broker has recently delayed a request. `is_event_hubs` is
    /// whether the cluster is Azure Event Hubs, whose quota is bought in *throughput units*.
    pub(super) fn describe(
        &self,
        is_delayed: bool,
        is_event_hubs: bool,
        now: Instant,
    ) -> Option<&'static str> {
        let is_rejected = self.rejected_at.is_some_and(|at| now < at + REJECTION_REPORT_TIME);
        // Kafka's own quotas only delay writes, so a rejected write gets the advice for Event Hubs
        // on any cluster.
        if is_rejected || (is_delayed && is_event_hubs) {
            Some(
                "it exceeds a throughput quota (add throughput units on Azure Event Hubs, or set \
                 the sink's `max_rate`)",
            )
        } else if is_delayed {
            Some(
                "a Kafka quota (`producer_byte_rate` or `request_percentage`) is delaying its requests",
            )
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recent_rejection_names_the_throughput_units_and_max_rate() {
        let now = Instant::now();
        let mut times = ThrottleTimes::default();
        let is_delayed = true;
        let is_event_hubs = false;
        assert!(
            times
                .describe(is_delayed, is_event_hubs, now)
                .unwrap()
                .contains("`producer_byte_rate`")
        );

        times.on_rejected(now);
        let is_delayed = false;
        let text = times.describe(is_delayed, is_event_hubs, now).unwrap();
        assert!(text.contains("throughput units") && text.contains("`max_rate`"), "{text}");

        // An old rejection is no longer reported, even on Event Hubs.
        let is_event_hubs = true;
        assert_eq!(times.describe(is_delayed, is_event_hubs, now + REJECTION_REPORT_TIME), None);
    }
}
