//! Defines the Prometheus metrics that the relay updates as it works. The gauges that are derived
//! from the relay's status are defined in `service::status`. No other module defines metrics.
//!
//! The relay of each configuration has one [`Metrics`] with its own registry and gauges, but adds
//! to [`Counters`] that outlast it. Every series has the label `relay`. The series of the hot path
//! are looked up once at startup, so that it only has to increment them.
//!
//! - `alerts` has the metrics of the alerts that the relay sends.
//! - `cleaning` has the metrics of retention.
//! - `counters` keeps the counters and histograms across reloads.
//! - `delays` estimates percentiles of the delivery latency, so that they can be shown without a
//!   Prometheus server.
//! - `families` lists all registered metrics, for the tests of dashboards, alert rules and
//!   documentation. Its Cargo feature, `internals`, is only for tests and benchmarks.
//! - `upkeep` has the current failures of marking and retention.

mod alerts;
mod cleaning;
mod counters;
mod delays;
#[cfg(feature = "internals")]
pub mod families;
mod upkeep;

use std::collections::HashMap;

pub use alerts::AlertMetrics;
pub use cleaning::CleaningMetrics;
pub use counters::Counters;
pub use delays::LatencyHistogram;
use prometheus::core::Collector;
use prometheus::proto::{Metric, MetricFamily};
use prometheus::{
    Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    Opts, Registry, TextEncoder,
};
pub use upkeep::{UpkeepFailure, UpkeepFailures, UpkeepJob};

use super::stderr;

/// The prefix of every metric name.
const PREFIX: &str = "pgoutbox";

/// The upper bounds of the buckets of the delivery latency histograms. They are densest from 1 to
/// 100 ms, where the latencies of a healthy relay lie, and reach ten minutes to cover outages.
const LATENCY_BOUNDS_SECONDS: [f64; 17] = [
    0.001, 0.0025, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.075, 0.1, 0.25, 0.5, 1.0, 5.0, 30.0,
    120.0, 600.0,
];

#[derive(Debug)]
pub struct Metrics {
    /// The names and values of the labels that every series has: `relay`, and also `shard` if the
    /// relay is a shard.
    labels: HashMap<String, String>,
    registry: Registry,
    /// Counts the events that were read from the source.
    pub events_received: IntCounter,
    /// Counts the updates, deletes and truncates of outbox tables, with the label `operation`.
    pub changes_ignored: IntCounterVec,
    /// Counts the events that a route with `drop: true` has dropped.
    pub events_dropped: IntCounter,
    /// Counts the events that matched no route, and were dropped under `on_unmatched: drop`.
    pub events_unmatched: IntCounter,
    /// Counts the events that a sink rejected, and that were dropped because the configuration
    /// says `refused: drop`.
    pub events_refused: IntCounter,
    /// Counts the events for which RabbitMQ had no queue, and which were dropped under
    /// `unroutable: drop`.
    pub events_unroutable: IntCounter,
    /// Counts the rejected events that became dead letters under `refused: dead_letter`.
    pub events_dead: IntCounter,
    /// Counts the events that an operator has skipped.
    pub events_skipped: IntCounter,
    /// Counts the Cassandra rows that appeared only after the relay had read past their position.
    pub late_events: IntCounter,
    /// Counts the events that were encoded with an outdated version of their Avro schema. A
    /// version is outdated if the registry already had a newer one when the relay started or
    /// last reloaded.
    pub schema_fallbacks: IntCounter,
    /// The version of the pgoutput protocol, or 0 if none is in use.
    pub pgoutput_protocol: IntGauge,
    /// Counts how often the relay has switched from pgoutput protocol 2, which streams large
    /// transactions before they commit, to protocol 1, which sends only committed
    /// transactions.
    pub protocol_fallbacks: IntCounter,
    /// For how long the confirmed position has stood still while the source's own position has
    /// advanced.
    pub seconds_since_confirm: Gauge,
    /// Is 1 while a session is connected to the source, and otherwise 0.
    pub source_connected: IntGauge,
    /// Counts reconnects. The label `peer` is `source` or the name of a sink.
    pub reconnects: IntCounterVec,
    pub alerts: AlertMetrics,
    pub reloads_applied: IntCounter,
    pub reloads_refused: IntCounter,
    pub cleaning: CleaningMetrics,
    pub upkeep_failures: UpkeepFailures,
    pub spans: SpanMetrics,
    /// Counts acknowledged events, with the label `sink`.
    delivered: IntCounterVec,
    /// Counts failed deliveries, with the labels `sink` and `reason`.
    failed: IntCounterVec,
    /// The metrics of each sink, by the sink's name.
    sinks: HashMap<String, SinkMetrics>,
}

/// Counts the sampled OpenTelemetry spans by their outcome.
#[derive(Clone, Debug)]
pub struct SpanMetrics(IntCounterVec);

impl SpanMetrics {
    /// Adds `spans` to the counter of `outcome`, which is `exported`, `dropped` or `failed`.
    pub fn count(&self, outcome: &str, spans: usize) {
        self.0.with_label_values(&[outcome]).inc_by(spans as u64);
    }
}

/// How often deliveries of one sink failed for one reason.
#[derive(Clone, Debug, PartialEq)]
pub struct FailureCount {
    /// The sink's name, which is empty for events without a route.
    pub sink: String,
    /// The error code.
    pub reason: String,
    pub total: f64,
}

/// The metrics of one sink of one relay; cheap to clone.
#[derive(Clone, Debug)]
pub struct SinkMetrics {
    pub delivered: IntCounter,
    /// Counts the events that were not sent, because the broker had them from an earlier session.
    pub found: IntCounter,
    /// Counts delivery retries. Despite its exported name, `events_resent_total`, it is not about
    /// an operator's resend.
    pub retries: IntCounter,
    /// The latency from an event's commit to the broker's acknowledgement.
    pub delivery_seconds: Histogram,
    /// The latency from the row's `created_at` to the broker's acknowledgement.
    pub created_delivery_seconds: Histogram,
    pub reconnects: IntCounter,
    /// The sizes of the Kafka producer pools of all sinks. `sink_name` selects this sink's series.
    producers: GaugeVec,
    /// The failed deliveries of all sinks, by sink and reason.
    failed: IntCounterVec,
    sink_name: String,
}

impl SinkMetrics {
    /// Counts a failed delivery; `reason` comes from a bounded set of codes, never from a payload.
    pub fn count_failure(&self, reason: &str) {
        self.failed.with_label_values(&[self.sink_name.as_str(), reason]).inc();
    }

    /// Sets the size of the producer pool. Only a Kafka sink has this series.
    pub fn set_producers(&self, count: usize) {
        self.producers.with_label_values(&[&self.sink_name]).set(count as f64);
    }
}

impl Metrics {
    /// Creates the metrics of an unsharded relay from its name and the names of its sinks.
    ///
    /// # Errors
    ///
    /// Fails only if two metrics have the same name, which is a bug in this module.
    pub fn new<'a>(
        relay: &str,
        sinks: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, prometheus::Error> {
        let shard = None;
        Self::with_counters(&Counters::default(), relay, shard, sinks)
    }

    /// Like [`Metrics::new`], but continues `counters`, and also labels every series with the index
    /// `shard`, if it is given.
    pub fn with_counters<'a>(
        counters: &Counters,
        relay: &str,
        shard: Option<String>,
        sinks: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, prometheus::Error> {
        let mut labels = HashMap::from([("relay".to_owned(), relay.to_owned())]);
        if let Some(index) = shard {
            labels.insert("shard".to_owned(), index);
        }
        let registry = &new_registry(&labels)?;

        let counter =
            |name: &str, help: &str| counters.register(registry, IntCounter::new(name, help)?);
        let counter_vec = |name: &str, help: &str, labels: &[&str]| {
            counters.register(registry, IntCounterVec::new(Opts::new(name, help), labels)?)
        };
        let latency_histogram = |name: &str, help: &str| {
            let options = HistogramOpts::new(name, help).buckets(LATENCY_BOUNDS_SECONDS.to_vec());
            counters.register(registry, HistogramVec::new(options, &["sink"])?)
        };
        let gauge = |name: &str, help: &str| register(registry, Gauge::new(name, help)?);
        let int_gauge = |name: &str, help: &str| register(registry, IntGauge::new(name, help)?);

        let delivered =
            counter_vec("events_delivered_total", "Events acknowledged by the broker", &["sink"])?;
        let found = counter_vec(
            "events_found_total",
            "Events that Kafka already had, and that were not sent again",
            &["sink"],
        )?;
        let resent = counter_vec("events_resent_total", "Delivery retries", &["sink"])?;
        let failed = counter_vec("events_failed_total", "Failed deliveries", &["sink", "reason"])?;
        // The label `by` names the setting that caused the drop.
        let dropped = counter_vec("events_dropped_total", "Events dropped as configured", &["by"])?;
        let delivery =
            latency_histogram("delivery_seconds", "Latency from commit to broker acknowledgement")?;
        let created = latency_histogram(
            "created_delivery_seconds",
            "Latency from the row's created_at to broker acknowledgement",
        )?;
        let reconnects = counter_vec("reconnects_total", "Reconnects", &["peer"])?;
        let reloads = counter_vec("reloads_total", "Configuration reloads", &["outcome"])?;
        let producers = register(
            registry,
            GaugeVec::new(Opts::new("kafka_producers", "Producers in the pool"), &["sink"])?,
        )?;

        let sink_metrics = |name: &str| SinkMetrics {
            delivered: delivered.with_label_values(&[name]),
            found: found.with_label_values(&[name]),
            retries: resent.with_label_values(&[name]),
            delivery_seconds: delivery.with_label_values(&[name]),
            created_delivery_seconds: created.with_label_values(&[name]),
            reconnects: reconnects.with_label_values(&[name]),
            producers: producers.clone(),
            failed: failed.clone(),
            sink_name: name.to_owned(),
        };

        Ok(Self {
            labels,
            sinks: sinks.into_iter().map(|name| (name.to_owned(), sink_metrics(name))).collect(),
            events_received: counter("events_received_total", "Outbox events read")?,
            changes_ignored: counter_vec(
                "changes_ignored_total",
                "Updates, deletes and truncates of the outbox table",
                &["operation"],
            )?,
            events_dropped: dropped.with_label_values(&["drop"]),
            events_unmatched: dropped.with_label_values(&["on_unmatched"]),
            events_refused: dropped.with_label_values(&["refused"]),
            events_unroutable: dropped.with_label_values(&["unroutable"]),
            events_dead: counter(
                "events_dead_total",
                "Events dead-lettered to a topic, an exchange or the table of parked events",
            )?,
            events_skipped: counter("events_skipped_total", "Events skipped by an operator")?,
            late_events: counter(
                "late_events_total",
                "Cassandra rows that a sweep found behind the cursor",
            )?,
            schema_fallbacks: counter(
                "schema_fallbacks_total",
                "Avro encodings with a version that was superseded before the relay loaded it",
            )?,
            pgoutput_protocol: int_gauge(
                "pgoutput_protocol",
                "The pgoutput protocol version in use, or 0",
            )?,
            protocol_fallbacks: counter(
                "protocol_fallbacks_total",
                "Fallbacks from pgoutput protocol 2 to 1",
            )?,
            seconds_since_confirm: gauge(
                "seconds_since_confirm",
                "Seconds for which the confirmed position has not advanced although the source has",
            )?,
            source_connected: int_gauge("source_connected", "1 while the source is connected")?,
            alerts: AlertMetrics::new(registry, counters)?,
            cleaning: CleaningMetrics::new(registry, counters)?,
            upkeep_failures: UpkeepFailures::default(),
            spans: SpanMetrics(counter_vec(
                "spans_total",
                "Sampled OpenTelemetry spans",
                &["outcome"],
            )?),
            reloads_applied: reloads.with_label_values(&["applied"]),
            reloads_refused: reloads.with_label_values(&["refused"]),
            reconnects,
            delivered,
            failed,
            registry: registry.clone(),
        })
    }

    /// Counts the failure of an event that has no route, and therefore no sink. `reason` is an
    /// error code from a bounded set.
    pub fn count_unrouted_failure(&self, reason: &str) {
        // The label `sink` is left empty.
        self.failed.with_label_values(&["", reason]).inc();
    }

    /// Returns how many events all sinks have delivered, including the sinks that a reload has
    /// removed. So it never decreases.
    pub fn total_delivered(&self) -> u64 {
        let families = self.delivered.collect();
        let series = families.iter().flat_map(MetricFamily::get_metric);
        series.map(|series| series.get_counter().get_value()).sum::<f64>() as u64
    }

    /// Returns the number of failed deliveries since the process started, for each sink and reason
    /// that has had any.
    pub fn failures(&self) -> Vec<FailureCount> {
        let families = self.failed.collect();
        let series = families.iter().flat_map(MetricFamily::get_metric);
        let to_failure_count = |series: &Metric| {
            let label = |name: &str| {
                let label = series.get_label().iter().find(|label| label.name() == name);
                label.map_or_else(String::new, |label| label.value().to_owned())
            };
            let total = series.get_counter().get_value();
            FailureCount { sink: label("sink"), reason: label("reason"), total }
        };

        series.map(to_failure_count).collect()
    }

    /// Returns the metrics of the sink `name`, or `None` if that name was not given to the
    /// constructor.
    pub fn sink(&self, name: &str) -> Option<&SinkMetrics> {
        self.sinks.get(name)
    }

    /// Renders all metrics in Prometheus' text format, together with the `gauges` that the caller
    /// computed for this scrape.
    ///
    /// # Errors
    ///
    /// Fails if two of the gauges have the same name.
    pub fn render(&self, gauges: Vec<GaugeVec>) -> Result<String, prometheus::Error> {
        let scrape_registry = new_registry(&self.labels)?;
        for gauge in gauges {
            register(&scrape_registry, gauge)?;
        }
        // This count belongs to the process, so it is copied at each scrape.
        let dropped_lines = IntCounter::new(
            "log_lines_dropped_total",
            "Log lines that standard error did not accept",
        )?;
        register(&scrape_registry, dropped_lines)?.inc_by(stderr::dropped_lines());

        let mut families = self.registry.gather();
        for family in &mut families {
            family.mut_metric().retain(|series| !self.is_of_other_sink(series));
        }
        // The encoder refuses a family without series.
        families.retain(|family| !family.get_metric().is_empty());
        families.extend(scrape_registry.gather());
        TextEncoder::new().encode_to_string(&families)
    }

    /// Whether `series` belongs to a sink that this configuration lacks. The counters also have the
    /// sinks of earlier configurations, and those of a reload that is being prepared or was
    /// refused.
    fn is_of_other_sink(&self, series: &Metric) -> bool {
        series.get_label().iter().any(|label| {
            let names_sink = match label.name() {
                "sink" => !label.value().is_empty(),
                "peer" => label.value() != "source",
                _ => false,
            };
            names_sink && !self.sinks.contains_key(label.value())
        })
    }
}

/// Creates a registry that adds [`PREFIX`] and `labels` to every metric.
pub fn new_registry(labels: &HashMap<String, String>) -> Result<Registry, prometheus::Error> {
    Registry::new_custom(Some(PREFIX.to_owned()), Some(labels.clone()))
}

/// Registers `collector` and returns it. A test build also adds it to the list of all metric
/// families.
pub fn register<C: Collector + Clone + 'static>(
    registry: &Registry,
    collector: C,
) -> Result<C, prometheus::Error> {
    #[cfg(feature = "internals")]
    families::record(&collector);
    registry.register(Box::new(collector.clone()))?;
    Ok(collector)
}
