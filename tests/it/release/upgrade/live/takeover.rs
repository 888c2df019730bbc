//! The current binary takes over from a release that is stopped, killed or still running.

use serde_json::json;

use crate::release::upgrade::scenario::Scenario;
use crate::support::{Relay, postgres_client, run_to_end};

scenarios! {
    after_a_kill: 0, wal = Wal, polling = Polling;
    in_a_rolling_update: 0, wal = Wal, polling = Polling;
    in_a_rolling_update_that_adds_a_table: 0, wal = Wal, polling = Polling;
    with_a_held_table: 1, polling = Polling;
    with_a_status_column: 1, polling = Polling;
    without_seq_and_xid: 0, wal = Wal;
    with_a_schema_publication: 0, wal = Wal;
    after_the_released_init_script: 1, wal = Wal, polling = Polling;
    after_the_current_init_script: 1, wal = Wal, polling = Polling;
}

async fn after_a_kill(mut it: Scenario) {
    let old = install(&mut it).await;
    it.write("outbox", "live", 11..=500).await;
    it.stop(old, "KILL").await;
    it.write("outbox", "live", 501..=510).await;
    it.finish(Relay::start(&it.current()), 500).await;
}

async fn in_a_rolling_update(mut it: Scenario) {
    let old = install(&mut it).await;
    roll(it, old).await;
}

async fn in_a_rolling_update_that_adds_a_table(mut it: Scenario) {
    let old = install(&mut it).await;
    it.set_tables(json!(["app.outbox", "app.outbox2"]));
    it.init(&it.current(), &[]);
    it.write("outbox2", "live", 101..=110).await;
    roll(it, old).await;
}

async fn with_a_held_table(mut it: Scenario) {
    it.set_tables(json!(["app.outbox*"]));
    let mut old = install(&mut it).await;
    it.sql("REVOKE SELECT ON app.outbox2 FROM $name").await;
    it.write("outbox2", "live", 101..=110).await;
    it.write("outbox", "live", 11..=20).await;
    old.wait_printed(20).await;
    it.stop(old, "TERM").await;
    it.wait_for("SELECT bool_or(polled::jsonb ? 'held') FROM pgoutbox.relay").await;
    it.sql("GRANT SELECT ON app.outbox2 TO $name").await;
    it.finish(Relay::start(&it.current()), 10).await;
}

async fn with_a_status_column(mut it: Scenario) {
    it.sql("ALTER TABLE app.outbox DROP xid, ADD processed_at timestamptz").await;
    let old = install(&mut it).await;
    replace(&mut it, old).await;
    it.wait_for("SELECT count(processed_at) = count(*) FROM app.outbox").await;
}

async fn without_seq_and_xid(mut it: Scenario) {
    it.sql("ALTER TABLE app.outbox DROP seq, DROP xid").await;
    let old = install(&mut it).await;
    replace(&mut it, old).await;
}

async fn with_a_schema_publication(it: Scenario) {
    it.sql("DROP TABLE app.outbox2; CREATE PUBLICATION $name FOR TABLES IN SCHEMA app WITH (publish = 'insert')").await;
    without_seq_and_xid(it).await;
}

/// Omits the first release, whose script sometimes fails on a busy server.
async fn after_the_released_init_script(mut it: Scenario) {
    run_script(&it, &Relay::command(&it.released(), "init", &["--print"]).stdout);
    it.write("outbox", "live", 1..=10).await;
    it.finish(Relay::start(&it.current()), 0).await;
}

async fn after_the_current_init_script(mut it: Scenario) {
    run_script(&it, &Relay::command(&it.current(), "init", &["--print"]).stdout);
    let old = run_release(&mut it).await;
    replace(&mut it, old).await;
}

fn run_script(it: &Scenario, script: &[u8]) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, script).unwrap();
    let arguments = ["-v", "ON_ERROR_STOP=1", "-d", &it.database.admin_url(), "-f"];
    run_to_end(postgres_client("psql").args(arguments).arg(file.path()));
}

async fn install(it: &mut Scenario) -> Relay {
    it.init(&it.released(), &[]);
    run_release(it).await
}

async fn run_release(it: &mut Scenario) -> Relay {
    let mut relay = Relay::streaming(&it.released()).await;
    it.write("outbox", "live", 1..=10).await;
    it.wait_delivered(&mut relay).await;
    relay
}

async fn replace(it: &mut Scenario, old: Relay) {
    it.stop(old, "TERM").await;
    it.write("outbox", "live", 11..=20).await;
    it.init(&it.current(), &[]);
    it.finish(Relay::start(&it.current()), 0).await;
}

async fn roll(mut it: Scenario, mut old: Relay) {
    let mut new = Relay::start(&it.current());
    new.wait_state("standby").await;
    it.write("outbox", "live", 11..=20).await;
    old.wait_printed(20).await;
    assert!(new.printed().is_empty());
    it.stop(old, "TERM").await;
    it.finish(new, 20).await;
}
