//! Tests that a resend lists many batches of keys with one scan of the table, and that a key still
//! ends on an event that was written after that scan.

use std::collections::HashSet;

use super::{create_outbox_with_order_column, resend, wait_resend_done};
use crate::support::{Database, Relay, Server, Settings, wait_until};

on_postgres!(a_resend_does_not_scan_the_table_for_each_batch);
on_postgres!(a_key_ends_on_an_event_that_is_newer_than_the_list);

async fn a_resend_does_not_scan_the_table_for_each_batch(server: Server) {
    // These are eight batches. The plan, the lists and the pages read each row about six times.
    const KEYS: usize = 40_000;
    const MAX_READS_PER_ROW: usize = 12;
    let (database, settings) = outbox_with_one_row_per_key(server, KEYS).await;
    let before = rows_read(&database).await;

    let mut relay = Relay::streaming(&settings).await;
    resend(&settings, &["--all", "--no-wait"]);
    wait_resend_done(&database).await;
    let printed = relay.wait_printed(KEYS).await;
    assert!(relay.terminate().await.success());

    let ids: HashSet<_> = printed.iter().map(|event| event["id"].as_str().unwrap()).collect();
    assert_eq!((printed.len(), ids.len()), (KEYS, KEYS));
    let reads_per_row = (rows_read(&database).await - before) / KEYS;
    assert!((1..=MAX_READS_PER_ROW).contains(&reads_per_row), "{reads_per_row} reads per row");
}

async fn a_key_ends_on_an_event_that_is_newer_than_the_list(server: Server) {
    // The second batch is watched only after the first, which takes over a second at this rate.
    const KEYS: usize = 6000;
    let (database, settings) = outbox_with_one_row_per_key(server, KEYS).await;
    let mut relay = Relay::streaming(&settings).await;
    resend(&settings, &["--all", "--rate", "3000", "--no-wait"]);

    // The first resent event shows that the rows are listed. Every 50th key then gets a new event.
    relay.wait_printed(1).await;
    let sql = database.sql();
    sql.run(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         SELECT 'order', aggregate_id, 'changed', '{}' FROM outbox WHERE seq % 50 = 0",
    )
    .await;
    wait_resend_done(&database).await;
    database.wait_confirmed(database.wal_end().await).await;

    // Each pair has the IDs of a key's old event and of its new one.
    let pairs = "SELECT string_agg(concat(older.id, ' ', newer.id), ',')
                 FROM outbox AS older JOIN outbox AS newer USING (aggregate_id)
                 WHERE older.seq < newer.seq";
    let pairs = sql.value(pairs).await.unwrap();
    wait_until("each key to end on its new event", async || {
        let printed = relay.printed();
        let last_position = |id: &str| printed.iter().rposition(|event| event["id"] == id);
        let ends_on_new_event = |pair: &str| {
            let (old, new) = pair.split_once(' ').unwrap();
            last_position(old).is_some() && last_position(old) < last_position(new)
        };
        pairs.split(',').all(ends_on_new_event).then_some(())
    })
    .await;
}

/// Creates an outbox whose rows count as processed, so that only a resend sends them.
async fn outbox_with_one_row_per_key(server: Server, keys: usize) -> (Database, Settings) {
    let database = create_outbox_with_order_column(server, "scans").await;
    let insert = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         SELECT 'order', n, 'placed', jsonb_build_object() FROM generate_series(1, {keys}) AS n"
    );
    database.sql().run(&insert).await;
    database.sql().run("ANALYZE outbox").await;
    let settings = Settings::stdout(&database);
    Relay::init_with_existing(&settings, &database.admin_url(), "skip");
    (database, settings)
}

/// Returns how many rows of the outbox have been read. A connection reports its counts when it
/// ends, so this first waits until the relay and its commands have none left.
async fn rows_read(database: &Database) -> usize {
    let sql = database.sql();
    let others = "SELECT count(*) FROM pg_stat_activity
                  WHERE datname = current_database() AND usename <> current_user";
    wait_until("the relay's connections to end", async || {
        (sql.value(others).await? == "0").then_some(())
    })
    .await;
    let count = "SELECT seq_tup_read + coalesce(idx_tup_fetch, 0) FROM pg_stat_user_tables
                 WHERE relid = 'outbox'::regclass";
    sql.value(count).await.unwrap().parse().unwrap()
}
