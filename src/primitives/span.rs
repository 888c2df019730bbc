//! Plain records of finished spans, and the bounded queue that takes them from the core to the exporter.

#![cfg_attr(
    not(feature = "otel"),
    expect(dead_code, reason = "only the exporter reads the records")
)]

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
    pub fn parse(text: &[u8]) -> Option<Self> {
        let (fixed, rest) = text.split_first_chunk::<55>()?;
        let hex = |range| {
            fixed.get(range).and_then(|digits: &[u8]| {
                let mut number = 0_u128;
                let mut is_valid = true;
                // IDs are random, so a branch per digit would mostly be mispredicted.
                for digit in digits {
                    is_valid &= digit.is_ascii_digit() | (digit.wrapping_sub(b'a') < 6);
                    number = number << 4 | u128::from((digit & 15) + 9 * (digit >> 6));
                }
                is_valid.then_some(number)
            })
        };
        let version = hex(0..2)?;
        let trace_id = hex(3..35)?;
        let span_id = hex(36..52)?.try_into().ok()?;
        let flags = hex(53..55)?;
        // A later version may add fields.
        let is_complete = rest.is_empty() || version > 0 && rest.starts_with(b"-");
        let is_valid = [fixed[2], fixed[35], fixed[52]] == *b"---"
            && is_complete
            && version < 255
            && trace_id > 0
            && span_id > 0;
        is_valid.then_some(Self { trace_id, span_id, is_sampled: flags & 1 == 1 })
    }
}

/// One event, from its commit to the sink's answer. It shares no buffer with the event.
#[derive(Debug)]
pub struct SendSpan {
    pub parent: TraceParent,
    pub trace_state: Option<String>,
    pub start: Timestamp,
    pub end: Timestamp,
    /// `messaging.system`.
    pub system: &'static str,
    pub destination: Arc<str>,
    /// Names the span instead of a destination that contains a key or an ID.
    pub template: Option<Arc<str>>,
    pub routing_key: Option<Arc<str>>,
    pub event_id: String,
    /// The Kafka partition and offset.
    pub record: Option<(u32, u64)>,
    /// The error code of a rejection.
    pub error: Option<String>,
}

#[derive(Clone)]
pub struct SpanQueue {
    pub sender: SyncSender<SendSpan>,
    /// Decides by the trace ID.
    pub sampler: Arc<dyn Fn(u128) -> bool + Send + Sync>,
    pub metrics: SpanMetrics,
}

impl SpanQueue {
    /// Queues the span if it is sampled. Never blocks: a full queue drops it.
    pub fn offer(&self, parent: TraceParent, span: impl FnOnce() -> SendSpan) {
        if parent.is_sampled
            && (self.sampler)(parent.trace_id)
            && self.sender.try_send(span()).is_err()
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
