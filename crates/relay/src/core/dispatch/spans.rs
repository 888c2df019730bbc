//! Records an OpenTelemetry span when a sink acknowledges or rejects an event.
//!
//! The span lasts from the event's commit to the sink's answer, and continues the trace in the
//! event's `traceparent` header. An event without a valid header gets no span.

use std::sync::Arc;

use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::span::{SendSpan, SpanQueue, TraceParent};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::{Destination, RoutedEvent};
use pgoutbox_sink::RecordOffset;

#[derive(Debug)]
pub(super) struct SinkSpans {
    /// Passes the sampled spans to the exporter.
    pub(super) queue: SpanQueue,
    /// The value of the `messaging.system` attribute, such as `kafka`.
    pub(super) system: &'static str,
    /// For each route, by index, its destination template if that contains a key or an ID, as in
    /// `/orders/{id}`. Such a route has countless destinations, so its spans are named after the
    /// template.
    pub(super) templates: Vec<Option<Arc<str>>>,
}

impl SinkSpans {
    /// Records the span of one event. A successful `outcome` has the record's partition and offset,
    /// if the broker gave them.
    pub(super) fn record(
        &self,
        event: &RoutedEvent,
        outcome: Result<Option<RecordOffset>, &Failure>,
        now: Timestamp,
    ) {
        let header = |wanted| {
            let (_, value) = event.headers.iter().find(|(name, _)| *name == wanted)?;
            value
        };
        let Some(parent) = header("traceparent").and_then(|it| TraceParent::parse(it)) else {
            return;
        };
        let (destination, routing_key) = match &event.destination {
            Destination::Topic(topic) => (topic, None),
            Destination::Exchange { exchange, routing_key } => (exchange, Some(routing_key)),
        };

        // The queue builds the span only if the trace is sampled.
        self.queue.offer(parent, || SendSpan {
            parent,
            trace_state: header("tracestate").map(|it| String::from_utf8_lossy(it).into_owned()),
            start: Timestamp::from_micros(event.transaction.commit_time_micros),
            end: now,
            system: self.system,
            destination: Arc::clone(destination),
            template: self.templates.get(usize::from(event.route.0)).cloned().flatten(),
            routing_key: routing_key.filter(|it| !it.is_empty()).cloned(),
            event_id: String::from_utf8_lossy(&event.id).into_owned(),
            partition_and_offset: outcome
                .ok()
                .flatten()
                .map(|record| (record.partition, record.offset)),
            error: outcome
                .err()
                .map(|failure| failure.error_code().unwrap_or("rejected").to_owned()),
        });
    }
}
