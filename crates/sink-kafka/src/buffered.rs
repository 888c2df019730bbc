//! Defines the record of an event that [`pipelining`](super::pipelining) buffers outside
//! librdkafka.

use std::sync::Arc;

use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::Lane;
use rdkafka::error::RDKafkaErrorCode as Code;

use super::failures::FailedDelivery;
use super::pipelining::RecordSummary;
use super::retention::RecordTime;

/// An event that waits for its partition's next batch.
pub(super) struct BufferedRecord {
    pub(super) topic: Arc<str>,
    /// The index, within the pool, of the producer that will send the event.
    pub(super) producer_index: usize,
    /// The event is boxed to keep the entries small, because a partition's queue retains its
    /// capacity after it is drained.
    pub(super) event: Box<RoutedEvent>,
    pub(super) time: RecordTime,
}

impl BufferedRecord {
    /// Describes this event as a failed delivery. It was never transmitted, so the broker cannot
    /// have written it.
    pub(super) fn failure(&self, lane: Lane, record: RecordSummary, code: Code) -> FailedDelivery {
        let has_key = self.event.key.is_some();
        FailedDelivery {
            id: record.id,
            lane,
            code,
            size: record.size,
            has_key,
            may_be_written: false,
        }
    }
}
