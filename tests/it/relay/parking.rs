//! The submodules test parking: an undeliverable event and the later events of its ordering key are
//! stored in `pgoutbox.parked` while other keys continue, and are delivered in order once that is
//! possible.
//!
//! This module has their shared fixture. Each event is identified by the number `n` in its payload,
//! and goes to the topic whose name consists of the test's unique prefix and a *suffix*, which is
//! the aggregate type.
//!
//! The fixture has the topics `order` and `refund`, and its `write_*` methods take an aggregate
//! type, a key and event numbers. `REJECT_LARGE_EVENTS` makes a topic reject only the events of
//! `write_large_event`. Configuring a topic with an empty list restores its defaults, so that it
//! accepts every event.
//!
//! `parked_numbers(state)` lists the stored events in a state, such as `parked` or `dead`, and
//! `wait_parked` waits until exactly the given events are parked. In the status, an *obstacle* is a
//! group of events that wait for the same cause.

mod keys;
mod destinations;
mod routes;
mod commands;
mod web_ui;
mod console;
mod console_lists;
mod summary;
mod limits;
mod brokers;
mod restarts;
mod removal;
mod rerouting;
mod status_column;
mod converters;
mod crashes;

use std::collections::HashSet;
use std::ops::RangeInclusive;

use serde_json::Value;

use crate::support::{
    Database, Reader, Record, Relay, Server, Settings, Topics, deduplicated_texts, kafka_brokers,
};

/// A topic with this setting rejects every event, because each timestamp is in the past.
const REJECT_ALL_EVENTS: [(&str, &str); 1] = [("message.timestamp.before.max.ms", "0")];

/// A topic with this setting rejects the events of [`Fixture::write_large_event`], and accepts
/// smaller ones.
const REJECT_LARGE_EVENTS: [(&str, &str); 1] = [("max.message.bytes", "2000")];

/// An initialized outbox and its topics, by default `order` and `refund`, which start with Kafka's
/// default settings.
struct Fixture {
    settings: Settings,
    reader: Reader,
    topics: Topics,
    database: Database,
}

impl Fixture {
    async fn new(server: Server, name_hint: &str) -> Self {
        Self::with_topics(server, name_hint, &kafka_brokers(), &["order", "refund"]).await
    }

    /// Creates a fixture whose relay parks events and retries them within seconds.
    async fn with_short_waits(server: Server, name_hint: &str) -> Self {
        let fixture = Self::new(server, name_hint).await;
        Self { settings: fixture.settings.with_short_waits(), ..fixture }
    }

    /// Creates a fixture with the given topics on `brokers`. `name_hint` becomes part of the names
    /// of the database and the topics.
    async fn with_topics(
        server: Server,
        name_hint: &str,
        brokers: &str,
        topic_suffixes: &[&str],
    ) -> Self {
        let database = Database::create(server, name_hint).await;
        database.create_outbox().await;
        let topics = Topics::new(brokers, name_hint);
        for topic_suffix in topic_suffixes {
            let partitions = 1;
            let replication_factor = 1;
            topics.create(topic_suffix, partitions, replication_factor, &[]).await;
        }
        let settings = Settings::new(&database, &topics);
        Relay::init(&settings, &database.admin_url());
        let reader = Reader::new(&topics);
        Self { settings, reader, topics, database }
    }

    /// Commits events of one key in one transaction.
    async fn write_events(&self, aggregate_type: &str, key: &str, numbers: RangeInclusive<u32>) {
        let padding_bytes = 0;
        self.write_padded_events(aggregate_type, key, numbers, padding_bytes).await;
    }

    /// Commits event number `n`, with a payload that exceeds the limit of [`REJECT_LARGE_EVENTS`].
    async fn write_large_event(&self, aggregate_type: &str, key: &str, n: u32) {
        let padding_bytes = 3000;
        self.write_padded_events(aggregate_type, key, n..=n, padding_bytes).await;
    }

    async fn write_padded_events(
        &self,
        aggregate_type: &str,
        key: &str,
        numbers: RangeInclusive<u32>,
        padding_bytes: usize,
    ) {
        let (first, last) = numbers.into_inner();
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT '{aggregate_type}', '{key}', 'happened', jsonb_build_object('n', n, 'p', repeat('p', {padding_bytes}))
             FROM generate_series({first}, {last}) n"
        );
        self.database.sql().run(&insert).await;
    }

    /// Waits for the events with these numbers, and asserts that the topic has exactly those in
    /// order, ignoring duplicates.
    fn assert_delivered(&mut self, topic_suffix: &str, numbers: impl IntoIterator<Item = u32>) {
        let topic = self.topics.name(topic_suffix);
        let numbers: Vec<u32> = numbers.into_iter().collect();
        let description = format!("{} events of {topic}", numbers.len());

        // The closure gets all records so far each time. It examines only the new ones, and counts
        // the topic's distinct event IDs.
        let mut seen = 0;
        let mut ids = HashSet::new();
        let records = self.reader.read_until(&description, |all| {
            let new = all[seen..].iter().filter(|record| record.topic == topic);
            ids.extend(new.map(|record| record.header("id").unwrap().to_owned()));
            seen = all.len();
            ids.len() >= numbers.len()
        });
        assert_eq!(numbers_in_topic(records, &topic), numbers, "in {topic}");
    }

    /// Returns the numbers of the events that are in the topic now, without duplicates.
    fn delivered_numbers(&mut self, topic_suffix: &str) -> Vec<u32> {
        let topic = self.topics.name(topic_suffix);
        numbers_in_topic(self.reader.read_to_end(), &topic)
    }

    /// Waits until the relay has confirmed everything written so far.
    async fn wait_all_confirmed(&self) {
        let end = self.database.wal_end().await;
        self.database.wait_confirmed(end).await;
    }
}

/// Returns the numbers of the events in `topic` in order, without duplicates. The topic must have
/// one partition.
fn numbers_in_topic(records: &[Record], topic: &str) -> Vec<u32> {
    let records: Vec<Record> = records.iter().filter(|it| it.topic == topic).cloned().collect();
    deduplicated_texts(&records).into_iter().map(event_number).collect()
}

/// Returns the member `n` of a JSON payload.
fn event_number(payload: &str) -> u32 {
    let payload: Value = serde_json::from_str(payload).unwrap();
    payload["n"].as_u64().unwrap().try_into().unwrap()
}
