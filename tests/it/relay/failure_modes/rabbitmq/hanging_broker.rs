//! Tests that the relay keeps its replication connection and bounds its memory while RabbitMQ hangs
//! for several times `wal_sender_timeout`. An idle relay keeps the connection too, whether RabbitMQ
//! responds or not.

use super::{Fixture, assert_in_order};
use crate::support::{
    Database, PrivateRabbit, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay,
    small_unless_soak,
};

on_rabbitmq!(a_hanging_rabbitmq_causes_no_replication_timeout);

const WAL_SENDER_TIMEOUT: &str = "2s";

/// Returns how many status updates span three timeouts, or twelve in a soak run. The relay sends
/// four per timeout.
fn status_updates_per_phase() -> usize {
    small_unless_soak(12, 48)
}

/// This many rows of [`PADDING_BYTES`] each are twice the window of 16 MiB.
const ROWS: usize = 16_000;
const PADDING_BYTES: usize = 2000;

async fn a_hanging_rabbitmq_causes_no_replication_timeout(version: RabbitVersion) {
    // No other test uses `broker` meanwhile, so it can be suspended. `rabbit` is a virtual host on
    // it, with an arbitrary name.
    let broker = PrivateRabbit::from_pool(version).await;
    let rabbit = Rabbit::create_on(broker.node(), /* name hint */ "a07");
    let fixture = Fixture::new(rabbit, version, QueueKind::Classic, |settings| {
        settings
            .with("source.postgres.wal_sender_timeout", WAL_SENDER_TIMEOUT)
            .with("sinks.tasks.rabbitmq.heartbeat", "2s")
    })
    .await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let database = &fixture.database;
    let walsender_pid = database.walsender().await.unwrap().pid;

    // The relay is idle, and the broker is healthy.
    assert_connected_while_idle(database, walsender_pid).await;
    assert_eq!(reconnects(&relay, &[]).await, 0.0, "the idle relay has reconnected");

    // The broker hangs during two transactions. The first fits into the window, and the second
    // overflows it.
    broker.signal("STOP");
    fixture.write_padded_events(1..=ROWS / 10, PADDING_BYTES).await;
    // This is the end of the first transaction, which must stay unconfirmed.
    let end = database.commit_end_lsns().await[0];
    fixture.write_padded_events(ROWS / 10 + 1..=ROWS, PADDING_BYTES).await;
    database
        .check_during_status_updates(status_updates_per_phase(), async |walsender| {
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
    assert_connected_while_idle(database, walsender_pid).await;
    broker.signal("CONT");

    // The relay may have reconnected to the hanging broker, but never to PostgreSQL.
    assert_eq!(reconnects(&relay, &[r#"peer="source""#]).await, 0.0);
    Fixture::assert_memory_bounded(&relay);
    let mut reader = RabbitReader::new(&fixture.rabbit, &["order"]).await;
    assert_in_order(reader.read_to_end().await, ROWS);
}

/// Asserts that the replication connection survives several timeouts during which nothing is
/// written.
async fn assert_connected_while_idle(database: &Database, walsender_pid: u32) {
    database
        .check_during_status_updates(status_updates_per_phase(), async |walsender| {
            assert_eq!(walsender.pid, walsender_pid, "the idle connection was lost");
        })
        .await;
}

/// Returns the number of reconnects that have all of `labels`. Without labels, it counts those to
/// both PostgreSQL and RabbitMQ.
async fn reconnects(relay: &Relay, labels: &[&str]) -> f64 {
    relay.counter("pgoutbox_reconnects_total", labels).await
}
