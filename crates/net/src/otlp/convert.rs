//! Converts the relay's record of sending one event to an OpenTelemetry span, for the export
//! thread.
//!
//! Names and attributes follow OpenTelemetry's semantic conventions for messaging.

use std::time::{Duration, SystemTime};

use opentelemetry::trace::{Link, SpanContext, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};
use pgoutbox_primitives::span::SendSpan;
use pgoutbox_primitives::timestamp::Timestamp;

/// Builds a child of the span in which the application wrote the event, with a link to that parent.
pub(super) fn span_data(span: SendSpan) -> SpanData {
    let SendSpan {
        parent,
        trace_state,
        start,
        end,
        system,
        destination,
        template,
        routing_key,
        event_id,
        partition_and_offset,
        error,
    } = span;
    let state: TraceState = trace_state.and_then(|it| it.parse().ok()).unwrap_or_default();
    let context = |id: u64, is_remote| {
        SpanContext::new(
            parent.trace_id.into(),
            id.into(),
            TraceFlags::SAMPLED,
            is_remote,
            state.clone(),
        )
    };

    // Only RabbitMQ's default exchange has an empty name.
    let destination = if destination.is_empty() { "amq.default".into() } else { destination };
    // A span is normally named after its destination. If that contains an ID, there would be too
    // many distinct names, so the relay supplies the route's `template` to use instead, such as
    // `/orders/${aggregate_id}`.
    let name = template.as_deref().unwrap_or(&destination);
    // The destination of an HTTP sink is a path, which may have a query string.
    let name_without_query = name.split_once('?').map_or(name, |(path, _)| path);
    let name = format!("send {name_without_query}");

    let mut attributes = vec![
        KeyValue::new("messaging.system", system),
        KeyValue::new("messaging.operation.name", "send"),
        KeyValue::new("messaging.operation.type", "send"),
        KeyValue::new("messaging.destination.name", destination),
        KeyValue::new("messaging.message.id", event_id),
    ];
    if let Some(template) = template {
        attributes.push(KeyValue::new("messaging.destination.template", template));
    }
    if let Some(routing_key) = routing_key {
        attributes.push(KeyValue::new("messaging.rabbitmq.destination.routing_key", routing_key));
    }
    if system == "kafka"
        && let Some((partition, offset)) = partition_and_offset
    {
        attributes.push(KeyValue::new("messaging.destination.partition.id", partition.to_string()));
        attributes.push(KeyValue::new("messaging.kafka.offset", offset.cast_signed()));
    }
    if let Some(code) = &error {
        attributes.push(KeyValue::new("error.type", code.clone()));
    }

    let mut links = SpanLinks::default();
    let parent_context = context(parent.span_id, /* is_remote */ true);
    links.links.push(Link::with_context(parent_context));
    // Zero is not a valid span ID.
    let span_id = rand::random_range(1..=u64::MAX);
    SpanData {
        span_context: context(span_id, /* is_remote */ false),
        parent_span_id: parent.span_id.into(),
        parent_span_is_remote: true,
        // The conventions reserve the kind `Producer` for the span whose trace context the message
        // carries to consumers. The message does not carry this span's context, so the kind
        // is `Client`.
        span_kind: SpanKind::Client,
        name: name.into(),
        // `start` is the commit time, from the database's clock. That clock may be ahead of ours,
        // but a span must not start after its end.
        start_time: system_time(start).min(system_time(end)),
        end_time: system_time(end),
        attributes,
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links,
        status: error.map_or(Status::Unset, Status::error),
        instrumentation_scope: InstrumentationScope::builder("pgoutbox")
            .with_version(env!("CARGO_PKG_VERSION"))
            .build(),
    }
}

fn system_time(time: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(time.as_micros().try_into().unwrap_or(0))
}
