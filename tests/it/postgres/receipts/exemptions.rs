//! Tests that a failure to store receipts exempts from the audit the rows that settle meanwhile,
//! and no others.

use serde_json::json;

use super::{Outbox, delivered_payloads};
use crate::support::{Relay, Server, wait_until};

on_postgres!(
    a_locked_receipt_table_exempts_only_the_rows_settled_meanwhile,
    an_exhausted_connection_limit_loses_no_receipt,
    parked_and_backfilled_events_are_exempt_after_a_revoked_grant,
    a_relay_killed_with_unwritable_state_raises_no_alarm,
);

async fn a_locked_receipt_table_exempts_only_the_rows_settled_meanwhile(server: Server) {
    let outbox = Outbox::initialized(server).await;
    let mut relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.insert(1, "order", "a").await;
    outbox.wait_processed().await;

    // Event 2 is delivered while its receipt cannot be written.
    let locker = outbox.database.connect().await;
    locker.run("BEGIN; LOCK TABLE pgoutbox.receipts IN SHARE MODE").await;
    outbox.insert(2, "order", "a").await;
    outbox.assert_exit_and_output("wait", 0, &[]);
    locker.run("COMMIT").await;
    relay
        .wait_status("the problem", |status| status["problems"][0]["kind"] == "receipts_discarded")
        .await;
    outbox.assert_exit_and_output(
        "status",
        0,
        &["receipts could not be stored", "exempt from the audit"],
    );
    assert_eq!(
        relay.metric("pgoutbox_receipt_exemptions", &[r#"cause="write_failure""#]).await,
        Some(1.0)
    );

    // Insert further events until one gets a receipt.
    let mut id = 2;
    wait_until("receipts to be stored again", async || {
        id += 1;
        outbox.insert(id, "order", "a").await;
        outbox.assert_exit_and_output("wait", 0, &[]);
        (outbox.traced_state(id) == "delivered").then_some(())
    })
    .await;
    outbox.wait_processed().await;

    // The exemption survives an update of the rows.
    outbox.run_sql("UPDATE outbox SET payload = 'erased'").await;
    outbox.assert_exit_and_output("audit", 0, &[]);
    outbox.assert_exit_and_output("trace 2", 0, &["receipts of that time were lost"]);

    // Without any receipts, the audit lists exactly the rows that are not exempt: the first and the
    // last.
    outbox.run_sql("DELETE FROM pgoutbox.receipts").await;
    assert_eq!(outbox.unaccounted_ids(), ["1".to_owned(), id.to_string()]);
}

async fn an_exhausted_connection_limit_loses_no_receipt(server: Server) {
    let mut outbox = Outbox::initialized(server).await;
    // This timeout also sets how often the relay renews its connections. A shorter one would be
    // unreliable on a busy machine: the relay reconnects if it stalls for half of the timeout,
    // and the connection limit below would prevent that.
    outbox.set_source_option("wal_sender_timeout", "12s");
    let _relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.insert(1, "order", "a").await;
    outbox.wait_processed().await;

    // Forbid new connections, and wait until the 12 s renewal interval has passed. The relay must
    // keep its old connection.
    outbox.run_sql("ALTER ROLE $name CONNECTION LIMIT 0").await;
    outbox
        .wait_for_query_value("SELECT now() > created_at + interval '14 s' FROM outbox", "t")
        .await;
    outbox.insert(2, "order", "a").await;
    outbox.wait_processed().await;
    outbox.run_sql("ALTER ROLE $name CONNECTION LIMIT -1").await;
    assert_eq!(outbox.traced_state(2), "delivered");
}

async fn parked_and_backfilled_events_are_exempt_after_a_revoked_grant(server: Server) {
    let outbox = Outbox::initialized(server).await;
    let settings = outbox.settings.clone().with_short_waits();
    let mut relay = Relay::streaming(&settings).await;
    for (id, event_type, key) in [(1, "unrouted", "a"), (2, "order", "b"), (3, "unrouted", "a")] {
        outbox.insert(id, event_type, key).await;
    }
    outbox.wait_processed().await;
    relay.terminate().await;

    // Events 1 and 3 are parked, and event 4 falls into a gap. All three are then delivered without
    // a receipt.
    outbox.run_sql("REVOKE INSERT ON pgoutbox.receipts FROM $name; ALTER PUBLICATION $name DROP TABLE outbox").await;
    outbox.insert(4, "order", "b").await;
    outbox.run_sql("ALTER PUBLICATION $name ADD TABLE outbox").await;
    // The new route matches every event, including the parked ones.
    let relay = Relay::streaming(&settings.with("routes", json!([{"sink": "out"}]))).await;
    outbox.wait_for_query_value("SELECT count(*) FROM pgoutbox.parked", "0").await;
    outbox.wait_processed().await;
    for id in ["1", "3", "4"] {
        assert!(delivered_payloads(&relay).contains(&id.to_owned()));
    }

    // After the fix that `check` suggests, the audit compares only row 2.
    let (_, output) = outbox.run_command("check");
    let grant = output
        .split('`')
        .find(|part| part.starts_with("GRANT") && part.contains("pgoutbox.receipts"))
        .unwrap();
    outbox.run_sql(grant).await;
    assert_eq!(
        outbox.command_json("audit"),
        json!({"compared": 1, "omitted": [], "unaccounted": []})
    );
}

async fn a_relay_killed_with_unwritable_state_raises_no_alarm(server: Server) {
    let outbox = Outbox::initialized(server).await;
    let relay = Relay::streaming(&outbox.settings.clone().with_short_waits()).await;
    outbox.insert(1, "order", "a").await;
    outbox.wait_processed().await;

    outbox.run_sql("REVOKE INSERT, UPDATE ON pgoutbox.receipts, pgoutbox.relay FROM $name").await;
    outbox.insert(2, "order", "a").await;
    // A relay that can store neither receipts nor an exemption confirms a tagged position, two
    // bytes before the LSN that it has reached. That tag tells the next session to exempt the
    // rows. Wait for the slot to get there, and then kill the relay by dropping it.
    let end = outbox.query_value("SELECT pg_current_wal_insert_lsn() - 2").await;
    let is_confirmed = format!(
        "SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots WHERE database = current_database()"
    );
    outbox.wait_for_query_value(&is_confirmed, "t").await;
    drop(relay);

    outbox.run_sql("GRANT INSERT, UPDATE ON pgoutbox.receipts, pgoutbox.relay TO $name").await;
    let relay = Relay::streaming(&outbox.settings).await;
    outbox.insert(3, "order", "a").await;
    outbox.wait_processed().await;
    assert_eq!(delivered_payloads(&relay), ["3"]);
    // Row 2 is exempt, so only rows 1 and 3 are compared.
    assert_eq!(
        outbox.command_json("audit"),
        json!({"compared": 2, "omitted": [], "unaccounted": []})
    );
}
