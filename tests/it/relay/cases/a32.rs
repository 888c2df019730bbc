//! A32, an inbox: a message that comes twice is handled once, and one that was not handled is not lost.

use std::sync::Arc;

use tokio::sync::Barrier;

use crate::admin::inbox::create_inbox;
use crate::support::{
    Database, Reader, Relay, Server, Settings, Sql, Topics, kafka_brokers, wait_until,
};

on_postgres!(a32_a_hundred_copies_at_once_take_effect_once);
on_postgres!(a32_a_claim_goes_with_the_handler_that_fails);
on_postgres!(a32_each_consumer_handles_a_message_once);
on_postgres!(a32_a_copy_that_comes_after_the_cleaning_is_handled_again);

const COPIES: usize = 100;

const IS_NEW: &str = "SELECT pgoutbox.claim('billing', 'm')";

/// All of them have the id that the relay has sent.
async fn a32_a_hundred_copies_at_once_take_effect_once(server: Server) {
    let database = Arc::new(Database::create(server, "a32").await);
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "a32");
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    create_inbox(&["--url", &database.admin_url()]);
    let mut relay = Relay::streaming(&settings).await;
    database.insert("order", "a", 1).await;
    let id = Reader::new(&topics).read_count(1)[0].header("id").unwrap().to_owned();
    database.sql().run("CREATE TABLE effect (id text)").await;
    let together = Arc::new(Barrier::new(COPIES));
    let mut handlers = Vec::new();
    for _ in 0..COPIES {
        let database = Arc::clone(&database);
        let together = Arc::clone(&together);
        let id = id.clone();
        handlers.push(tokio::spawn(async move {
            let sql = database.cluster().connect(database.name()).await;
            together.wait().await;
            sql.run("BEGIN").await;
            if sql.value(&format!("SELECT pgoutbox.claim('billing', '{id}')")).await.unwrap() == "t"
            {
                sql.run(&format!("INSERT INTO effect VALUES ('{id}')")).await;
            }
            sql.run("COMMIT").await;
        }));
    }
    for handler in handlers {
        handler.await.unwrap();
    }
    assert_eq!(database.sql().value("SELECT count(*) FROM effect").await.unwrap(), "1");
    let duplicates = COPIES as u64 - 1;
    let is_counted =
        |status: &serde_json::Value| status["monitor"]["inbox_duplicates"] == duplicates;
    relay.wait_status("the duplicates", is_counted).await;
    assert_eq!(relay.metric("pgoutbox_inbox_duplicates", &[]).await, Some(duplicates as f64));
}

/// Also while a copy waits for it.
async fn a32_a_claim_goes_with_the_handler_that_fails(server: Server) {
    let (database, [first, second]) = with_inbox(server).await;
    first.run("BEGIN").await;
    assert_eq!(first.value(IS_NEW).await.unwrap(), "t");
    let copy = tokio::spawn(async move { second.value(IS_NEW).await });
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'
                   AND pid IN (SELECT pid FROM pg_stat_activity WHERE datname = current_database())";
    wait_until("the copy to wait", async || {
        (database.sql().value(waiting).await.unwrap() == "1").then_some(())
    })
    .await;
    first.run("ROLLBACK").await;
    assert_eq!(copy.await.unwrap().unwrap(), "t");
    // What has been handled is a duplicate from now on, and no error.
    assert_eq!(first.value(IS_NEW).await.unwrap(), "f");
}

async fn a32_each_consumer_handles_a_message_once(server: Server) {
    let (_database, [sql, _]) = with_inbox(server).await;
    for consumer in ["billing", "mailer"] {
        for is_new in ["t", "f", "f"] {
            let claim = format!("SELECT pgoutbox.claim('{consumer}', 'm')");
            assert_eq!(sql.value(&claim).await.unwrap(), is_new, "{consumer}");
        }
    }
}

/// It goes through the whole table in many small transactions, and takes nothing else.
async fn a32_a_copy_that_comes_after_the_cleaning_is_handled_again(server: Server) {
    let (_database, [sql, other]) = with_inbox(server).await;
    sql.run(
        "INSERT INTO pgoutbox.inbox SELECT 'billing', n, now() - n % 30 * interval '1 day'
         FROM generate_series(1, 30000) AS n",
    )
    .await;
    // Somebody who handles a message meanwhile is in nobody's way.
    other.run("BEGIN").await;
    assert_eq!(other.value(IS_NEW).await.unwrap(), "t");
    let before = sql.value("SELECT pg_current_xact_id()").await.unwrap().parse::<u64>().unwrap();
    sql.run("CALL pgoutbox.clean_inbox('14 days 1 hour')").await;
    let after = sql.value("SELECT pg_current_xact_id()").await.unwrap().parse::<u64>().unwrap();
    assert!(after - before > 2, "all in one transaction");
    other.run("COMMIT").await;
    let left =
        "SELECT count(*), count(*) FILTER (WHERE received_at < now() - interval '14 days 1 hour')
                FROM pgoutbox.inbox";
    assert_eq!(sql.rows(left).await[0], ["15001", "0"].map(|it| Some(it.to_owned())));
    for (id, is_new) in [("29", "t"), ("14", "f")] {
        let claim = format!("SELECT pgoutbox.claim('billing', '{id}')");
        assert_eq!(sql.value(&claim).await.unwrap(), is_new, "{id}");
    }
}

async fn with_inbox(server: Server) -> (Database, [Sql; 2]) {
    let database = Database::create(server, "a32").await;
    create_inbox(&["--url", &database.admin_url()]);
    let connect = || database.cluster().connect(database.name());
    let both = [connect().await, connect().await];
    (database, both)
}
