//! Tests that a huge transaction is delivered to RabbitMQ in bounded memory, and is confirmed only
//! after its last row. If the relay is killed halfway, the next one reads the transaction again.
//!
//! The transaction has 32,000 rows, or a million with `PGOUTBOX_SOAK` set, so that it exceeds the
//! window. Half of them come from `INSERT`, and half from `COPY`, which writes multi-insert WAL
//! records. Meanwhile, another SQL session keeps committing single `payment` events.

use serde_json::json;

use super::super::large_transactions::{BackgroundWriter, copy_rows_sql, insert_rows_sql};
use super::{Fixture, assert_in_order, deduplicated};
use crate::support::{
    EXCHANGE, Message, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay, small_unless_soak,
    wait_until,
};

on_rabbitmq!(a_crash_within_a_huge_transaction_loses_nothing_over_rabbitmq);

/// How many messages to read between two checks of the confirmed position.
const MESSAGES_PER_CHECK: usize = 2000;

async fn a_crash_within_a_huge_transaction_loses_nothing_over_rabbitmq(version: RabbitVersion) {
    let rows = small_unless_soak(32_000, 1_000_000);
    let rabbit = Rabbit::create(version, /* name hint */ "a17");
    // The fixture has an outbox, and a queue `order` that receives the transaction's rows. With
    // this short timeout, the server would disconnect a relay that is too busy to answer it.
    // The checks of the walsender's PID below prove that this never happens.
    let fixture = Fixture::new(rabbit, version, QueueKind::Quorum, |settings| {
        settings.halting().with("source.postgres.wal_sender_timeout", "2s")
    })
    .await;
    let Fixture { database, rabbit, settings } = &fixture;
    rabbit.create_queue("payment", QueueKind::Classic, /* arguments */ json!({}));
    rabbit.bind(EXCHANGE, "payment", "payment");
    let mut background_writer = BackgroundWriter::start(database.connect().await);

    let half = rows as u64 / 2;
    let first = insert_rows_sql(1..=half);
    let second = copy_rows_sql(half + 1..=2 * half);
    // The last row has no queue until the first relay is killed, and a halting relay does not park
    // it. That relay therefore cannot finish the transaction, however slowly the test reads.
    let last = "INSERT INTO outbox (aggregate_type, aggregate_id, type) VALUES ('late', 'a', 'x')";
    let transaction_end = database.transaction(&format!("{first}; {second}; {last}")).await;

    let mut relay = Relay::streaming(settings).await;
    let walsender_pid = database.walsender().await.unwrap().pid;
    let mut reader = RabbitReader::new(rabbit, &["order"]).await;
    while reader.messages().len() < rows / 2 {
        reader.read_count(reader.messages().len() + MESSAGES_PER_CHECK).await;
        let confirmed = database.confirmed().await.unwrap();
        assert!(
            confirmed < transaction_end,
            "{confirmed} was confirmed, but the transaction up to {transaction_end} is unfinished"
        );
        assert_eq!(database.walsender().await.unwrap().pid, walsender_pid);
    }
    Fixture::assert_memory_bounded(&relay);
    relay.kill();
    rabbit.create_queue("late", QueueKind::Classic, /* arguments */ json!({}));
    rabbit.bind(EXCHANGE, "late", "late");

    let mut relay = Relay::streaming(settings).await;
    let walsender_pid = database.walsender().await.unwrap().pid;
    wait_until("the end to be confirmed", async || {
        // Consume the messages that have arrived, without waiting for more.
        reader.read_until("what has come", |_| true).await;
        assert_eq!(database.walsender().await.unwrap().pid, walsender_pid);
        (database.confirmed().await.unwrap() >= transaction_end).then_some(())
    })
    .await;
    // Ignoring duplicates, exactly `rows` messages must have arrived, in order within each key.
    assert_in_order(reader.read_to_end().await, rows);
    let mut reader = RabbitReader::new(rabbit, &["late"]).await;
    assert_eq!(deduplicated(reader.read_to_end().await).len(), 1, "the last row must arrive");

    // The background writer's payments, which are numbered from 0, have arrived in order too.
    let payments_written = background_writer.stop().await;
    let wal_end = database.wal_end().await;
    database.wait_confirmed(wal_end).await;
    let mut reader = RabbitReader::new(rabbit, &["payment"]).await;
    let messages = reader.read_to_end().await;
    let texts: Vec<&str> = deduplicated(messages).into_iter().map(Message::text).collect();
    assert_eq!(texts, (0..payments_written).map(|n| format!("{{\"n\": {n}}}")).collect::<Vec<_>>());
    assert_eq!(database.walsender().await.unwrap().pid, walsender_pid);
    Fixture::assert_memory_bounded(&relay);
    assert!(relay.terminate().await.success());
}
