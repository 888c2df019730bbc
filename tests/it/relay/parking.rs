//! One bad event stops nobody: it waits with the later events of its ordering key, is parked with them in
//! `pgoutbox.parked`, and they are sent in their order once they can be.

mod keys;
mod destinations;
mod routes;
mod commands;
mod page;
mod summary;
mod limits;
mod brokers;
mod settings;
mod restarts;
mod removal;
mod rerouting;
mod marks;
mod converters;
#[cfg(feature = "sabotage")]
mod crashes;

use std::collections::HashSet;
use std::ops::RangeInclusive;

use serde_json::Value;

use crate::support::{
    Database, Reader, Record, Relay, Server, Settings, Topics, first_texts, kafka_brokers,
};

/// A topic with this setting takes nothing: no event is that young.
const REFUSES: [(&str, &str); 1] = [("message.timestamp.before.max.ms", "0")];

/// A topic with this setting takes everything but what [`Scene::write_big`] writes.
const TAKES_SMALL: [(&str, &str); 1] = [("max.message.bytes", "2000")];

/// Orders and refunds, with a topic of one partition each, and all of Kafka's defaults.
struct Scene {
    settings: Settings,
    reader: Reader,
    topics: Topics,
    database: Database,
}

impl Scene {
    async fn new(server: Server, hint: &str) -> Self {
        Self::with_topics(server, hint, &kafka_brokers(), &["order", "refund"]).await
    }

    /// The relay parks events and retries them within seconds.
    async fn with_short_waits(server: Server, hint: &str) -> Self {
        let scene = Self::new(server, hint).await;
        Self { settings: scene.settings.with_short_waits(), ..scene }
    }

    async fn with_topics(server: Server, hint: &str, brokers: &str, words: &[&str]) -> Self {
        let database = Database::create(server, hint).await;
        database.create_outbox().await;
        let topics = Topics::new(brokers, hint);
        for word in words {
            topics.create(word, 1, 1, &[]).await;
        }
        let settings = Settings::new(&database, &topics);
        Relay::init(&settings, &database.admin_url());
        let reader = Reader::new(&topics);
        Self { settings, reader, topics, database }
    }

    /// Commits events of one key in one transaction.
    async fn write(&self, kind: &str, key: &str, numbers: RangeInclusive<u32>) {
        self.write_sized(kind, key, numbers, 0).await;
    }

    /// Commits an event that [`TAKES_SMALL`] is too small for.
    async fn write_big(&self, kind: &str, key: &str, n: u32) {
        self.write_sized(kind, key, n..=n, 3000).await;
    }

    async fn write_sized(&self, kind: &str, key: &str, numbers: RangeInclusive<u32>, size: usize) {
        let (first, last) = numbers.into_inner();
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT '{kind}', '{key}', 'happened', jsonb_build_object('n', n, 'p', repeat('p', {size}))
             FROM generate_series({first}, {last}) n"
        );
        self.database.sql().run(&insert).await;
    }

    /// Waits until the first copies in a topic are these, in this order.
    fn reads(&mut self, word: &str, numbers: impl IntoIterator<Item = u32>) {
        let topic = self.topics.name(word);
        let numbers: Vec<u32> = numbers.into_iter().collect();
        let what = format!("{} events of {topic}", numbers.len());
        let mut seen = 0;
        let mut ids = HashSet::new();
        let records = self.reader.read_until(&what, |all| {
            let new = all[seen..].iter().filter(|record| record.topic == topic);
            ids.extend(new.map(|record| record.header("id").unwrap().to_owned()));
            seen = all.len();
            ids.len() >= numbers.len()
        });
        assert_eq!(in_topic(records, &topic), numbers, "in {topic}");
    }

    /// First copies that are in a topic now.
    fn has(&mut self, word: &str) -> Vec<u32> {
        let topic = self.topics.name(word);
        in_topic(self.reader.read_to_end(), &topic)
    }

    /// Waits until the position has passed everything that is written so far.
    async fn all_is_confirmed(&self) {
        let end = self.database.wal_end().await;
        self.database.wait_confirmed(end).await;
    }
}

/// Numbers of a topic's events, which has one partition, each once.
fn in_topic(records: &[Record], topic: &str) -> Vec<u32> {
    let records: Vec<Record> = records.iter().filter(|it| it.topic == topic).cloned().collect();
    first_texts(&records).into_iter().map(number).collect()
}

/// The number that a payload names.
fn number(payload: &str) -> u32 {
    let payload: Value = serde_json::from_str(payload).unwrap();
    payload["n"].as_u64().unwrap().try_into().unwrap()
}
