//! Tests that the current binary takes over from a release that is stopped, killed or still running, without losing or
//! reordering events. Each scenario's name says under which circumstances.
//!
//! Events are numbered, and `live` is their event type. The final check of a scenario takes the maximum number of
//! duplicates that it allows.

use serde_json::json;

use crate::release::upgrade::scenario::Scenario;
use crate::support::{Relay, postgres_client, run_to_end};

scenarios! {
    after_a_kill: min_state_format = 0, wal = Wal, polling = Polling;
    in_a_rolling_update: min_state_format = 0, wal = Wal, polling = Polling;
    in_a_rolling_update_that_adds_a_table: min_state_format = 0, wal = Wal, polling = Polling;
    with_a_held_table: min_state_format = 1, polling = Polling;
    with_a_status_column: min_state_format = 1, polling = Polling;
    without_seq_and_xid: min_state_format = 0, wal = Wal;
    with_a_schema_publication: min_state_format = 0, wal = Wal;
    after_the_released_init_script: min_state_format = 1, wal = Wal, polling = Polling;
    after_the_current_init_script: min_state_format = 1, wal = Wal, polling = Polling;
}

async fn after_a_kill(mut scenario: Scenario) {
    let old = install(&mut scenario).await;
    scenario.write("outbox", "live", 11..=500).await;
    scenario.stop(old, "KILL").await;
    scenario.write("outbox", "live", 501..=510).await;
    scenario.finish(Relay::start(&scenario.current()), 500).await;
}

async fn in_a_rolling_update(mut scenario: Scenario) {
    let old = install(&mut scenario).await;
    roll(scenario, old).await;
}

async fn in_a_rolling_update_that_adds_a_table(mut scenario: Scenario) {
    let old = install(&mut scenario).await;
    scenario.set_tables(json!(["app.outbox", "app.outbox2"]));
    scenario.init(&scenario.current(), &[]);
    scenario.write("outbox2", "live", 101..=110).await;
    roll(scenario, old).await;
}

/// The release cannot read the second table, and records it as `held` in its polling state. Its rows must not be skipped.
async fn with_a_held_table(mut scenario: Scenario) {
    scenario.set_tables(json!(["app.outbox*"]));
    let mut old = install(&mut scenario).await;
    scenario.sql("REVOKE SELECT ON app.outbox2 FROM $name").await;
    scenario.write("outbox2", "live", 101..=110).await;
    scenario.write("outbox", "live", 11..=20).await;
    old.wait_printed(20).await;
    scenario.stop(old, "TERM").await;
    scenario.wait_for("SELECT bool_or(polled::jsonb ? 'held') FROM pgoutbox.relay").await;
    scenario.sql("GRANT SELECT ON app.outbox2 TO $name").await;
    scenario.finish(Relay::start(&scenario.current()), 10).await;
}

async fn with_a_status_column(mut scenario: Scenario) {
    scenario.sql("ALTER TABLE app.outbox DROP xid, ADD processed_at timestamptz").await;
    let old = install(&mut scenario).await;
    replace(&mut scenario, old).await;
    scenario.wait_for("SELECT count(processed_at) = count(*) FROM app.outbox").await;
}

async fn without_seq_and_xid(mut scenario: Scenario) {
    scenario.sql("ALTER TABLE app.outbox DROP seq, DROP xid").await;
    let old = install(&mut scenario).await;
    replace(&mut scenario, old).await;
}

async fn with_a_schema_publication(scenario: Scenario) {
    scenario.sql("DROP TABLE app.outbox2; CREATE PUBLICATION $name FOR TABLES IN SCHEMA app WITH (publish = 'insert')").await;
    without_seq_and_xid(scenario).await;
}

/// This scenario is not run for the first release, whose script sometimes fails on a busy server.
async fn after_the_released_init_script(mut scenario: Scenario) {
    run_script(&scenario, &Relay::command(&scenario.released(), "init", &["--print"]).stdout);
    scenario.write("outbox", "live", 1..=10).await;
    scenario.finish(Relay::start(&scenario.current()), 0).await;
}

async fn after_the_current_init_script(mut scenario: Scenario) {
    run_script(&scenario, &Relay::command(&scenario.current(), "init", &["--print"]).stdout);
    let old = run_release(&mut scenario).await;
    replace(&mut scenario, old).await;
}

fn run_script(scenario: &Scenario, script: &[u8]) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, script).unwrap();
    let arguments = ["-v", "ON_ERROR_STOP=1", "-d", &scenario.database.admin_url(), "-f"];
    run_to_end(postgres_client("psql").args(arguments).arg(file.path()));
}

async fn install(scenario: &mut Scenario) -> Relay {
    scenario.init(&scenario.released(), &[]);
    run_release(scenario).await
}

/// Starts the release, and returns the running relay once it has delivered the events 1 to 10.
async fn run_release(scenario: &mut Scenario) -> Relay {
    let mut relay = Relay::streaming(&scenario.released()).await;
    scenario.write("outbox", "live", 1..=10).await;
    scenario.wait_delivered(&mut relay).await;
    relay
}

/// Stops `old`, migrates the schema, and checks that the current binary continues without duplicates.
async fn replace(scenario: &mut Scenario, old: Relay) {
    scenario.stop(old, "TERM").await;
    scenario.write("outbox", "live", 11..=20).await;
    scenario.init(&scenario.current(), &[]);
    scenario.finish(Relay::start(&scenario.current()), 0).await;
}

/// Starts the current binary as a standby, and checks that it takes over when `old` stops.
async fn roll(mut scenario: Scenario, mut old: Relay) {
    let mut new = Relay::start(&scenario.current());
    new.wait_state("standby").await;
    scenario.write("outbox", "live", 11..=20).await;
    old.wait_printed(20).await;
    assert!(new.printed().is_empty());
    scenario.stop(old, "TERM").await;
    scenario.finish(new, 20).await;
}
