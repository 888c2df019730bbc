//! Tests `retention` and `pgoutbox clean`: which rows and daily partitions are deleted, and why
//! others are kept.
//!
//! In the JSON report of `clean`, `rows` counts the deleted rows, and `overdue` the expired rows
//! that are kept, except for parked events. Each entry of `held_back` has a number of `rows`, who
//! needs them (`by`), and a `fix`. `partitions` lists the dropped partitions, and `in_use` those
//! that a lock kept from being dropped.

mod concurrent_writers;
mod daily_partitions;
mod frameworks;
mod instances;
mod local_time;
mod quoted_names;
mod rows;

use serde_json::{Value, json};

use crate::support::{Database, Relay, Server, Settings, wait_until};

/// The retention period. The cleaner's interval is derived from it, and this short period makes the
/// cleaner run every few seconds.
const RETENTION_PERIOD: &str = "1m";

/// Creates the partition `outbox_old`, which covers the three days before yesterday.
const CREATE_EXPIRED_PARTITION: &str = "DO $$ BEGIN EXECUTE format(
    'CREATE TABLE outbox_old PARTITION OF outbox FOR VALUES FROM (%L) TO (%L)',
    date_trunc('day', now(), 'UTC') - interval '4 days',
    date_trunc('day', now(), 'UTC') - interval '1 day'); END $$";

/// Runs `pgoutbox clean --json`, and returns its report on the first table, or null if it reports
/// on none.
fn clean(settings: &Settings, arguments: &[&str]) -> Value {
    let arguments: Vec<&str> = arguments.iter().copied().chain(["--json"]).collect();
    let output = tokio::task::block_in_place(|| Relay::command(settings, "clean", &arguments));
    assert!(output.status.success(), "{output:?}");
    let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
    answer["tables"][0].clone()
}

fn with_retention(settings: Settings) -> Settings {
    let table = json!({"table": "public.outbox", "retention": {"keep": RETENTION_PERIOD}});
    settings.with("source.postgres.tables", json!([table]))
}

/// Commits `count` events whose `created_at` is two days ago.
async fn insert_expired_rows(database: &Database, count: usize) {
    database.sql().run(&expired_rows_sql(count)).await;
}

/// Commits an event with a future `created_at`, so that it does not expire during the test.
async fn insert_unexpired_row(database: &Database) {
    let new = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
               VALUES ('order', 'new', 'happened', '{}', now() + interval '30 minutes')";
    database.sql().run(new).await;
}

/// Returns an `INSERT` of `count` events whose `created_at` is two days ago.
fn expired_rows_sql(count: usize) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, created_at)
         SELECT 'order', n, 'old', '{{}}', now() - interval '2 days' FROM generate_series(1, {count}) n"
    )
}

async fn outbox_row_count(database: &Database) -> usize {
    database.sql().value("SELECT count(*) FROM outbox").await.unwrap().parse().unwrap()
}

async fn wait_for_row_count(database: &Database, expected: usize) {
    wait_until(&format!("{expected} rows"), async || {
        (outbox_row_count(database).await == expected).then_some(())
    })
    .await;
}

async fn database_with_outbox(server: Server, name_hint: &str) -> Database {
    let database = Database::create(server, name_hint).await;
    database.create_outbox().await;
    database
}
