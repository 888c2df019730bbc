//! Keeps a relay's counters and histograms from one configuration to the next.

use std::any::Any;
use std::collections::HashMap;

use parking_lot::Mutex;
use prometheus::Registry;
use prometheus::core::Collector;

/// The cumulative metrics by name. All [`Metrics`](super::Metrics) that are created from one such
/// value add to the same counts.
#[derive(Debug, Default)]
pub struct Counters(Mutex<HashMap<String, Box<dyn Any + Send + Sync>>>);

impl Counters {
    /// Registers and returns the metric that has the name of `new`. That is `new` itself only the
    /// first time.
    pub(super) fn register<C: Collector + Clone + 'static>(
        &self,
        registry: &Registry,
        new: C,
    ) -> Result<C, prometheus::Error> {
        let name = new.desc().first().map_or_default(|description| description.fq_name.clone());
        let mut by_name = self.0.lock();
        let kept = by_name.entry(name).or_insert_with(|| Box::new(new.clone()));
        let kept = kept.downcast_ref::<C>().cloned();
        drop(by_name);
        super::register(registry, kept.unwrap_or(new))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;

    fn metrics_of(counters: &Counters, sinks: &[&str]) -> Metrics {
        let shard = None;
        Metrics::with_counters(counters, "orders", shard, sinks.iter().copied()).unwrap()
    }

    #[test]
    fn counters_continue_and_gauges_begin_anew() {
        let counters = Counters::default();
        let first = metrics_of(&counters, &["events"]);
        first.events_received.inc();
        first.cleaning.overdue_rows.set(7);
        first.sink("events").unwrap().set_producers(3);

        let second = metrics_of(&counters, &["events"]);
        // The first relay still delivers while the second one is prepared.
        first.sink("events").unwrap().delivered.inc();
        assert_eq!(second.events_received.get(), 1);
        assert_eq!(second.sink("events").unwrap().delivered.get(), 1);
        assert_eq!(second.cleaning.overdue_rows.get(), 0);
        assert!(!second.render(Vec::new()).unwrap().contains("kafka_producers"));
    }

    #[test]
    fn a_relay_shows_only_the_series_of_its_own_sinks() {
        let counters = Counters::default();
        let first = metrics_of(&counters, &["removed"]);
        first.sink("removed").unwrap().delivered.inc();
        first.sink("removed").unwrap().count_failure("denied");
        first.count_unrouted_failure("no_route");
        first.reconnects.with_label_values(&["source"]).inc();
        let second = metrics_of(&counters, &["added"]);

        assert!(!first.render(Vec::new()).unwrap().contains("\"added\""));
        let text = second.render(Vec::new()).unwrap();
        assert!(!text.contains("\"removed\""), "{text}");
        for label in ["sink=\"added\"", "reason=\"no_route\"", "peer=\"source\""] {
            assert!(text.contains(label), "{label}: {text}");
        }
        assert_eq!(second.total_delivered(), 1);
    }
}
