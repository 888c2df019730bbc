//! Tests a publication that is newer than the slot's position.
//!
//! PostgreSQL cannot decode the events that were written while the publication did not exist. The
//! relay must halt without confirming them, until an operator runs one of two alternative fixes.
//! The first backfills the events, and the second skips them.
//!
//! A switch to a new publication can lead there too, so a reload refuses it.

use serde_json::Value;

use crate::support::{
    Database, Reader, Record, Relay, Server, Settings, Topics, code_spans, deduplicated_texts,
    kafka_brokers, wait_until,
};

on_postgres!(
    the_first_fix_backfills_the_undecodable_events,
    the_second_fix_skips_the_undecodable_events,
    a_recreated_publication_halts_after_the_earlier_events,
    a_reload_to_another_publication_is_refused_with_a_way_to_switch,
    a_restart_with_a_newer_publication_can_be_undone
);
on_each_postgres!(
    the_relay_halts_and_confirms_nothing,
    a_publication_dropped_while_the_relay_runs_halts_until_it_is_recovered
);

/// Up to version 17, PostgreSQL ends the stream with an error, whereas 18 warns and skips the rows.
/// The relay halts on both.
async fn the_relay_halts_and_confirms_nothing(server: Server) {
    let fixture = Fixture::with_event_before_publication(server).await;
    let confirmed_before = fixture.database.confirmed().await;
    let mut relay = Relay::start(&fixture.settings);
    relay.wait_state("halted").await;

    let status = relay.status().await.unwrap();
    let reason = status["reason"].as_str().unwrap();
    let position = confirmed_before.unwrap().to_string();
    for part in [fixture.database.name(), "was created after the position of slot", &position] {
        assert!(reason.contains(part), "`{part}` is missing from: {reason}");
    }

    // The relay retries at least a second apart, and never reports itself as ready in between.
    wait_until("three tries", async || {
        let (http_status, _) = relay.get("/readyz").await.unwrap();
        assert_eq!(http_status, 503);
        assert_eq!(relay.state().await.as_deref(), Some("halted"));
        (halt_times(&relay).len() >= 3).then_some(())
    })
    .await;
    for pair in halt_times(&relay).windows(2) {
        // The difference is negative if midnight falls between two attempts.
        assert!((pair[1] - pair[0]).abs() >= 1.0, "{}", relay.log());
    }
    assert_eq!(fixture.database.confirmed().await, confirmed_before);
    assert!(Reader::new(&fixture.topics).read_to_end().is_empty());
}

/// This fix replaces the slot, and backfills the rows that precede the new slot. The relay needs no
/// restart.
async fn the_first_fix_backfills_the_undecodable_events(server: Server) {
    let fixture = Fixture::with_event_before_publication(server).await;
    let mut relay = Relay::start(&fixture.settings);
    relay.wait_state("halted").await;
    Relay::run_command_line(&fixture.settings, &fixture.fix_commands(&relay).await[0]);
    relay.wait_state("streaming").await;
    fixture.database.insert("order", "a", /* event number */ 2).await;
    fixture.assert_delivered(&[1, 2]);

    // The backfilled record has the ID of its row.
    let id_query = "SELECT id FROM outbox WHERE payload = '{\"n\": 1}'";
    let id = fixture.database.sql().value(id_query).await;
    let mut reader = Reader::new(&fixture.topics);
    assert_eq!(reader.read_count(2)[0].header("id"), id.as_deref());
}

async fn the_second_fix_skips_the_undecodable_events(server: Server) {
    let fixture = Fixture::with_event_before_publication(server).await;
    let mut relay = Relay::start(&fixture.settings);
    relay.wait_state("halted").await;
    Relay::run_command_line(&fixture.settings, &fixture.fix_commands(&relay).await[1]);
    relay.wait_state("streaming").await;
    fixture.database.insert("order", "a", 2).await;
    fixture.assert_delivered(&[2]);
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;
}

/// Event 2 is written between the drop and the recreation of the publication. Only event 1, which
/// precedes it, is delivered.
async fn a_recreated_publication_halts_after_the_earlier_events(server: Server) {
    let fixture = Fixture::new(server).await;
    fixture.create_publication().await;
    fixture.create_slot().await;
    fixture.database.insert("order", "a", 1).await;
    let publication = fixture.database.name();
    fixture.database.sql().run(&format!("DROP PUBLICATION {publication}")).await;
    fixture.database.insert("order", "a", 2).await;
    let gap_end = fixture.database.wal_end().await;
    fixture.create_publication().await;
    fixture.init_with_existing_slot();
    fixture.database.insert("order", "a", 3).await;

    // A retry that reads event 1 again must show as a duplicate.
    let mut relay = Relay::start(&fixture.settings.clone().without_duplicate_prevention());
    relay.wait_state("halted").await;
    fixture.assert_delivered(&[1]);
    // The first attempt and two retries each log a halt. None of them may confirm or deliver
    // anything after event 1.
    wait_until("two tries more", async || (halt_times(&relay).len() >= 3).then_some(())).await;
    let confirmed = fixture.database.confirmed().await.unwrap();
    assert!(confirmed < gap_end, "the relay has confirmed {confirmed}, which skips event 2");
    let records = fixture.assert_delivered(&[1]);
    assert_eq!(records.len(), 1, "the retries have delivered event 1 again");
}

/// The relay first halts because the publication is missing. After `init` has recreated it, the
/// relay halts because the publication is newer than event 2.
async fn a_publication_dropped_while_the_relay_runs_halts_until_it_is_recovered(server: Server) {
    let fixture = Fixture::new(server).await;
    fixture.create_publication().await;
    Relay::init(&fixture.settings, &fixture.database.admin_url());
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.database.insert("order", "a", 1).await;
    fixture.assert_delivered(&[1]);

    let publication = fixture.database.name();
    fixture.database.sql().run(&format!("DROP PUBLICATION {publication}")).await;
    fixture.database.insert("order", "a", 2).await;
    let gap_end = fixture.database.wal_end().await;
    relay.wait_for_log(&["ERROR", "halted", publication, "does not exist", "init"]).await;
    relay.wait_state("halted").await;

    Relay::init(&fixture.settings, &fixture.database.admin_url());
    relay.wait_for_log(&["ERROR", "halted", "was created after the position"]).await;
    assert!(fixture.database.confirmed().await.unwrap() < gap_end);
    Relay::run_command_line(&fixture.settings, &fixture.fix_commands(&relay).await[0]);
    relay.wait_state("streaming").await;
    fixture.assert_delivered(&[1, 2]);
}

async fn a_reload_to_another_publication_is_refused_with_a_way_to_switch(server: Server) {
    let fixture = Fixture::new(server).await;
    let admin_url = fixture.database.admin_url();
    Relay::init(&fixture.settings, &admin_url);
    let mut relay = Relay::streaming(&fixture.settings).await;
    let switched = fixture.settings.clone().with("source.postgres.publication", "newer");
    relay.rewrite_config(&switched);
    let assert_reload_is_refused = || {
        let output = Relay::command(&switched, "reload", &[]);
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(1), "{text}");
        for part in ["cannot change `source.postgres.publication`", "`pgoutbox wait"] {
            assert!(text.contains(part), "`{part}` is missing from: {text}");
        }
    };

    // The relay carries on, whether or not the new publication exists.
    assert_reload_is_refused();
    fixture.database.insert("order", "a", 1).await;
    Relay::init(&switched, &admin_url);
    assert_reload_is_refused();
    fixture.assert_delivered(&[1]);

    // These are the steps of the fix that follow `init`.
    Relay::run_command_line(&fixture.settings, "pgoutbox wait");
    assert!(relay.terminate().await.success());
    let _relay = Relay::streaming(&switched).await;
    fixture.database.insert("order", "a", 2).await;
    fixture.assert_delivered(&[1, 2]);
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;
}

async fn a_restart_with_a_newer_publication_can_be_undone(server: Server) {
    let fixture = Fixture::new(server).await;
    let admin_url = fixture.database.admin_url();
    Relay::init(&fixture.settings, &admin_url);
    fixture.database.insert("order", "a", 1).await;
    let switched = fixture.settings.clone().with("source.postgres.publication", "newer");
    Relay::init(&switched, &admin_url);

    let mut relay = Relay::start(&switched);
    relay.wait_state("halted").await;
    let status = relay.status().await.unwrap();
    let fix = status["fix"].as_str().unwrap();
    assert!(fix.contains("restart the relay with the previous one"), "{status}");
    relay.terminate().await;

    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.database.insert("order", "a", 2).await;
    fixture.assert_delivered(&[1, 2]);
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;
}

/// Returns the time of each `halted` line in the relay's log, in seconds since midnight. Each
/// failed attempt logs one.
fn halt_times(relay: &Relay) -> Vec<f64> {
    let log = relay.log();
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let halted = lines.filter(|line| line["message"] == "halted");
    halted.map(|line| seconds_of_the_day(line["timestamp"].as_str().unwrap())).collect()
}

/// Converts a timestamp such as `2026-11-29T10:11:12.131415Z` to seconds since midnight.
fn seconds_of_the_day(timestamp: &str) -> f64 {
    let (_day, time) = timestamp.trim_end_matches('Z').split_once('T').unwrap();
    time.split(':').fold(0.0, |sum, part| sum * 60.0 + part.parse::<f64>().unwrap())
}

struct Fixture {
    settings: Settings,
    topics: Topics,
    database: Database,
}

impl Fixture {
    /// Creates an outbox table and its topic, but no publication, slot or stored state.
    async fn new(server: Server) -> Self {
        let name_hint = "a12";
        let database = Database::create(server, name_hint).await;
        database.create_outbox().await;
        // `create_outbox` has also created a publication.
        database.sql().run(&format!("DROP PUBLICATION {}", database.name())).await;
        let topics = Topics::new(&kafka_brokers(), name_hint);
        topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
        let settings =
            Settings::new(&database, &topics).with("source.postgres.wal_sender_timeout", "2s");
        Self { settings, topics, database }
    }

    /// Creates the slot, inserts event 1, and only then creates the publication and runs `init`.
    async fn with_event_before_publication(server: Server) -> Self {
        let fixture = Self::new(server).await;
        fixture.create_slot().await;
        fixture.database.insert("order", "a", 1).await;
        fixture.create_publication().await;
        fixture.init_with_existing_slot();
        fixture
    }

    async fn create_publication(&self) {
        let publication = self.database.name();
        let sql =
            format!("CREATE PUBLICATION {publication} FOR TABLE outbox WITH (publish = 'insert')");
        self.database.sql().run(&sql).await;
    }

    async fn create_slot(&self) {
        let create = "SELECT pg_create_logical_replication_slot(current_database(), 'pgoutput')";
        self.database.sql().value(create).await;
    }

    /// Runs `init`, which keeps the existing slot and publication, and adds the stored state and
    /// the grants.
    fn init_with_existing_slot(&self) {
        Relay::init(&self.settings, &self.database.admin_url());
    }

    /// Returns the commands of the two fixes that the halted relay offers: backfill, or skip.
    async fn fix_commands(&self, relay: &Relay) -> [String; 2] {
        let status = relay.status().await.unwrap();
        code_spans(status["fix"].as_str().unwrap()).try_into().unwrap()
    }

    /// Waits for the `expected` events, and asserts that the topic has exactly these, in order and
    /// ignoring duplicates. Returns the topic's records.
    fn assert_delivered(&self, expected: &[u32]) -> Vec<Record> {
        let expected: Vec<String> = expected.iter().map(|n| format!("{{\"n\": {n}}}")).collect();
        let mut reader = Reader::new(&self.topics);
        let has_all_events =
            |records: &[Record]| deduplicated_texts(records).len() >= expected.len();
        reader.read_until("all events", has_all_events);
        assert_eq!(deduplicated_texts(reader.read_to_end()), expected);
        reader.records().to_vec()
    }
}
