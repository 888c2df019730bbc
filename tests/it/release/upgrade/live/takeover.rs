//! Tests that the current binary takes over from the previous release, which is stopped, killed or
//! still running, and that this release takes over again, without losing or reordering events.

use serde_json::json;

use crate::release::upgrade::scenario::Scenario;
use crate::support::{Relay, postgres_client, run_to_end};

scenarios! {
    after_a_kill: wal = Wal, polling = Polling;
    in_a_rolling_update: wal = Wal, polling = Polling;
    in_a_rolling_update_that_adds_a_table: wal = Wal, polling = Polling;
    in_a_rolling_rollback: wal = Wal, polling = Polling;
    with_an_unreadable_table: polling = Polling;
    with_a_status_column: polling = Polling;
    without_seq_and_xid: wal = Wal;
    with_a_schema_publication: wal = Wal;
    after_the_released_init_script: wal = Wal, polling = Polling;
    after_the_current_init_script: wal = Wal, polling = Polling;
}

async fn after_a_kill(mut scenario: Scenario) {
    let old = init_and_start_release(&mut scenario).await;
    scenario.insert_events("outbox", "live", 11..=500).await;
    scenario.stop(old, "KILL").await;
    scenario.insert_events("outbox", "live", 501..=510).await;
    // The killed relay may have confirmed none of its 500 events, so each may be sent again.
    scenario.finish_allowing_duplicates(Relay::start(&scenario.current_settings()), 500).await;
}

async fn in_a_rolling_update(mut scenario: Scenario) {
    let old = init_and_start_release(&mut scenario).await;
    upgrade_through_standby(scenario, old).await;
}

async fn in_a_rolling_update_that_adds_a_table(mut scenario: Scenario) {
    let old = init_and_start_release(&mut scenario).await;
    scenario.set_tables(json!(["app.outbox", "app.outbox2"]));
    scenario.init(&scenario.current_settings(), &[]);
    scenario.insert_events("outbox2", "live", 101..=110).await;
    upgrade_through_standby(scenario, old).await;
}

/// The release must continue from the state row alone. If it took the relay row for its progress,
/// it would repeat the first 10 events.
async fn in_a_rolling_rollback(mut scenario: Scenario) {
    let old = init_and_start_release(&mut scenario).await;
    scenario.stop(old, "TERM").await;
    let mut new = Relay::streaming(&scenario.current_settings()).await;
    let mut old = Relay::start(&scenario.released_settings());
    old.wait_state("standby").await;
    scenario.insert_events("outbox", "live", 11..=20).await;
    scenario.wait_delivered(&mut new).await;
    assert!(old.printed().is_empty());
    scenario.stop(new, "TERM").await;
    scenario.finish_allowing_duplicates(old, /* max_duplicates */ 0).await;
}

/// The release cannot read the second table, and the current binary must not skip that table's
/// rows. The release pins such a table in its registry, which is JSON in the column `resend`.
async fn with_an_unreadable_table(mut scenario: Scenario) {
    scenario.set_tables(json!(["app.outbox*"]));
    let mut old = init_and_start_release(&mut scenario).await;
    scenario.run_sql("REVOKE SELECT ON app.outbox2 FROM $name").await;
    scenario.insert_events("outbox2", "live", 101..=110).await;
    scenario.insert_events("outbox", "live", 11..=20).await;
    old.wait_printed(20).await;
    scenario.stop(old, "TERM").await;
    scenario
        .wait_until_true("SELECT bool_or(resend @? '$.tables.*.pin') FROM pgoutbox.relay")
        .await;
    scenario.run_sql("GRANT SELECT ON app.outbox2 TO $name").await;
    // The 10 events that the release delivered while the second table was unreadable may be sent
    // again.
    scenario.finish_allowing_duplicates(Relay::start(&scenario.current_settings()), 10).await;
}

async fn with_a_status_column(mut scenario: Scenario) {
    scenario.run_sql("ALTER TABLE app.outbox DROP xid, ADD processed_at timestamptz").await;
    let old = init_and_start_release(&mut scenario).await;
    stop_and_upgrade(&mut scenario, old).await;
    scenario.wait_until_true("SELECT count(processed_at) = count(*) FROM app.outbox").await;
}

async fn without_seq_and_xid(mut scenario: Scenario) {
    scenario.run_sql("ALTER TABLE app.outbox DROP seq, DROP xid").await;
    let old = init_and_start_release(&mut scenario).await;
    stop_and_upgrade(&mut scenario, old).await;
}

async fn with_a_schema_publication(scenario: Scenario) {
    scenario.run_sql("DROP TABLE app.outbox2; CREATE PUBLICATION $name FOR TABLES IN SCHEMA app WITH (publish = 'insert')").await;
    // The remaining steps are those of `without_seq_and_xid`, but `init` finds the publication
    // already there.
    without_seq_and_xid(scenario).await;
}

/// The database is set up with the SQL script that the release's `init --print` outputs.
async fn after_the_released_init_script(mut scenario: Scenario) {
    run_psql_script(
        &scenario,
        &Relay::command(&scenario.released_settings(), "init", &["--print"]).stdout,
    );
    scenario.insert_events("outbox", "live", 1..=10).await;
    scenario.finish_allowing_duplicates(Relay::start(&scenario.current_settings()), 0).await;
}

async fn after_the_current_init_script(mut scenario: Scenario) {
    run_psql_script(
        &scenario,
        &Relay::command(&scenario.current_settings(), "init", &["--print"]).stdout,
    );
    let old = start_release(&mut scenario).await;
    stop_and_upgrade(&mut scenario, old).await;
}

fn run_psql_script(scenario: &Scenario, script: &[u8]) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, script).unwrap();
    let arguments = ["-v", "ON_ERROR_STOP=1", "-d", &scenario.database.admin_url(), "-f"];
    run_to_end(postgres_client("psql").args(arguments).arg(file.path()));
}

/// Runs the release's `init`, starts the release, and returns the running relay once it has
/// delivered the events 1 to 10.
async fn init_and_start_release(scenario: &mut Scenario) -> Relay {
    scenario.init(&scenario.released_settings(), &[]);
    start_release(scenario).await
}

/// Starts the release, and returns the running relay once it has delivered the events 1 to 10.
async fn start_release(scenario: &mut Scenario) -> Relay {
    let mut relay = Relay::streaming(&scenario.released_settings()).await;
    scenario.insert_events("outbox", "live", 1..=10).await;
    scenario.wait_delivered(&mut relay).await;
    relay
}

/// Stops `old`, migrates the schema, and checks that the current binary continues without
/// duplicates.
async fn stop_and_upgrade(scenario: &mut Scenario, old: Relay) {
    scenario.stop(old, "TERM").await;
    scenario.insert_events("outbox", "live", 11..=20).await;
    scenario.init(&scenario.current_settings(), &[]);
    scenario.finish_allowing_duplicates(Relay::start(&scenario.current_settings()), 0).await;
}

/// Starts the current binary as a standby, and checks that it takes over when `old` stops.
async fn upgrade_through_standby(mut scenario: Scenario, mut old: Relay) {
    let mut new = Relay::start(&scenario.current_settings());
    new.wait_state("standby").await;
    scenario.insert_events("outbox", "live", 11..=20).await;
    old.wait_printed(20).await;
    assert!(new.printed().is_empty());
    scenario.stop(old, "TERM").await;
    // Each of the 20 events that `old` printed may be sent again.
    scenario.finish_allowing_duplicates(new, 20).await;
}
