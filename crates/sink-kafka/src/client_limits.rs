//! Derives two limits from a producer's properties: the largest message that librdkafka accepts,
//! and how much it is certain to put into a single batch. Buffered events are released
//! up to the second limit, so that they form one batch.

use rdkafka::config::ClientConfig;

use super::pipelining::BatchLimit;
use super::properties;

/// librdkafka's default of `batch.num.messages`.
const DEFAULT_BATCH_RECORDS: usize = 10_000;
/// An upper bound on the size of a request's headers, which librdkafka counts toward `batch.size`.
/// It allows for the longest possible topic name, but excludes the client ID.
const REQUEST_HEADER_BYTES: usize = 400;

#[derive(Clone, Copy, Debug)]
pub(super) struct ClientLimits {
    /// The number and total size of the records that are certain to fit into one batch.
    pub(super) batch: BatchLimit,
    pub(super) max_message_bytes: usize,
}

impl ClientLimits {
    pub(super) fn of(producer: &ClientConfig) -> Self {
        let number = |name| properties::number::<usize>(producer, name);
        let max_message_bytes = number("message.max.bytes").unwrap_or(usize::MAX);
        // Without an explicit `batch.size`, nothing is assumed to fit.
        let request_bytes = number("batch.size").unwrap_or(0).min(max_message_bytes);
        let header_bytes = REQUEST_HEADER_BYTES + producer.get("client.id").map_or(0, str::len);
        let batch = BatchLimit {
            records: number("batch.num.messages").unwrap_or(DEFAULT_BATCH_RECORDS),
            bytes: request_bytes.saturating_sub(header_bytes),
        };
        Self { batch, max_message_bytes }
    }
}
