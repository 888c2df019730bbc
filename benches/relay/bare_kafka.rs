//! A program that has its events in memory and sends them to Kafka at a steady rate.

use std::thread;
use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};
use serde_json::Value;

use crate::child::published;
use crate::seen::{WRITTEN, now};
use crate::steady::WARM_UP;
use crate::usage::Usage;

/// `produce BROKERS TOPIC RATE SECONDS`: with the relay's promises, and 5 ms in which records gather. What
/// comes in the [`WARM_UP`] before is not counted.
pub(crate) fn run(arguments: &[String]) -> Value {
    let [brokers, topic, rate, seconds] = arguments else {
        panic!("produce BROKERS TOPIC RATE SECONDS")
    };
    let producer: ThreadedProducer<DefaultProducerContext> = ClientConfig::new()
        .set("bootstrap.servers", brokers)
        .set("enable.idempotence", "true")
        .set("linger.ms", "5")
        .create()
        .unwrap();
    let (rate, seconds): (u64, u64) = (rate.parse().unwrap(), seconds.parse().unwrap());
    let warm = rate * WARM_UP;
    let count = rate * seconds;
    let begun = Instant::now();
    let mut before = None;
    for number in 0..warm + count {
        let due = begun + Duration::from_micros(number * 1_000_000 / rate);
        thread::sleep(due.saturating_duration_since(Instant::now()));
        if number == warm {
            before = Some(Usage::of(std::process::id()));
        }
        let payload =
            format!("{{\"n\": {number}, {WRITTEN}{}, \"text\": \"{number:0>352}\"}}", now());
        let key = (number % 10_000).to_string();
        producer
            .send(BaseRecord::to(topic).key(&key).payload(&payload))
            .map_err(|(error, _)| error)
            .unwrap();
    }
    producer.flush(Duration::from_secs(60)).unwrap();
    published(count, begun.elapsed().as_secs_f64(), &before.unwrap())
}
