//! An outbox table with a relay configuration for one sink.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde_json::{Value, json};

use crate::support::{Database, Relay, Server, Settings};

const KEYS: u32 = 20;

pub(super) struct SinkOutbox {
    pub database: Database,
    pub settings: Settings,
    pub route: Value,
}

impl SinkOutbox {
    pub(super) async fn create(sink: Value, route: Value) -> Self {
        Self::create_in(Database::create(Server::Newest, "sink").await, sink, route).await
    }

    pub(super) async fn create_in(database: Database, sink: Value, route: Value) -> Self {
        database.create_outbox().await;
        database.sql().run("ALTER TABLE outbox ADD headers jsonb, ADD seq bigserial").await;
        let settings = Settings::stdout(&database)
            .with("sinks.out", sink)
            .with("routes", json!([route]))
            .with_short_waits();
        Relay::init(&settings, &database.admin_url());
        Self { database, settings, route }
    }

    pub(super) async fn insert_many(&self, Range { start, end }: Range<u32>) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', n % {KEYS}, 'happened', jsonb_build_object('n', n) FROM generate_series({start}, {end} - 1) n"
        );
        self.database.sql().run(&insert).await;
    }

    /// Each event has a key of its own.
    pub(super) async fn insert_keys(
        &self,
        kind: &str,
        Range { start, end }: Range<u32>,
        padding: usize,
    ) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT '{kind}', n, 'happened', jsonb_build_object('n', n, 'pad', repeat('x', {padding})) FROM generate_series({start}, {end} - 1) n"
        );
        self.database.sql().run(&insert).await;
    }

    pub(super) async fn insert_with(&self, key: &str, n: u32, padding: usize, headers: Value) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, headers)
             VALUES ('order', '{key}', 'happened', jsonb_build_object('n', {n}, 'pad', repeat('x', {padding})), '{headers}')"
        );
        self.database.sql().run(&insert).await;
    }

    /// Waits until everything is confirmed, and exactly these events are parked.
    pub(super) async fn settle(&self, parked: impl IntoIterator<Item = u32>) {
        self.database.wait_confirmed(self.database.wal_end().await).await;
        self.database.wait_parked(parked).await;
    }
}

/// Whether the command succeeded, and all its output.
pub(super) fn run(settings: &Settings, command: &str, arguments: &[&str]) -> (bool, String) {
    let output = Relay::command(settings, command, arguments);
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

pub(super) fn number(body: &[u8]) -> u32 {
    serde_json::from_slice::<Value>(body).unwrap()["n"].as_u64().unwrap().try_into().unwrap()
}

/// The events of [`SinkOutbox::insert_many`] are all there, and their first deliveries are in order for each key.
pub(super) fn assert_complete_and_ordered(numbers: &[u32], count: u32) {
    let mut seen = BTreeSet::new();
    let mut newest = BTreeMap::new();
    for n in numbers.iter().filter(|n| seen.insert(**n)) {
        assert!(newest.insert(n % KEYS, n) < Some(n), "{n} was overtaken");
    }
    assert_eq!(Vec::from_iter((0..count).filter(|n| !seen.contains(n))), [0; 0], "missing");
}
