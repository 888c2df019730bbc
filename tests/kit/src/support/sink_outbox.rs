//! Provides an outbox table and a relay configuration with one sink, for tests that run the whole
//! relay.
//!
//! Each event has a number, which is the member `n` of its JSON payload. A `padding` is the number
//! of filler bytes that are added to the payload.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde_json::{Value, json};

use crate::common::amazon::{DUMMY_AWS_ENVIRONMENT, Emulator};
use crate::support::{Database, Relay, Server, Settings};

/// How many ordering keys [`SinkOutbox::insert_many`] uses in turn.
const KEY_COUNT: u32 = 20;

pub struct SinkOutbox {
    pub database: Database,
    pub settings: Settings,
    /// The only route in `settings`.
    pub route: Value,
}

impl SinkOutbox {
    /// Creates the outbox in a new database and runs `init`. The sink is named `out`.
    pub async fn create(sink: Value, route: Value) -> Self {
        Self::create_in(Database::create(Server::Newest, "sink").await, sink, route).await
    }

    /// Like [`Self::create`], for a sink that reaches an SQS or SNS emulator at `port`, with dummy
    /// credentials.
    pub async fn create_for_emulator(emulator: &Emulator, port: u16) -> Self {
        let database = Database::create(Server::Newest, "sink").await;
        let sink = emulator.sink_through(port);
        Self::create_with_environment(database, sink, emulator.route(), &DUMMY_AWS_ENVIRONMENT)
            .await
    }

    pub async fn create_in(database: Database, sink: Value, route: Value) -> Self {
        Box::pin(Self::create_with_environment(database, sink, route, &[])).await
    }

    pub async fn create_with_environment(
        database: Database,
        sink: Value,
        route: Value,
        environment: &[(&'static str, &str)],
    ) -> Self {
        database.create_outbox().await;
        database.sql().run("ALTER TABLE outbox ADD headers jsonb, ADD seq bigserial").await;
        // Replace the default sink, which prints events. `with_short_waits` makes the relay park
        // and retry sooner.
        let mut settings = Settings::stdout(&database)
            .with("sinks.out", sink)
            .with("routes", json!([route]))
            .with_short_waits();
        for &(name, value) in environment {
            settings.environment.push((name, value.to_owned()));
        }
        Relay::init(&settings, &database.admin_url());
        Self { database, settings, route }
    }

    /// Inserts one event for each number in the range, in one statement.
    pub async fn insert_many(&self, Range { start, end }: Range<u32>) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', n % {KEY_COUNT}, 'happened', jsonb_build_object('n', n) FROM generate_series({start}, {end} - 1) n"
        );
        self.database.sql().run(&insert).await;
    }

    /// Inserts one event for each number in the range, each with a key of its own.
    pub async fn insert_with_distinct_keys(
        &self,
        aggregate_type: &str,
        Range { start, end }: Range<u32>,
        padding: usize,
    ) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT '{aggregate_type}', n, 'happened', jsonb_build_object('n', n, 'pad', repeat('x', {padding})) FROM generate_series({start}, {end} - 1) n"
        );
        self.database.sql().run(&insert).await;
    }

    pub async fn insert_with_padding_and_headers(
        &self,
        key: &str,
        n: u32,
        padding: usize,
        headers: Value,
    ) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, headers)
             VALUES ('order', '{key}', 'happened', jsonb_build_object('n', {n}, 'pad', repeat('x', {padding})), '{headers}')"
        );
        self.database.sql().run(&insert).await;
    }

    /// Waits until everything is confirmed, and exactly these events are parked.
    pub async fn wait_settled_with_parked(&self, parked: impl IntoIterator<Item = u32>) {
        self.database.wait_confirmed(self.database.wal_end().await).await;
        self.database.wait_parked(parked).await;
    }
}

/// Runs a pgoutbox command. Returns whether it succeeded, and its standard output followed by its
/// standard error.
pub fn run_pgoutbox(settings: &Settings, command: &str, arguments: &[&str]) -> (bool, String) {
    let output = Relay::command(settings, command, arguments);
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

pub fn event_number_in(body: &[u8]) -> u32 {
    serde_json::from_slice::<Value>(body).unwrap()["n"].as_u64().unwrap().try_into().unwrap()
}

/// Asserts that `numbers` has all the events `0..count` of [`SinkOutbox::insert_many`], and that
/// their first deliveries are in order for each key.
pub fn assert_complete_and_ordered(numbers: &[u32], count: u32) {
    let mut seen = BTreeSet::new();
    let mut newest_by_key = BTreeMap::new();
    for &n in numbers {
        let is_first_delivery = seen.insert(n);
        if is_first_delivery && let Some(previous) = newest_by_key.insert(n % KEY_COUNT, n) {
            assert!(previous < n, "event {n} arrived after the later event {previous} of its key");
        }
    }

    let missing = Vec::from_iter((0..count).filter(|n| !seen.contains(n)));
    assert_eq!(missing, Vec::<u32>::new(), "some events were not delivered");
}
