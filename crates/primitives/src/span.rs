//! Carries finished OpenTelemetry spans from the core to the exporter, as plain records in a
//! bounded queue. It also parses the W3C `traceparent` header, which links such a span to the
//! application's trace.

use std::fmt;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use super::metrics::SpanMetrics;
use super::timestamp::Timestamp;

/// A W3C `traceparent`.
#[derive(Clone, Copy, Debug)]
pub struct TraceParent {
    pub trace_id: u128,
    pub span_id: u64,
    pub is_sampled: bool,
}

impl TraceParent {
    /// Parses `VERSION-TRACE_ID-SPAN_ID-FLAGS`. The fields have 2, 32, 16 and 2 lowercase
    /// hexadecimal digits, which makes 55 bytes with the dashes. Returns `None` if `text` is
    /// invalid under W3C Trace Context.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let (fixed, rest) = text.split_first_chunk::<55>()?;
        let hex_field =
            |range: std::ops::Range<usize>| fixed.get(range).and_then(parse_lowercase_hex);
        let version = hex_field(0..2)?;
        let trace_id = hex_field(3..35)?;
        let span_id = hex_field(36..52)?.try_into().ok()?;
        let flags = hex_field(53..55)?;

        let has_dashes = [fixed[2], fixed[35], fixed[52]] == *b"---";
        // A later version may add fields.
        let has_valid_end = rest.is_empty() || (version > 0 && rest.starts_with(b"-"));
        // The specification forbids the version `ff`, and IDs that are all zeros.
        let is_valid = has_dashes && has_valid_end && version < 255 && trace_id > 0 && span_id > 0;
        is_valid.then_some(Self { trace_id, span_id, is_sampled: flags & 1 == 1 })
    }
}

/// Parses up to 32 lowercase hexadecimal digits. It avoids a branch per digit, which would mostly
/// be mispredicted because IDs are random.
fn parse_lowercase_hex(digits: &[u8]) -> Option<u128> {
    let mut number = 0_u128;
    let mut is_valid = true;
    for digit in digits {
        let is_a_to_f = digit.wrapping_sub(b'a') < 6;
        is_valid &= digit.is_ascii_digit() | is_a_to_f;
        // In ASCII, the low four bits are 0 to 9 for a decimal digit, and 1 to 6 for `a` to `f`.
        // Only the letters have bit 6 set, so only they get 9 added.
        let digit_value = (digit & 15) + 9 * (digit >> 6);
        number = number << 4 | u128::from(digit_value);
    }
    is_valid.then_some(number)
}

/// The span of one event, from its commit to the sink's answer. It copies what it needs, so that a
/// queued span does not keep the event's read buffer alive.
#[derive(Debug)]
pub struct SendSpan {
    /// The application's span, which becomes the parent of this one.
    pub parent: TraceParent,
    /// The W3C `tracestate` header that accompanies `parent`.
    pub trace_state: Option<String>,
    pub start: Timestamp,
    pub end: Timestamp,
    /// The value of the OpenTelemetry attribute `messaging.system`, such as `kafka`.
    pub system: &'static str,
    pub destination: Arc<str>,
    /// The route's template for the destination. If the destination contains a key or an ID, the
    /// span is named after the template, which keeps the number of span names small.
    pub template: Option<Arc<str>>,
    /// The RabbitMQ routing key.
    pub routing_key: Option<Arc<str>>,
    pub event_id: String,
    /// The Kafka partition and offset.
    pub partition_and_offset: Option<(u32, u64)>,
    /// The error code of a rejection.
    pub error: Option<String>,
}

/// The sending end of the queue to the exporter.
#[derive(Clone)]
pub struct SpanQueue {
    pub sender: SyncSender<SendSpan>,
    /// Takes a trace ID, and returns whether the spans of that trace are exported.
    pub sampler: Arc<dyn Fn(u128) -> bool + Send + Sync>,
    pub metrics: SpanMetrics,
}

impl SpanQueue {
    /// Builds and queues a span if both its parent and the sampler select it. It never blocks: if
    /// the queue is full, the span is dropped and counted.
    pub fn offer(&self, parent: TraceParent, build_span: impl FnOnce() -> SendSpan) {
        if parent.is_sampled
            && (self.sampler)(parent.trace_id)
            && self.sender.try_send(build_span()).is_err()
        {
            self.metrics.count("dropped", 1);
        }
    }
}

impl fmt::Debug for SpanQueue {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("SpanQueue")
    }
}
