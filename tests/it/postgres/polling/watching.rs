//! What a relay that polls costs its server, and what it says about itself.

use super::PolledOutbox;
use crate::admin::verify::count_as_published;
use crate::support::{Reader, Relay, Server, sized, wait_until};

on_postgres!(history_is_not_read_again, what_is_unsent_is_counted);

/// Rows that are written at once.
const PART: usize = 100_000;

/// A table with much history is read by its index, however often it is looked at, and whether or not the server knows yet
/// how much that is.
async fn history_is_not_read_again(server: Server) {
    let outbox = PolledOutbox::create(server, "pollplan").await;
    let sql = outbox.database.sql();
    let rows = sized(100_000, 10_000_000);
    // Another index that has the right order makes it harder.
    sql.run("ALTER TABLE outbox SET (autovacuum_enabled = off)").await;
    // New slots of other tests wait for every transaction that is open, so none is long.
    for first in (0..rows).step_by(PART) {
        let last = rows.min(first + PART);
        sql.run(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, xid)
             SELECT 'order', 'a', 'old', '{{}}', (3 + n * (now - 3) / {rows})::text::xid8
             FROM generate_series({first}::bigint + 1, {last}) n,
                  (SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS now) AS snapshot"
        ))
        .await;
    }
    sql.run("CREATE UNIQUE INDEX ON outbox (seq)").await;
    // From here on, as if all of that had been sent.
    count_as_published(&outbox.database).await;
    let before = read_rows(&outbox).await;
    // The smaller its part of the table, the more a page tempts the server to look for it in the order that is wanted.
    let settings = outbox.settings.clone().with("source.postgres.window.events", rows / 2000);
    let mut relay = Relay::streaming(&settings).await;
    let mut reader = Reader::new(&outbox.topics);
    for n in 0..50 {
        // An open transaction makes the snapshots differ.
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
    let after = read_rows(&outbox).await;
    assert_eq!(before.0, after.0, "no sequential scan");
    assert!(after.1 - before.1 < 1000, "{before:?} {after:?}");
}

/// How often the table was read as a whole, and how many rows were read by an index. Each session has told that by its end.
async fn read_rows(outbox: &PolledOutbox) -> (u64, u64) {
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
    (number(0), number(1))
}

/// The backlog and its age are in the status, and no figure of a slot that there is none of.
async fn what_is_unsent_is_counted(server: Server) {
    let mut outbox = PolledOutbox::create(server, "pollstat").await;
    outbox.settings = outbox.settings.with("monitor.interval", "200ms").halting();
    outbox.topics.create("order", 1, 1, &[("message.timestamp.before.max.ms", "0")]).await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    for n in 0..7 {
        outbox.database.insert("order", "a", n).await;
    }
    let is_counted = |status: &serde_json::Value| status["monitor"]["unsent_events"] == 7;
    let status = relay.wait_status("seven unsent rows", is_counted).await;
    assert!(status["monitor"]["lag_seconds"].as_f64().unwrap() > 0.0, "{status}");
    assert_eq!(status["monitor"]["slot"], serde_json::Value::Null, "{status}");
    outbox.topics.configure("order", &[]).await;
    relay.wait_status("none", |status| status["monitor"]["unsent_events"] == 0).await;
    let alerts = relay.get("/alerts").await.unwrap().1;
    assert!(!alerts.contains("PgoutboxSlotInactive\",\n      \"state\": \"firing"), "{alerts}");
    let page = Relay::command(&outbox.settings, "status", &[]);
    let page = String::from_utf8_lossy(&page.stdout).into_owned();
    assert!(page.contains("no unpublished rows"), "{page}");
}
