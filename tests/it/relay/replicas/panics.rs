//! Tests that a panic in any kind of worker ends the process, so that its standby takes over.
//!
//! Each test prints how long the takeover took. Both instances run on one host, where a standby can
//! see that the holder of a polling lease has exited. On another host, it waits for the lease.

use std::fs;

use tempfile::NamedTempFile;
use tokio::time::Instant;

use super::{Fixture, Instance, Mode, assert_contains};
use crate::support::{
    Database, QueueKind, Rabbit, RabbitVersion, Reader, Relay, Server, Settings, Topics,
    kafka_brokers, wait_until,
};

/// Registers a test for each worker of a relay that delivers to a webhook. The test has the name of
/// the worker.
macro_rules! with_a_webhook {
    ($($worker:ident in $mode:ident),+ $(,)?) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $worker() {
            let fixture = Fixture::new(Server::Oldest, Mode::$mode).await;
            assert_takeover(&fixture.database, &fixture.settings, stringify!($worker)).await;
        })+
    };
}

with_a_webhook!(
    relay_driver in Wal,
    request_driver in Wal,
    wal_reader in Wal,
    wal_guard in Wal,
    store_worker in Wal,
    monitor in Wal,
    alert_loop in Wal,
    poller in Polling,
);

#[tokio::test(flavor = "multi_thread")]
async fn kafka_driver() {
    let database = Database::create(Server::Oldest, "panics").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "panics");
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    assert_takeover(&database, &settings, "kafka_driver").await;
}

/// This worker runs only when a session starts with old events, so the process ends before a
/// standby could join it, and the next instance starts afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn kafka_tail_reader() {
    let database = Database::create(Server::Oldest, "panics").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "panics");
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    assert!(Relay::streaming(&settings).await.terminate().await.success());
    database.insert("order", "a", 1).await;

    let trigger = NamedTempFile::new().unwrap();
    fs::write(trigger.path(), "kafka_tail_reader").unwrap();
    let environment = [("PGOUTBOX_PANIC_FILE", trigger.path().to_str().unwrap())];
    let mut doomed = Relay::start_with(&settings, /* arguments */ &[], &environment);
    assert_eq!(doomed.wait_exit().await.code(), Some(101), "{}", doomed.log());
    assert_contains(&doomed.whole_log(), "panicked at crates/");

    let _relay = Relay::streaming(&settings).await;
    database.wait_confirmed(database.wal_end().await).await;
    assert_eq!(Reader::new(&topics).read_to_end().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn rabbitmq_driver() {
    let database = Database::create(Server::Oldest, "panics").await;
    database.create_outbox().await;
    let rabbit = Rabbit::create(RabbitVersion::Oldest, "panics");
    rabbit.create_layout(QueueKind::Classic);
    let settings = Settings::rabbit(&database, &rabbit);
    Relay::init(&settings, &database.admin_url());
    assert_takeover(&database, &settings, "rabbitmq_driver").await;
}

/// Makes `worker` panic in an active instance, and asserts that it exits and its standby delivers.
async fn assert_takeover(database: &Database, settings: &Settings, worker: &str) {
    let trigger = NamedTempFile::new().unwrap();
    let mut doomed = settings.clone();
    doomed.environment.push(("PGOUTBOX_PANIC_FILE", trigger.path().display().to_string()));
    let mut active = Instance::start_active(&doomed).await;
    let mut standby = active.start_standby(settings).await;

    let triggered_at = Instant::now();
    fs::write(trigger.path(), worker).unwrap();
    // Some workers run only when there is an event.
    database.insert("order", "a", 1).await;
    assert_eq!(active.relay.wait_exit().await.code(), Some(101), "{}", active.relay.log());
    standby.relay.wait_state("streaming").await;
    eprintln!("takeover after a panic in `{worker}`: {:.1?}", triggered_at.elapsed());

    let log = active.relay.whole_log();
    assert_contains(&log, "panicked at crates/");
    // The sabotage formats its message, like a panic that quotes a payload.
    assert!(!log.contains("a test has requested"), "{log}");

    database.insert("order", "a", 2).await;
    wait_until("a delivery by the standby", async || {
        let delivered = standby.relay.counter("pgoutbox_events_delivered_total", &[]).await;
        (delivered > 0.0).then_some(())
    })
    .await;
}
