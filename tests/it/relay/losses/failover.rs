//! A promoted standby that lagged reuses transaction IDs.

use super::*;
use crate::support::{PrivatePostgres, Server};

async fn consume_xids(sql: &Sql, count: u32) {
    sql.run(&format!("DO $$ BEGIN FOR n IN 1..{count} LOOP INSERT INTO other VALUES (n); COMMIT; END LOOP; END $$")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_delivers_the_events_of_a_promoted_standby() {
    let mut primary = PrivatePostgres::start(Server::Newest, &[]).await;
    let database = Database::create_on(&primary.cluster(), "promoted").await;
    let sql = database.sql();
    sql.run(&format!(
        "CREATE TABLE outbox ({UUID}, {COLUMNS}, {POLLABLE}); CREATE TABLE other (n int)"
    ))
    .await;
    let standby = primary.start_standby(&[]).await;
    let old = primary.cluster().port();
    let new = standby.cluster().port();
    let url =
        database.relay_url().replace(&format!(":{old}/"), &format!(":{old},127.0.0.1:{new}/"));
    let settings =
        settings(&database, "table", json!("public.outbox")).with("source.postgres.url", url);
    let relay = start(&database, &settings).await;

    let there = standby.cluster().connect(database.name()).await;
    consume_xids(sql, 1).await;
    wait_until("the standby to catch up", async || there.value("SELECT n FROM other").await).await;
    there.run("ALTER SYSTEM SET primary_conninfo = ''").await;
    there.run("SELECT pg_reload_conf()").await;
    wait_until("the standby to disconnect", async || {
        there.value("SELECT pid FROM pg_stat_wal_receiver").await.is_none().then_some(())
    })
    .await;
    consume_xids(sql, 200).await;
    // Events in quick succession leave a checkpoint pending when the primary dies.
    for payload in ["one", "two", "three"] {
        insert(sql, "outbox", payload).await;
        wait_delivered(&relay, payload).await;
    }
    relay.signal("STOP");
    primary.kill();
    standby.promote().await;
    insert(&there, "outbox", "reused xid").await;
    consume_xids(&there, 2000).await;
    insert(&there, "outbox", "last").await;
    relay.signal("CONT");

    wait_delivered(&relay, "last").await;
    assert!(is_delivered(&relay, "reused xid"));
}
