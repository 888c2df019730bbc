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
pub(super) fn start(job: &Job) -> Client {
    // At a constant rate, its latency is then about that of tuned Debezium.
    let linger = if job.is_backlog { "50" } else { "15" };
    Client::start("feed", &[&job.brokers, &job.topic(), linger])
}

/// Asks for `count` events of `bytes` each, in groups of `size`, at `rate` events per second.
pub(super) fn request(producer: &mut Client, count: u64, bytes: u64, size: u64, rate: u64) {
    producer.say(&format!("{count} {bytes} {size} {rate}"));
}

/// `feed BROKERS TOPIC LINGER_MS`: serves the requests on standard input.
pub(crate) fn run(arguments: &[String]) -> Value {
    let [brokers, topic, linger] = arguments else { panic!("feed BROKERS TOPIC LINGER_MS") };
    let producer: ThreadedProducer<DefaultProducerContext> = ClientConfig::new()
        .set("bootstrap.servers", brokers)
        .set("enable.idempotence", "true")
        .set("linger.ms", linger)
        .set("queue.buffering.max.messages", WINDOW.0)
        .set("queue.buffering.max.kbytes", WINDOW.1)
        .create()
        .unwrap();
    for line in io::stdin().lines() {
        let numbers: Vec<u64> = line.unwrap().split(' ').map(|it| it.parse().unwrap()).collect();
        let [count, bytes, size, rate] = numbers[..] else { panic!("COUNT BYTES SIZE RATE") };
        let (begun, text) = (Instant::now(), "0".repeat(usize::try_from(bytes).unwrap() - 48));
        for number in 0..count {
            let due = begun + Duration::from_micros(number / size * size * 1_000_000 / rate);
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let payload = format!("{{\"n\": {number}, {WRITTEN}{}, \"text\": \"{text}\"}}", now());
            let (key, id) = ((number * 7919 % 10_000).to_string(), format!("{number:036}"));
            let headers = OwnedHeaders::new().insert(Header { key: "id", value: Some(&id) });
            let mut record = BaseRecord::to(topic).key(&key).payload(&payload).headers(headers);
            // The queue is full.
            while let Err((_, returned)) = producer.send(record) {
                record = returned;
                thread::sleep(Duration::from_millis(1));
            }
        }
    }
    producer.flush(Duration::from_secs(60)).unwrap();
    Value::Null
}
