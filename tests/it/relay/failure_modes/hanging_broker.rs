//! Tests that the replication connection survives many periods of `wal_sender_timeout` without
//! progress, whether the broker hangs or the server is idle. While the broker hangs, the relay's
//! memory must stay bounded.

use crate::support::{
    Database, PrivateKafka, PrivatePostgres, Reader, Relay, Server, Settings, Topics,
    kafka_brokers, small_unless_soak,
};

on_postgres!(
    a_hanging_broker_causes_no_reconnect_or_memory_growth,
    an_idle_server_causes_no_reconnect
);

const WAL_SENDER_TIMEOUT: &str = "2s";

/// A test lasts four timeouts, or twelve in a soak run. The relay sends four status updates per
/// timeout.
fn status_updates_to_observe() -> usize {
    small_unless_soak(16, 48)
}

/// At 2 kB each, these rows are twice the size of the default window of 16 MiB.
const BACKLOG_ROWS: usize = 16_000;

/// The peak memory that a relay with default settings may use: the window, the Kafka client's copy
/// of it, and a small overhead per event.
const MAX_MEMORY_BYTES: u64 = 64 * 1024 * 1024;

/// The only broker is suspended for several timeouts, while the backlog exceeds the window.
async fn a_hanging_broker_causes_no_reconnect_or_memory_growth(server: Server) {
    let kafka = PrivateKafka::from_pool().await;
    let fixture = Fixture::start(server, &kafka).await;
    let broker_index = 0;
    kafka.signal(broker_index, "STOP");
    fixture.write_backlog_and_assert_relay_waits().await;
    kafka.signal(broker_index, "CONT");
    fixture.assert_delivered_in_bounded_memory().await;
}

/// A running relay with a short `wal_sender_timeout`, and its topic and database.
struct Fixture {
    relay: Relay,
    topics: Topics,
    database: Database,
}

impl Fixture {
    async fn start(server: Server, kafka: &PrivateKafka) -> Self {
        let database = Database::create(server, /* name hint */ "a07").await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka.brokers(), /* name hint */ "a07");
        topics.create("order", /* partitions */ 4, /* replicas */ 1, &[]).await;
        let settings = Settings::new(&database, &topics)
            .with("source.postgres.wal_sender_timeout", WAL_SENDER_TIMEOUT);
        Relay::init(&settings, &database.admin_url());
        database.create_witness_slot().await;
        Self { relay: Relay::streaming(&settings).await, topics, database }
    }

    /// Writes the backlog in ten transactions. Asserts that for several timeouts, the relay keeps
    /// its connection and confirms none of them.
    async fn write_backlog_and_assert_relay_waits(&self) {
        let database = &self.database;
        let original_pid = database.walsender().await.unwrap().pid;
        self.insert_rows(BACKLOG_ROWS / 10).await;
        let first_commit_end = database.commit_end_lsns().await[0];
        for _ in 1..10 {
            self.insert_rows(BACKLOG_ROWS / 10).await;
        }

        database
            .check_during_status_updates(status_updates_to_observe(), async |walsender| {
                assert_eq!(walsender.pid, original_pid, "the connection was lost");
                let confirmed = database.confirmed().await.unwrap();
                assert!(
                    confirmed < first_commit_end,
                    "{confirmed} was confirmed, but the first commit ends at {first_commit_end}"
                );
            })
            .await;
    }

    async fn insert_rows(&self, rows: usize) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', i % 100, 'created', jsonb_build_object('p', repeat('x', 2000))
             FROM generate_series(1, {rows}) i"
        );
        self.database.sql().run(&insert).await;
    }

    async fn assert_delivered_in_bounded_memory(&self) {
        let mut reader = Reader::new(&self.topics);
        let ids = |records: &[crate::support::Record]| {
            records.iter().filter_map(|record| record.header("id").map(str::to_owned)).collect()
        };
        reader.read_count(BACKLOG_ROWS);
        let end = self.database.wal_end().await;
        self.database.wait_confirmed(end).await;
        let distinct: std::collections::HashSet<String> = ids(reader.read_to_end());
        assert_eq!(distinct.len(), BACKLOG_ROWS);

        let peak = self.relay.peak_memory();
        assert!(peak < MAX_MEMORY_BYTES, "memory use peaked at {} MiB", peak / 1024 / 1024);
    }
}

/// The private server writes nothing at all. The relay must not mistake that silence for a broken
/// connection.
async fn an_idle_server_causes_no_reconnect(server: Server) {
    let postgres = PrivatePostgres::start(server, /* settings */ &[]).await;
    let database = Database::create_on(&postgres.cluster(), "a07i").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "a07i");
    let settings =
        Settings::new(&database, &topics).with("source.postgres.wal_sender_timeout", "1s");
    Relay::init(&settings, &database.admin_url());
    let relay = Relay::streaming(&settings).await;

    let original_pid = database.walsender().await.unwrap().pid;
    database
        .check_during_status_updates(status_updates_to_observe(), async |walsender| {
            assert_eq!(walsender.pid, original_pid, "the relay reconnected");
        })
        .await;
    assert_eq!(relay.counter("pgoutbox_reconnects_total", /* labels */ &[]).await, 0.0);
}
