//! Tests that a receipt belongs to exactly one row, although IDs repeat across tenants' tables and after a truncation.
//!
//! A row is inserted with its ID, event type and aggregate ID. By default, the relay delivers the type `order`, drops
//! `audit`, and parks `unrouted`. A processed row that lacks a required receipt is *unaccounted*.

use serde_json::json;

use super::{COLUMNS, Outbox, payloads, row};
use crate::support::{Relay, Server, skip};

on_postgres!(
    a_reused_id_is_told_apart_by_the_retention_column,
    a_reused_id_is_traced_without_a_time_column,
    a_dropped_tenant_keeps_its_receipts_and_a_resend_keeps_to_its_table,
    a_deleted_row_is_found_by_any_spelling_of_its_id,
);

/// Delivers event 1 and skips event 2, then truncates the table and reuses both IDs.
/// Asserts that `trace` does not attribute the old outcomes to the new rows.
async fn reuse_ids(outbox: &Outbox) {
    outbox.init().await;
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.insert(1, "order", "a").await;
    outbox.insert(2, "unrouted", "b").await;
    outbox.says("wait", 1, &["parked"]);
    skip(&outbox.settings, &["2"]);
    relay.terminate().await;
    assert_eq!([1, 2].map(|id| outbox.state(id)), ["delivered", "skipped"]);

    outbox.run("TRUNCATE outbox").await;
    outbox.insert(1, "order", "c").await;
    outbox.insert(2, "order", "c").await;
    assert_eq!([1, 2].map(|id| outbox.state(id)), ["not_read"; 2]);

    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.wait_published().await;
    assert_eq!([1, 2].map(|id| outbox.state(id)), ["delivered"; 2]);
}

async fn a_reused_id_is_told_apart_by_the_retention_column(server: Server) {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.run("ALTER TABLE outbox RENAME created_at TO inserted_at").await;
    outbox.set(
        "tables",
        json!([{"table": "public.outbox", "retention": {"keep": "1h", "column": "inserted_at"}}]),
    );
    reuse_ids(&outbox).await;
    outbox.insert_missed("outbox", 1).await;
    outbox.insert_missed("outbox", 2).await;
    assert_eq!(outbox.unaccounted(), ["1", "2"]);
}

async fn a_reused_id_is_traced_without_a_time_column(server: Server) {
    let outbox = Outbox::uninitialized(server).await;
    outbox.run("ALTER TABLE outbox DROP created_at").await;
    reuse_ids(&outbox).await;
}

async fn a_dropped_tenant_keeps_its_receipts_and_a_resend_keeps_to_its_table(server: Server) {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.run(&format!("CREATE TABLE outbox_b (id bigserial, {COLUMNS}); CREATE TABLE outbox_c (id bigserial, {COLUMNS})")).await;
    outbox.set("tables", json!(["public.outbox*"]));
    outbox.set("mode", "table");
    outbox.init().await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    outbox
        .run(&[row("outbox_b", 1, "order", "a"), row("outbox_c", 1, "order", "a")].join(";"))
        .await;
    outbox.says("wait", 0, &[]);
    relay.terminate().await;

    // The copied row has an old `xid`, so no poll reads it. The dropped table's receipt for ID 1 must not account for it.
    outbox.run("INSERT INTO outbox SELECT * FROM outbox_b; UPDATE outbox SET payload = 'missed'; DROP TABLE outbox_b").await;
    let relay = Relay::streaming(&outbox.settings).await;
    outbox.says("trace 1 --table outbox", 0, &["unaccounted", "--id 1 --table public.outbox"]);
    assert_eq!(outbox.unaccounted(), ["1"]);

    // Two tables still have a row with ID 1, and each resend must send only one of them.
    outbox.says(
        "audit --resend --table outbox_c",
        1,
        &["no unaccounted row is listed in `outbox_c`"],
    );
    outbox.says("audit --resend", 0, &["1 event"]);
    outbox.says("resend --id 1 --table outbox_c", 0, &["1 event"]);
    assert_eq!(payloads(&relay), ["missed", "1"]);
}

async fn a_deleted_row_is_found_by_any_spelling_of_its_id(server: Server) {
    let outbox = Outbox::uninitialized(server).await;
    let id = "ABCDEF01-0000-4000-8000-000000000001";
    outbox.run("ALTER TABLE outbox DROP id, ADD id uuid PRIMARY KEY").await;
    outbox.init().await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox
        .run(&format!("INSERT INTO outbox (id, payload) VALUES ('{id}', '1'); DELETE FROM outbox"))
        .await;
    outbox.says("wait", 0, &[]);
    for id in [id.to_owned(), id.replace('-', "")] {
        assert_eq!(outbox.json(&format!("trace {id}"))["events"][0]["state"], "delivered");
    }
}
