//! Tests a RabbitMQ memory alarm, which blocks all publishers. The relay reports the alarm, waits
//! with its replication connection open, and sends no duplicates afterwards.

use super::{Fixture, deduplicated};
use crate::support::{
    PrivateRabbit, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay, small_unless_soak,
};

on_rabbitmq!(a_memory_alarm_blocks_the_relay_without_reconnects_or_duplicates);

/// The size of the filler in each payload, which does not matter to this test.
const PADDING_BYTES: usize = 10;

async fn a_memory_alarm_blocks_the_relay_without_reconnects_or_duplicates(version: RabbitVersion) {
    let broker = PrivateRabbit::from_pool(version).await;
    let rabbit = Rabbit::create_on(broker.node(), /* name hint */ "a24");
    let fixture = Fixture::new(rabbit, version, QueueKind::Classic, |settings| {
        settings
            // These timeouts are short, so that the alarm outlasts them.
            .with("source.postgres.wal_sender_timeout", "2s")
            .with("sinks.tasks.rabbitmq.heartbeat", "2s")
            .with("grace_period", "2s")
    })
    .await;
    let database = &fixture.database;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let walsender_pid = database.walsender().await.unwrap().pid;

    tokio::task::block_in_place(|| broker.node().set_memory_alarm(true));
    fixture.write_padded_events(1..=100, PADDING_BYTES).await;
    // This is the end of the transaction with the events 1 to 100.
    let end = database.commit_end_lsns().await[0];
    relay.wait_state("blocked").await;
    let status = relay.status().await.unwrap();
    assert!(status["reason"].as_str().unwrap().contains("low on memory"), "{status}");
    assert!(
        status["problems"][0]["fix"].as_str().unwrap().starts_with("clear the alarm"),
        "{status}"
    );
    let (readiness_code, _body) = relay.get("/readyz").await.unwrap();
    assert_eq!(readiness_code, 503);
    let blocked = relay.metric("pgoutbox_sink_blocked", &[r#"sink="tasks""#]).await;
    assert_eq!(blocked, Some(1.0));

    database
        // The relay sends four status updates per `wal_sender_timeout`, so this spans three
        // timeouts, or twelve in a soak run.
        .check_during_status_updates(small_unless_soak(12, 48), async |walsender| {
            assert_eq!(walsender.pid, walsender_pid, "the replication connection was lost");
            assert!(database.confirmed().await.unwrap() < end, "blocked events were confirmed");
        })
        .await;

    // Once the alarm is cleared, each event arrives exactly once.
    tokio::task::block_in_place(|| broker.node().set_memory_alarm(false));
    relay.wait_state("streaming").await;
    database.wait_confirmed(end).await;
    let mut reader = RabbitReader::new(&fixture.rabbit, &["order"]).await;
    let messages = reader.read_to_end().await;
    assert_eq!((messages.len(), deduplicated(messages).len()), (100, 100));
    let reconnects = relay.counter("pgoutbox_reconnects_total", /* labels */ &[]).await;
    assert_eq!(reconnects, 0.0, "a connection was lost");

    // A blocked relay still stops when asked to, and the next relay delivers the remaining events.
    tokio::task::block_in_place(|| broker.node().set_memory_alarm(true));
    fixture.write_padded_events(101..=200, PADDING_BYTES).await;
    relay.wait_state("blocked").await;
    assert!(relay.terminate().await.success());
    // This is the end of the transaction with the events 101 to 200.
    let end = database.commit_end_lsns().await[1];
    assert!(database.confirmed().await.unwrap() < end);
    tokio::task::block_in_place(|| broker.node().set_memory_alarm(false));
    let _relay = Relay::streaming(&fixture.settings).await;
    database.wait_confirmed(end).await;
    assert_eq!(deduplicated(reader.read_to_end().await).len(), 200);
}
