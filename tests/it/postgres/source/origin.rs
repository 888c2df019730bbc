//! Tests `origin: none`, which omits the rows that have a replication origin. Such rows were copied
//! from another database, whose own relay has already delivered them.

use serde_json::Value;

use crate::support::{Database, Refusal, Relay, Server, Settings, wait_until};

on_each_postgres!(a_moved_database_sends_nothing_again);

/// Events 1 and 2 arrive through a subscription, and event 3 through a restore. Only the local
/// event 4 is sent. Before PostgreSQL 16, which added the option, the relay must refuse to start.
async fn a_moved_database_sends_nothing_again(server: Server) {
    let new = Database::create(server, "new").await;
    new.create_outbox().await;
    let settings = Settings::stdout(&new).with("source.postgres.origin", "none");
    Relay::init(&settings, &new.admin_url());
    if server.major() < 16 {
        Refusal::from_run(&settings, /* arguments */ &[]).await.assert_error(
            /* exit code */ 1,
            &["`source.postgres.origin: none`", "PostgreSQL 16"],
        );
        return;
    }
    let mut relay = Relay::streaming(&settings).await;

    let old = Database::create(server, "old").await;
    old.create_outbox().await;
    old.insert("order", "a", 1).await;
    let sql = new.sql();
    let name = new.name();
    let slot = format!("SELECT pg_create_logical_replication_slot('{name}_move', 'pgoutput')");
    old.sql().value(&slot).await;
    // The old database's publication has the name of that database.
    // The slot was created in advance because both databases are on one server. If CREATE
    // SUBSCRIPTION created the slot, that step would wait forever for the command's own
    // transaction.
    sql.run(&format!(
        "CREATE SUBSCRIPTION {name} CONNECTION '{}' PUBLICATION {}
         WITH (create_slot = false, slot_name = {name}_move)",
        old.admin_url(),
        old.name()
    ))
    .await;

    let wait_for_row_count = async |count: &str| {
        let query = "SELECT count(*) FROM outbox";
        let counted = async || (sql.value(query).await.as_deref() == Some(count)).then_some(());
        wait_until(&format!("{count} rows in the new database"), counted).await;
    };
    wait_for_row_count("1").await;
    old.insert("order", "a", 2).await;
    wait_for_row_count("2").await;
    // Detaching the slot lets the subscription be dropped without contacting the old database.
    sql.run(&format!(
        "ALTER SUBSCRIPTION {name} DISABLE; ALTER SUBSCRIPTION {name} SET (slot_name = NONE);
         DROP SUBSCRIPTION {name}"
    ))
    .await;

    // Simulate the restore of a dump. The manual tells operators to restore under a replication
    // origin, so that the rows are omitted.
    let restoring = new.connect().await;
    let origin = format!("{name}_restore");
    restoring.value(&format!("SELECT pg_replication_origin_create('{origin}')")).await;
    restoring.value(&format!("SELECT pg_replication_origin_session_setup('{origin}')")).await;
    restoring
        .run(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
              VALUES ('order', 'a', 'happened', '{\"n\": 3}')",
        )
        .await;
    restoring.value("SELECT pg_replication_origin_session_reset()").await;
    restoring.value(&format!("SELECT pg_replication_origin_drop('{origin}')")).await;

    new.insert("order", "a", 4).await;
    let payloads: Vec<Value> =
        relay.wait_printed(1).await.into_iter().map(|mut event| event["payload"].take()).collect();
    assert_eq!(payloads, ["{\"n\": 4}"]);
}
