//! Tests receipts from `init` to `drop`: when they are turned off, when they expire, in a database with a publication of
//! all tables, and in a LATIN1 database.
//!
//! A row is inserted with its ID, event type and aggregate ID. By default, the relay delivers the type `order`, drops
//! `audit`, and parks `unrouted`. A processed row that lacks a required receipt is *unaccounted*.

use super::Outbox;
use crate::support::{Database, Relay, Server, wait_until};

on_postgres!(
    a_period_without_receipts_raises_no_alarm,
    receipts_expire_after_their_audit,
    a_latin1_database_is_relayed_traced_and_cleaned,
    init_spares_a_subscriber_of_all_tables,
);

const RECEIPTS: &str = "SELECT count(*) FROM pgoutbox.receipts";

async fn a_period_without_receipts_raises_no_alarm(server: Server) {
    let outbox = Outbox::new(server).await;
    for (id, receipts) in [(1, "auto"), (2, "off"), (3, "auto")] {
        let mut relay =
            Relay::streaming(&outbox.settings.clone().with("source.postgres.receipts", receipts))
                .await;
        outbox.insert(id, "order", "a").await;
        outbox.wait_published().await;
        relay.terminate().await;
    }

    // Turning receipts on again has moved the receipt horizon, so only row 3 is compared.
    assert_eq!(outbox.json("audit")["compared"], 1);
    assert_eq!([1, 2, 3].map(|id| outbox.state(id)), ["delivered", "unknown", "delivered"]);
    outbox.wait_cleaned("").await;

    outbox.says(
        &format!("drop --force --url {}", outbox.database.admin_url()),
        0,
        &["receipts of"],
    );
    assert_eq!(outbox.value("SELECT to_regnamespace('pgoutbox')").await, "");
}

async fn receipts_expire_after_their_audit(server: Server) {
    let mut outbox = Outbox::uninitialized(server).await;
    outbox.set("mode", "table");
    outbox.set("receipt_retention", "1s");
    outbox.init().await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(1, "order", "a").await;
    outbox.says("wait", 0, &[]);
    relay.terminate().await;

    // Row 2 copies a processed `xid`, so no poll reads it. The audit must list it before any receipt expires.
    outbox.run("INSERT INTO outbox (id, payload, xid) SELECT 2, '2', xid FROM outbox").await;
    assert_eq!(outbox.value(RECEIPTS).await, "1");
    let _relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    wait_until("the receipt to expire", async || {
        (outbox.value(RECEIPTS).await == "0").then_some(())
    })
    .await;
    outbox.wait_cleaned("2").await;
    outbox.says("trace 1", 0, &["unknown, or expired before"]);
    assert_eq!(outbox.state(2), "unaccounted");
}

/// A new table would break a subscriber of all tables that lacks it, so `init` creates it only with `receipts: on`.
async fn init_spares_a_subscriber_of_all_tables(server: Server) {
    let mut outbox = Outbox::create(server, ", PRIMARY KEY (id)", "").await;
    outbox.run("CREATE PUBLICATION everything FOR ALL TABLES").await;
    let init = format!("init --url {}", outbox.database.admin_url());
    let exists = "SELECT to_regclass('pgoutbox.receipts') IS NOT NULL";
    outbox.says(&init, 0, &["a subscriber of publication everything"]);
    outbox.says("check", 0, &["`everything`"]);
    assert_eq!(outbox.value(exists).await, "f");

    outbox.set("receipts", "on");
    outbox.says(&init, 0, &["table pgoutbox.receipts"]);
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(1, "order", "a").await;
    outbox.says("wait", 0, &[]);
    assert_eq!(outbox.state(1), "delivered");

    // The tables are published, so these statements would fail if one of them had no replica identity.
    outbox.run("DELETE FROM pgoutbox.receipts; DELETE FROM pgoutbox.unaccounted; DELETE FROM pgoutbox.audit").await;
}

async fn a_latin1_database_is_relayed_traced_and_cleaned(server: Server) {
    let database = Database::create_with(server, "latin", "ENCODING 'LATIN1' LOCALE 'C'").await;
    // The table needs no extra columns or options.
    let outbox = Outbox::create_in(database, "", "").await;
    outbox.init().await;
    let _relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(1, "order", "é").await;
    outbox.says("wait", 0, &[]);
    outbox.says("trace --key é", 0, &["delivered"]);
    outbox.says("check", 0, &[]);
    outbox.wait_cleaned("").await;
}
