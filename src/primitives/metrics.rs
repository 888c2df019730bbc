//! What happened, counted and timed where it happens. The gauges that follow from the relay's status are
//! in `status::gauges`; no other place knows names of metrics.
//!
//! One [`Metrics`] a relay, with a registry of its own and the label `relay` on everything, so that
//! two relays can live in one process. Handles are looked up once, at start: the hot path only adds.

mod alerts;
mod cleaning;
mod delays;
#[cfg(feature = "internals")]
pub mod families;

use std::collections::HashMap;

pub use alerts::AlertMetrics;
pub use cleaning::CleaningMetrics;
pub use delays::Delays;
use prometheus::core::{Collector, Metric as _};
use prometheus::{
    Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    Opts, Registry, TextEncoder,
};

/// Begins every name.
const PREFIX: &str = "pgoutbox";

/// Upper bounds of `delivery_seconds`: commit to ack, from a healthy millisecond to an outage; close
/// together where a healthy relay's events are.
const DELIVERY_SECONDS: [f64; 17] = [
    0.001, 0.0025, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.075, 0.1, 0.25, 0.5, 1.0, 5.0, 30.0,
    120.0, 600.0,
];

/// The metrics of one relay; what each means stands beside its name in [`Metrics::new`].
#[derive(Debug)]
pub struct Metrics {
    labels: HashMap<String, String>,
    registry: Registry,
    pub events_received: IntCounter,
    /// By `operation`.
    pub changes_ignored: IntCounterVec,
    /// By a route with `drop: true`.
    pub events_dropped: IntCounter,
    /// By `on_unmatched: drop`.
    pub events_unmatched: IntCounter,
    /// By a route with `refused: drop`.
    pub events_refused: IntCounter,
    /// By a route with `unroutable: drop`.
    pub events_unroutable: IntCounter,
    /// By a route with `refused: dead_letter`.
    pub events_dead: IntCounter,
    pub events_skipped: IntCounter,
    pub late_events: IntCounter,
    pub schema_fallbacks: IntCounter,
    pub pgoutput_protocol: IntGauge,
    pub protocol_fallbacks: IntCounter,
    pub seconds_since_confirm: Gauge,
    pub active: IntGauge,
    pub source_connected: IntGauge,
    /// By `peer`: `source` or the sink's name.
    pub reconnects: IntCounterVec,
    pub alerts: AlertMetrics,
    /// By `outcome`: `applied` or `refused`.
    pub reloads: IntCounterVec,
    pub cleaning: CleaningMetrics,
    pub spans: SpanMetrics,
    failed: IntCounterVec,
    sinks: HashMap<String, SinkMetrics>,
}

#[derive(Clone, Debug)]
pub struct SpanMetrics(IntCounterVec);

impl SpanMetrics {
    /// `outcome` is `exported`, `dropped` or `failed`.
    pub fn count(&self, outcome: &str, spans: usize) {
        self.0.with_label_values(&[outcome]).inc_by(spans as u64);
    }
}

/// How often deliveries of one sink failed for one reason.
#[derive(Clone, Debug, PartialEq)]
pub struct FailureCount {
    /// Empty for events without a route.
    pub sink: String,
    /// The reason's code.
    pub reason: String,
    pub total: f64,
}

/// The metrics of one sink of one relay; cheap to clone.
#[derive(Clone, Debug)]
pub struct SinkMetrics {
    pub delivered: IntCounter,
    pub resent: IntCounter,
    pub delivery_seconds: Histogram,
    pub created_delivery_seconds: Histogram,
    pub reconnects: IntCounter,
    producers: GaugeVec,
    failed: IntCounterVec,
    name: String,
}

impl SinkMetrics {
    /// Counts a failed delivery; `reason` comes from a bounded set of codes, never from a payload.
    pub fn failed(&self, reason: &str) {
        self.failed.with_label_values(&[self.name.as_str(), reason]).inc();
    }

    /// Only a Kafka sink has this series.
    pub fn set_producers(&self, count: usize) {
        self.producers.with_label_values(&[&self.name]).set(count as f64);
    }

    /// How long its deliveries took since the relay began.
    fn delays(&self) -> Delays {
        let metric = self.delivery_seconds.metric();
        let histogram = metric.get_histogram();
        let buckets =
            histogram.get_bucket().iter().map(prometheus::proto::Bucket::cumulative_count);
        Delays::of(buckets, histogram.get_sample_count())
    }
}

impl Metrics {
    /// The metrics of the relay `relay` with these sinks.
    ///
    /// # Errors
    ///
    /// Only where two metrics have one name, which is a mistake in this file.
    pub fn new<'a>(
        relay: &str,
        sinks: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, prometheus::Error> {
        Self::of_shard(relay, None, sinks)
    }

    /// The same with the label `shard`, if there is one.
    pub fn of_shard<'a>(
        relay: &str,
        shard: Option<String>,
        sinks: impl IntoIterator<Item = &'a str>,
    ) -> Result<Self, prometheus::Error> {
        let mut labels = HashMap::from([("relay".to_owned(), relay.to_owned())]);
        labels.extend(shard.map(|index| ("shard".to_owned(), index)));
        let r = &registry(&labels)?;
        let counter = |name: &str, help: &str| register(r, IntCounter::new(name, help)?);
        let counters = |name: &str, help: &str, labels: &[&str]| {
            register(r, IntCounterVec::new(Opts::new(name, help), labels)?)
        };
        let seconds = |name: &str, help: &str| {
            let options = HistogramOpts::new(name, help).buckets(DELIVERY_SECONDS.to_vec());
            register(r, HistogramVec::new(options, &["sink"])?)
        };
        let gauge = |name: &str, help: &str| register(r, Gauge::new(name, help)?);
        let flag = |name: &str, help: &str| register(r, IntGauge::new(name, help)?);

        let delivered =
            counters("events_delivered_total", "Events acknowledged by the broker", &["sink"])?;
        let resent = counters("events_resent_total", "Delivery retries", &["sink"])?;
        let failed = counters("events_failed_total", "Failed deliveries", &["sink", "reason"])?;
        let dropped = counters("events_dropped_total", "Events dropped as configured", &["by"])?;
        let delivery =
            seconds("delivery_seconds", "Latency from commit to broker acknowledgement")?;
        let created = seconds(
            "created_delivery_seconds",
            "Latency from the row's created_at to broker acknowledgement",
        )?;
        let reconnects = counters("reconnects_total", "Reconnects", &["peer"])?;
        let producers = register(
            r,
            GaugeVec::new(Opts::new("kafka_producers", "Producers in the pool"), &["sink"])?,
        )?;
        let of_sink = |name: &str| SinkMetrics {
            delivered: delivered.with_label_values(&[name]),
            resent: resent.with_label_values(&[name]),
            delivery_seconds: delivery.with_label_values(&[name]),
            created_delivery_seconds: created.with_label_values(&[name]),
            reconnects: reconnects.with_label_values(&[name]),
            producers: producers.clone(),
            failed: failed.clone(),
            name: name.to_owned(),
        };
        Ok(Self {
            labels,
            sinks: sinks.into_iter().map(|name| (name.to_owned(), of_sink(name))).collect(),
            events_received: counter("events_received_total", "Outbox events read")?,
            changes_ignored: counters(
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
            pgoutput_protocol: flag(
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
            active: flag("active", "1 while this relay is the active one")?,
            source_connected: flag("source_connected", "1 while the source is connected")?,
            alerts: AlertMetrics::new(r)?,
            cleaning: CleaningMetrics::new(r)?,
            spans: SpanMetrics(counters(
                "spans_total",
                "Sampled OpenTelemetry spans",
                &["outcome"],
            )?),
            reloads: counters("reloads_total", "Configuration reloads", &["outcome"])?,
            reconnects,
            failed,
            registry: r.clone(),
        })
    }

    /// Counts an event that has no route to a sink; `reason` as for [`SinkMetrics::failed`].
    pub fn failed_unrouted(&self, reason: &str) {
        self.failed.with_label_values(&["", reason]).inc();
    }

    /// Deliveries that failed since the relay began, by sink and reason; as many as there are series.
    pub fn failures(&self) -> Vec<FailureCount> {
        let families = self.failed.collect();
        let series = families.iter().flat_map(prometheus::proto::MetricFamily::get_metric);
        let count = |series: &prometheus::proto::Metric| {
            let label = |name: &str| {
                let label = series.get_label().iter().find(|label| label.name() == name);
                label.map_or_else(String::new, |label| label.value().to_owned())
            };
            let total = series.get_counter().get_value();
            FailureCount { sink: label("sink"), reason: label("reason"), total }
        };
        series.map(count).collect()
    }

    /// How long all sinks' deliveries took since the relay began.
    pub fn delays(&self) -> Delays {
        self.sinks.values().fold(Delays::default(), |sum, sink| sum.with(&sink.delays()))
    }

    /// The metrics of the sink `name`, which must be one of those given to [`Metrics::new`].
    pub fn sink(&self, name: &str) -> Option<&SinkMetrics> {
        self.sinks.get(name)
    }

    /// All of them, and `gauges`, in Prometheus' text format.
    ///
    /// # Errors
    ///
    /// Where two have one name.
    pub fn render(&self, gauges: Vec<GaugeVec>) -> Result<String, prometheus::Error> {
        let of_now = registry(&self.labels)?;
        for gauge in gauges {
            register(&of_now, gauge)?;
        }
        let families = [self.registry.gather(), of_now.gather()].concat();
        TextEncoder::new().encode_to_string(&families)
    }
}

fn registry(labels: &HashMap<String, String>) -> Result<Registry, prometheus::Error> {
    Registry::new_custom(Some(PREFIX.to_owned()), Some(labels.clone()))
}

fn register<C: Collector + Clone + 'static>(r: &Registry, c: C) -> Result<C, prometheus::Error> {
    #[cfg(feature = "internals")]
    families::note(&c);
    r.register(Box::new(c.clone()))?;
    Ok(c)
}
