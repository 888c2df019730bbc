//! Tests the inbox, a table with which consumers deduplicate messages. A handler calls
//! `pgoutbox.claim(consumer, id)` in its transaction, and gets true only if the message is new. A
//! redelivered message must take effect once, and a message whose handler failed must be handled
//! again.

use std::sync::Arc;

use tokio::sync::Barrier;

use crate::admin::inbox::create_inbox;
use crate::support::{
    Database, Reader, Relay, Server, Settings, Sql, Topics, kafka_brokers, wait_until,
};

on_postgres!(concurrent_duplicates_take_effect_once);
on_postgres!(a_rollback_releases_the_claim);
on_postgres!(each_consumer_handles_a_message_once);
on_postgres!(a_duplicate_is_handled_again_after_its_claim_is_cleaned);

const CONCURRENT_DELIVERIES: usize = 100;

/// Claims the message `m` for the consumer `billing`. The result is `t` if it is new, and `f` for a
/// duplicate.
const CLAIM_SQL: &str = "SELECT pgoutbox.claim('billing', 'm')";

/// All handlers claim the ID of one event that the relay has delivered, and the relay reports the
/// duplicates.
async fn concurrent_duplicates_take_effect_once(server: Server) {
    let database = Arc::new(Database::create(server, /* name hint */ "a32").await);
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), /* name hint */ "a32");
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    create_inbox(&["--url", &database.admin_url()]);
    let mut relay = Relay::streaming(&settings).await;
    database.insert("order", "a", /* event number */ 1).await;
    let id = Reader::new(&topics).read_count(1)[0].header("id").unwrap().to_owned();

    database.sql().run("CREATE TABLE effect (id text)").await;
    let start_barrier = Arc::new(Barrier::new(CONCURRENT_DELIVERIES));
    let mut handlers = Vec::new();
    for _ in 0..CONCURRENT_DELIVERIES {
        let database = Arc::clone(&database);
        let start_barrier = Arc::clone(&start_barrier);
        let id = id.clone();
        handlers.push(tokio::spawn(async move {
            let sql = database.cluster().connect(database.name()).await;
            start_barrier.wait().await;
            sql.run("BEGIN").await;
            let claim = format!("SELECT pgoutbox.claim('billing', '{id}')");
            let is_new = sql.value(&claim).await.unwrap() == "t";
            if is_new {
                sql.run(&format!("INSERT INTO effect VALUES ('{id}')")).await;
            }
            sql.run("COMMIT").await;
        }));
    }
    for handler in handlers {
        handler.await.unwrap();
    }

    assert_eq!(database.sql().value("SELECT count(*) FROM effect").await.unwrap(), "1");
    let duplicates = CONCURRENT_DELIVERIES as u64 - 1;
    let is_counted =
        |status: &serde_json::Value| status["monitor"]["inbox_duplicates"] == duplicates;
    relay.wait_status("the duplicates", is_counted).await;
    assert_eq!(
        relay.metric("pgoutbox_inbox_duplicates", /* labels */ &[]).await,
        Some(duplicates as f64)
    );
}

/// A second handler waits for the first one's transaction, and gets the message when that rolls
/// back.
async fn a_rollback_releases_the_claim(server: Server) {
    let (database, [first, second]) = database_with_inbox(server).await;
    first.run("BEGIN").await;
    assert_eq!(first.value(CLAIM_SQL).await.unwrap(), "t");

    let second_claim = tokio::spawn(async move { second.value(CLAIM_SQL).await });
    // This counts the SQL sessions of this database that wait for another transaction.
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'
                   AND pid IN (SELECT pid FROM pg_stat_activity WHERE datname = current_database())";
    wait_until("the second claim to wait", async || {
        (database.sql().value(waiting).await.unwrap() == "1").then_some(())
    })
    .await;

    first.run("ROLLBACK").await;
    assert_eq!(second_claim.await.unwrap().unwrap(), "t");
    // The second claim has committed, so a further one reports a duplicate instead of failing.
    assert_eq!(first.value(CLAIM_SQL).await.unwrap(), "f");
}

async fn each_consumer_handles_a_message_once(server: Server) {
    let (_database, [sql, _]) = database_with_inbox(server).await;
    for consumer in ["billing", "mailer"] {
        for is_new in ["t", "f", "f"] {
            let claim = format!("SELECT pgoutbox.claim('{consumer}', 'm')");
            assert_eq!(sql.value(&claim).await.unwrap(), is_new, "{consumer}");
        }
    }
}

/// `clean_inbox` works through the whole table in many small transactions, and deletes only the
/// expired claims.
async fn a_duplicate_is_handled_again_after_its_claim_is_cleaned(server: Server) {
    let (_database, [sql, other]) = database_with_inbox(server).await;
    // The claim of message `n` is `n % 30` days old, so half of the 30,000 claims are at most 14
    // days old.
    sql.run(
        "INSERT INTO pgoutbox.inbox SELECT 'billing', n, now() - n % 30 * interval '1 day'
         FROM generate_series(1, 30000) AS n",
    )
    .await;

    // A handler's open transaction must not block the cleanup.
    other.run("BEGIN").await;
    assert_eq!(other.value(CLAIM_SQL).await.unwrap(), "t");
    let xid_before =
        sql.value("SELECT pg_current_xact_id()").await.unwrap().parse::<u64>().unwrap();
    sql.run("CALL pgoutbox.clean_inbox('14 days 1 hour')").await;
    let xid_after = sql.value("SELECT pg_current_xact_id()").await.unwrap().parse::<u64>().unwrap();
    // Reading `xid_after` takes one transaction ID, so a cleanup in a single transaction would give
    // a difference of 2.
    assert!(xid_after - xid_before > 2, "the cleanup ran in a single transaction");
    other.run("COMMIT").await;

    // The 15,000 recent claims and the handler's new one remain, and none of them is expired.
    let remaining_and_expired =
        "SELECT count(*), count(*) FILTER (WHERE received_at < now() - interval '14 days 1 hour')
                FROM pgoutbox.inbox";
    assert_eq!(
        sql.rows(remaining_and_expired).await[0],
        ["15001", "0"].map(|it| Some(it.to_owned()))
    );
    // The claim of message 29 was 29 days old and is deleted, so that message counts as new. The
    // claim of message 14 remains.
    for (id, is_new) in [("29", "t"), ("14", "f")] {
        let claim = format!("SELECT pgoutbox.claim('billing', '{id}')");
        assert_eq!(sql.value(&claim).await.unwrap(), is_new, "{id}");
    }
}

/// Creates a database with an inbox, and returns it with two SQL sessions.
async fn database_with_inbox(server: Server) -> (Database, [Sql; 2]) {
    let database = Database::create(server, "a32").await;
    create_inbox(&["--url", &database.admin_url()]);
    let connect = || database.cluster().connect(database.name());
    let both = [connect().await, connect().await];
    (database, both)
}
