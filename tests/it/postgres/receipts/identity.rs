//! Tests that a receipt belongs to exactly one row, although IDs repeat across tenants' tables and
//! after a truncation.

use serde_json::json;

use super::{COLUMNS_WITHOUT_ID, Outbox, delivered_payloads, insert_row_sql};
use crate::support::{Database, PrivatePostgres, Relay, Server, skip_parked, wait_until};

on_postgres!(
    a_reused_id_is_told_apart_by_the_retention_column,
    a_reused_id_is_traced_without_a_time_column,
    receipts_and_resends_apply_only_to_their_own_table,
    a_deleted_row_is_found_by_any_spelling_of_its_id,
    a_receipt_finds_its_table_without_visiting_the_other_tenants,
);

/// Delivers event 1 and skips event 2, then truncates the table and reuses both IDs.
/// Asserts that `trace` does not attribute the old outcomes to the new rows.
async fn assert_reused_ids_are_traced_separately(outbox: &Outbox) {
    outbox.init().await;
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.insert(1, "order", "a").await;
    outbox.insert(2, "unrouted", "b").await;
    outbox.assert_exit_and_output("wait", 1, &["parked"]);
    skip_parked(&outbox.settings, &["2"]);
    relay.terminate().await;
    assert_eq!([1, 2].map(|id| outbox.traced_state(id)), ["delivered", "skipped"]);

    outbox.run_sql("TRUNCATE outbox").await;
    outbox.insert(1, "order", "c").await;
    outbox.insert(2, "order", "c").await;
    assert_eq!([1, 2].map(|id| outbox.traced_state(id)), ["not_read"; 2]);

    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.wait_processed().await;
    assert_eq!([1, 2].map(|id| outbox.traced_state(id)), ["delivered"; 2]);
}

async fn a_reused_id_is_told_apart_by_the_retention_column(server: Server) {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.run_sql("ALTER TABLE outbox RENAME created_at TO inserted_at").await;
    outbox.set_source_option(
        "tables",
        json!([{"table": "public.outbox", "retention": {"keep": "1h", "column": "inserted_at"}}]),
    );
    assert_reused_ids_are_traced_separately(&outbox).await;
    // Use both IDs a third time. These rows have a later `inserted_at`, so the earlier receipts
    // must not account for them.
    outbox.insert_unaccounted_row("outbox", 1).await;
    outbox.insert_unaccounted_row("outbox", 2).await;
    assert_eq!(outbox.unaccounted_ids(), ["1", "2"]);
}

async fn a_reused_id_is_traced_without_a_time_column(server: Server) {
    let outbox = Outbox::uninitialized(server).await;
    outbox.run_sql("ALTER TABLE outbox DROP created_at").await;
    assert_reused_ids_are_traced_separately(&outbox).await;
}

async fn receipts_and_resends_apply_only_to_their_own_table(server: Server) {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.run_sql(&format!("CREATE TABLE outbox_b (id bigserial, {COLUMNS_WITHOUT_ID}); CREATE TABLE outbox_c (id bigserial, {COLUMNS_WITHOUT_ID})")).await;
    outbox.set_source_option("tables", json!(["public.outbox*"]));
    outbox.set_source_option("mode", "table");
    outbox.init().await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    outbox
        .run_sql(
            &[
                insert_row_sql("outbox_b", 1, "order", "a"),
                insert_row_sql("outbox_c", 1, "order", "a"),
            ]
            .join(";"),
        )
        .await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    relay.terminate().await;

    // The copied row has an old `xid`, so no poll reads it. The dropped table's receipt for ID 1
    // must not account for it.
    outbox.run_sql("INSERT INTO outbox SELECT * FROM outbox_b; UPDATE outbox SET payload = 'missed'; DROP TABLE outbox_b").await;
    let relay = Relay::streaming(&outbox.settings).await;
    outbox.assert_exit_and_output(
        "trace 1 --table outbox",
        0,
        &["unaccounted", "--id 1 --table public.outbox"],
    );
    assert_eq!(outbox.unaccounted_ids(), ["1"]);

    // Two tables still have a row with ID 1, and each resend must send only one of them.
    outbox.assert_exit_and_output(
        "audit --resend --table outbox_c",
        1,
        &["no unaccounted row is listed in `outbox_c`"],
    );
    outbox.assert_exit_and_output("audit --resend", 0, &["1 event"]);
    outbox.assert_exit_and_output("resend --id 1 --table outbox_c", 0, &["1 event"]);
    // The audit has resent the row of `outbox`, and `resend` that of `outbox_c`.
    assert_eq!(delivered_payloads(&relay), ["missed", "1"]);
}

async fn a_deleted_row_is_found_by_any_spelling_of_its_id(server: Server) {
    let outbox = Outbox::uninitialized(server).await;
    let id = "ABCDEF01-0000-4000-8000-000000000001";
    outbox.run_sql("ALTER TABLE outbox DROP id, ADD id uuid PRIMARY KEY").await;
    outbox.init().await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox
        .run_sql(&format!(
            "INSERT INTO outbox (id, payload) VALUES ('{id}', '1'); DELETE FROM outbox"
        ))
        .await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    for id in [id.to_owned(), id.replace('-', "")] {
        assert_eq!(outbox.command_json(&format!("trace {id}"))["events"][0]["state"], "delivered");
    }
}

/// The statement that stores a receipt looks up the OID of its table. It must not visit the catalog
/// rows of every tenant's `outbox` for that, so the test counts the buffers that it reads.
async fn a_receipt_finds_its_table_without_visiting_the_other_tenants(server: Server) {
    const TENANTS: u32 = 300;

    let preload = [("shared_preload_libraries", "pg_stat_statements")];
    let postgres = PrivatePostgres::start(server, &preload).await;
    let database = Database::create_on(&postgres.cluster(), "tenants").await;
    let mut outbox =
        Outbox::create_in(database, /* extra_columns */ "", /* table_options */ "").await;
    // Each tenant also gets 20 tables with unique names. They make the planner expect few tables
    // per name, so that it would choose to search by the name `outbox` if the statement allowed
    // that.
    for tenant in 1..=TENANTS {
        let others = (1..=20).map(|n| format!("CREATE TABLE t{tenant}.other_{tenant}_{n} ();"));
        let others = String::from_iter(others);
        outbox
            .run_sql(&format!(
                "CREATE SCHEMA t{tenant}; CREATE TABLE t{tenant}.outbox (LIKE outbox INCLUDING ALL); {others}"
            ))
            .await;
    }
    outbox.run_sql("CREATE EXTENSION pg_stat_statements; ANALYZE").await;
    outbox.set_source_option("tables", json!(["t1.outbox", "t2.outbox"]));
    outbox.init().await;
    let _relay = Relay::streaming(&outbox.settings).await;

    // With the receipts of two tables in one statement, the planner does not know which name it
    // will look for. The first write also loads the server's caches, so only the second is
    // measured.
    let buffers_of_receipts = async |id| {
        outbox.run_sql("SELECT pg_stat_statements_reset()").await;
        let inserts =
            ["t1.outbox", "t2.outbox"].map(|table| insert_row_sql(table, id, "order", "a"));
        outbox.run_sql(&inserts.join("; ")).await;
        let buffers = "SELECT sum(shared_blks_hit + shared_blks_read) FROM pg_stat_statements
                       WHERE query ~ '^(PREPARE .* AS )?INSERT INTO pgoutbox.receipts' HAVING sum(rows) = 2";
        let buffers =
            wait_until("the receipt", async || outbox.database.sql().value(buffers).await).await;
        buffers.parse::<u32>().unwrap()
    };
    buffers_of_receipts(1).await;
    let buffers = buffers_of_receipts(2).await;
    assert!(buffers < TENANTS / 2, "{buffers} buffers");

    let is_own_table =
        "SELECT bool_and(table_oid = table_name::regclass::oid::bigint) FROM pgoutbox.receipts";
    assert_eq!(outbox.database.sql().value(is_own_table).await.unwrap(), "t");
}
