//! Tests which of a relay's instances deletes in the background: only the one that ran the latest
//! session, whatever state it shows.

use serde_json::json;

use super::{
    clean, database_with_outbox, insert_expired_rows, outbox_row_count, wait_for_row_count,
    with_retention,
};
use crate::common::port::free_port;
use crate::support::{Relay, Server, Settings, wait_until};

on_postgres!(
    an_instance_that_never_had_the_stream_deletes_nothing,
    a_halted_relay_cleans_until_its_epoch_is_raised
);

/// The debug message of a run that may not delete.
const LEAVES_RETENTION: &str = "leaving retention to the process that ran the latest session";

fn start_with_debug_log(settings: &Settings) -> Relay {
    Relay::start_with(settings, /* arguments */ &[], &[("PGOUTBOX_LOG", "debug")])
}

/// The second instance has a short `keep` and a webhook that refuses connections, as in a rollout
/// of a bad file. It stays in `starting`, and so never shows that it is a standby.
async fn an_instance_that_never_had_the_stream_deletes_nothing(server: Server) {
    let database = database_with_outbox(server, "unready").await;
    let short_keep = with_retention(Settings::stdout(&database));
    let long_keep = short_keep.clone().with("source.postgres.tables.0.retention.keep", "30d");
    Relay::init(&long_keep, &database.admin_url());
    let _active = Relay::streaming(&long_keep).await;
    insert_expired_rows(&database, 5).await;
    wait_until("the rows to be deletable", async || {
        (clean(&short_keep, &["--dry-run"])["rows"] == 5).then_some(())
    })
    .await;

    let closed_webhook = json!({"http": {"url": format!("http://127.0.0.1:{}", free_port())}});
    let unready =
        start_with_debug_log(&short_keep.with_free_http_port().with("sinks.out", closed_webhook));
    wait_until("the second instance's first run", async || {
        let log = unready.log();
        (log.contains(LEAVES_RETENTION) || log.contains("deleted expired rows")).then_some(())
    })
    .await;
    assert_eq!(outbox_row_count(&database).await, 5);
}

async fn a_halted_relay_cleans_until_its_epoch_is_raised(server: Server) {
    let database = database_with_outbox(server, "halted").await;
    let sql = database.sql();
    let settings = with_retention(Settings::stdout(&database));
    Relay::init(&settings, &database.admin_url());
    let mut relay = start_with_debug_log(&settings);
    relay.wait_state("streaming").await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
                  SELECT 'order', n, 'old', '{}', now() - interval '2 days' FROM generate_series(1, 2) n";
    // A foreign key keeps both rows until the test releases them.
    sql.run(&format!(
        "BEGIN; {insert};
         CREATE TABLE keeper AS SELECT id, aggregate_id FROM outbox;
         ALTER TABLE keeper ADD FOREIGN KEY (id) REFERENCES outbox; COMMIT"
    ))
    .await;
    relay.wait_for_log(&["keeping expired rows", "they cannot be deleted"]).await;

    // Without this attribute the relay cannot stream again, but it can still use SQL.
    sql.run(&format!("ALTER ROLE {} NOREPLICATION", database.name())).await;
    let walsender = database.walsender().await.unwrap().pid;
    sql.run(&format!("SELECT pg_terminate_backend({walsender})")).await;
    relay.wait_state("halted").await;
    sql.run("DELETE FROM keeper WHERE aggregate_id = '1'").await;
    wait_for_row_count(&database, 1).await;

    // Raising the epoch is how another process takes over.
    let skipped_runs = || relay.log().matches(LEAVES_RETENTION).count();
    let skipped_before = skipped_runs();
    sql.run(&format!(
        "UPDATE pgoutbox.relay SET epoch = epoch + 1 WHERE slot = '{}'; DELETE FROM keeper",
        database.name()
    ))
    .await;
    wait_until("the next run", async || {
        let has_run = skipped_runs() > skipped_before || outbox_row_count(&database).await == 0;
        has_run.then_some(())
    })
    .await;
    assert_eq!(outbox_row_count(&database).await, 1);
}
