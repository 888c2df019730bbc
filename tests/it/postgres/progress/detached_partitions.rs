//! Tests a polled partition that is detached, and then matches the configured pattern as a table of
//! its own. It must inherit the progress and the receipts of its former parent.

use serde_json::json;

use super::fixture::{
    Fixture, ScenarioResult, delivered_numbers, expect_equal, expect_first_deliveries,
    insert_event_sql,
};
use crate::support::Relay;

scenarios!(
    only_unprocessed_rows_are_sent,
    a_row_that_commits_during_a_concurrent_detach_is_sent,
    processed_rows_keep_their_receipts,
);

const DETACH: &str = "ALTER TABLE outbox DETACH PARTITION outbox_old";

/// Partitions the outbox, starts a polling relay, and waits until event 1 is processed.
/// Events with one digit go to the partition `outbox_old`, and those with two digits to
/// `outbox_new`.
async fn start_polling_partitions(fixture: &mut Fixture) -> Relay {
    // The fixture backdates `created_at` by a day. Here, rows get the current time instead, so that
    // the audit sees them as new.
    fixture
        .run_sql(
            "ALTER TABLE outbox RENAME TO model;
             ALTER TABLE model ALTER created_at SET DEFAULT now();
             CREATE TABLE outbox (LIKE model INCLUDING DEFAULTS) PARTITION BY LIST (length(payload::text));
             CREATE TABLE outbox_old PARTITION OF outbox FOR VALUES IN (1);
             CREATE TABLE outbox_new PARTITION OF outbox FOR VALUES IN (2);
             GRANT SELECT ON ALL TABLES IN SCHEMA public TO $name",
        )
        .await;
    fixture.set_source_option("mode", "table");
    fixture.set_source_option("tables", json!(["public.outbox*"]));
    fixture.admin_command(&["init"]);
    let relay = fixture.start_relay().await;
    fixture.insert_event(1).await;
    fixture.wait_processed().await;
    relay
}

async fn only_unprocessed_rows_are_sent(mut fixture: Fixture) -> ScenarioResult {
    start_polling_partitions(&mut fixture).await.terminate().await;
    fixture.insert_event(2).await;
    fixture.run_sql(DETACH).await;
    fixture.run_sql(&insert_event_sql("outbox_old", 3)).await;
    expect_first_deliveries(&fixture.start_relay().await, &[2, 3]).await
}

/// Event 2 commits while the detach is pending, when queries on the parent no longer see its
/// partition. Event 10 then advances the parent's progress past that commit. Once the partition is
/// detached, the relay must nevertheless send event 2.
async fn a_row_that_commits_during_a_concurrent_detach_is_sent(
    mut fixture: Fixture,
) -> ScenarioResult {
    let relay = start_polling_partitions(&mut fixture).await;
    let writer = fixture.open_transaction(&insert_event_sql("outbox", 2)).await;

    // The detach times out while it waits for the writer, which leaves it pending.
    let migration = fixture.database.connect().await;
    migration.run("SET lock_timeout = '200ms'").await;
    migration.try_run(&format!("{DETACH} CONCURRENTLY")).await.unwrap_err();
    writer.run("COMMIT").await;
    fixture.insert_event(10).await;
    fixture.wait_processed().await;

    fixture.run_sql(&format!("{DETACH} FINALIZE; {}", insert_event_sql("outbox_old", 3))).await;
    expect_first_deliveries(&relay, &[1, 10, 2, 3]).await?;
    expect_equal(&delivered_numbers(&relay), &[1, 10, 2, 3])
}

async fn processed_rows_keep_their_receipts(mut fixture: Fixture) -> ScenarioResult {
    let relay = start_polling_partitions(&mut fixture).await;
    fixture.run_sql(DETACH).await;
    fixture.insert_event(10).await;
    fixture.wait_processed().await;

    // The audit compares both rows with the receipts, and finds no row without one.
    let audit = Relay::command(&fixture.settings, "audit", &["--json"]);
    let audit: serde_json::Value = serde_json::from_slice(&audit.stdout).unwrap();
    expect_equal(&(&audit["compared"], &audit["unaccounted"]), &(&json!(2), &json!([])))?;
    expect_equal(&delivered_numbers(&relay), &[1, 10])
}
