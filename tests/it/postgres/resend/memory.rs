//! Tests that a large resend runs in bounded memory while live events of the same keys flow, and
//! that each key ends on its newest event.
//!
//! The test resends 3,000 events of 18 KB, or 150,000 if `PGOUTBOX_SOAK` is set. Events are
//! numbered in insert order.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use super::{RESENT_HEADER, create_outbox_with_order_column, is_resend_done, resend};
use crate::support::{
    Reader, Record, Relay, Server, Settings, Sql, Topics, kafka_brokers, small_unless_soak,
};

on_postgres!(a_large_resend_runs_in_bounded_memory);

/// The peak memory that a relay with default settings may use during the resend.
const MAX_MEMORY_BYTES: u64 = 96 * 1024 * 1024;

const KEY_COUNT: u64 = 300;

async fn a_large_resend_runs_in_bounded_memory(server: Server) {
    let database = create_outbox_with_order_column(server, "replay").await;
    let sql = database.sql();
    let events: u64 = small_unless_soak(3_000, 150_000);
    // Store the payloads uncompressed, because their repeated character would compress to almost
    // nothing.
    sql.run("ALTER TABLE outbox ALTER COLUMN payload SET STORAGE EXTERNAL").await;
    for first in (1..=events).step_by(1000) {
        let last = (first + 999).min(events);
        sql.run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', n % {KEY_COUNT}, 'happened', jsonb_build_object('n', n, 'p', repeat('x', 18000))
             FROM generate_series({first}, {last}) AS n"
        ))
        .await;
    }

    let topics = Topics::new(&kafka_brokers(), "replay");
    // With LogAppendTime, a record's timestamp is its arrival at the broker, from which the test
    // computes latencies. The topic has three partitions and one replica.
    topics.create("order", 3, 1, &[("message.timestamp.type", "LogAppendTime")]).await;
    let settings = Settings::new(&database, &topics);
    // `init` records the existing rows as processed, so only the resend sends them.
    Relay::init_with_existing(&settings, &database.admin_url(), "skip");
    let relay = Relay::streaming(&settings).await;
    let writing = Arc::new(AtomicBool::new(true));
    let writer =
        tokio::spawn(write_live_events(database.connect().await, events, Arc::clone(&writing)));

    // Measure the latency of live events without a resend, for comparison.
    let mut reader = Reader::new(&topics);
    let mut summary = RecordSummary::default();
    reader.read_count(300);
    summary.add_records(reader.take());
    let latency_before_ms = std::mem::take(&mut summary.max_live_latency_ms);

    resend(&settings, &["--all", "--no-wait"]);
    while !is_resend_done(&database).await {
        // Summarize the records in small batches. `take` removes them from the reader, so each
        // count starts from zero.
        reader.read_until("more records", |records| records.len() > 100);
        summary.add_records(reader.take());
    }

    writing.store(false, Ordering::Relaxed);
    let last_live_event = writer.await.unwrap();
    reader.read_to_end();
    summary.add_records(reader.take());
    while summary.newest_event < last_live_event {
        reader.read_until("the last live event", |records| !records.is_empty());
        summary.add_records(reader.take());
    }

    let peak = relay.peak_memory();
    // The JSON in the column `resend` has the times at which the resend was requested and ended.
    // The slot is named after the database.
    let duration_query =
        "SELECT (resend->>'ended_at')::timestamptz - (resend->>'asked_at')::timestamptz
                FROM pgoutbox.relay WHERE slot = current_database()";
    eprintln!(
        "{events} events again in {}, {} live ones, the longest took {} ms ({latency_before_ms} before); memory {} KiB",
        sql.value(duration_query).await.unwrap(),
        last_live_event - events,
        summary.max_live_latency_ms,
        peak / 1024
    );
    assert!(peak < MAX_MEMORY_BYTES, "the relay used {peak} bytes of memory");
    assert!(summary.resent_count >= events, "resent only {} of {events}", summary.resent_count);
    for (key, (newest, last)) in summary.newest_and_last_by_key {
        assert_eq!(newest, last, "the last record of key {key} is not its newest event");
    }
}

/// Commits live events, numbered from `n + 1`, until `writing` is cleared. Returns the number of
/// the last one. The payload's member `at` is the time of the insert, in milliseconds since the
/// Unix epoch.
async fn write_live_events(sql: Sql, mut n: u64, writing: Arc<AtomicBool>) -> u64 {
    while writing.load(Ordering::Relaxed) {
        n += 1;
        sql.run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             VALUES ('order', {n} % {KEY_COUNT}, 'happened',
                     jsonb_build_object('n', {n}, 'at', (extract(epoch FROM clock_timestamp()) * 1000)::bigint))"
        ))
        .await;
    }
    n
}

/// A summary of the records that the test has read, which are too large to keep in memory.
#[derive(Default)]
struct RecordSummary {
    /// For each record key, the highest event number, and the event number of the record that was
    /// read last.
    newest_and_last_by_key: HashMap<String, (u64, u64)>,
    /// The highest event number of any key.
    newest_event: u64,
    resent_count: u64,
    /// The longest time from the insert of a live event to its arrival at the broker.
    max_live_latency_ms: i64,
}

impl RecordSummary {
    fn add_records(&mut self, records: Vec<Record>) {
        for record in records {
            let payload: Value = serde_json::from_str(record.text()).unwrap();
            let n = payload["n"].as_u64().unwrap();
            let key = String::from_utf8(record.key.clone().unwrap()).unwrap();
            let (newest, last) = self.newest_and_last_by_key.entry(key).or_default();
            *newest = n.max(*newest);
            *last = n;
            self.newest_event = n.max(self.newest_event);
            if record.header(RESENT_HEADER).is_some() {
                self.resent_count += 1;
            } else if let Some(inserted_at_ms) = payload["at"].as_i64() {
                self.max_live_latency_ms =
                    self.max_live_latency_ms.max(record.timestamp.unwrap() - inserted_at_ms);
            }
        }
    }
}
