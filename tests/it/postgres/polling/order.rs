//! Tests the order in which polling and streaming deliver the events that concurrent writers insert
//! for one aggregate.

use super::PolledOutbox;
use crate::support::{
    Reader, Relay, Server, Settings, Topics, deduplicated_texts, kafka_brokers, wait_until,
};

in_fast_suite!(both_modes_agree_on_the_order_if_writers_lock_the_aggregate);

/// Polling delivers events in insert order, and streaming in commit order. The two agree if the
/// writers lock the aggregate.
///
/// Three pairs of writers insert the events 1 to 6. The first pair takes no lock, so event 2
/// commits before event 1.
async fn both_modes_agree_on_the_order_if_writers_lock_the_aggregate(server: Server) {
    // A second, streaming relay gets its own topics and slot. It needs the `REPLICATION` attribute
    // on the relays' role.
    let outbox = PolledOutbox::create(server, "pollorder").await;
    let database = &outbox.database;
    let name = outbox.database.name();
    let topics = Topics::new(&kafka_brokers(), "walorder");
    let wal_settings =
        Settings::new(database, &topics).with("source.postgres.slot", format!("{name}_wal"));
    let orders = "CREATE TABLE orders AS SELECT 'a' AS id, 1 AS version";
    database.sql().run(&format!("ALTER ROLE {name} REPLICATION; {orders}")).await;
    Relay::init(&wal_settings, &database.admin_url());

    let locks = [
        "",
        "SELECT FROM orders WHERE id = 'a' FOR UPDATE",
        "UPDATE orders SET version = version + 1 WHERE id = 'a'",
    ];
    // In each pair, the first writer inserts event `n` and keeps its transaction open, while the
    // second tries to commit event `n + 1`.
    for (lock, n) in locks.into_iter().zip([1, 3, 5]) {
        let first = database.connect().await;
        let second = database.connect().await;
        first.run(&format!("BEGIN; {lock}; {}", insert_event_sql(n))).await;
        let second_sql = format!("BEGIN; {lock}; {}; COMMIT", insert_event_sql(n + 1));
        let second_writer = tokio::spawn(async move { second.run(&second_sql).await });
        let lock_waiters = "SELECT FROM pg_stat_activity
                     WHERE datname = current_database() AND wait_event_type = 'Lock'";
        wait_until("the second writer to commit, or to wait for the lock", async || {
            let is_waiting = !database.sql().rows(lock_waiters).await.is_empty();
            (is_waiting || second_writer.is_finished()).then_some(())
        })
        .await;
        // The second writer has already committed if and only if the pair takes no lock.
        assert_eq!(second_writer.is_finished(), lock.is_empty(), "{lock}");
        first.run("COMMIT").await;
        second_writer.await.unwrap();
    }

    let _relays = [Relay::start(&outbox.settings), Relay::start(&wal_settings)];
    // The first case is the polling relay's, and the second is the streaming relay's.
    for (topics, order) in [(&outbox.topics, [1, 2, 3, 4, 5, 6]), (&topics, [2, 1, 3, 4, 5, 6])] {
        let mut reader = Reader::new(topics);
        reader.read_count(6);
        let order = order.map(|n| format!("{{\"n\": {n}}}"));
        assert_eq!(deduplicated_texts(reader.read_to_end()), order);
    }
}

fn insert_event_sql(n: u32) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         VALUES ('order', 'a', 'happened', '{{\"n\": {n}}}')"
    )
}
