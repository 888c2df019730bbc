//! Implements the child process `feed`, which generates events and sends them with librdkafka
//! alone. In `make compare`, it shows how much broker CPU, latency and memory are due to the Kafka
//! client itself.

use std::time::{Duration, Instant};
use std::{io, thread};

use rdkafka::config::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};
use serde_json::Value;

use super::stage::Job;
use crate::child::ChildProcess;
use crate::seen::{WRITE_TIME_FIELD, unix_micros_now};

// The producer's queue is as large as the relay's default window.
const MAX_QUEUED_MESSAGES: &str = "15000";
const MAX_QUEUED_KIB: &str = "16384";

/// The approximate size of a payload without its padding.
const PAYLOAD_OVERHEAD_BYTES: usize = 48;
const KEY_COUNT: u64 = 10_000;
/// A prime that scatters consecutive events over the keys.
const KEY_STRIDE: u64 = 7919;

/// Starts a child with this many `producers` for the topic of one run. It sends nothing until
/// [`request_events`].
pub(super) fn start(job: &Job, producers: usize) -> ChildProcess {
    // A run that delivers a backlog measures throughput, so it lingers longer to form large
    // batches. At a constant rate, 15 ms gives about the same latency as the tuned Debezium
    // with which this producer is compared.
    let linger_ms = if job.is_backlog { "50" } else { "15" };
    ChildProcess::start(
        "feed",
        &[
            &job.brokers,
            &job.topic(),
            linger_ms,
            &job.partitions.to_string(),
            &producers.to_string(),
        ],
    )
}

/// Makes the child send `count` events of `bytes` each, at an average `rate` per second. A burst
/// imitates a transaction.
pub(super) fn request_events(
    producer: &mut ChildProcess,
    count: u64,
    bytes: u64,
    events_per_burst: u64,
    rate: u64,
) {
    producer.send_line(&format!("{count} {bytes} {events_per_burst} {rate}"));
}

/// Runs `feed BROKERS TOPIC LINGER_MS PARTITIONS PRODUCERS`, which serves the requests on standard
/// input until that ends.
pub(crate) fn run(arguments: &[String]) -> Value {
    let [brokers, topic, linger_ms, partitions, producers] = arguments else {
        panic!("feed BROKERS TOPIC LINGER_MS PARTITIONS PRODUCERS")
    };
    let [partitions, producers] = [partitions, producers].map(|it| it.parse::<u16>().unwrap());
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", brokers)
        .set("enable.idempotence", "true")
        .set("linger.ms", linger_ms)
        .set("queue.buffering.max.messages", MAX_QUEUED_MESSAGES)
        .set("queue.buffering.max.kbytes", MAX_QUEUED_KIB);
    let producers: Vec<ThreadedProducer<DefaultProducerContext>> =
        (0..producers).map(|_| config.create().unwrap()).collect();

    for line in io::stdin().lines() {
        let numbers: Vec<u64> = line.unwrap().split(' ').map(|it| it.parse().unwrap()).collect();
        let [count, bytes, events_per_burst, rate] = numbers[..] else {
            panic!("expected COUNT BYTES EVENTS_PER_BURST RATE")
        };
        let started_at = Instant::now();
        let text = "0".repeat(usize::try_from(bytes).unwrap() - PAYLOAD_OVERHEAD_BYTES);
        for number in 0..count {
            // All events of a burst are due at the same time as its first event.
            let first_of_burst = number / events_per_burst * events_per_burst;
            let due = started_at + Duration::from_micros(first_of_burst * 1_000_000 / rate);
            thread::sleep(due.saturating_duration_since(Instant::now()));

            // The consumer computes the latency from the time that follows `WRITE_TIME_FIELD`.
            let payload = format!(
                "{{\"n\": {number}, {WRITE_TIME_FIELD}{}, \"text\": \"{text}\"}}",
                unix_micros_now()
            );
            let key = (number * KEY_STRIDE % KEY_COUNT).to_string();
            // The ID is as long as a UUID.
            let id = format!("{number:036}");
            let headers = OwnedHeaders::new().insert(Header { key: "id", value: Some(&id) });
            let partition = rand::random_range(0..partitions);
            let producer = &producers[usize::from(partition) % producers.len()];
            let mut record = BaseRecord::to(topic)
                .partition(partition.into())
                .key(&key)
                .payload(&payload)
                .headers(headers);
            // Retry while the producer's queue is full.
            while let Err((_, returned)) = producer.send(record) {
                record = returned;
                thread::sleep(Duration::from_millis(1));
            }
        }
    }

    for producer in &producers {
        producer.flush(Duration::from_secs(60)).unwrap();
    }
    // Every child process prints a JSON result, but this one has nothing to report.
    Value::Null
}
