//! Tests how backfills and polling divide rows of very different sizes into pages.
//!
//! The relay's role may write no temporary file, so a read that needs one never delivers its rows.

use serde_json::Value;

use crate::support::{Database, Relay, Server, Settings};

on_postgres!(
    a_backfill_of_large_events_writes_no_temporary_file,
    polling_large_events_by_transaction_writes_no_temporary_file,
    polling_large_events_by_status_column_writes_no_temporary_file,
    the_first_page_of_a_long_round_writes_no_temporary_file,
    a_round_delivers_all_rows_that_share_an_order_value
);

const XID_COLUMN: &str = "xid xid8 NOT NULL DEFAULT pg_current_xact_id()";

/// Each entry is the last ID of a run of events, and the approximate size of their payloads. The
/// first page already has large events, the sizes jump in both directions, and one event is larger
/// than a page.
const RUNS: [(usize, usize); 6] =
    [(3000, 5000), (3100, 100), (3140, 200_000), (3141, 6_000_000), (3142, 100), (3150, 5000)];

async fn a_backfill_of_large_events_writes_no_temporary_file(server: Server) {
    let database = create_outbox(server, XID_COLUMN).await;
    let count = insert_runs(&database).await;
    let settings = Settings::stdout(&database);
    let arguments = ["--existing", "send", "--url", &database.admin_url()];
    let init = Relay::command(&settings, "init", &arguments);
    assert!(init.status.success(), "{init:?}");
    assert_delivered_in_order(&settings, count).await;
}

async fn polling_large_events_by_transaction_writes_no_temporary_file(server: Server) {
    let database = create_outbox(server, XID_COLUMN).await;
    let settings = init_polling(&database);
    let count = insert_runs(&database).await;
    assert_delivered_in_order(&settings, count).await;
}

async fn polling_large_events_by_status_column_writes_no_temporary_file(server: Server) {
    let database = create_outbox(server, "processed_at timestamptz").await;
    let settings = init_polling(&database);
    let count = insert_runs(&database).await;
    assert_delivered_in_order(&settings, count).await;
}

/// The rows are just too short to be compressed, and together exceed the memory in which a page's
/// query may sort.
async fn the_first_page_of_a_long_round_writes_no_temporary_file(server: Server) {
    let database = create_outbox(server, XID_COLUMN).await;
    let settings = init_polling(&database);
    let insert = "INSERT INTO outbox (id, payload)
                  SELECT n, to_jsonb(repeat('x', 1850)) FROM generate_series(1, 40000) AS n";
    database.sql().run(insert).await;
    let events = Relay::start(&settings).wait_printed(1).await;
    assert_eq!(id_of(&events[0]), 1);
}

/// The window limits a page to 10 rows. That limit falls among rows that share an order value,
/// which first begin with the page, and then follow other rows.
async fn a_round_delivers_all_rows_that_share_an_order_value(server: Server) {
    let database = create_outbox(server, XID_COLUMN).await;
    let settings = init_polling(&database).with("source.postgres.window.events", 10);
    let mut relay = Relay::streaming(&settings).await;
    for (first_id, last_id, order) in [(1, 25, "1"), (26, 50, "least(n, 30)")] {
        let insert = format!(
            "INSERT INTO outbox (id, seq, payload)
             SELECT n, {order}, '0' FROM generate_series({first_id}, {last_id}) AS n"
        );
        database.sql().run(&insert).await;
        let mut ids = Vec::from_iter(relay.wait_printed(last_id).await.iter().map(id_of));
        ids.sort_unstable();
        assert_eq!(ids, Vec::from_iter(1..=last_id));
    }
}

/// Creates an outbox whose events share one key. `polling_column` defines the column by which it
/// can be polled.
async fn create_outbox(server: Server, polling_column: &str) -> Database {
    let database = Database::create(server, "pages").await;
    let role = database.name();
    // Parallel workers would each get their own memory, and so hide a sort that is too large.
    let create = format!(
        "CREATE TABLE outbox (id int PRIMARY KEY, aggregate_type text DEFAULT 'order', aggregate_id text DEFAULT 'a',
                              type text DEFAULT 't', payload jsonb, seq bigserial, {polling_column});
         ALTER ROLE {role} SET temp_file_limit = 0; ALTER ROLE {role} SET work_mem = '4MB';
         ALTER ROLE {role} SET max_parallel_workers_per_gather = 0"
    );
    database.sql().run(&create).await;
    database
}

fn init_polling(database: &Database) -> Settings {
    let settings = Settings::stdout(database).with("source.postgres.mode", "table");
    Relay::init(&settings, &database.admin_url());
    settings
}

/// Inserts the events of [`RUNS`], and returns their number.
async fn insert_runs(database: &Database) -> usize {
    let mut count = 0;
    for (last_id, size) in RUNS {
        // A payload repeats 1,280 random characters. One of 5 kB thus compresses just enough to
        // stay within its row, where it takes the most memory during a sort.
        let insert = format!(
            "INSERT INTO outbox (id, payload)
             SELECT n, to_jsonb(rpad('', {size}, noise))
             FROM (SELECT string_agg(md5(i::text), '') AS noise FROM generate_series(1, 40) AS i) AS pattern,
                  generate_series({count} + 1, {last_id}) AS n"
        );
        database.sql().run(&insert).await;
        count = last_id;
    }
    count
}

async fn assert_delivered_in_order(settings: &Settings, count: usize) {
    let events = Relay::start(settings).wait_printed(count).await;
    assert_eq!(Vec::from_iter(events.iter().map(id_of)), Vec::from_iter(1..=count));
}

fn id_of(event: &Value) -> usize {
    event["id"].as_str().unwrap().parse().unwrap()
}
