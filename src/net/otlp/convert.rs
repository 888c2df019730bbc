//! A span in the terms of OpenTelemetry's semantic conventions for messaging.

use std::time::{Duration, SystemTime};

use opentelemetry::trace::{Link, SpanContext, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};

use crate::primitives::span::SendSpan;
use crate::primitives::timestamp::Timestamp;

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
        record,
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
    let destination = if destination.is_empty() { "amq.default".into() } else { destination };
    let name = template.as_deref().unwrap_or(&destination);
    let name = format!("send {}", name.split_once('?').map_or(name, |(path, _)| path));
    let mut attributes = vec![
        KeyValue::new("messaging.system", system),
        KeyValue::new("messaging.operation.name", "send"),
        KeyValue::new("messaging.operation.type", "send"),
        KeyValue::new("messaging.destination.name", destination),
        KeyValue::new("messaging.message.id", event_id),
    ];
    attributes.extend(template.map(|it| KeyValue::new("messaging.destination.template", it)));
    attributes.extend(
        routing_key.map(|it| KeyValue::new("messaging.rabbitmq.destination.routing_key", it)),
    );
    if let Some((partition, offset)) = record.filter(|_| system == "kafka") {
        attributes.push(KeyValue::new("messaging.destination.partition.id", partition.to_string()));
        attributes.push(KeyValue::new("messaging.kafka.offset", offset.cast_signed()));
    }
    attributes.extend(error.clone().map(|code| KeyValue::new("error.type", code)));
    let mut links = SpanLinks::default();
    links.links.push(Link::with_context(context(parent.span_id, true)));
    SpanData {
        span_context: context(rand::random_range(1..=u64::MAX), false),
        parent_span_id: parent.span_id.into(),
        parent_span_is_remote: true,
        // The conventions reserve `Producer` for the span whose context is in the message.
        span_kind: SpanKind::Client,
        name: name.into(),
        // The database's clock may be ahead of ours.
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
