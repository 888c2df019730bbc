//! Tests polling across a failover to a lagging standby. The new primary reuses transaction IDs
//! that the relay has already passed on the old one, and the relay must not skip the rows that get
//! those IDs.

use super::*;
use crate::support::{PrivatePostgres, Server};

/// Uses up `count` transaction IDs by committing that many writes to an unrelated table.
async fn consume_xids(sql: &Sql, count: u32) {
    sql.run(&format!("DO $$ BEGIN FOR n IN 1..{count} LOOP INSERT INTO other VALUES (n); COMMIT; END LOOP; END $$")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_delivers_the_events_of_a_promoted_standby() {
    let mut primary = PrivatePostgres::start(Server::Newest, /* settings */ &[]).await;
    let database = Database::create_on(&primary.cluster(), "promoted").await;
    let sql = database.sql();
    sql.run(&format!(
        "CREATE TABLE outbox ({UUID_ID_COLUMN}, {COMMON_COLUMNS}, {POLLING_COLUMNS}); CREATE TABLE other (n int)"
    ))
    .await;
    let standby = primary.start_standby(/* settings */ &[]).await;
    let primary_port = primary.cluster().port();
    let standby_port = standby.cluster().port();
    // The relay's URL lists both servers.
    let url = database.relay_url().replace(
        &format!(":{primary_port}/"),
        &format!(":{primary_port},127.0.0.1:{standby_port}/"),
    );
    let settings = settings_for_mode(&database, "table", json!("public.outbox"))
        .with("source.postgres.url", url);
    let relay = init_and_start_relay(&database, &settings).await;

    // Let the standby catch up, disconnect it, and move the primary 200 transaction IDs ahead.
    let standby_sql = standby.cluster().connect(database.name()).await;
    // This writes a row to `other`, whose arrival shows that the standby has caught up.
    consume_xids(sql, 1).await;
    wait_until("the standby to catch up", async || standby_sql.value("SELECT n FROM other").await)
        .await;
    standby_sql.run("ALTER SYSTEM SET primary_conninfo = ''").await;
    standby_sql.run("SELECT pg_reload_conf()").await;
    wait_until("the standby to disconnect", async || {
        standby_sql.value("SELECT pid FROM pg_stat_wal_receiver").await.is_none().then_some(())
    })
    .await;
    consume_xids(sql, 200).await;

    // The relay stores its progress only periodically. After these quick events, its progress in
    // memory is ahead of the stored one.
    for payload in ["one", "two", "three"] {
        insert(sql, "outbox", payload).await;
        wait_delivered(&relay, payload).await;
    }

    // Suspend the relay during the failover. The row `reused xid` gets a transaction ID that the
    // relay has already passed. The new primary then overtakes the old one's IDs, so that the
    // relay cannot tell from the current ID that they went back.
    relay.signal("STOP");
    primary.kill();
    standby.promote().await;
    insert(&standby_sql, "outbox", "reused xid").await;
    consume_xids(&standby_sql, 2000).await;
    insert(&standby_sql, "outbox", "last").await;
    relay.signal("CONT");

    wait_delivered(&relay, "last").await;
    assert!(is_delivered(&relay, "reused xid"));
}
