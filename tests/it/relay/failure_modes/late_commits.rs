//! Tests that polling misses no *late* row: one that commits after a row with a higher sequence
//! number.
//!
//! A `PolledOutbox` is initialized for polling, and numbers its rows in the column `seq`.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use crate::checker::{Workload, judge_topics, read_all_committed};
use crate::postgres::polling::PolledOutbox;
use crate::support::{Reader, Record, Relay, Server, Sql, deduplicated_texts, small_unless_soak};

on_postgres!(a_late_row_is_sent_and_delays_no_other, concurrent_writers_lose_and_reorder_nothing);

/// An uncommitted row delays no other row. It is sent once it commits, and never if it is rolled
/// back.
async fn a_late_row_is_sent_and_delays_no_other(server: Server) {
    let outbox = PolledOutbox::create(server, "a05").await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    let mut reader = Reader::new(&outbox.topics);

    // The first turn writes events 0 to 2, and commits event 0 late. The second writes 10 to 12,
    // and rolls 10 back.
    for (turn, commit_or_rollback) in ["COMMIT", "ROLLBACK"].into_iter().enumerate() {
        let first = u32::try_from(turn * 10).unwrap();
        let late_writer = outbox.database.connect().await;
        late_writer.run("BEGIN").await;
        late_writer.run(&insert_event_sql(first)).await;
        outbox.database.insert("order", "b", first + 1).await;
        reader.read_until("the row that was committed first", |all| {
            deduplicated_texts(all).contains(&&*payload_of(first + 1))
        });
        late_writer.run(commit_or_rollback).await;
        outbox.database.insert("order", "c", first + 2).await;
        reader.read_until("the last row", |all| {
            deduplicated_texts(all).contains(&&*payload_of(first + 2))
        });
    }

    assert!(relay.terminate().await.success());
    let sent = reader.read_to_end();
    assert_eq!(sent.len(), 5, "an event is missing, or an extra one was sent");
    let texts: HashSet<_> = deduplicated_texts(sent).into_iter().map(str::to_owned).collect();
    assert_eq!(texts, [0, 1, 2, 11, 12].map(payload_of).into());
}

/// Many writers commit out of sequence order. No event may be missing, and each key must keep its
/// order.
async fn concurrent_writers_lose_and_reorder_nothing(server: Server) {
    let outbox = PolledOutbox::create(server, "a05w").await;
    let _relay = Relay::streaming(&outbox.settings).await;
    let writers = small_unless_soak(40, 200);
    // Until it is stopped, each writer starts a transaction every 100 ms, with 1 to 3 rows for each
    // aggregate that it touches.
    let workload = Workload {
        writers,
        aggregates: writers,
        transactions: usize::MAX,
        rows: 1..=3,
        pace: Some(Duration::from_millis(100)),
        ..Workload::default()
    };
    let load = workload.start(&outbox.database).await;
    tokio::time::sleep(Duration::from_secs(small_unless_soak(5, 60))).await;
    let history = load.stop().await;

    let mut reader = Reader::new(&outbox.topics);
    let records = read_all_committed(&history, &mut reader);
    judge_topics(&history, records, &outbox.topics).assert_clean();
    assert_eq!(records.len(), history.len(), "an event was sent twice");

    // The test proves nothing unless some rows really were late.
    let late = count_late_records(outbox.database.sql(), records).await;
    eprintln!("{late} of {} events were committed after later ones had been sent", records.len());
    assert!(late > 0, "no row was late");
}

/// Counts the records that follow a record with a higher `seq` in their partition.
async fn count_late_records(sql: &Sql, records: &[Record]) -> usize {
    let rows = sql.rows("SELECT id, seq FROM outbox").await.into_iter();
    let seq_by_id: HashMap<_, i64> =
        rows.map(|row| (row[0].clone(), row[1].as_ref().unwrap().parse().unwrap())).collect();

    let mut highest_seq_by_partition = HashMap::new();
    let mut late_count = 0;
    for record in records {
        let id = record.header("id").map(str::to_owned);
        let seq = seq_by_id[&id];
        let highest_seq =
            highest_seq_by_partition.entry((&record.topic, record.partition)).or_insert(seq);
        if seq < *highest_seq {
            late_count += 1;
        } else {
            *highest_seq = seq;
        }
    }
    late_count
}

fn insert_event_sql(n: u32) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         VALUES ('order', 'a', 'happened', '{{\"n\": {n}}}')"
    )
}

fn payload_of(n: u32) -> String {
    format!("{{\"n\": {n}}}")
}
