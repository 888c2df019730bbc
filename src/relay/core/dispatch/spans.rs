//! Records a span for each sampled event that a sink has answered.

use std::sync::Arc;

use crate::primitives::failure::Failure;
use crate::primitives::span::{SendSpan, SpanQueue, TraceParent};
use crate::primitives::timestamp::Timestamp;
use crate::routing::{Destination, RoutedEvent};
use crate::sink::RecordOffset;

#[derive(Debug)]
pub(super) struct SinkSpans {
    pub(super) queue: SpanQueue,
    pub(super) system: &'static str,
    /// By route.
    pub(super) templates: Vec<Option<Arc<str>>>,
}

impl SinkSpans {
    pub(super) fn record(
        &self,
        event: &RoutedEvent,
        outcome: Result<Option<RecordOffset>, &Failure>,
        now: Timestamp,
    ) {
        let header = |wanted| event.headers.iter().find(|(name, _)| *name == wanted)?.1;
        let Some(parent) = header("traceparent").and_then(|it| TraceParent::parse(it)) else {
            return;
        };
        let (destination, routing_key) = match &event.destination {
            Destination::Topic(topic) => (topic, None),
            Destination::Exchange { exchange, routing_key } => (exchange, Some(routing_key)),
        };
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
            record: outcome.ok().flatten().map(|it| (it.partition, it.offset)),
            error: outcome.err().map(|it| it.peer_code().unwrap_or("rejected").to_owned()),
        });
    }
}
