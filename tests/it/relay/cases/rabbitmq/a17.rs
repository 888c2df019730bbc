//! A17, a huge transaction to RabbitMQ: read as it comes, never held as a whole, and confirmed when
//! the last of its rows is; a relay killed in the middle of it begins it again.
//!
//! 32,000 rows here, twice the window; with `PGOUTBOX_SOAK` set, a million. Half of them
//! are inserted, half are copied, which the WAL has as multi-inserts; and all the time another
//! session commits one row at a time.

use serde_json::json;

use super::super::a17::{Others, copied, inserted};
use super::{Scene, assert_in_order, first_copies};
use crate::support::{
    EXCHANGE, Message, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay, sized, wait_until,
};

on_rabbitmq!(a17_million_row_tx_over_rabbitmq);

/// Messages of one look.
const LOOK: usize = 2000;

async fn a17_million_row_tx_over_rabbitmq(version: RabbitVersion) {
    let rows = sized(32_000, 1_000_000);
    let rabbit = Rabbit::create(version, "a17");
    let scene = Scene::new(rabbit, version, QueueKind::Quorum, |settings| {
        settings.with("source.postgres.wal_sender_timeout", "2s")
    })
    .await;
    let Scene { database, rabbit, settings } = &scene;
    rabbit.create_queue("payment", QueueKind::Classic, json!({}));
    rabbit.bind(EXCHANGE, "payment", "payment");
    let mut others = Others::start(database.connect().await);
    let half = rows as u64 / 2;
    let first = inserted(1..=half);
    let second = copied(half + 1..=2 * half);
    // Nothing takes the last row until the first relay is dead: however fast that is, it stays in the middle.
    let last = "INSERT INTO outbox (aggregate_type, aggregate_id, type) VALUES ('late', 'a', 'x')";
    let end = database.transaction(&format!("{first}; {second}; {last}")).await;

    let mut relay = Relay::streaming(settings).await;
    let connection = database.walsender().await.unwrap().pid;
    let mut reader = RabbitReader::new(rabbit, &["order"]).await;
    while reader.messages().len() < rows / 2 {
        reader.read_count(reader.messages().len() + LOOK).await;
        let confirmed = database.confirmed().await.unwrap();
        assert!(confirmed < end, "{confirmed} was confirmed in the middle, the end is {end}");
        assert_eq!(database.walsender().await.unwrap().pid, connection);
    }
    Scene::within_bounds(&relay);
    relay.kill();
    rabbit.create_queue("late", QueueKind::Classic, json!({}));
    rabbit.bind(EXCHANGE, "late", "late");

    let mut relay = Relay::streaming(settings).await;
    let connection = database.walsender().await.unwrap().pid;
    wait_until("the end to be confirmed", async || {
        reader.read_until("what has come", |_| true).await;
        assert_eq!(database.walsender().await.unwrap().pid, connection);
        (database.confirmed().await.unwrap() >= end).then_some(())
    })
    .await;
    assert_in_order(reader.read_to_end().await, rows);

    let others = others.stop().await;
    let last = database.wal_end().await;
    database.wait_confirmed(last).await;
    let mut reader = RabbitReader::new(rabbit, &["payment"]).await;
    let messages = reader.read_to_end().await;
    let texts: Vec<&str> = first_copies(messages).into_iter().map(Message::text).collect();
    assert_eq!(texts, (0..others).map(|n| format!("{{\"n\": {n}}}")).collect::<Vec<_>>());
    assert_eq!(database.walsender().await.unwrap().pid, connection);
    Scene::within_bounds(&relay);
    assert!(relay.terminate().await.success());
}
