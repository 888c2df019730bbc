//! Tests that the replication connection survives many periods of `wal_sender_timeout` without progress, whether the
//! broker hangs or the server is idle. While the broker hangs, the relay's memory must stay bounded.

use crate::support::{
    Database, PrivateKafka, PrivatePostgres, Reader, Relay, Server, Settings, Topics,
    kafka_brokers, sized,
};

on_postgres!(a07_backpressure_timeout, a07_backpressure_timeout_idle);

const TIMEOUT: &str = "2s";

/// Returns how many status updates span four timeouts, or twelve in a soak run. The relay sends four per timeout.
fn replies() -> usize {
    sized(16, 48)
}

/// At 2 kB each, these rows are twice the size of the default window of 16 MiB.
const ROWS: usize = 16_000;

/// The peak memory that a relay with default settings may use: the window, the Kafka client's copy of it, and a small
/// overhead per event.
const MEMORY: u64 = 64 * 1024 * 1024;

/// The only broker is suspended for several timeouts, while the backlog exceeds the window.
async fn a07_backpressure_timeout(server: Server) {
    let kafka = PrivateKafka::lent().await;
    let fixture = Story::start(server, &kafka).await;
    kafka.signal(0, "STOP");
    fixture.held_up().await;
    kafka.signal(0, "CONT");
    fixture.flows().await;
}

/// A running relay with a short `wal_sender_timeout`, and its topic and database.
struct Story {
    relay: Relay,
    topics: Topics,
    database: Database,
}

impl Story {
    async fn start(server: Server, kafka: &PrivateKafka) -> Self {
        let database = Database::create(server, "a07").await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka.brokers(), "a07");
        // The topic has four partitions and one replica.
        topics.create("order", 4, 1, &[]).await;
        let settings =
            Settings::new(&database, &topics).with("source.postgres.wal_sender_timeout", TIMEOUT);
        Relay::init(&settings, &database.admin_url());
        // The witness is a second slot, from which the test reads the end LSN of each commit.
        database.create_witness().await;
        Self { relay: Relay::streaming(&settings).await, topics, database }
    }

    /// Writes the backlog in ten transactions. Asserts that for several timeouts, the relay keeps its connection and
    /// confirms none of them.
    async fn held_up(&self) {
        let database = &self.database;
        let original_pid = database.walsender().await.unwrap().pid;
        self.write(ROWS / 10).await;
        let first_commit_end = database.commit_ends().await[0];
        for _ in 1..10 {
            self.write(ROWS / 10).await;
        }

        database
            .over_replies(replies(), async |walsender| {
                assert_eq!(walsender.pid, original_pid, "the connection was lost");
                let confirmed = database.confirmed().await.unwrap();
                assert!(
                    confirmed < first_commit_end,
                    "{confirmed} was confirmed, the first event ends at {first_commit_end}"
                );
            })
            .await;
    }

    async fn write(&self, rows: usize) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', i % 100, 'created', jsonb_build_object('p', repeat('x', 2000))
             FROM generate_series(1, {rows}) i"
        );
        self.database.sql().run(&insert).await;
    }

    async fn flows(&self) {
        let mut reader = Reader::new(&self.topics);
        let ids = |records: &[crate::support::Record]| {
            records.iter().filter_map(|record| record.header("id").map(str::to_owned)).collect()
        };
        reader.read_count(ROWS);
        let end = self.database.wal_end().await;
        self.database.wait_confirmed(end).await;
        let distinct: std::collections::HashSet<String> = ids(reader.read_to_end());
        assert_eq!(distinct.len(), ROWS);

        let peak = self.relay.peak_memory();
        assert!(peak < MEMORY, "{} MiB at the most", peak / 1024 / 1024);
    }
}

/// The private server writes nothing at all. The relay must not mistake that silence for a broken connection.
async fn a07_backpressure_timeout_idle(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "a07i").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "a07i");
    let settings =
        Settings::new(&database, &topics).with("source.postgres.wal_sender_timeout", "1s");
    Relay::init(&settings, &database.admin_url());
    let relay = Relay::streaming(&settings).await;

    let original_pid = database.walsender().await.unwrap().pid;
    database
        .over_replies(replies(), async |walsender| {
            assert_eq!(walsender.pid, original_pid, "the relay reconnected");
        })
        .await;
    assert_eq!(relay.counter("pgoutbox_reconnects_total", &[]).await, 0.0);
}
