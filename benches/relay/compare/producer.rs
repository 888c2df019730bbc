//! librdkafka and nothing else: the limit that the client sets for broker CPU, latency and memory.

use std::time::{Duration, Instant};
use std::{io, thread};

use rdkafka::config::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};
use serde_json::Value;

use super::stage::Job;
use crate::child::Client;
use crate::seen::{WRITTEN, now};

/// The relay's default window, in events and in KiB.
const WINDOW: (&str, &str) = ("15000", "16384");

/// Starts a producer that waits for [`request`]s.
pub(super) fn start(job: &Job, producers: usize) -> Client {
    // At a constant rate, its latency is then about that of tuned Debezium.
    let linger = if job.is_backlog { "50" } else { "15" };
    Client::start(
        "feed",
        &[&job.brokers, &job.topic(), linger, &job.partitions.to_string(), &producers.to_string()],
    )
}

/// Asks for `count` events of `bytes` each, in groups of `size`, at `rate` events per second.
pub(super) fn request(producer: &mut Client, count: u64, bytes: u64, size: u64, rate: u64) {
    producer.say(&format!("{count} {bytes} {size} {rate}"));
}

/// `feed BROKERS TOPIC LINGER_MS PARTITIONS PRODUCERS`: serves the requests on standard input.
pub(crate) fn run(arguments: &[String]) -> Value {
    let [brokers, topic, linger, partitions, producers] = arguments else {
        panic!("feed BROKERS TOPIC LINGER_MS PARTITIONS PRODUCERS")
    };
    let [partitions, producers] = [partitions, producers].map(|it| it.parse::<u16>().unwrap());
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", brokers)
        .set("enable.idempotence", "true")
        .set("linger.ms", linger)
        .set("queue.buffering.max.messages", WINDOW.0)
        .set("queue.buffering.max.kbytes", WINDOW.1);
    let producers: Vec<ThreadedProducer<DefaultProducerContext>> =
        (0..producers).map(|_| config.create().unwrap()).collect();
    for line in io::stdin().lines() {
        let numbers: Vec<u64> = line.unwrap().split(' ').map(|it| it.parse().unwrap()).collect();
        let [count, bytes, size, rate] = numbers[..] else { panic!("COUNT BYTES SIZE RATE") };
        let begun = Instant::now();
        let text = "0".repeat(usize::try_from(bytes).unwrap() - 48);
        for number in 0..count {
            let due = begun + Duration::from_micros(number / size * size * 1_000_000 / rate);
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let payload = format!("{{\"n\": {number}, {WRITTEN}{}, \"text\": \"{text}\"}}", now());
            let key = (number * 7919 % 10_000).to_string();
            let id = format!("{number:036}");
            let headers = OwnedHeaders::new().insert(Header { key: "id", value: Some(&id) });
            let partition = rand::random_range(0..partitions);
            let producer = &producers[usize::from(partition) % producers.len()];
            let mut record = BaseRecord::to(topic)
                .partition(partition.into())
                .key(&key)
                .payload(&payload)
                .headers(headers);
            // The queue is full.
            while let Err((_, returned)) = producer.send(record) {
                record = returned;
                thread::sleep(Duration::from_millis(1));
            }
        }
    }
    producers.iter().for_each(|it| it.flush(Duration::from_secs(60)).unwrap());
    Value::Null
}
