//! A07, backpressure against `wal_sender_timeout`: a RabbitMQ that hangs for many timeouts costs
//! neither the replication connection nor memory; and neither does silence, with RabbitMQ there or
//! not.

use super::{Scene, assert_in_order};
use crate::support::{
    Database, PrivateRabbit, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay, sized,
};

on_rabbitmq!(a07_backpressure_timeout_over_rabbitmq);

const TIMEOUT: &str = "2s";

/// How many status updates stand for three timeouts, in a soak for twelve: four go out in one.
fn replies() -> usize {
    sized(12, 48)
}

/// Rows of 2 kB: twice the window of 16 MiB.
const ROWS: usize = 16_000;

async fn a07_backpressure_timeout_over_rabbitmq(version: RabbitVersion) {
    let broker = PrivateRabbit::lent(version).await;
    let rabbit = Rabbit::create_on(broker.node(), "a07");
    let scene = Scene::new(rabbit, version, QueueKind::Classic, |settings| {
        settings
            .with("source.postgres.wal_sender_timeout", TIMEOUT)
            .with("sinks.tasks.rabbitmq.heartbeat", "2s")
    })
    .await;
    let mut relay = Relay::streaming(&scene.settings).await;
    let database = &scene.database;
    let before = database.walsender().await.unwrap().pid;
    idle(database, before).await;
    assert_eq!(reconnects(&relay, &[]).await, 0.0, "a healthy silence");
    broker.signal("STOP");
    scene.write(1..=ROWS / 10, 2000).await;
    let end = database.commit_ends().await[0];
    scene.write(ROWS / 10 + 1..=ROWS, 2000).await;
    database
        .over_replies(replies(), async |walsender| {
            assert_eq!(walsender.pid, before, "the connection was lost");
            let confirmed = database.confirmed().await.unwrap();
            assert!(confirmed < end, "{confirmed} was confirmed, the first rows end at {end}");
        })
        .await;
    relay.wait_state("blocked").await;
    broker.signal("CONT");
    let end = database.wal_end().await;
    database.wait_confirmed(end).await;
    broker.signal("STOP");
    idle(database, before).await;
    broker.signal("CONT");
    assert_eq!(reconnects(&relay, &[r#"peer="source""#]).await, 0.0);
    Scene::within_bounds(&relay);
    let mut reader = RabbitReader::new(&scene.rabbit, &["order"]).await;
    assert_in_order(reader.read_to_end().await, ROWS);
}

/// Some timeouts without a row.
async fn idle(database: &Database, connection: u32) {
    database
        .over_replies(replies(), async |walsender| {
            assert_eq!(walsender.pid, connection, "silence cost the connection");
        })
        .await;
}

async fn reconnects(relay: &Relay, labels: &[&str]) -> f64 {
    relay.counter("pgoutbox_reconnects_total", labels).await
}
