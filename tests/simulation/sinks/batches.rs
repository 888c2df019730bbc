//! Models Kafka's record batches, for simulations with `Setting::KafkaBatches`: librdkafka's
//! retries, and a broker that can forget an idempotent producer. The broker forgets it either by
//! *expiry*, when its last record is too old, or by *eviction*, which the sink cannot foresee.
//!
//! The production [`PartitionPipelines`] decides when an event is sent, and whether its delivery
//! report counts. A batch has these states:
//!
//! ```text
//! Queued ──▶ Sent ──▶ Answered ── success ──▶ reported and removed
//!    ▲                    │
//!    └── retriable error ─┘
//! ```
//!
//! A parameter `nth` is an index into the batches to which an action can apply, and wraps around.
//! The action then applies to the oldest such batch of the same partition.
//!
//! The client's `reset` replaces the producer, which loses everything in flight. The observation
//! `Abandoned` says that the outcome of an attempt was lost, so that the checks allow a duplicate.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use pgoutbox_sink::{DeliveryId, Lane, Outcome, Pace};
use pgoutbox_sink_kafka::pipelining::{
    BatchLimit, PartitionPipelines, ProducerExpiry, RecordSummary, ReportVerdict,
};

use super::{Client, Observation};
use crate::actions::{BatchError, Broker};
use crate::coverage::Reached;
use crate::fixtures::nth_wrapping;

const MINUTE_MS: i64 = 60_000;
/// The broker's `producer.id.expiration.ms`, unless the simulation's settings override it.
const DEFAULT_EXPIRY_MINUTES: u32 = 120;
const BATCH_LIMIT: BatchLimit = BatchLimit { records: 2, bytes: usize::MAX };
/// librdkafka's value for an unknown offset. When a batch succeeds, librdkafka infers that the
/// partition's earlier, failed batches were written too, and reports them as delivered with this
/// offset.
const INFERRED_OFFSET: i64 = -1001;

/// One producer, and what the broker knows about it.
#[derive(Debug, Default)]
pub(super) struct Producer {
    /// The simulated time. It starts at 0 for each producer, because expiry depends only on the
    /// age of records.
    now_ms: i64,
    /// Decides which events are sent and which are buffered. It can store content with each
    /// buffered event, but the model needs none.
    pipelines: PartitionPipelines<()>,
    /// The batches that have no delivery report yet, oldest first.
    batches: Vec<RecordBatch>,
    /// The sequence number that the producer gives to each partition's next record.
    next_sequences: BTreeMap<Lane, i64>,
    /// What each partition remembers about the producer. A partition that does not know it has no
    /// entry.
    broker_states: BTreeMap<Lane, ProducerState>,
    /// The offset of each partition's next record.
    end_offsets: BTreeMap<Lane, i64>,
    was_evicted: bool,
    /// Whether an earlier producer of this sink was evicted. The checks tolerate reordered events
    /// only from the first evicted producer. After that, the sink knows that the broker can
    /// forget it, and must no longer rely on the broker to keep batches in order.
    was_predecessor_evicted: bool,
}

#[derive(Clone, Debug)]
struct RecordBatch {
    lane: Lane,
    ids: Vec<DeliveryId>,
    /// The sequence numbers of its records.
    sequences: Range<i64>,
    /// The offset of its first record, once the broker has appended it.
    base_offset: Option<i64>,
    max_timestamp_ms: i64,
    state: BatchState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BatchState {
    /// The batch waits for its retry, or behind another batch that does.
    Queued,
    /// The batch is in flight to the broker.
    Sent,
    /// The client has yet to read the response. Any error is retriable.
    Answered { is_success: bool },
}

/// What one partition remembers about the producer.
#[derive(Debug)]
struct ProducerState {
    written_sequences: Range<i64>,
    last_timestamp_ms: i64,
}

/// What the broker decides from a batch's first sequence number.
enum SequenceVerdict {
    Append,
    Duplicate,
    OutOfOrder,
}

impl Client {
    /// Makes the broker answer a partition's next batch with a retriable error.
    pub fn fail_batch(&mut self, nth: usize, error: BatchError) {
        let Some(index) = self.select_batch(nth, |state| state == BatchState::Sent) else { return };
        if error == BatchError::TimedOutAfterAppend {
            self.handle_batch(index);
        }
        // The batch is gone if the broker has just rejected it, because that replaces the producer.
        if let Some(batch) = self.producer.batches.get_mut(index) {
            batch.state = BatchState::Answered { is_success: false };
        }
    }

    /// Makes every partition forget the producer, however recent its records are.
    pub fn evict_producer(&mut self) {
        self.producer.broker_states.clear();
        self.producer.was_evicted = true;
    }

    pub(super) fn models_kafka_batches(&self) -> bool {
        self.conditions.has_kafka_batches && self.broker == Broker::Kafka
    }

    fn producer_expiry_ms(&self) -> i64 {
        let minutes = self.conditions.producer_expiry_minutes.unwrap_or(DEFAULT_EXPIRY_MINUTES);
        i64::from(minutes) * MINUTE_MS
    }

    /// Sends the event in a batch of its own, as librdkafka may with `linger.ms=0`. If its
    /// partition may not have another batch in flight, the event is buffered until
    /// [`Producer::release_buffered`].
    pub(super) fn submit(&mut self, id: DeliveryId, lane: Lane) {
        let now_ms = self.producer.now_ms;
        let expiry = ProducerExpiry::AfterMs(self.producer_expiry_ms());
        self.producer.pipelines.learn_expiry(expiry, now_ms);

        let age_ms = i64::from(self.conditions.record_age_minutes) * MINUTE_MS;
        let record = RecordSummary { id, timestamp_ms: now_ms - age_ms, size: 1 };
        if self.producer.pipelines.may_send(lane, now_ms) {
            self.producer.pipelines.on_sent(lane, record, now_ms);
            self.producer.send_batch(lane, &[record]);
        } else {
            self.producer.pipelines.buffer(lane, record, ());
        }
    }

    /// Lets a partition's next batch reach the broker.
    pub(super) fn write_batch(&mut self, nth: usize) {
        if let Some(index) = self.select_batch(nth, |state| state == BatchState::Sent) {
            self.handle_batch(index);
        }
    }

    /// Reads a partition's next response, and reports the batch or queues it for a retry.
    pub(super) fn read_response(&mut self, nth: usize) {
        let is_answered = |state: BatchState| matches!(state, BatchState::Answered { .. });
        let Some(index) = self.select_batch(nth, is_answered) else { return };
        let lane = self.producer.batches[index].lane;
        if matches!(self.producer.batches[index].state, BatchState::Answered { is_success: true }) {
            self.report_success(index);
        } else {
            self.producer.batches[index].state = BatchState::Queued;
        }
        self.producer.retry_if_drained(lane);
        self.producer.release_buffered();
    }

    /// Advances the producer's clock. Like the sink's driver, it replaces the producer if batches
    /// have been in flight for so long that the broker might forget it.
    pub(super) fn age_batches(&mut self, duration: Duration) {
        self.producer.now_ms += duration.as_millis() as i64;
        if self.producer.pipelines.has_stale_batches(self.producer.now_ms) {
            self.observations.push(Observation::Reached(Reached::StaleBatches));
            self.reset(Pace::Normal);
        }
    }

    /// Selects a partition that has a batch in a wanted state, and returns the index of its first
    /// such batch.
    fn select_batch(&self, nth: usize, is_wanted: impl Fn(BatchState) -> bool) -> Option<usize> {
        if self.is_down() {
            return None;
        }
        let batches = &self.producer.batches;
        let candidates = batches.iter().filter(|batch| {
            let first_message = &self.in_flight[self.in_flight_index(batch.ids[0])];
            // A message is delayed while its topic hangs or is slow.
            is_wanted(batch.state) && !self.is_delayed(first_message)
        });
        let lane = nth_wrapping(candidates, nth)?.lane;
        batches.iter().position(|batch| batch.lane == lane && is_wanted(batch.state))
    }

    /// Handles the batch at `index` as the broker would: appends it, recognizes it as a duplicate,
    /// or rejects it.
    fn handle_batch(&mut self, index: usize) {
        let batch = self.producer.batches[index].clone();
        let first_message_index = self.in_flight_index(batch.ids[0]);
        if let Some(topic) = self.in_flight[first_message_index].message.topic
            && self.conditions.rejects_writes_to(topic)
        {
            self.fail_write_to_topic(first_message_index, topic);
            return;
        }
        // The broker looks for expired producers before every request, which is the worst case.
        if self.producer.has_expired(batch.lane, self.producer_expiry_ms()) {
            self.producer.broker_states.remove(&batch.lane);
            self.observations.push(Observation::Reached(Reached::ProducerExpired));
        }

        let is_success = match self.producer.check_sequence(&batch) {
            SequenceVerdict::Append if self.has_poison(&batch) => {
                self.reject_batch(&batch);
                return;
            }
            SequenceVerdict::Append => {
                self.append_batch(&batch);
                self.producer.assign_offsets(index);
                true
            }
            SequenceVerdict::Duplicate => true,
            SequenceVerdict::OutOfOrder => {
                self.observations.push(Observation::Reached(Reached::OutOfOrderSequence));
                false
            }
        };
        self.producer.batches[index].state = BatchState::Answered { is_success };
    }

    fn has_poison(&self, batch: &RecordBatch) -> bool {
        batch
            .ids
            .iter()
            .any(|id| self.is_poison(&self.in_flight[self.in_flight_index(*id)].message))
    }

    /// Rejects a batch that contains a poison event, and replaces the producer. If the batch has
    /// several events, the relay must send them again one by one to find the poison event.
    fn reject_batch(&mut self, batch: &RecordBatch) {
        let &[id] = batch.ids.as_slice() else {
            self.reset(Pace::OneByOne);
            return;
        };
        let position = self.in_flight_index(id);
        let rejected = self.in_flight.remove(position);
        if rejected.is_written {
            // The broker stored the event in an earlier attempt, but the relay will learn only of
            // this rejection.
            self.observations.push(Observation::Abandoned(rejected.message.event));
        }
        self.reject_as_poison(id, rejected.message);
        self.reset(Pace::Normal);
    }

    /// Stores the batch's records, and updates what their partition remembers about the producer.
    fn append_batch(&mut self, batch: &RecordBatch) {
        for id in &batch.ids {
            let position = self.in_flight_index(*id);
            let in_flight = &mut self.in_flight[position];
            // This flag makes the checks tolerate the message arriving out of order. See
            // `was_predecessor_evicted`.
            in_flight.message.follows_eviction =
                self.producer.was_evicted && !self.producer.was_predecessor_evicted;
            if in_flight.is_written {
                // The first attempt's outcome was lost, and a broker that has forgotten the
                // producer cannot recognize the retry.
                self.observations.push(Observation::Abandoned(in_flight.message.event));
            }
            self.store_at_broker(position);
        }

        let known = self.producer.broker_states.get(&batch.lane);
        let start = known.map_or(batch.sequences.start, |state| state.written_sequences.start);
        let state = ProducerState {
            written_sequences: start..batch.sequences.end,
            last_timestamp_ms: batch.max_timestamp_ms,
        };
        self.producer.broker_states.insert(batch.lane, state);
    }

    /// Reports the batch as delivered. Like librdkafka, it first reports the earlier batches of its
    /// partition as implicitly acknowledged. If the sink does not accept one of these reports
    /// as proof of delivery, it replaces the producer.
    fn report_success(&mut self, index: usize) {
        let RecordBatch { lane, ids, base_offset, .. } = self.producer.batches.remove(index);
        let base_offset = base_offset.expect("a successful batch was appended");
        let mut reports = Vec::new();
        for earlier in self.producer.batches.extract_if(..index, |batch| batch.lane == lane) {
            self.observations.push(Observation::Reached(Reached::ImplicitAck));
            reports.extend(earlier.ids.into_iter().map(|id| (id, INFERRED_OFFSET)));
        }
        reports.extend(ids.into_iter().zip(base_offset..));

        let mut has_failed = false;
        for (id, offset) in reports {
            if self.producer.pipelines.on_reported(lane, id, offset) == ReportVerdict::Delivered {
                let position = self.in_flight_index(id);
                self.complete(position, Outcome::Acknowledged);
            } else {
                has_failed = true;
            }
        }
        if has_failed {
            self.reset(Pace::Normal);
        }
    }

    /// Returns the index of an event among the messages in flight.
    fn in_flight_index(&self, id: DeliveryId) -> usize {
        self.in_flight.iter().position(|it| it.id == id).expect("a batched event is in flight")
    }
}

impl Producer {
    /// Returns the producer that replaces this one. It inherits what the sink has learned about the
    /// broker's expiry.
    pub(super) fn successor(&self) -> Self {
        let was_predecessor_evicted = self.was_evicted || self.was_predecessor_evicted;
        let mut successor = Self { was_predecessor_evicted, ..Self::default() };
        successor.pipelines.learn_expiry(self.pipelines.expiry(), successor.now_ms);
        successor
    }

    /// Sends the buffered records of every partition that may now have more batches in flight.
    pub(super) fn release_buffered(&mut self) {
        let lanes: Vec<Lane> =
            self.pipelines.releasable(self.now_ms).map(|(lane, _)| lane).collect();
        for lane in lanes {
            let mut released = Vec::new();
            self.pipelines.release(lane, BATCH_LIMIT, self.now_ms, |record, _| {
                released.push(record);
                // The model's queue is never full, so it accepts every record.
                true
            });
            for records in released.chunks(BATCH_LIMIT.records) {
                self.send_batch(lane, records);
            }
        }
    }

    fn send_batch(&mut self, lane: Lane, records: &[RecordSummary]) {
        let first_sequence = self.next_sequences.get(&lane).copied().unwrap_or(0);
        let sequences = first_sequence..first_sequence + records.len() as i64;
        self.next_sequences.insert(lane, sequences.end);

        let follows_retry = self
            .batches
            .iter()
            .any(|batch| batch.lane == lane && batch.state == BatchState::Queued);
        self.batches.push(RecordBatch {
            lane,
            ids: records.iter().map(|record| record.id).collect(),
            sequences,
            base_offset: None,
            max_timestamp_ms: records.iter().map(|record| record.timestamp_ms).max().unwrap(),
            state: if follows_retry { BatchState::Queued } else { BatchState::Sent },
        });
    }

    fn assign_offsets(&mut self, batch_index: usize) {
        let batch = &mut self.batches[batch_index];
        let end_offset = self.end_offsets.entry(batch.lane).or_default();
        batch.base_offset = Some(*end_offset);
        *end_offset += batch.ids.len() as i64;
    }

    /// Sends the partition's queued batches, unless a response is outstanding. librdkafka retries
    /// only once it has read all of the partition's responses.
    fn retry_if_drained(&mut self, lane: Lane) {
        let awaits_response = self
            .batches
            .iter()
            .any(|batch| batch.lane == lane && batch.state != BatchState::Queued);
        if awaits_response {
            return;
        }
        for batch in self.batches.iter_mut().filter(|batch| batch.lane == lane) {
            batch.state = BatchState::Sent;
        }
    }

    fn has_expired(&self, lane: Lane, expiry_ms: i64) -> bool {
        let state = self.broker_states.get(&lane);
        state.is_some_and(|state| self.now_ms - state.last_timestamp_ms >= expiry_ms)
    }

    /// Applies the broker's idempotence check. A partition accepts any sequence number from a
    /// producer that it does not know.
    fn check_sequence(&self, batch: &RecordBatch) -> SequenceVerdict {
        let Some(state) = self.broker_states.get(&batch.lane) else {
            return SequenceVerdict::Append;
        };
        if batch.sequences.start == state.written_sequences.end {
            SequenceVerdict::Append
        } else if state.written_sequences.contains(&batch.sequences.start) {
            SequenceVerdict::Duplicate
        } else {
            SequenceVerdict::OutOfOrder
        }
    }
}
