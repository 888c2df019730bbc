//! The submodules test known failure modes of outbox relays against RabbitMQ. This module has their
//! shared fixture and assertions.
//!
//! The fixture has an initialized outbox, and a queue `order` that is bound to `EXCHANGE` with the
//! routing key `order`.

mod crash_duplicates;
mod full_queue;
mod hanging_broker;
mod missing_exchange;
mod huge_transaction;
mod null_values;
mod memory_alarm;
mod connection_strings;

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;

use serde_json::{Value, json};

use crate::support::{
    Database, EXCHANGE, Message, QueueKind, Rabbit, RabbitVersion, Relay, Settings,
};

/// The peak memory that a relay with default settings must stay below.
const MAX_MEMORY_BYTES: u64 = 64 * 1024 * 1024;

/// An initialized outbox, a RabbitMQ virtual host, and the settings of a relay between them.
struct Fixture {
    settings: Settings,
    database: Database,
    rabbit: Rabbit,
}

impl Fixture {
    /// Creates the outbox, and a queue `order` that is bound to [`EXCHANGE`] with the routing key
    /// `order`.
    async fn new(
        rabbit: Rabbit,
        version: RabbitVersion,
        queue_kind: QueueKind,
        adjust_settings: impl FnOnce(Settings) -> Settings,
    ) -> Self {
        // Each RabbitMQ version is tested together with one PostgreSQL version.
        let database = Database::create(version.postgres(), "rabbit").await;
        database.create_outbox().await;
        rabbit.create_exchange(EXCHANGE, "direct", /* arguments */ json!({}));
        rabbit.create_queue("order", queue_kind, /* arguments */ json!({}));
        rabbit.bind(EXCHANGE, "order", /* routing key */ "order");
        let settings = adjust_settings(Settings::rabbit(&database, &rabbit));
        Relay::init(&settings, &database.admin_url());
        database.create_witness_slot().await;
        Self { settings, database, rabbit }
    }

    /// Commits one transaction with an event for each of `numbers`. An event's key is its number
    /// modulo 100.
    async fn write_padded_events(&self, numbers: RangeInclusive<usize>, padding_bytes: usize) {
        let (first, last) = numbers.into_inner();
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', i % 100, 'created', jsonb_build_object('n', i, 'p', repeat('x', {padding_bytes}))
             FROM generate_series({first}, {last}) i"
        );
        self.database.sql().run(&insert).await;
    }

    fn assert_memory_bounded(relay: &Relay) {
        let peak = relay.peak_memory();
        assert!(peak < MAX_MEMORY_BYTES, "memory use peaked at {} MiB", peak / 1024 / 1024);
    }
}

/// Returns the first message with each ID, in queue order.
fn deduplicated(messages: &[Message]) -> Vec<&Message> {
    let mut seen = HashSet::new();
    messages.iter().filter(|message| seen.insert(message.id())).collect()
}

/// Asserts that there are `event_count` distinct messages, and that the event numbers of each key
/// increase. An event's key must be its number modulo 100, as in [`Fixture::write_padded_events`].
fn assert_in_order(messages: &[Message], event_count: usize) {
    let mut last_number_by_key = HashMap::new();
    let distinct = deduplicated(messages);
    assert_eq!(distinct.len(), event_count);
    for message in distinct {
        let body: Value = serde_json::from_slice(&message.body).unwrap();
        let number = body["n"].as_u64().unwrap();
        let key = number % 100;
        let previous = last_number_by_key.insert(key, number);
        assert!(
            previous.is_none_or(|previous| previous < number),
            "{number} came after {previous:?}"
        );
    }
}
