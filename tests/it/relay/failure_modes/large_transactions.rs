//! Tests that a huge transaction is delivered in bounded memory, and is confirmed only after Kafka
//! has acknowledged its last row. The RabbitMQ version of these tests shares the helpers that write
//! the rows.
//!
//! The transaction has 60,000 rows of about 500 bytes, which is about twice the window's limit in
//! bytes. In a soak run (`PGOUTBOX_SOAK`), it has a million rows and `wal_sender_timeout` is
//! longer.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::support::Lsn;
use crate::support::{
    Database, Reader, Record, Relay, Server, Settings, Sql, Topics, is_soak, kafka_brokers,
    small_unless_soak,
};

on_postgres!(
    a_crash_within_a_huge_transaction_loses_nothing,
    a_huge_copy_is_not_confirmed_before_its_last_row
);

/// The peak memory that a relay with default settings must stay below.
const MAX_MEMORY_BYTES: u64 = 64 * 1024 * 1024;

/// Row `n` of the large transaction has the key `n % KEY_COUNT`.
const KEY_COUNT: u64 = 100;

/// How many records to read between two checks of the confirmed position.
const RECORDS_PER_CHECK: u64 = 5000;

/// The relay is killed halfway through the transaction. The next relay reads it again from the
/// start.
async fn a_crash_within_a_huge_transaction_loses_nothing(server: Server) {
    let mut fixture = Fixture::new(server, "a17i").await;
    // Rows are numbered from 0. The last row has the event type `last`, and all others have
    // `happened`.
    let last = fixture.rows - 1;
    let statements = format!(
        "{};
         INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         VALUES ('order', '{}', 'last', jsonb_build_object('n', {last}))",
        insert_rows_sql(0..=last - 1),
        last % KEY_COUNT
    );
    let transaction_end = fixture.database.transaction(&statements).await;

    // The first relay has no route for the last row. It therefore cannot finish the transaction
    // before it is killed, however slowly the test reads the topic.
    let without_last = fixture.settings.clone().with("routes.0.match.event_type", "happened");
    let mut relay = Relay::start(&without_last);
    fixture.read_rows(fixture.rows / 2, transaction_end).await;
    assert!(fixture.database.confirmed().await.unwrap() < transaction_end);
    assert_memory_bounded(&relay);

    relay.kill();
    let relay = fixture.start_relay().await;
    fixture.read_all(&relay, transaction_end).await;
}

/// `COPY` writes many rows in one WAL record, so they share an LSN. All of them are acknowledged,
/// but a final row with an illegal topic name halts the relay, so the transaction must stay
/// unconfirmed.
async fn a_huge_copy_is_not_confirmed_before_its_last_row(server: Server) {
    let mut fixture = Fixture::new(server, "a17c").await;
    let transaction_end = fixture
        .database
        .transaction(&format!(
            "{};
             INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             VALUES ('not legal', 'a', 'happened', '{{}}')",
            copy_rows_sql(0..=fixture.rows - 1)
        ))
        .await;

    let mut relay = fixture.start_relay().await;
    let walsender_pid = fixture.database.walsender().await.unwrap().pid;
    fixture.read_rows(fixture.rows, transaction_end).await;
    relay.wait_state("halted").await;

    let database = &fixture.database;
    database
        .check_during_status_updates(/* count */ 5, async |walsender| {
            assert_eq!(walsender.pid, walsender_pid);
            let confirmed = database.confirmed().await.unwrap();
            assert!(
                confirmed < transaction_end,
                "{confirmed} was confirmed, the last row ends at {transaction_end}"
            );
        })
        .await;
    assert_memory_bounded(&relay);
}

/// Returns an `INSERT` of one order event of about 500 bytes for each of `numbers`.
pub(super) fn insert_rows_sql(numbers: RangeInclusive<u64>) -> String {
    let (first, last) = numbers.into_inner();
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         SELECT 'order', i % {KEY_COUNT}, 'happened', jsonb_build_object('n', i, 'p', repeat('x', 480))
         FROM generate_series({first}, {last}) i"
    )
}

/// Returns a `COPY` of the same rows as [`insert_rows_sql`]. It supplies the IDs, because the
/// column's volatile default would make PostgreSQL write one WAL record per row.
pub(super) fn copy_rows_sql(numbers: RangeInclusive<u64>) -> String {
    let (first, last) = numbers.into_inner();
    // This shell command prints one tab-separated row per number: a UUID derived from the number,
    // the aggregate type, the key, the event type, and a payload with the number and 480 bytes
    // of padding.
    let rows = format!(
        r#"seq {first} {last} | awk "{{ printf \"%08x-0000-4000-8000-000000000000\\torder\\t%d\\thappened\\t{{\\\"n\\\": %d, \\\"p\\\": \\\"{}\\\"}}\\n\", \$1, \$1 % {KEY_COUNT}, \$1 }}""#,
        "x".repeat(480),
    );
    format!("COPY outbox (id, aggregate_type, aggregate_id, type, payload) FROM PROGRAM $${rows}$$")
}

/// An outbox whose large transaction goes to the topic `order`, while small transactions go to
/// `payment`.
struct Fixture {
    background_writer: BackgroundWriter,
    /// How many order events the large transaction has.
    rows: u64,
    settings: Settings,
    reader: Reader,
    topics: Topics,
    database: Database,
    seen: SeenEvents,
}

impl Fixture {
    async fn new(server: Server, name_hint: &str) -> Self {
        let (rows, timeout) = small_unless_soak((60_000, "2s"), (1_000_000, "10s"));
        let database = Database::create(server, name_hint).await;
        database.create_outbox().await;
        let topics = Topics::new(&kafka_brokers(), name_hint);
        topics.create("order", /* partitions */ 4, /* replicas */ 1, &[]).await;
        topics.create("payment", /* partitions */ 1, /* replicas */ 1, &[]).await;
        let settings = Settings::new(&database, &topics)
            .halting()
            .with("source.postgres.wal_sender_timeout", timeout);
        Relay::init(&settings, &database.admin_url());
        database.create_witness_slot().await;
        let reader = Reader::new(&topics);
        let background_writer = BackgroundWriter::start(database.connect().await);
        Self {
            background_writer,
            rows,
            settings,
            reader,
            topics,
            database,
            seen: SeenEvents::default(),
        }
    }

    async fn start_relay(&self) -> Relay {
        Relay::streaming(&self.settings).await
    }

    /// Reads until `rows` distinct rows of the large transaction have arrived, and asserts that it
    /// is not confirmed before all of its rows are in Kafka.
    async fn read_rows(&mut self, rows: u64, transaction_end: Lsn) {
        while self.seen.orders < rows {
            // Read the position before the topic, so that everything it confirms must already be in
            // the topic.
            let confirmed = self.database.confirmed().await.unwrap();
            let batch_size = RECORDS_PER_CHECK.min(rows - self.seen.orders) as usize;
            self.reader.read_until("more rows", |records| records.len() >= batch_size);
            if confirmed >= transaction_end {
                self.reader.read_to_end();
            }
            for record in self.reader.take() {
                self.seen.check_and_count(&self.topics, &record);
            }

            let is_confirmed_early = confirmed >= transaction_end && self.seen.orders < self.rows;
            assert!(
                !is_confirmed_early,
                "{confirmed} was confirmed after {} rows",
                self.seen.orders
            );
        }
    }

    /// Reads the rest of the large transaction and all small ones, and asserts that the relay never
    /// reconnected.
    async fn read_all(&mut self, relay: &Relay, transaction_end: Lsn) {
        let walsender_pid = self.database.walsender().await.unwrap().pid;
        self.read_rows(self.rows, transaction_end).await;
        self.database.wait_confirmed(transaction_end).await;

        let payments_written = self.background_writer.stop().await;
        while self.seen.payments < payments_written {
            self.reader.read_until("small transactions", |records| !records.is_empty());
            for record in self.reader.take() {
                self.seen.check_and_count(&self.topics, &record);
            }
        }

        let wal_end = self.database.wal_end().await;
        self.database.wait_confirmed(wal_end).await;
        assert_eq!(self.seen.orders, self.rows);
        assert_eq!(self.database.walsender().await.unwrap().pid, walsender_pid);
        assert_eq!(relay.counter("pgoutbox_reconnects_total", /* labels */ &[]).await, 0.0);
        assert_memory_bounded(relay);
    }
}

fn assert_memory_bounded(relay: &Relay) {
    let peak = relay.peak_memory();
    assert!(peak < MAX_MEMORY_BYTES, "the relay has used {} MiB of memory", peak / 1024 / 1024);
}

/// Checks the order of the records and counts the distinct ones, because there are too many to keep
/// in memory.
#[derive(Default)]
struct SeenEvents {
    /// Maps each key of the large transaction to the row number that must arrive next.
    next_number_by_key: HashMap<u64, u64>,
    /// The number of distinct rows of the large transaction.
    orders: u64,
    /// The number of distinct payments. They are numbered from 0, so this is also the number that
    /// must arrive next.
    payments: u64,
}

impl SeenEvents {
    /// Counts `record` unless it is a duplicate. A number above the expected one means a lost or
    /// reordered event.
    fn check_and_count(&mut self, topics: &Topics, record: &Record) {
        let value: Value = serde_json::from_str(record.text()).unwrap();
        let n = value["n"].as_u64().unwrap();
        if record.topic == topics.name("payment") {
            assert!(n <= self.payments, "payment {n} instead of {}", self.payments);
            self.payments = self.payments.max(n + 1);
            return;
        }

        let key = n % KEY_COUNT;
        assert_eq!(record.key.as_deref(), Some(key.to_string().as_bytes()));
        // The rows of a key have the numbers `key`, `key + KEY_COUNT`, and so on.
        let next = self.next_number_by_key.entry(key).or_insert(key);
        assert!(n <= *next, "row {n} instead of {next}");
        if n == *next {
            *next += KEY_COUNT;
            self.orders += 1;
        }
    }
}

/// A task that keeps committing single `payment` events of one key, numbered from 0, in its own SQL
/// session.
pub(super) struct BackgroundWriter {
    stop: Arc<AtomicBool>,
    /// The task returns how many events it wrote. This is `None` once it has been stopped.
    task: Option<tokio::task::JoinHandle<u64>>,
}

impl BackgroundWriter {
    /// Except in a soak run, the writer slows down after this many rows, for the sake of the
    /// RabbitMQ test. The rows share one key and are sent in order, so on a busy machine the
    /// relay could not deliver them as fast as they are written.
    const FULL_PACE_ROWS: u64 = 1000;

    pub(super) fn start(sql: Sql) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let task = tokio::spawn(async move {
            let mut n = 0;
            while !stopped.load(Ordering::Relaxed) {
                sql.run(&format!(
                    "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                     VALUES ('payment', 'a', 'happened', '{{\"n\": {n}}}');
                     SELECT pg_sleep(0.01)"
                ))
                .await;
                n += 1;
                if n > Self::FULL_PACE_ROWS && !is_soak() {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
            n
        });
        Self { stop, task: Some(task) }
    }

    /// Stops the writer, and returns how many events it committed.
    pub(super) async fn stop(&mut self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.task.take().unwrap().await.unwrap()
    }
}

impl Drop for BackgroundWriter {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}
