//! Gives events to the producers, either at once or in single batches, as
//! [`pipelining`](super::pipelining) decides.
//!
//! librdkafka cannot limit the batches in flight per partition, and sends an event as soon as it
//! has it. To get exactly one batch, the driver's thread pauses the partition, gives the client as
//! much as fits into a batch, and resumes the partition.
//!
//! Once a delivery has failed, no producer may be given another event, which could overtake the
//! failed one.

use std::collections::BTreeMap;
use std::sync::Arc;

use pgoutbox_routing::RoutedEvent;
use pgoutbox_sink::{DeliveryId, Lane};
use rdkafka::TopicPartitionList;
use rdkafka::bindings::{rd_kafka_flush, rd_kafka_pause_partitions, rd_kafka_resume_partitions};
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::producer::Producer as _;

use super::buffered::BufferedRecord;
use super::outgoing::OutgoingRecord;
use super::pipelining::{BatchLimit, RecordSummary};
use super::producer::Producer;
use super::producers::Producers;
use super::retention::RecordTime;
use super::shared::Shared;
use super::{now_ms, partition};

pub(super) struct RecordToSend<'a> {
    pub(super) id: DeliveryId,
    pub(super) lane: Lane,
    pub(super) topic: &'a Arc<str>,
    /// The index in the pool of the producer that serves the event's partition.
    pub(super) producer_index: usize,
    pub(super) event: &'a RoutedEvent,
    pub(super) time: RecordTime,
    /// The bytes of a batch that holds only this event.
    pub(super) size: usize,
}

impl Producers {
    /// Sends the event, or buffers it for its partition's next batch. Either way, it is later
    /// acknowledged or fails.
    pub(super) fn submit(&self, record: &RecordToSend<'_>, now_ms: i64) -> Result<(), Code> {
        let RecordToSend { id, lane, topic, producer_index, event, time, size } = *record;
        let producer = self.iter().nth(producer_index).ok_or(Code::State)?;
        // An event without a timestamp of its own gets the current time from librdkafka.
        let timestamp_ms = time.timestamp_ms.unwrap_or(now_ms);
        let summary = RecordSummary { id, timestamp_ms, size };

        // The lock covers the send, so that the delivery report cannot precede `on_sent`.
        let mut pipelines = self.deliveries.pipelines.lock();
        if pipelines.may_send(lane, now_ms) {
            let (_, partition) = partition::topic_and_partition(lane);
            OutgoingRecord::new(event, &time).send(producer, id, topic, partition)?;
            pipelines.on_sent(lane, summary, now_ms);
            return Ok(());
        }

        // Reject an event above librdkafka's own `message.max.bytes` now, as `send` would have. If
        // it were buffered, it would fail only on release, where `MessageSizeTooLarge` would be
        // mistaken for a broker's rejection under the topic's limit.
        if size > self.limits.max_message_bytes {
            return Err(Code::MessageSizeTooLarge);
        }
        let event = Box::new(event.clone());
        pipelines.buffer(
            lane,
            summary,
            BufferedRecord { topic: Arc::clone(topic), producer_index, event, time },
        );
        Ok(())
    }

    /// Exchanges the producer expiry between `shared` and these producers, so that both have the
    /// shorter value. `shared` learns it from the brokers' settings or the configuration. The
    /// producers mark it as unpredictable if a delivery report's offset suggests a lost batch.
    pub(super) fn synchronize_expiry(&self, shared: &Shared) {
        let mut pipelines = self.deliveries.pipelines.lock();
        let expiry = shared.learn_producer_expiry(pipelines.expiry());
        pipelines.learn_expiry(expiry, now_ms());
    }

    /// Whether any buffered event may be sent now.
    pub(super) fn can_release(&self) -> bool {
        self.deliveries.pipelines.lock().releasable(now_ms()).next().is_some()
    }

    /// Sends the next batch of every partition that is ready for one. Pausing blocks briefly on
    /// librdkafka's threads.
    pub(super) fn release_buffered(&self) {
        if self.deliveries.has_failed() {
            return;
        }

        let mut by_producer = BTreeMap::<usize, Vec<_>>::new();
        for (lane, first_buffered) in self.deliveries.pipelines.lock().releasable(now_ms()) {
            let partitions = by_producer.entry(first_buffered.producer_index).or_default();
            partitions.push((lane, Arc::clone(&first_buffered.topic)));
        }

        for (index, producer) in self.iter().enumerate() {
            let Some(partitions) = by_producer.get(&index) else { continue };
            let paused = PausedPartitions::new(producer, partitions);
            for ((lane, _), result) in partitions.iter().zip(paused.list.elements()) {
                // The client cannot pause a partition of a topic that it does not know. Without the
                // pause, only a single record is certain to form a single batch.
                let is_paused = result.error().is_ok();
                let limit = if is_paused { self.limits.batch } else { BatchLimit::ONE_RECORD };
                self.release_partition(producer, *lane, limit);
            }
        }
    }

    /// Gives `producer` those of the partition's buffered events that may be sent now.
    /// `limit` is the capacity of one batch.
    fn release_partition(&self, producer: &Producer, lane: Lane, limit: BatchLimit) {
        let (_, partition) = partition::topic_and_partition(lane);
        // The closure returns `false` to stop the release, and to keep the event buffered.
        let try_send = |record: RecordSummary, buffered: &BufferedRecord| {
            if self.deliveries.has_failed() {
                return false;
            }
            let BufferedRecord { topic, event, time, .. } = buffered;
            match OutgoingRecord::new(event, time).send(producer, record.id, topic, partition) {
                Ok(()) => true,
                Err(Code::QueueFull) => false,
                // Returning `true` removes the event from the buffer. It is then treated like
                // an event that failed in flight.
                Err(code) => {
                    self.deliveries.fail(buffered.failure(lane, record, code));
                    true
                }
            }
        };
        self.deliveries.pipelines.lock().release(lane, limit, now_ms(), try_send);
    }

    /// Fails with `PurgeQueue` all buffered events. A purge of the producers does that
    /// only for the events that librdkafka has.
    pub(super) fn purge_buffered(&self) {
        let taken = self.deliveries.pipelines.lock().take_buffered();
        for (lane, record, buffered) in taken {
            self.deliveries.fail(buffered.failure(lane, record, Code::PurgeQueue));
        }
    }

    /// Whether a partition has had several batches in flight for so long, as in an outage, that the
    /// broker may forget their producer and write them out of order. The caller must then
    /// replace the producers.
    pub(super) fn has_stale_batches(&self) -> bool {
        self.deliveries.pipelines.lock().has_stale_batches(now_ms())
    }
}

/// A guard that keeps a producer from sending to some partitions. Dropping the guard resumes them.
struct PausedPartitions<'a> {
    producer: &'a Producer,
    /// An element has an error if its partition could not be paused.
    list: TopicPartitionList,
}

impl<'a> PausedPartitions<'a> {
    /// Pauses `partitions`. Each is given as its lane and the name of its topic.
    #[expect(unsafe_code, reason = "rdkafka offers this call only for consumers")]
    fn new(producer: &'a Producer, partitions: &[(Lane, Arc<str>)]) -> Self {
        let mut list = TopicPartitionList::with_capacity(partitions.len());
        for (lane, topic) in partitions {
            let (_, partition) = partition::topic_and_partition(*lane);
            list.add_partition(topic, partition.cast_signed());
        }
        // SAFETY: both pointers are valid during the call, and the list does not outlive the
        // producer.
        unsafe { rd_kafka_pause_partitions(producer.client().native_ptr(), list.ptr()) };
        Self { producer, list }
    }
}

impl Drop for PausedPartitions<'_> {
    #[expect(
        unsafe_code,
        reason = "rdkafka cannot resume a producer, and its flush can run callbacks"
    )]
    fn drop(&mut self) {
        let client = self.producer.client().native_ptr();
        // SAFETY: both pointers are valid during the calls.
        unsafe {
            rd_kafka_resume_partitions(client, self.list.ptr());
            // Resuming does not wake the threads that send. A flush does, and returns at once with
            // a timeout of 0.
            rd_kafka_flush(client, 0);
        }
    }
}
