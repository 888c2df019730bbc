//! Tests that a connected relay never keeps PostgreSQL from shutting down. The server waits until its walsenders'
//! clients have confirmed everything, so a relay that cannot confirm must disconnect.
//!
//! The relay detects a shutdown through its guard connection, an ordinary SQL session beside the replication connection.

use pgoutbox::lsn::Lsn;

use crate::support::{
    Database, PrivateKafka, PrivatePostgres, Reader, Relay, Server, Settings, Topics, first_texts,
    kafka_brokers, wait_until,
};

on_postgres!(
    a29_shutdown_hang_with_everything_acknowledged,
    a29_shutdown_hang_smart,
    a29_shutdown_hang_is_not_seen_where_only_the_guard_is_ended,
    a29_shutdown_hang_while_the_broker_stands_still
);

/// The relay also resumes after the server restarts.
async fn a29_shutdown_hang_with_everything_acknowledged(server: Server) {
    let topics = Topics::new(&kafka_brokers(), "a29a");
    let mut fixture = Scene::start(server, topics).await;
    fixture.write(1).await;
    Reader::new(&fixture.topics).read_count(1);
    // Make the WAL end with a change that is unrelated to the outbox.
    fixture.database.sql().run("CREATE TABLE busy (x int)").await;

    fixture.stop_fast();
    fixture.start_again().await;
    fixture.write(2).await;
    fixture.everything_arrives(2).await;
}

/// A smart shutdown waits for ordinary connections without notifying them, so the relay must close its own unprompted.
async fn a29_shutdown_hang_smart(server: Server) {
    let topics = Topics::new(&kafka_brokers(), "a29s");
    let mut fixture = Scene::start(server, topics).await;
    fixture.write(1).await;
    Reader::new(&fixture.topics).read_count(1);

    fixture.disconnect().await;
    let stop = tokio::task::block_in_place(|| fixture.postgres.stop("smart"));
    assert!(stop.done, "no end after {:?}", stop.took);
    fixture.start_again().await;
    fixture.write(2).await;
    fixture.everything_arrives(2).await;
}

/// After `pg_terminate_backend` on the guard connection, the relay reopens it and keeps its replication connection.
async fn a29_shutdown_hang_is_not_seen_where_only_the_guard_is_ended(server: Server) {
    let topics = Topics::new(&kafka_brokers(), "a29g");
    let fixture = Scene::start(server, topics).await;
    let walsender_pid = fixture.database.walsender().await.unwrap().pid;

    for n in 1..=3 {
        let guard_pid = fixture.guard(None).await;
        let terminate = format!("SELECT pg_terminate_backend({guard_pid})");
        fixture.database.sql().run(&terminate).await;
        fixture.guard(Some(guard_pid)).await;
        fixture.write(n).await;
    }

    // A relay that assumed a shutdown would disconnect within these eight status updates.
    fixture
        .database
        .over_replies(8, async |seen| {
            assert_eq!(seen.pid, walsender_pid, "the stream was given up")
        })
        .await;
    fixture.everything_arrives(3).await;
    assert_eq!(fixture.relay.counter("pgoutbox_reconnects_total", &[]).await, 0.0);
}

/// The server stops although the relay cannot confirm its events, and they are all delivered once the broker resumes.
async fn a29_shutdown_hang_while_the_broker_stands_still(server: Server) {
    let kafka = PrivateKafka::lent().await;
    let topics = Topics::new(&kafka.brokers(), "a29u");
    let mut fixture = Scene::start(server, topics).await;
    // The witness slot is a second slot, from which the test reads the end LSN of each transaction.
    fixture.database.create_witness().await;

    // Suspend the only broker, and shut down with one unacknowledged event.
    kafka.signal(0, "STOP");
    fixture.write(1).await;
    let end = fixture.database.commit_ends().await[0];
    fixture.received(1.0).await;
    fixture.stop_fast();
    fixture.start_again().await;
    fixture.is_not_confirmed(end).await;

    // Shut down again with a full window, when the relay no longer reads from the replication connection.
    fixture.write_backlog().await;
    fixture.is_full().await;
    fixture.stop_fast();
    fixture.start_again().await;
    fixture.is_not_confirmed(end).await;

    kafka.signal(0, "CONT");
    fixture.everything_arrives(1 + BACKLOG).await;
    let wal_end = fixture.database.wal_end().await;
    fixture.database.wait_confirmed(wal_end).await;
}

/// This many rows of [`PADDING_BYTES`] each far exceed the window and all network buffers.
const BACKLOG: u32 = 2000;
const PADDING: usize = 10_000;

/// A streaming relay with a small window, on a PostgreSQL server that the test may stop.
struct Scene {
    relay: Relay,
    topics: Topics,
    database: Database,
    postgres: PrivatePostgres,
}

impl Scene {
    async fn start(server: Server, topics: Topics) -> Self {
        let postgres = PrivatePostgres::start(server, &[]).await;
        let database = Database::create_on(&postgres.cluster(), "a29").await;
        database.create_outbox().await;
        // The topic has 1 partition and a replication factor of 1.
        topics.create("order", 1, 1, &[]).await;
        let settings = Settings::new(&database, &topics)
            .with("source.postgres.wal_sender_timeout", "2s")
            .with("source.postgres.window", serde_json::json!({"bytes": "1MiB"}));
        Relay::init(&settings, &database.admin_url());
        Self { relay: Relay::streaming(&settings).await, topics, database, postgres }
    }

    async fn write(&self, n: u32) {
        self.database.insert("order", "a", n).await;
    }

    /// Commits the backlog. Its numbers start at 2, because the test has already written event 1.
    async fn write_backlog(&self) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', 'a', 'happened', jsonb_build_object('n', n, 'x', repeat('x', {PADDING}))
             FROM generate_series(2, {}) n",
            1 + BACKLOG
        );
        self.database.sql().run(&insert).await;
    }

    /// Waits until the relay has read this many events since it was started.
    async fn received(&self, events: f64) {
        wait_until("the event in the relay", async || {
            let received = self.relay.metric("pgoutbox_events_received_total", &[]).await?;
            (received >= events).then_some(())
        })
        .await;
    }

    /// Waits until the walsender is blocked in a write and makes no progress, because the relay has stopped reading.
    async fn is_full(&self) {
        let walsender = wait_until("a stream", async || self.database.walsender().await);
        let blocked_query = format!(
            "SELECT 1 FROM pg_stat_activity
             WHERE pid = {} AND wait_event = 'WalSenderWriteData'",
            walsender.await.pid
        );

        let mut sent = Lsn::ZERO;
        wait_until("a relay that does not read", async || {
            let before = std::mem::replace(&mut sent, self.database.walsender().await?.sent);
            let is_blocked = self.database.sql().value(&blocked_query).await.is_some();
            (is_blocked && before == sent).then_some(())
        })
        .await;
    }

    /// Asserts that a fast shutdown completes. It should take at most 5 s, but `pg_ctl` waits for 15 s, because the server
    /// itself can be slow on a busy machine.
    fn stop_fast(&mut self) {
        let stop = tokio::task::block_in_place(|| self.postgres.stop("fast"));
        assert!(stop.done, "no end after {:?}", stop.took);
        eprintln!("stopped after {:?}", stop.took);
    }

    /// Starts the server, and waits until the relay has reconnected.
    async fn start_again(&mut self) {
        self.postgres.start_again().await;
        self.database.reconnect().await;
        wait_until("a stream", async || self.database.walsender().await).await;
    }

    /// Ends the test's own connections.
    async fn disconnect(&mut self) {
        self.database.disconnect().await;
    }

    /// Asserts that the confirmed position stays before `end` for three status updates.
    async fn is_not_confirmed(&self, end: Lsn) {
        let database = &self.database;
        database
            .over_replies(3, async |_| {
                let confirmed = database.confirmed().await.unwrap();
                assert!(confirmed < end, "{confirmed} was confirmed, the event ends at {end}");
            })
            .await;
    }

    /// Waits for events 1 to `last`, and asserts that they arrived in order, ignoring duplicates.
    async fn everything_arrives(&self, last: u32) {
        let mut reader = Reader::new(&self.topics);
        let count = last as usize;
        reader
            .read_until("all events", |all| all.len() >= count && first_texts(all).len() >= count);

        let number = |text: &str| {
            let value: serde_json::Value = serde_json::from_str(text).unwrap();
            value["n"].as_u64().unwrap()
        };
        let numbers: Vec<u64> = first_texts(reader.records()).into_iter().map(number).collect();
        assert_eq!(numbers, (1..=u64::from(last)).collect::<Vec<_>>());
    }

    /// Waits for a guard connection, and returns its PID. The connection with `ignored_pid`, if given, does not count.
    async fn guard(&self, ignored_pid: Option<u32>) -> u32 {
        wait_until("the relay's ordinary connection", async || {
            let query = "SELECT pid FROM pg_stat_activity
                         WHERE application_name = 'pgoutbox:orders guard'";
            let pid = self.database.sql().value(query).await?.parse().unwrap();
            (ignored_pid != Some(pid)).then_some(pid)
        })
        .await
    }
}
