//! Tests that a connected relay never keeps PostgreSQL from shutting down. The server waits until
//! its walsenders' clients have confirmed everything, so a relay that cannot confirm must
//! disconnect.
//!
//! The relay detects a shutdown through its guard connection, an ordinary SQL session beside the
//! replication connection.

use crate::support::Lsn;
use crate::support::{
    Database, PrivateKafka, PrivatePostgres, Reader, Relay, Server, Settings, Topics,
    deduplicated_texts, kafka_brokers, wait_until,
};

on_postgres!(
    a_fast_shutdown_completes_when_every_event_is_acknowledged,
    a_smart_shutdown_does_not_hang_on_the_relay,
    a_terminated_guard_connection_is_not_mistaken_for_a_shutdown,
    a_fast_shutdown_completes_while_the_broker_hangs
);

/// A fast shutdown must complete while the relay has nothing in flight, and the relay must resume
/// after the server restarts.
async fn a_fast_shutdown_completes_when_every_event_is_acknowledged(server: Server) {
    let topics = Topics::new(&kafka_brokers(), "a29a");
    let mut fixture = Fixture::start(server, topics).await;
    fixture.write_event(1).await;
    Reader::new(&fixture.topics).read_count(1);
    // Make the WAL end with a change that is unrelated to the outbox. The relay must not make the
    // shutdown wait for that either.
    fixture.database.sql().run("CREATE TABLE busy (x int)").await;

    fixture.stop_fast();
    fixture.start_again().await;
    fixture.write_event(2).await;
    fixture.assert_delivered_through(2).await;
}

/// A smart shutdown waits for ordinary connections without notifying them, so the relay must detect
/// it and disconnect.
async fn a_smart_shutdown_does_not_hang_on_the_relay(server: Server) {
    let topics = Topics::new(&kafka_brokers(), "a29s");
    let mut fixture = Fixture::start(server, topics).await;
    fixture.write_event(1).await;
    Reader::new(&fixture.topics).read_count(1);

    fixture.disconnect().await;
    let stop = tokio::task::block_in_place(|| fixture.postgres.stop("smart"));
    assert!(stop.has_stopped, "the server still runs after {:?}", stop.took);
    fixture.start_again().await;
    fixture.write_event(2).await;
    fixture.assert_delivered_through(2).await;
}

/// After `pg_terminate_backend` on the guard connection, the relay reopens it and keeps its
/// replication connection.
async fn a_terminated_guard_connection_is_not_mistaken_for_a_shutdown(server: Server) {
    let topics = Topics::new(&kafka_brokers(), "a29g");
    let fixture = Fixture::start(server, topics).await;
    let walsender_pid = fixture.database.walsender().await.unwrap().pid;

    for n in 1..=3 {
        let guard_pid = fixture.wait_for_guard_except(/* ignored_pid */ None).await;
        let terminate = format!("SELECT pg_terminate_backend({guard_pid})");
        fixture.database.sql().run(&terminate).await;
        fixture.wait_for_guard_except(Some(guard_pid)).await;
        fixture.write_event(n).await;
    }

    // A relay that assumed a shutdown would disconnect, so watch it for eight status updates, which
    // span two `wal_sender_timeout`s.
    fixture
        .database
        .check_during_status_updates(/* count */ 8, async |walsender| {
            assert_eq!(walsender.pid, walsender_pid, "the relay has reconnected");
        })
        .await;
    fixture.assert_delivered_through(3).await;
    assert_eq!(fixture.relay.counter("pgoutbox_reconnects_total", /* labels */ &[]).await, 0.0);
}

/// The server stops although the relay cannot confirm its events, and they are all delivered once
/// the broker resumes.
async fn a_fast_shutdown_completes_while_the_broker_hangs(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    let topics = Topics::new(&kafka.brokers(), "a29u");
    let mut fixture = Fixture::start(server, topics).await;
    fixture.database.create_witness_slot().await;

    let broker_index = 0;
    // Suspend the only broker, and shut down with one unacknowledged event.
    kafka.signal(broker_index, "STOP");
    fixture.write_event(1).await;
    let end = fixture.database.commit_end_lsns().await[0];
    fixture.wait_received(1.0).await;
    fixture.stop_fast();
    fixture.start_again().await;
    fixture.assert_not_confirmed(end).await;

    // Shut down again with a full window, when the relay no longer reads from the replication
    // connection.
    fixture.write_backlog().await;
    fixture.wait_for_backpressure().await;
    fixture.stop_fast();
    fixture.start_again().await;
    fixture.assert_not_confirmed(end).await;

    kafka.signal(broker_index, "CONT");
    fixture.assert_delivered_through(1 + BACKLOG_EVENTS).await;
    let wal_end = fixture.database.wal_end().await;
    fixture.database.wait_confirmed(wal_end).await;
}

/// This many rows of [`PADDING_BYTES`] each far exceed the window and all network buffers.
const BACKLOG_EVENTS: u32 = 2000;
const PADDING_BYTES: usize = 10_000;

/// A streaming relay with a small window, on a PostgreSQL server that the test may stop.
struct Fixture {
    relay: Relay,
    topics: Topics,
    database: Database,
    postgres: PrivatePostgres,
}

impl Fixture {
    async fn start(server: Server, topics: Topics) -> Self {
        let postgres = PrivatePostgres::start(server, /* settings */ &[]).await;
        let database = Database::create_on(&postgres.cluster(), "a29").await;
        database.create_outbox().await;
        topics.create("order", /* partitions */ 1, /* replicas */ 1, &[]).await;
        let settings = Settings::new(&database, &topics)
            .with("source.postgres.wal_sender_timeout", "2s")
            .with("source.postgres.window", serde_json::json!({"bytes": "1MiB"}));
        Relay::init(&settings, &database.admin_url());
        Self { relay: Relay::streaming(&settings).await, topics, database, postgres }
    }

    async fn write_event(&self, n: u32) {
        self.database.insert("order", "a", n).await;
    }

    /// Commits the backlog. Its numbers start at 2, because the test has already written event 1.
    async fn write_backlog(&self) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', 'a', 'happened', jsonb_build_object('n', n, 'x', repeat('x', {PADDING_BYTES}))
             FROM generate_series(2, {}) n",
            1 + BACKLOG_EVENTS
        );
        self.database.sql().run(&insert).await;
    }

    /// Waits until the relay has read this many events since it was started.
    async fn wait_received(&self, events: f64) {
        wait_until("the event in the relay", async || {
            let received = self.relay.metric("pgoutbox_events_received_total", &[]).await?;
            (received >= events).then_some(())
        })
        .await;
    }

    /// Waits until the walsender is blocked in a write and makes no progress, because the relay has
    /// stopped reading.
    async fn wait_for_backpressure(&self) {
        let walsender = wait_until("a stream", async || self.database.walsender().await);
        let blocked_query = format!(
            "SELECT 1 FROM pg_stat_activity
             WHERE pid = {} AND wait_event = 'WalSenderWriteData'",
            walsender.await.pid
        );

        let mut sent = Lsn::ZERO;
        wait_until("a relay that does not read", async || {
            let previously_sent = sent;
            sent = self.database.walsender().await?.sent;
            let is_blocked = self.database.sql().value(&blocked_query).await.is_some();
            (is_blocked && previously_sent == sent).then_some(())
        })
        .await;
    }

    /// Asserts that a fast shutdown completes. It should take at most 5 s, but `pg_ctl` waits for
    /// 15 s, because the server itself can be slow on a busy machine.
    fn stop_fast(&mut self) {
        let stop = tokio::task::block_in_place(|| self.postgres.stop("fast"));
        assert!(stop.has_stopped, "the server still runs after {:?}", stop.took);
        eprintln!("stopped after {:?}", stop.took);
    }

    /// Starts the server, and waits until the relay has reconnected.
    async fn start_again(&mut self) {
        self.postgres.start_again().await;
        self.database.reconnect().await;
        wait_until("a stream", async || self.database.walsender().await).await;
    }

    /// Closes the test's own connection, for which a smart shutdown would wait.
    async fn disconnect(&mut self) {
        self.database.disconnect().await;
    }

    /// Asserts that the confirmed position stays before `end` for three status updates.
    async fn assert_not_confirmed(&self, end: Lsn) {
        let database = &self.database;
        database
            .check_during_status_updates(/* count */ 3, async |_| {
                let confirmed = database.confirmed().await.unwrap();
                assert!(confirmed < end, "{confirmed} was confirmed, the event ends at {end}");
            })
            .await;
    }

    /// Waits for events 1 to `last`, and asserts that they arrived in order, ignoring duplicates.
    async fn assert_delivered_through(&self, last: u32) {
        let mut reader = Reader::new(&self.topics);
        let count = last as usize;
        reader.read_until("all events", |all| {
            all.len() >= count && deduplicated_texts(all).len() >= count
        });

        let number = |text: &str| {
            let value: serde_json::Value = serde_json::from_str(text).unwrap();
            value["n"].as_u64().unwrap()
        };
        let numbers: Vec<u64> =
            deduplicated_texts(reader.records()).into_iter().map(number).collect();
        assert_eq!(numbers, (1..=u64::from(last)).collect::<Vec<_>>());
    }

    /// Waits for a guard connection, and returns its PID. The connection with `ignored_pid`, if
    /// given, does not count.
    async fn wait_for_guard_except(&self, ignored_pid: Option<u32>) -> u32 {
        wait_until("the relay's ordinary connection", async || {
            let query = "SELECT pid FROM pg_stat_activity
                         WHERE application_name = 'pgoutbox:orders guard'";
            let pid = self.database.sql().value(query).await?.parse().unwrap();
            (ignored_pid != Some(pid)).then_some(pid)
        })
        .await
    }
}
