//! Tests which tables the relay's background audit scans, and that receipts expire only after their
//! rows are audited.

use serde_json::json;

use super::{COLUMNS_WITHOUT_ID, Outbox, insert_row_sql};
use crate::support::{Relay, Server};

on_postgres!(
    an_unchanged_partition_is_skipped_until_its_receipts_expire,
    a_scan_that_exceeds_the_budget_delays_only_its_own_expiry,
    a_parked_row_stays_protected_while_receipts_expire,
);

const UNACCOUNTED_IDS_QUERY: &str =
    "SELECT string_agg(id, ' ' ORDER BY id) FROM pgoutbox.unaccounted";
const TABLES_WITH_RECEIPTS_QUERY: &str =
    "SELECT string_agg(DISTINCT table_name, ' ') FROM pgoutbox.receipts";

/// The audit skips a partition whose size and statistics are unchanged, but must scan it before its
/// receipts expire.
async fn an_unchanged_partition_is_skipped_until_its_receipts_expire(server: Server) {
    let extra_columns = "";
    let mut outbox =
        Outbox::create_with_ddl(server, extra_columns, "PARTITION BY RANGE (id)").await;
    outbox.run_sql("CREATE TABLE low PARTITION OF outbox FOR VALUES FROM (0) TO (100); CREATE TABLE high PARTITION OF outbox DEFAULT").await;
    outbox.set_source_option("mode", "table");
    outbox.init().await;
    // Hide the test's inserts from PostgreSQL's statistics.
    outbox.run_sql("SET track_counts = off").await;
    outbox.insert(1, "order", "a").await;
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    // Wait until the audit has covered row 1.
    outbox
        .wait_for_query_value(
            "SELECT accounted_until > created_at FROM pgoutbox.audit, outbox",
            "t",
        )
        .await;

    // Row 2 fits into the existing block of `low`. Only `high` grows, so the audit finds only
    // row 100.
    outbox.insert_unaccounted_row("outbox", 2).await;
    outbox.insert_unaccounted_row("outbox", 100).await;
    outbox.wait_for_query_value(UNACCOUNTED_IDS_QUERY, "100").await;
    relay.terminate().await;

    // Before the receipts expire, the audit must scan `low` after all. It finds row 2, so retention
    // keeps both unaccounted rows.
    outbox.set_source_option("receipt_retention", "1s");
    let _relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.wait_for_query_value(TABLES_WITH_RECEIPTS_QUERY, "").await;
    outbox.clean_until_remaining_ids("2 100").await;
}

/// `audit_budget` limits how much the audit reads. The receipts of a table that is too large for it
/// are kept, while those of the small tables expire.
async fn a_scan_that_exceeds_the_budget_delays_only_its_own_expiry(server: Server) {
    let extra_columns = "";
    let mut outbox = Outbox::create_with_ddl(server, extra_columns, "WITH (fillfactor = 10)").await;
    outbox.run_sql(&format!("CREATE TABLE small (id bigserial, {COLUMNS_WITHOUT_ID}); CREATE TABLE timeless (LIKE small INCLUDING ALL); ALTER TABLE timeless DROP created_at")).await;
    // With the low fill factor, each row takes a block of 8 KiB, which makes about 64 MB. Negative
    // IDs leave 1 and 2 free for later rows.
    outbox.run_sql("INSERT INTO outbox (id, payload) SELECT -n, repeat('x', 500) FROM generate_series(1, 8000) AS n").await;
    outbox.set_source_option("tables", json!(["public.outbox", "public.small", "public.timeless"]));
    outbox.set_source_option("mode", "table");
    outbox.set_source_option("receipt_retention", "1s");
    outbox.assert_exit_and_output(
        &format!("init --existing skip --url {}", outbox.database.admin_url()),
        0,
        &[],
    );
    outbox
        .run_sql(
            &["outbox", "small", "timeless"]
                .map(|it| insert_row_sql(it, 1, "order", "a"))
                .join(";"),
        )
        .await;
    outbox.insert_unaccounted_row("outbox", 2).await;

    let settings = outbox.settings.clone().with_short_waits();
    // This alert fires as soon as the audit is more than one second behind, which the tiny budget
    // causes.
    let rules = json!([{"audit_lag_seconds": {"above": "1s", "for": "0s"}}]);
    let mut relay = Relay::streaming(
        &settings.clone().with("source.postgres.audit_budget", "1MiB").with("alerts.rules", rules),
    )
    .await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    // A receipt without a creation time is kept an hour longer, so backdate that of the table
    // `timeless`.
    outbox.run_sql("UPDATE pgoutbox.receipts SET written_at = written_at - interval '1 h' WHERE oldest_created IS NULL").await;
    outbox.wait_for_query_value(TABLES_WITH_RECEIPTS_QUERY, "public.outbox").await;
    // The lag is measured from the audit's position to the processed rows, so give the relay a
    // newer row to process.
    outbox.run_sql(&insert_row_sql("small", 2, "order", "a")).await;
    relay
        .wait_status("the alert", |status| status["alerts"][0]["metric"] == "audit_lag_seconds")
        .await;
    relay.terminate().await;

    // The budget is per hour, and each run of the audit gets a twelfth of it, here 40 MiB. Two runs
    // cover the 64 MB of the large table. Its receipts can then expire, and its unaccounted row
    // 2 is found.
    let _relay = Relay::streaming(&settings.with("source.postgres.audit_budget", "480MiB")).await;
    outbox.wait_for_query_value(TABLES_WITH_RECEIPTS_QUERY, "").await;
    assert_eq!(outbox.query_value(UNACCOUNTED_IDS_QUERY).await, "2");
}

/// Once receipts have expired, rows of that age normally need none. That must not extend to a
/// parked row, which never had a receipt. If its parked event is deleted, the row becomes
/// unaccounted, and retention keeps it.
async fn a_parked_row_stays_protected_while_receipts_expire(server: Server) {
    let mut outbox = Outbox::initialized(server).await;
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.insert(1, "order", "a").await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    outbox.insert(2, "unrouted", "b").await;
    outbox.wait_processed().await;
    relay.terminate().await;

    // Let both rows grow older than the retention of receipts.
    outbox
        .wait_for_query_value("SELECT now() > max(created_at) + interval '2 s' FROM outbox", "t")
        .await;
    outbox.set_source_option("receipt_retention", "1s");
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.wait_for_query_value(TABLES_WITH_RECEIPTS_QUERY, "").await;
    relay.terminate().await;

    outbox.run_sql("DELETE FROM pgoutbox.parked").await;
    assert_eq!(outbox.unaccounted_ids(), ["2"]);
    outbox.clean_until_remaining_ids("2").await;
}
