//! Decides when a partition may have several batches in flight, and which delivery reports prove a
//! delivery.
//!
//! An idempotent producer can send a batch behind another because the broker rejects a gap in the
//! sequence numbers. But Kafka forgets a producer once the *timestamp of its last record* is older
//! than `producer.id.expiration.ms`, and then accepts any sequence number. If the first batch
//! fails, the second is written anyway, and librdkafka reports both as delivered. The first
//! delivery is only *inferred*, so its reports have no offset. Two rules prevent the damage:
//!
//! 1. A record is *old* if its timestamp is so far back that the broker might soon forget the
//!    producer. While a partition's records are old, its events are buffered here, and released to
//!    the client one batch at a time. [`ProducerExpiry`] derives the age limit. If the expiry is
//!    unknown, very short or unpredictable, every record counts as old.
//! 2. A report without an offset proves nothing, and neither does any later report of its
//!    partition. Those events are sent again. This also covers a broker that forgets a producer for
//!    another reason. If the next real offset suggests that a batch was indeed lost, the expiry
//!    becomes `Unpredictable`, so that rule 1 applies to every record from then on.
//!
//! The module `submission` applies rule 1, and the producers' delivery callback applies rule 2. The
//! *client* is librdkafka. This module does no I/O and reads no clock. All times are in
//! milliseconds since 1970, like the timestamps of records.

mod expiry;

use std::collections::{BTreeSet, VecDeque};

use foldhash::HashMap;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_sink::{DeliveryId, Lane};

pub use self::expiry::ProducerExpiry;

/// The offset that a broker answers with if it does not know the real one.
pub(super) const UNKNOWN_OFFSET: i64 = -1;

/// The properties of an event that decide whether it can be pipelined, and how it is batched.
#[derive(Clone, Copy, Debug)]
pub struct RecordSummary {
    pub id: DeliveryId,
    pub timestamp_ms: i64,
    /// An upper bound on the bytes that the record adds to a batch.
    pub size: usize,
}

/// The most records and bytes that the client is certain to put into a single batch.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimit {
    pub records: usize,
    pub bytes: usize,
}

impl BatchLimit {
    /// Allows exactly one record of any size, because the limit on bytes never applies to a batch's
    /// first record.
    pub const ONE_RECORD: Self = Self { records: 1, bytes: 0 };

    fn allows(self, records: usize, bytes: usize) -> bool {
        records == 1 || (records <= self.records && bytes <= self.bytes)
    }
}

/// What a successful delivery report proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportVerdict {
    Delivered,
    /// The event was delivered to a broker that never reports offsets, and answers with the base
    /// offset -1. The client counts up from that, so a batch's records are reported at -1, 0, 1
    /// and so on. The caller must ignore those offsets.
    DeliveredAtUnknownOffset,
    /// The report has no offset, so it proves nothing. Typically, the client has only inferred the
    /// delivery from that of a later batch.
    NoOffset,
    /// The event may have overtaken an earlier one that is not known to be delivered.
    BehindUndelivered,
}

/// The events of one set of producers that are buffered or in flight. `E` is what the caller needs
/// to send one that was buffered.
#[derive(Debug)]
pub struct PartitionPipelines<E> {
    partitions: HashMap<Lane, PartitionPipeline<E>>,
    /// The partitions that have buffered events.
    lanes_with_buffered_events: BTreeSet<Lane>,
    expiry: ProducerExpiry,
}

/// The events of one partition that are buffered or in flight, and what its delivery reports have
/// shown.
#[derive(Debug)]
struct PartitionPipeline<E> {
    buffered: VecDeque<(RecordSummary, E)>,
    /// The events that the client has accepted, in order. A failed event stays here, so that no
    /// later event counts as delivered.
    in_flight: VecDeque<SentRecord>,
    /// How many records in `in_flight` have `is_old` set.
    old_in_flight: usize,
    /// Whether the events in flight may span several batches. The client does not reveal how it
    /// has batched them.
    may_have_several_batches: bool,
    /// The timestamp of the last record that was delivered.
    last_delivered_timestamp_ms: Option<i64>,
    /// Whether the broker acknowledged the partition's first event with `UNKNOWN_OFFSET`. No other
    /// batch was in flight, so that delivery was not inferred. Later reports with
    /// `UNKNOWN_OFFSET` are then trusted, because sending again would never yield an offset.
    broker_omits_offsets: bool,
    /// The offset that the next report should have, assuming that every reported record was
    /// written and nobody else writes to the partition.
    expected_offset: i64,
    was_last_report_inferred: bool,
}

#[derive(Clone, Copy, Debug)]
struct SentRecord {
    id: DeliveryId,
    timestamp_ms: i64,
    /// Whether the timestamp was too old for pipelining when the record was sent, or when the
    /// expiry last changed.
    is_old: bool,
}

impl<E> PartitionPipelines<E> {
    /// Returns the producer expiry, which is `Unpredictable` if the delivery reports have suggested
    /// a lost batch. New producers get a new `PartitionPipelines`, to which the caller must pass
    /// this value. Otherwise those producers would pipeline again.
    pub fn expiry(&self) -> ProducerExpiry {
        self.expiry
    }

    /// Adopts the `learned` expiry if none is known yet, or if it is shorter than the known one or
    /// `Unpredictable`. Then decides again which records in flight are old.
    pub fn learn_expiry(&mut self, learned: ProducerExpiry, now_ms: i64) {
        let expiry = self.expiry.merge(learned);
        if expiry == self.expiry {
            return;
        }

        self.expiry = expiry;
        for partition in self.partitions.values_mut() {
            for record in &mut partition.in_flight {
                record.is_old = is_old(record.timestamp_ms, expiry, now_ms);
            }
            partition.old_in_flight = partition.in_flight.iter().filter(|it| it.is_old).count();
        }
    }

    /// Whether the partition's next event may go to the client at once. Otherwise the caller must
    /// [buffer](Self::buffer) it.
    pub fn may_send(&self, lane: Lane, now_ms: i64) -> bool {
        // A partition's first event has no batch ahead of it.
        let Some(partition) = self.partitions.get(&lane) else { return true };
        partition.buffered.is_empty() && partition.broker_remembers_producer(self.expiry, now_ms)
    }

    /// Records that the client has accepted an event which was not buffered.
    pub fn on_sent(&mut self, lane: Lane, record: RecordSummary, now_ms: i64) {
        let partition = self.partitions.entry(lane).or_default();
        partition.may_have_several_batches = !partition.in_flight.is_empty();
        partition.push_in_flight(record, self.expiry, now_ms);
    }

    /// Queues an event until [`Self::release`] lets it go to the client.
    pub fn buffer(&mut self, lane: Lane, record: RecordSummary, event: E) {
        self.partitions.entry(lane).or_default().buffered.push_back((record, event));
        self.lanes_with_buffered_events.insert(lane);
    }

    /// Returns the partitions that can [release](Self::release) buffered events now, each with its
    /// first buffered event.
    pub fn releasable(&self, now_ms: i64) -> impl Iterator<Item = (Lane, &E)> {
        self.lanes_with_buffered_events.iter().filter_map(move |lane| {
            let partition = self.partitions.get(lane)?;
            let (_, first_event) = partition.buffered.front()?;
            let is_ready = partition.in_flight.is_empty()
                || partition.broker_remembers_producer(self.expiry, now_ms);
            is_ready.then_some((*lane, first_event))
        })
    }

    /// Passes buffered events to `send`, in order, and stops if `send` returns false. If nothing is
    /// in flight, the events within `limit` are always released, and the caller must ensure
    /// that the client makes a single batch of them. Others are released only while the broker
    /// is sure to remember the producer.
    pub fn release(
        &mut self,
        lane: Lane,
        limit: BatchLimit,
        now_ms: i64,
        mut send: impl FnMut(RecordSummary, &E) -> bool,
    ) {
        let Some(partition) = self.partitions.get_mut(&lane) else { return };
        let was_idle = partition.in_flight.is_empty();
        let mut records = 0;
        let mut bytes = 0;
        while let Some(&(record, ref event)) = partition.buffered.front() {
            records += 1;
            bytes += record.size;
            let fits_single_batch = was_idle && limit.allows(records, bytes);
            let is_safe =
                fits_single_batch || partition.broker_remembers_producer(self.expiry, now_ms);
            if !is_safe {
                return;
            }
            let was_sent = send(record, event);
            if !was_sent {
                return;
            }

            partition.buffered.pop_front();
            partition.may_have_several_batches = !fits_single_batch;
            partition.push_in_flight(record, self.expiry, now_ms);
        }
        self.lanes_with_buffered_events.remove(&lane);
    }

    /// Decides whether a successful delivery report can be trusted. If not, the caller must replace
    /// the producers, which makes the relay send all undelivered events again, in order.
    pub fn on_reported(&mut self, lane: Lane, id: DeliveryId, offset: i64) -> ReportVerdict {
        let partition = self.partitions.entry(lane).or_default();
        if partition.suggests_lost_batch(offset) {
            self.expiry = ProducerExpiry::Unpredictable;
        }
        partition.track_offset(offset);

        // Only the report of the oldest event in flight can prove a delivery.
        let Some(record) = partition.in_flight.front().copied().filter(|it| it.id == id) else {
            return ReportVerdict::BehindUndelivered;
        };

        // A partition's first event is sent alone, so its delivery cannot be inferred. Its report
        // shows whether this broker gives offsets.
        if partition.last_delivered_timestamp_ms.is_none() {
            partition.broker_omits_offsets = offset == UNKNOWN_OFFSET;
        }
        let is_omitted_by_broker = partition.broker_omits_offsets && offset == UNKNOWN_OFFSET;
        // This sabotage disables rule 2.
        if offset < 0 && !is_omitted_by_broker && !sabotage::active(Fault::TrustMissingOffset) {
            return ReportVerdict::NoOffset;
        }

        partition.in_flight.pop_front();
        partition.last_delivered_timestamp_ms = Some(record.timestamp_ms);
        if record.is_old {
            partition.old_in_flight -= 1;
        }
        if partition.in_flight.len() <= 1 {
            partition.may_have_several_batches = false;
        }

        if partition.broker_omits_offsets {
            return ReportVerdict::DeliveredAtUnknownOffset;
        }
        ReportVerdict::Delivered
    }

    /// Whether a partition may have several batches in flight although its last delivered record is
    /// [stale](ProducerExpiry::is_stale). That happens in a long outage. The broker may soon forget
    /// the producer, so the caller must replace the producers.
    pub fn has_stale_batches(&self, now_ms: i64) -> bool {
        // This sabotage disables rule 1, including this safeguard.
        if sabotage::active(Fault::PipelineOldRecords) {
            return false;
        }
        self.partitions.values().any(|partition| {
            let is_stale = partition
                .last_delivered_timestamp_ms
                .is_some_and(|at| self.expiry.is_stale(now_ms.saturating_sub(at)));
            partition.may_have_several_batches && is_stale
        })
    }

    /// Removes all buffered events. No broker has seen them.
    pub fn take_buffered(&mut self) -> Vec<(Lane, RecordSummary, E)> {
        let mut taken = Vec::new();
        for lane in std::mem::take(&mut self.lanes_with_buffered_events) {
            let buffered = &mut self.partitions.entry(lane).or_default().buffered;
            taken.extend(buffered.drain(..).map(|(record, event)| (lane, record, event)));
        }
        taken
    }
}

impl<E> PartitionPipeline<E> {
    /// Whether the broker is sure to know the producer when a further batch arrives. That depends
    /// on the last record that the broker has written. It can be the last delivered record or any
    /// record in flight, so none of these may be old.
    fn broker_remembers_producer(&self, expiry: ProducerExpiry, now_ms: i64) -> bool {
        let Some(acknowledged_ms) = self.last_delivered_timestamp_ms else { return false };
        self.old_in_flight == 0 && !is_old(acknowledged_ms, expiry, now_ms)
    }

    /// Whether `offset` is the first real offset after an inferred delivery, and differs from what
    /// it would be had the inferred records been written. For example, after offset 0 and two
    /// inferred records, an offset of 1 instead of 3 shows that the two were lost.
    ///
    /// An inferred delivery alone is no sign of a loss, because a batch that timed out waiting for
    /// a replica is still written.
    fn suggests_lost_batch(&self, offset: i64) -> bool {
        self.was_last_report_inferred && !is_inferred(offset) && offset != self.expected_offset
    }

    /// Predicts the next report's offset from this one. An inferred delivery is assumed to have had
    /// the expected offset.
    fn track_offset(&mut self, offset: i64) {
        self.was_last_report_inferred = is_inferred(offset);
        let assumed_offset = if is_inferred(offset) { self.expected_offset } else { offset };
        self.expected_offset = assumed_offset.saturating_add(1);
    }

    fn push_in_flight(&mut self, record: RecordSummary, expiry: ProducerExpiry, now_ms: i64) {
        // Cap a future timestamp at the present. With `LogAppendTime`, the broker uses its own
        // clock instead, and would forget the producer sooner than the record's timestamp
        // suggests.
        let timestamp_ms = record.timestamp_ms.min(now_ms);
        let is_old = is_old(timestamp_ms, expiry, now_ms);
        if is_old {
            self.old_in_flight += 1;
        }
        self.in_flight.push_back(SentRecord { id: record.id, timestamp_ms, is_old });
    }
}

/// Whether librdkafka has inferred a delivery from that of a later batch. It then reports its own
/// invalid offset, which is -1001.
fn is_inferred(offset: i64) -> bool {
    offset < UNKNOWN_OFFSET
}

/// Whether a record is too old for another batch to be sent behind it, which is rule 1.
fn is_old(timestamp_ms: i64, expiry: ProducerExpiry, now_ms: i64) -> bool {
    expiry.is_old(now_ms.saturating_sub(timestamp_ms))
        && !sabotage::active(Fault::PipelineOldRecords)
}

impl<E> Default for PartitionPipelines<E> {
    fn default() -> Self {
        Self {
            partitions: HashMap::default(),
            lanes_with_buffered_events: BTreeSet::new(),
            expiry: ProducerExpiry::Unknown,
        }
    }
}

impl<E> Default for PartitionPipeline<E> {
    fn default() -> Self {
        Self {
            buffered: VecDeque::new(),
            in_flight: VecDeque::new(),
            old_in_flight: 0,
            may_have_several_batches: false,
            last_delivered_timestamp_ms: None,
            broker_omits_offsets: false,
            expected_offset: 0,
            was_last_report_inferred: false,
        }
    }
}

#[cfg(test)]
mod tests;
