//! Reads a job's topic as a consumer sees it. End offsets cannot show that, because they include
//! duplicates, aborted records and the markers of Kafka transactions.
//!
//! Every method blocks its thread until it has the records that it waits for.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{Message, Offset, TopicPartitionList};
use serde_json::Value;

use super::stage::Job;
use crate::seen::unix_micros_now;

/// An expected record that takes longer than this counts as lost.
const RECORD_TIMEOUT: Duration = Duration::from_secs(120);
/// The reader has all records once none has arrived for this long.
const SILENCE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(super) enum Isolation {
    ReadCommitted,
    ReadUncommitted,
}

/// A consumer that starts at the beginning of the topic.
pub(super) struct TopicReader(BaseConsumer);

impl TopicReader {
    pub(super) fn new(job: &Job, isolation: Isolation) -> Self {
        let isolation = match isolation {
            Isolation::ReadCommitted => "read_committed",
            Isolation::ReadUncommitted => "read_uncommitted",
        };
        let consumer: BaseConsumer = ClientConfig::new()
            .set("bootstrap.servers", job.topics.brokers())
            .set("group.id", "compare")
            .set("enable.auto.commit", "false")
            .set("isolation.level", isolation)
            // By default, a full queue stops the fetches for a second, which would distort a rate.
            .set("fetch.queue.backoff.ms", "10")
            .create()
            .unwrap();
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_range(&job.topic(), 0, job.partitions - 1);
        partitions.set_all_offsets(Offset::Beginning).unwrap();
        consumer.assign(&partitions).unwrap();
        Self(consumer)
    }

    /// Reads `count` records, and returns when the last one arrived.
    pub(super) fn skip(&self, count: u64) -> Instant {
        for _ in 0..count {
            self.expect_payload();
        }
        Instant::now()
    }

    /// Reads `count` records, and returns the milliseconds from each one's insert to its arrival.
    pub(super) fn read_latencies(&self, count: u64) -> Vec<f64> {
        let read_latency = |_| {
            let payload = self.expect_payload();
            let arrived_at = unix_micros_now();
            let payload: Value = serde_json::from_slice(&payload).unwrap();
            arrived_at.saturating_sub(payload["at"].as_u64().unwrap()) as f64 / 1000.0
        };
        (0..count).map(read_latency).collect()
    }

    fn expect_payload(&self) -> Vec<u8> {
        self.next_payload(RECORD_TIMEOUT).expect("an event did not arrive")
    }

    fn next_payload(&self, timeout: Duration) -> Option<Vec<u8>> {
        let deadline = Instant::now() + timeout;
        // A poll also returns early and without a record after it has served one of the client's
        // own events.
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            if let Some(record) = self.0.poll(remaining) {
                return Some(record.unwrap().payload().unwrap().to_vec());
            }
        }
        None
    }
}

/// A reader that tells new events from duplicates by their payloads.
pub(super) struct DistinctReader {
    reader: TopicReader,
    seen: HashSet<Vec<u8>>,
    duplicates: u64,
}

impl DistinctReader {
    pub(super) fn new(job: &Job, isolation: Isolation) -> Self {
        Self { reader: TopicReader::new(job, isolation), seen: HashSet::new(), duplicates: 0 }
    }

    /// Reads up to the next new event, and returns when it arrived.
    pub(super) fn read_new_event(&mut self) -> Instant {
        self.read_until_total(self.seen.len() as u64 + 1);
        Instant::now()
    }

    /// Reads until it has seen this many distinct `events`. Panics if one is lost.
    pub(super) fn read_until_total(&mut self, events: u64) {
        while (self.seen.len() as u64) < events {
            let Some(payload) = self.reader.next_payload(RECORD_TIMEOUT) else {
                panic!("only {} of {events} events arrived", self.seen.len());
            };
            self.count(payload);
        }
    }

    pub(super) fn read_until_silent(&mut self) {
        while let Some(payload) = self.reader.next_payload(SILENCE) {
            self.count(payload);
        }
    }

    fn count(&mut self, payload: Vec<u8>) {
        if !self.seen.insert(payload) {
            self.duplicates += 1;
        }
    }
}

/// Reads the job's topic until it has seen this many distinct `events`, and returns the number of
/// surplus records. Panics if an event is lost.
pub(super) fn count_duplicates(job: &Job, isolation: Isolation, events: u64) -> u64 {
    tokio::task::block_in_place(|| {
        let mut reader = DistinctReader::new(job, isolation);
        reader.read_until_total(events);
        // Other partitions may still have duplicates.
        reader.read_until_silent();
        reader.duplicates
    })
}
