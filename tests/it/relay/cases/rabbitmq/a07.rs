//! Tests that the relay keeps its replication connection and bounds its memory while RabbitMQ hangs for several times
//! `wal_sender_timeout`. An idle relay keeps the connection too, whether RabbitMQ responds or not.

use super::{Scene, assert_in_order};
use crate::support::{
    Database, PrivateRabbit, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay, sized,
};

on_rabbitmq!(a07_backpressure_timeout_over_rabbitmq);

const TIMEOUT: &str = "2s";

/// Returns how many status updates span three timeouts, or twelve in a soak run. The relay sends four per timeout.
fn replies() -> usize {
    sized(12, 48)
}

/// This many rows of [`PADDING_BYTES`] each are twice the window of 16 MiB.
const ROWS: usize = 16_000;
const PADDING_BYTES: usize = 2000;

async fn a07_backpressure_timeout_over_rabbitmq(version: RabbitVersion) {
    let broker = PrivateRabbit::lent(version).await;
    let rabbit = Rabbit::create_on(broker.node(), "a07");
    let fixture = Scene::new(rabbit, version, QueueKind::Classic, |settings| {
        settings
            .with("source.postgres.wal_sender_timeout", TIMEOUT)
            .with("sinks.tasks.rabbitmq.heartbeat", "2s")
    })
    .await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let database = &fixture.database;
    let walsender_pid = database.walsender().await.unwrap().pid;

    // The relay is idle, and the broker is healthy.
    idle(database, walsender_pid).await;
    assert_eq!(reconnects(&relay, &[]).await, 0.0, "a healthy silence");

    // The broker hangs during two transactions. The first fits into the window, and the second overflows it.
    broker.signal("STOP");
    fixture.write(1..=ROWS / 10, PADDING_BYTES).await;
    let end = database.commit_ends().await[0];
    fixture.write(ROWS / 10 + 1..=ROWS, PADDING_BYTES).await;
    database
        .over_replies(replies(), async |walsender| {
            assert_eq!(walsender.pid, walsender_pid, "the connection was lost");
            let confirmed = database.confirmed().await.unwrap();
            assert!(confirmed < end, "{confirmed} was confirmed, the first rows end at {end}");
        })
        .await;
    relay.wait_state("blocked").await;

    broker.signal("CONT");
    let end = database.wal_end().await;
    database.wait_confirmed(end).await;

    // The relay is idle, and the broker hangs.
    broker.signal("STOP");
    idle(database, walsender_pid).await;
    broker.signal("CONT");

    assert_eq!(reconnects(&relay, &[r#"peer="source""#]).await, 0.0);
    Scene::within_bounds(&relay);
    let mut reader = RabbitReader::new(&fixture.rabbit, &["order"]).await;
    assert_in_order(reader.read_to_end().await, ROWS);
}

/// Asserts that the replication connection survives several timeouts during which nothing is written.
async fn idle(database: &Database, walsender_pid: u32) {
    database
        .over_replies(replies(), async |walsender| {
            assert_eq!(walsender.pid, walsender_pid, "silence cost the connection");
        })
        .await;
}

async fn reconnects(relay: &Relay, labels: &[&str]) -> f64 {
    relay.counter("pgoutbox_reconnects_total", labels).await
}
