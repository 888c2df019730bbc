//! Tests the rows that the relay reads when no table has their configured name any more. Their
//! events must still get the values of renamed and replaced columns.

use serde_json::{Value, json};

use crate::support::{Database, Relay, Server, Settings, wait_until};

on_postgres!(
    a_child_keeps_its_migrated_columns_after_its_parent_is_renamed,
    a_dropped_tenant_keeps_its_replaced_column,
);

const COLUMNS_SQL: &str =
    "id text PRIMARY KEY, aggregate_type text, aggregate_id text, payload jsonb,
    trace text, region text, seq bigserial, xid xid8 NOT NULL DEFAULT pg_current_xact_id()";
const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// Returns settings whose route uses the column `trace`, which `new_trace` replaces.
fn settings_for(database: &Database, table: &str) -> Settings {
    let table = json!({"table": table, "former_columns": {"new_trace": "trace"}});
    let route = json!({"trace_context": "trace", "headers": {"area": "${region}"}});
    Settings::stdout(database)
        .with("source.postgres.tables", json!([table]))
        .with("routes", json!([route]))
        .with_short_waits()
}

/// Returns the statement that writes an event. The table must have replaced `trace`, so that the
/// replacement is its last column.
fn insert_sql(table: &str, id: &str) -> String {
    format!(
        "INSERT INTO {table} VALUES ('{id}', 'order', 'k', '{{}}', 'eu', DEFAULT, DEFAULT, '{TRACEPARENT}')"
    )
}

async fn assert_complete_event(relay: &Relay, id: &str) {
    let find = async || relay.printed().into_iter().find(|event| event["id"] == id);
    let event: Value = wait_until(id, find).await;
    assert_eq!(event["headers"]["traceparent"], TRACEPARENT, "{event}");
    assert_eq!(event["headers"]["area"], "eu", "{event}");
}

/// A child's rows arrive under the child's own name, so the relay still delivers them while it
/// reports that the configured table is missing.
async fn a_child_keeps_its_migrated_columns_after_its_parent_is_renamed(server: Server) {
    let database = Database::create(server, "vanished").await;
    let sql = database.connect().await;
    sql.run(&format!(
        "CREATE TABLE outbox ({COLUMNS_SQL});
         CREATE TABLE first_child () INHERITS (outbox);
         CREATE TABLE second_child () INHERITS (outbox)"
    ))
    .await;
    let settings = settings_for(&database, "public.outbox");
    Relay::init(&settings, &database.admin_url());
    sql.run("ALTER TABLE outbox ADD new_trace text, DROP trace").await;
    let mut relay = Relay::streaming(&settings).await;
    sql.run(&insert_sql("outbox", "before")).await;
    assert_complete_event(&relay, "before").await;

    sql.run("ALTER TABLE outbox RENAME TO renamed").await;
    relay.wait_status("the halt", |status| status["state"] == "halted").await;
    sql.run(&insert_sql("first_child", "after")).await;
    assert_complete_event(&relay, "after").await;

    // The relay also follows a migration of the table under its new name.
    sql.run("ALTER TABLE renamed RENAME region TO zone").await;
    sql.run(&insert_sql("second_child", "migrated")).await;
    assert_complete_event(&relay, "migrated").await;
}

/// The other tenant has not been migrated, so its history says nothing about the replacement.
async fn a_dropped_tenant_keeps_its_replaced_column(server: Server) {
    let database = Database::create(server, "vanished").await;
    let sql = database.connect().await;
    sql.run(&format!(
        "CREATE TABLE tenant_a ({COLUMNS_SQL}); CREATE TABLE tenant_b ({COLUMNS_SQL})"
    ))
    .await;
    let settings = settings_for(&database, "public.tenant_*");
    Relay::init(&settings, &database.admin_url());

    sql.run("ALTER TABLE tenant_b ADD new_trace text, DROP trace").await;
    sql.run(&insert_sql("tenant_b", "last")).await;
    sql.run("DROP TABLE tenant_b").await;
    let relay = Relay::start(&settings);
    assert_complete_event(&relay, "last").await;
}
