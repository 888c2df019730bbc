//! Tests receipts from `init` to `drop`: when they are turned off, when they expire, in a database
//! with a publication of all tables, and in a LATIN1 database.

use super::Outbox;
use crate::support::{Database, Relay, Server, wait_until};

on_postgres!(
    a_period_without_receipts_raises_no_alarm,
    receipts_expire_after_their_audit,
    a_latin1_database_is_relayed_traced_and_cleaned,
    init_creates_no_receipt_table_by_default_if_all_tables_are_published,
);

const COUNT_RECEIPTS: &str = "SELECT count(*) FROM pgoutbox.receipts";

async fn a_period_without_receipts_raises_no_alarm(server: Server) {
    let outbox = Outbox::initialized(server).await;
    // `auto`, the default, stores receipts in this database, so only row 2 is delivered without
    // one.
    for (id, receipts) in [(1, "auto"), (2, "off"), (3, "auto")] {
        let mut relay =
            Relay::streaming(&outbox.settings.clone().with("source.postgres.receipts", receipts))
                .await;
        outbox.insert(id, "order", "a").await;
        outbox.wait_processed().await;
        relay.terminate().await;
    }

    // Turning receipts on again has moved the receipt horizon, so the audit checks only row 3 for a
    // receipt.
    assert_eq!(outbox.command_json("audit")["compared"], 1);
    assert_eq!([1, 2, 3].map(|id| outbox.traced_state(id)), ["delivered", "unknown", "delivered"]);
    // Retention deletes all rows, including row 2, which has no receipt.
    outbox.clean_until_remaining_ids("").await;

    // `drop` must report that it removes the relay's receipts, and must leave no schema `pgoutbox`
    // behind.
    outbox.assert_exit_and_output(
        &format!("drop --force --url {}", outbox.database.admin_url()),
        0,
        &["receipts of"],
    );
    assert_eq!(outbox.query_value("SELECT to_regnamespace('pgoutbox')").await, "");
}

async fn receipts_expire_after_their_audit(server: Server) {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.set_source_option("mode", "table");
    outbox.set_source_option("receipt_retention", "1s");
    outbox.init().await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(1, "order", "a").await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    relay.terminate().await;

    // Row 2 copies the transaction ID of row 1, so it counts as processed although no poll has read
    // it. The audit must list it as unaccounted before any receipt expires.
    outbox.run_sql("INSERT INTO outbox (id, payload, xid) SELECT 2, '2', xid FROM outbox").await;
    assert_eq!(outbox.query_value(COUNT_RECEIPTS).await, "1");
    let _relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    wait_until("the receipt to expire", async || {
        (outbox.query_value(COUNT_RECEIPTS).await == "0").then_some(())
    })
    .await;
    // Retention deletes the audited row 1, but must keep the unaccounted row 2.
    outbox.clean_until_remaining_ids("2").await;
    outbox.assert_exit_and_output("trace 1", 0, &["no delivery of it is recorded since"]);
    assert_eq!(outbox.traced_state(2), "unaccounted");
}

/// A publication `FOR ALL TABLES` would include the receipt table, and a subscriber that lacks that
/// table would stop replicating. In such a database, `init` therefore creates the table only with
/// `receipts: on`.
async fn init_creates_no_receipt_table_by_default_if_all_tables_are_published(server: Server) {
    let mut outbox = Outbox::create_with_ddl(
        server,
        /* extra_columns */ ", PRIMARY KEY (id)",
        /* table_options */ "",
    )
    .await;
    outbox.run_sql("CREATE PUBLICATION everything FOR ALL TABLES").await;
    let init = format!("init --yes --url {}", outbox.database.admin_url());
    let exists = "SELECT to_regclass('pgoutbox.receipts') IS NOT NULL";
    outbox.assert_exit_and_output(&init, 0, &["a subscriber of publication everything"]);
    outbox.assert_exit_and_output("check", 0, &["`everything`"]);
    assert_eq!(outbox.query_value(exists).await, "f");

    outbox.set_source_option("receipts", "on");
    outbox.assert_exit_and_output(&init, 0, &["table pgoutbox.receipts"]);
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(1, "order", "a").await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    assert_eq!(outbox.traced_state(1), "delivered");

    // The tables are published, so these statements would fail if one of them had no replica
    // identity.
    outbox.run_sql("DELETE FROM pgoutbox.receipts; DELETE FROM pgoutbox.unaccounted; DELETE FROM pgoutbox.audit").await;
}

async fn a_latin1_database_is_relayed_traced_and_cleaned(server: Server) {
    let database = Database::create_with(server, "latin", "ENCODING 'LATIN1' LOCALE 'C'").await;
    // The table needs no extra columns or options.
    let outbox = Outbox::create_in(database, "", "").await;
    outbox.init().await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(1, "order", "é").await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    outbox.assert_exit_and_output("trace --key é", 0, &["delivered"]);
    outbox.assert_exit_and_output("check", 0, &[]);
    outbox.clean_until_remaining_ids("").await;
}
