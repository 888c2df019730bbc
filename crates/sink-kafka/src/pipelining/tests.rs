//! Tests when a partition may have several batches in flight, and which delivery reports are
//! trusted.
//!
//! The parent module explains *old* records. Pipelined batches are *stale* once the last delivered
//! record is so old that they must be purged.

use super::ReportVerdict::{BehindUndelivered, Delivered, DeliveredAtUnknownOffset, NoOffset};
use super::*;

/// The current time, in milliseconds since 1970.
const NOW: i64 = 1_800_000_000_000;
/// A timestamp from three days ago.
const OLD: i64 = NOW - 3 * 24 * 3_600_000;
const MINUTE_MS: i64 = 60_000;
// Kafka's default expiry is a day, but the sink relies on at most two hours of it. Records become
// old after a quarter of those two hours, and batches stale after half.
const OLD_AFTER_MS: i64 = 30 * MINUTE_MS;
const STALE_AFTER_MS: i64 = 60 * MINUTE_MS;
/// The lane of the partition under test. Its number is arbitrary.
const LANE: Lane = Lane(7);
const RECORD_BYTES: usize = 100;
const THREE_RECORDS: BatchLimit = BatchLimit { records: 3, bytes: usize::MAX };
/// The offset that librdkafka reports if it has only inferred a delivery from that of a later
/// batch.
const INFERRED_OFFSET: i64 = -1001;

/// Drives the pipeline of one partition, whose events get consecutive IDs from 0.
#[derive(Default)]
struct PartitionFixture {
    /// The type parameter is the data needed to send a buffered event, which these tests do
    /// without.
    pipelines: PartitionPipelines<()>,
    next_id: u64,
}

impl PartitionFixture {
    fn new(expiry: ProducerExpiry) -> Self {
        let mut fixture = Self::default();
        fixture.pipelines.learn_expiry(expiry, NOW);
        fixture
    }

    /// Creates a partition with Kafka's default expiry, and delivers event 0 with this timestamp. A
    /// partition's first event is always sent at once, and later ones are buffered until it is
    /// delivered.
    fn after_first_event(timestamp_ms: i64) -> Self {
        let mut fixture = Self::new(ProducerExpiry::KAFKA_DEFAULT);
        assert_eq!(fixture.submit(&[timestamp_ms]), [0]);
        fixture.deliver(&[0]);
        fixture
    }

    /// Submits one event per timestamp, and returns the IDs of those that are sent immediately
    /// instead of being buffered.
    fn submit(&mut self, timestamps: &[i64]) -> Vec<u64> {
        let mut sent = Vec::new();
        for &timestamp_ms in timestamps {
            let record =
                RecordSummary { id: DeliveryId(self.next_id), timestamp_ms, size: RECORD_BYTES };
            self.next_id += 1;
            if self.pipelines.may_send(LANE, NOW) {
                self.pipelines.on_sent(LANE, record, NOW);
                sent.push(record.id.0);
            } else {
                self.pipelines.buffer(LANE, record, ());
            }
        }
        sent
    }

    /// Releases the buffered events that may be sent now, and returns their IDs. `limit` is the
    /// capacity of one batch, and applies only while the partition must send one batch at a
    /// time.
    fn release(&mut self, limit: BatchLimit) -> Vec<u64> {
        let is_releasable = self.pipelines.releasable(NOW).next().is_some();
        let mut sent = Vec::new();
        self.pipelines.release(LANE, limit, NOW, |record, ()| {
            sent.push(record.id.0);
            // The client accepts every record.
            true
        });
        assert_eq!(is_releasable, !sent.is_empty());
        sent
    }

    /// Passes in a successful delivery report for the event `id`, and returns what it proves.
    fn report(&mut self, id: u64, offset: i64) -> ReportVerdict {
        self.pipelines.on_reported(LANE, DeliveryId(id), offset)
    }

    /// Reports these events as delivered, each at an offset that equals its ID.
    fn deliver(&mut self, ids: &[u64]) {
        for id in ids {
            assert_eq!(self.report(*id, id.cast_signed()), Delivered);
        }
    }
}

#[test]
fn old_records_go_one_batch_at_a_time() {
    let mut partition = PartitionFixture::after_first_event(OLD);
    assert!(partition.submit(&[OLD; 7]).is_empty());
    assert_eq!(partition.release(THREE_RECORDS), [1, 2, 3]);
    partition.deliver(&[1, 2]);
    assert!(partition.release(THREE_RECORDS).is_empty());

    partition.deliver(&[3]);
    assert_eq!(partition.release(BatchLimit { records: 9, bytes: 2 * RECORD_BYTES }), [4, 5]);
    partition.deliver(&[4, 5]);
    // A batch always takes one record, even if that exceeds the limit on bytes.
    assert_eq!(partition.release(BatchLimit { records: 9, bytes: 1 }), [6]);
}

#[test]
fn an_old_record_interrupts_pipelining_until_a_recent_one_is_delivered() {
    let mut partition = PartitionFixture::after_first_event(NOW);
    // The old event 2 is still sent, because only recent records precede it. The events behind it
    // are buffered.
    assert_eq!(partition.submit(&[NOW, OLD, NOW, NOW, NOW]), [1, 2]);
    partition.deliver(&[1, 2]);
    assert_eq!(partition.release(BatchLimit::ONE_RECORD), [3]);
    partition.deliver(&[3]);

    // Event 6 is buffered too, because it must not overtake the buffered events 4 and 5.
    assert!(partition.submit(&[NOW]).is_empty(), "it would overtake buffered events");
    // The recent event 3 is delivered, so several batches are allowed again, and the limit no
    // longer applies.
    assert_eq!(partition.release(BatchLimit::ONE_RECORD), [4, 5, 6]);
    assert_eq!(partition.submit(&[NOW]), [7]);
}

#[test]
fn an_event_that_the_client_refuses_stays_buffered() {
    let mut partition = PartitionFixture::after_first_event(OLD);
    partition.submit(&[OLD; 3]);
    // The client accepts event 1, and refuses event 2.
    partition.pipelines.release(LANE, THREE_RECORDS, NOW, |record, ()| record.id.0 != 2);
    let buffered = partition.pipelines.take_buffered();
    assert_eq!(Vec::from_iter(buffered.iter().map(|(_, record, ())| record.id.0)), [2, 3]);
}

#[test]
fn nothing_counts_as_delivered_from_the_first_report_without_an_offset() {
    // Event 0 is delivered with a real offset, which shows that this broker does not omit offsets.
    for offset in [INFERRED_OFFSET, UNKNOWN_OFFSET] {
        let mut partition = PartitionFixture::after_first_event(NOW);
        partition.submit(&[NOW; 2]);
        assert_eq!(partition.report(1, offset), NoOffset);
        // Event 2 is reported with the real offset 1, but event 1 before it is not known to be
        // delivered.
        assert_eq!(partition.report(2, 1), BehindUndelivered);
    }
}

#[test]
fn a_broker_that_omits_offsets_is_trusted_but_an_inferred_delivery_is_not() {
    let mut partition = PartitionFixture::new(ProducerExpiry::KAFKA_DEFAULT);
    partition.submit(&[NOW]);
    // The first event is sent alone, so its delivery cannot be inferred. Its report therefore shows
    // that this broker omits offsets.
    assert_eq!(partition.report(0, UNKNOWN_OFFSET), DeliveredAtUnknownOffset);
    partition.submit(&[NOW; 2]);
    assert_eq!(partition.report(1, UNKNOWN_OFFSET), DeliveredAtUnknownOffset);
    assert_eq!(partition.report(2, INFERRED_OFFSET), NoOffset);
}

#[test]
fn pipelined_batches_become_stale_during_an_outage_but_a_single_batch_does_not() {
    let much_later = NOW + 2 * STALE_AFTER_MS;
    let mut pipelined = PartitionFixture::after_first_event(NOW);
    pipelined.submit(&[NOW; 2]);
    assert!(!pipelined.pipelines.has_stale_batches(NOW + OLD_AFTER_MS));
    assert!(pipelined.pipelines.has_stale_batches(much_later));

    let mut single = PartitionFixture::after_first_event(OLD);
    single.submit(&[OLD; 5]);
    single.release(THREE_RECORDS);
    assert!(!single.pipelines.has_stale_batches(much_later));
}

#[test]
fn a_shorter_expiry_lowers_both_age_limits() {
    let mut partition = PartitionFixture::after_first_event(NOW);
    // Records now become old after 10 minutes, and batches become stale after 20.
    partition.pipelines.learn_expiry(ProducerExpiry::AfterMs(40 * MINUTE_MS), NOW);
    // Event 1 is just within the limit. Event 2 is old, so event 3 is buffered behind it.
    assert_eq!(partition.submit(&[NOW - 10 * MINUTE_MS, NOW - 11 * MINUTE_MS, NOW]), [1, 2]);
    assert!(!partition.pipelines.has_stale_batches(NOW + 20 * MINUTE_MS));
    assert!(partition.pipelines.has_stale_batches(NOW + 21 * MINUTE_MS));
}

/// The strictest known expiry is kept, so a short or unpredictable one is never replaced by a
/// longer one.
#[test]
fn learning_a_long_expiry_enables_pipelining_only_if_the_expiry_was_unknown() {
    for (expiry, released_afterwards) in [
        (ProducerExpiry::Unknown, vec![4, 5]),
        // Pipelining needs an expiry of at least 20 minutes.
        (ProducerExpiry::AfterMs(19 * MINUTE_MS), vec![]),
        (ProducerExpiry::Unpredictable, vec![]),
    ] {
        let mut partition = PartitionFixture::new(expiry);
        assert_eq!(partition.submit(&[NOW; 6]), [0]);
        partition.deliver(&[0]);
        assert_eq!(partition.release(THREE_RECORDS), [1, 2, 3]);
        // A single batch in flight never becomes stale, because no other can overtake it.
        assert!(!partition.pipelines.has_stale_batches(NOW + 2 * STALE_AFTER_MS));

        partition.pipelines.learn_expiry(ProducerExpiry::KAFKA_DEFAULT, NOW);
        assert_eq!(partition.release(THREE_RECORDS), released_afterwards, "{expiry:?}");
    }
}

#[test]
fn an_inferred_delivery_makes_the_expiry_unpredictable_unless_the_offsets_add_up() {
    // If the inferred events 1 and 2 were really written, event 3 has offset 3. Any other offset
    // suggests that they were lost, because the broker forgot the producer early.
    for (next_offset, expiry) in [
        (1, ProducerExpiry::Unpredictable),
        (3, ProducerExpiry::KAFKA_DEFAULT),
        (9, ProducerExpiry::Unpredictable),
    ] {
        let mut partition = PartitionFixture::after_first_event(NOW);
        partition.submit(&[NOW; 3]);
        partition.report(1, INFERRED_OFFSET);
        partition.report(2, INFERRED_OFFSET);
        assert_eq!(partition.report(3, next_offset), BehindUndelivered);
        assert_eq!(partition.pipelines.expiry(), expiry, "offset {next_offset}");
    }
}

#[test]
fn offsets_that_the_client_counts_up_from_an_unknown_one_are_unknown_too() {
    let mut partition = PartitionFixture::new(ProducerExpiry::KAFKA_DEFAULT);
    partition.submit(&[NOW]);
    partition.report(0, UNKNOWN_OFFSET);
    partition.submit(&[NOW; 3]);
    // librdkafka numbers a batch's records from its base offset, even if that is -1.
    for (id, offset) in [(1, UNKNOWN_OFFSET), (2, 0), (3, 1)] {
        assert_eq!(partition.report(id, offset), DeliveredAtUnknownOffset);
    }
}
