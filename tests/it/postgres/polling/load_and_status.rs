//! Tests how much a polling relay reads from its table, and the backlog that it reports in its
//! status.
//!
//! The outbox is polled by its transaction ID column `xid`, in the order of its identity column
//! `seq`. In this file, *history* means old rows that are already processed.

use super::PolledOutbox;
use crate::admin::verify::record_all_rows_as_processed;
use crate::support::{Reader, Relay, Server, small_unless_soak, wait_until};

on_postgres!(history_is_not_read_again, the_status_counts_unprocessed_rows);

/// How many rows of history one transaction inserts.
const ROWS_PER_INSERT: usize = 100_000;

/// Polls of a table with many processed rows use an index and read few rows, both before and after
/// ANALYZE.
async fn history_is_not_read_again(server: Server) {
    let outbox = PolledOutbox::create(server, "pollplan").await;
    let sql = outbox.database.sql();
    let rows = small_unless_soak(100_000, 10_000_000);
    // The planner must have no statistics until the test runs ANALYZE.
    sql.run("ALTER TABLE outbox SET (autovacuum_enabled = off)").await;

    // The inserts are batched, because the new slots of other tests wait for every open
    // transaction. To resemble a long history, the rows get `xid` values that are spread evenly
    // from 3, the first normal transaction ID, to that of the oldest running transaction, which
    // the query calls `now`.
    for first in (0..rows).step_by(ROWS_PER_INSERT) {
        let last = rows.min(first + ROWS_PER_INSERT);
        sql.run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, xid)
             SELECT 'order', 'a', 'old', '{{}}', (3 + n * (now - 3) / {rows})::text::xid8
             FROM generate_series({first}::bigint + 1, {last}) n,
                  (SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS now) AS snapshot"
        ))
        .await;
    }
    // This index gives the order of a poll, so the planner could wrongly prefer it to the index on
    // `xid`.
    sql.run("CREATE UNIQUE INDEX ON outbox (seq)").await;
    record_all_rows_as_processed(&outbox.database).await;
    let before = read_scan_statistics(&outbox).await;

    // The window limits the rows of a page. The smaller that limit is relative to the table, the
    // more likely the planner is to scan the index on `seq`. A limit of 1/2000 of the table
    // provokes that equally at both table sizes.
    let settings = outbox.settings.clone().with("source.postgres.window.events", rows / 2000);
    let mut relay = Relay::streaming(&settings).await;
    let mut reader = Reader::new(&outbox.topics);
    for n in 0..50 {
        // An open transaction appears in the poll's snapshot, so a later poll must also look up the
        // rows of that transaction.
        let open = outbox.database.connect().await;
        open.run("BEGIN; SELECT pg_current_xact_id()").await;
        outbox.database.insert("order", "a", n).await;
        reader.read_count(usize::try_from(n).unwrap() + 1);
        open.run("COMMIT").await;
        if n == 25 {
            sql.run("ANALYZE outbox").await;
        }
    }
    assert!(relay.terminate().await.success());

    let after = read_scan_statistics(&outbox).await;
    assert_eq!(before.sequential_scans, after.sequential_scans, "a poll scanned the whole table");
    // The bound is generous for 50 new rows, but far below a single read of the history.
    assert!(
        after.rows_fetched_by_index - before.rows_fetched_by_index < 1000,
        "{before:?} {after:?}"
    );
}

/// The outbox table's cumulative counters in `pg_stat_user_tables`.
#[derive(Debug)]
struct ScanStatistics {
    sequential_scans: u64,
    rows_fetched_by_index: u64,
}

/// Reads the counters once the relay's SQL sessions have ended, because only then have they
/// reported all their scans.
async fn read_scan_statistics(outbox: &PolledOutbox) -> ScanStatistics {
    let sql = outbox.database.sql();
    let relays = "SELECT FROM pg_stat_activity
                  WHERE datname = current_database() AND application_name LIKE 'pgoutbox:%'";
    wait_until("the relay's sessions to end", async || {
        sql.rows(relays).await.is_empty().then_some(())
    })
    .await;

    sql.run("SELECT pg_stat_force_next_flush()").await;
    let read = "SELECT seq_scan, idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'outbox'";
    let row = sql.rows(read).await.remove(0);
    let number = |column: usize| row[column].as_ref().unwrap().parse().unwrap();
    ScanStatistics { sequential_scans: number(0), rows_fetched_by_index: number(1) }
}

/// The status has the size and age of the backlog. A polling relay has no slot, so it has no slot
/// metrics or slot alert.
async fn the_status_counts_unprocessed_rows(server: Server) {
    let mut outbox = PolledOutbox::create(server, "pollstat").await;
    outbox.settings = outbox.settings.with("monitor.interval", "200ms").halting();
    // The topic rejects every record as too old, so the relay halts and the rows stay unprocessed.
    // The topic has one partition and one replica.
    outbox.topics.create("order", 1, 1, &[("message.timestamp.before.max.ms", "0")]).await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    for n in 0..7 {
        outbox.database.insert("order", "a", n).await;
    }
    let is_counted = |status: &serde_json::Value| status["monitor"]["unsent_events"] == 7;
    let status = relay.wait_status("seven unsent rows", is_counted).await;
    assert!(status["monitor"]["lag_seconds"].as_f64().unwrap() > 0.0, "{status}");
    assert_eq!(status["monitor"]["slot"], serde_json::Value::Null, "{status}");

    // Restore the topic's default settings, so that it accepts the events.
    outbox.topics.configure("order", &[]).await;
    relay.wait_status("no unsent rows", |status| status["monitor"]["unsent_events"] == 0).await;
    let (_, alerts) = relay.get("/alerts").await.unwrap();
    // The response is indented JSON, in which an alert's state is on the line after its name.
    assert!(!alerts.contains("PgoutboxSlotInactive\",\n      \"state\": \"firing"), "{alerts}");
    let output = Relay::command(&outbox.settings, "status", &[]);
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.contains("no unprocessed rows"), "{output}");
}
