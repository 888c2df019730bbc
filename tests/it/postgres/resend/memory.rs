//! A36, the replay of a large part of an outbox: 150,000 events of 18 KB, while live events of the same keys flow.
//!
//! 3,000 here; with `PGOUTBOX_SOAK` set, the real number.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use super::{MARKER, is_done, ordered_outbox, resend};
use crate::support::{Reader, Record, Relay, Server, Settings, Sql, Topics, kafka_brokers, sized};

on_postgres!(a36_a_large_replay_fits_into_the_usual_memory);

/// What a relay with default settings may use.
const MEMORY: u64 = 96 * 1024 * 1024;

const KEYS: u64 = 300;

async fn a36_a_large_replay_fits_into_the_usual_memory(server: Server) {
    let database = ordered_outbox(server, "replay").await;
    let sql = database.sql();
    let events: u64 = sized(3_000, 150_000);
    // As they are, and not compressed to nothing.
    sql.run("ALTER TABLE outbox ALTER COLUMN payload SET STORAGE EXTERNAL").await;
    for first in (1..=events).step_by(1000) {
        let last = (first + 999).min(events);
        sql.run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             SELECT 'order', n % {KEYS}, 'happened', jsonb_build_object('n', n, 'p', repeat('x', 18000))
             FROM generate_series({first}, {last}) AS n"
        ))
        .await;
    }
    let topics = Topics::new(&kafka_brokers(), "replay");
    // The broker's own time says when a record arrived.
    topics.create("order", 3, 1, &[("message.timestamp.type", "LogAppendTime")]).await;
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    let relay = Relay::streaming(&settings).await;
    let writing = Arc::new(AtomicBool::new(true));
    let writer = tokio::spawn(write(database.connect().await, events, Arc::clone(&writing)));

    let mut reader = Reader::new(&topics);
    let mut seen = Seen::default();
    reader.read_count(300);
    seen.take(reader.take());
    let before = std::mem::take(&mut seen.longest_millis);
    resend(&settings, &["--all", "--no-wait"]);
    while !is_done(&database).await {
        reader.read_until("more records", |records| records.len() > 100);
        seen.take(reader.take());
    }
    writing.store(false, Ordering::Relaxed);
    let last = writer.await.unwrap();
    reader.read_to_end();
    seen.take(reader.take());
    while seen.newest < last {
        reader.read_until("the last live event", |records| !records.is_empty());
        seen.take(reader.take());
    }
    let peak = relay.peak_memory();
    let took = "SELECT (resend->>'ended_at')::timestamptz - (resend->>'asked_at')::timestamptz
                FROM pgoutbox.relay WHERE slot = current_database()";
    eprintln!(
        "{events} events again in {}, {} live ones, the longest took {} ms ({before} before); memory {} KiB",
        sql.value(took).await.unwrap(),
        last - events,
        seen.longest_millis,
        peak / 1024
    );
    assert!(peak < MEMORY, "{peak} bytes");
    assert!(seen.again >= events, "{} of {events}", seen.again);
    for (key, (newest, last)) in seen.keys {
        assert_eq!(newest, last, "the last record of key {key} is not its newest event");
    }
}

/// Writes live events one by one, and gives the number of the last.
async fn write(sql: Sql, mut n: u64, writing: Arc<AtomicBool>) -> u64 {
    while writing.load(Ordering::Relaxed) {
        n += 1;
        sql.run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             VALUES ('order', {n} % {KEYS}, 'happened',
                     jsonb_build_object('n', {n}, 'at', (extract(epoch FROM clock_timestamp()) * 1000)::bigint))"
        ))
        .await;
    }
    n
}

/// What is left of records that are too large to be kept.
#[derive(Default)]
struct Seen {
    /// The newest event and the last record of each key.
    keys: HashMap<String, (u64, u64)>,
    newest: u64,
    again: u64,
    longest_millis: i64,
}

impl Seen {
    fn take(&mut self, records: Vec<Record>) {
        for record in records {
            let payload: Value = serde_json::from_str(record.text()).unwrap();
            let n = payload["n"].as_u64().unwrap();
            let key = String::from_utf8(record.key.clone().unwrap()).unwrap();
            let (newest, last) = self.keys.entry(key).or_default();
            *newest = n.max(*newest);
            *last = n;
            self.newest = n.max(self.newest);
            if record.header(MARKER).is_some() {
                self.again += 1;
            } else if let Some(at) = payload["at"].as_i64() {
                self.longest_millis = self.longest_millis.max(record.timestamp.unwrap() - at);
            }
        }
    }
}
