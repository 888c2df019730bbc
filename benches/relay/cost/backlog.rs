//! Defines the scenarios of `cost/…` that work through a fixed number of `rows`. The baseline of
//! each is one SQL statement.
//!
//! If the work begins with the relay's start, the measurement includes that start. The two sizes
//! show how much of the result it explains.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::meter::Figures;
use super::trial::{
    Outbox, SMALL_PAYLOAD_SQL, Trial, UNIQUE_KEY_SQL, wait_until_delivered, wait_until_metric,
};
use crate::load::STATUS_COLUMN;
use crate::support::{Cluster, Relay, wait_while_progressing};

/// The number of lines with which an order's JSON has about 5 kB.
pub(super) const LINES_FOR_5_KB: u32 = 47;
pub(super) const LINES_FOR_200_KB: u32 = 40 * LINES_FOR_5_KB;

const ROWS_PER_RESENT_KEY: u64 = 3;
const PARKED_METRIC: &str = "pgoutbox_parked_events";

/// The baseline for reading all rows, which converts each of them to text once.
const COPY_SQL: &str = "COPY outbox TO '/dev/null'";

/// Measures the backfill of orders that are older than the relay.
pub(super) async fn backfill(trial: &Trial, rows: u64, order_lines: u32) -> Figures {
    let outbox = trial.create_outbox().await;
    fill_with_orders(&outbox, rows, order_lines).await;
    if trial.is_baseline() {
        return measure_sql(trial, &outbox, rows, COPY_SQL).await;
    }
    Relay::init_with_existing(&outbox.settings, &outbox.database.admin_url(), "send");
    measure_delivery(trial, &outbox, rows).await
}

/// Measures how a relay that polls by snapshot catches up with a backlog of orders.
pub(super) async fn polling(trial: &Trial, rows: u64, order_lines: u32) -> Figures {
    let mut outbox = trial.create_outbox().await;
    outbox.configure("source.postgres.mode", "table");
    outbox.init();
    fill_with_orders(&outbox, rows, order_lines).await;
    if trial.is_baseline() {
        return measure_sql(trial, &outbox, rows, COPY_SQL).await;
    }
    measure_delivery(trial, &outbox, rows).await
}

/// Measures `pgoutbox resend --all`. The rows of each key are spread over the whole table.
pub(super) async fn resend(trial: &Trial, rows: u64) -> Figures {
    let outbox = trial.create_outbox().await;
    let key = format!("n % {}", rows.div_ceil(ROWS_PER_RESENT_KEY));
    fill(&outbox, rows, &key, SMALL_PAYLOAD_SQL).await;
    if trial.is_baseline() {
        return measure_sql(trial, &outbox, rows, COPY_SQL).await;
    }
    outbox.init();
    let mut relay = outbox.streaming_relay().await;

    let meter = trial.start_meter().await;
    Relay::run_command_line(&outbox.settings, "pgoutbox resend --all --no-wait");
    wait_until_delivered(&mut relay, rows).await;
    meter.finish().await.per_event(rows)
}

/// Measures how a relay reads events from the WAL and parks them. The baseline copies the rows to
/// another table.
pub(super) async fn parking(trial: &Trial, rows: u64) -> Figures {
    let outbox = create_unroutable_backlog(trial, rows).await;
    if trial.is_baseline() {
        outbox.database.sql().run("CREATE TABLE copies (LIKE outbox INCLUDING INDEXES)").await;
        return measure_sql(trial, &outbox, rows, "INSERT INTO copies SELECT * FROM outbox").await;
    }

    let meter = trial.start_meter().await;
    let _relay = park_all(&outbox, rows).await;
    meter.finish().await.per_event(rows)
}

/// Measures the delivery of parked events. The baseline reads and deletes as many rows.
pub(super) async fn catch_up(trial: &Trial, rows: u64) -> Figures {
    let mut outbox = create_unroutable_backlog(trial, rows).await;
    if trial.is_baseline() {
        let read_and_delete = "COPY (DELETE FROM outbox RETURNING *) TO '/dev/null'";
        return measure_sql(trial, &outbox, rows, read_and_delete).await;
    }
    park_all(&outbox, rows).await.terminate().await;
    outbox.configure("routes", json!([{"sink": "out"}]));
    // The new route makes the relay rewrite every parked row when it starts, which the end of an
    // outage does not. The pause keeps that work apart from the delivery.
    Relay::run_command_line(&outbox.settings, "pgoutbox pause");
    let mut relay = outbox.streaming_relay().await;

    let meter = trial.start_meter().await;
    Relay::run_command_line(&outbox.settings, "pgoutbox resume");
    wait_until_delivered(&mut relay, rows).await;
    wait_until_metric(&mut relay, PARKED_METRIC, |parked| parked < 1.0).await;
    meter.finish().await.per_event(rows)
}

/// Measures how a relay delivers events from the WAL and marks their rows.
pub(super) async fn marking(trial: &Trial, rows: u64) -> Figures {
    let mut outbox = trial.create_outbox_with(STATUS_COLUMN).await;
    let table = json!({"table": "public.outbox", "mark": "processed_at"});
    outbox.configure("source.postgres.tables", json!([table]));
    outbox.init();
    fill(&outbox, rows, UNIQUE_KEY_SQL, SMALL_PAYLOAD_SQL).await;
    if trial.is_baseline() {
        return measure_sql(trial, &outbox, rows, "UPDATE outbox SET processed_at = now()").await;
    }

    let meter = trial.start_meter().await;
    let mut relay = outbox.start_relay();
    wait_until_delivered(&mut relay, rows).await;
    wait_while_progressing("all rows to be marked", async || {
        let unmarked = count_rows(&outbox, "processed_at IS NULL").await;
        if unmarked == 0 { Ok(()) } else { Err(unmarked) }
    })
    .await;
    meter.finish().await.per_event(rows)
}

/// Measures how a relay moves due events to the outbox and delivers them. The baseline only moves
/// them.
pub(super) async fn scheduling(trial: &Trial, rows: u64) -> Figures {
    const COLUMNS: &str = "id, aggregate_type, aggregate_id, event_type, payload";
    let mut outbox = trial.create_outbox().await;
    let table = json!({"table": "public.outbox", "schedule": true});
    outbox.configure("source.postgres.tables", json!([table]));
    outbox.init();
    let schedule = format!(
        "INSERT INTO pgoutbox.scheduled_outbox ({COLUMNS}, deliver_at)
         SELECT gen_random_uuid(), 'bench', n::text, 'Happened', {SMALL_PAYLOAD_SQL}, now()
         FROM generate_series(1, {rows}) AS n"
    );
    outbox.database.sql().run(&schedule).await;
    vacuum(&outbox, "pgoutbox.scheduled_outbox").await;

    if trial.is_baseline() {
        let move_all = format!(
            "WITH due AS (DELETE FROM pgoutbox.scheduled_outbox RETURNING *)
             INSERT INTO outbox ({COLUMNS}) SELECT {COLUMNS} FROM due"
        );
        return measure_sql(trial, &outbox, rows, &move_all).await;
    }
    measure_delivery(trial, &outbox, rows).await
}

/// Measures `pgoutbox clean`, which deletes by the same rules as a relay's retention.
pub(super) async fn retention(trial: &Trial, rows: u64) -> Figures {
    let outbox = create_delivered_rows(trial, rows).await;
    if trial.is_baseline() {
        return measure_sql(trial, &outbox, rows, "DELETE FROM outbox").await;
    }
    let grant = format!("GRANT DELETE ON outbox TO {}", outbox.database.name());
    outbox.database.sql().run(&grant).await;
    // The rows have to age, because backdated ones would need no receipts.
    sleep(Duration::from_secs(1)).await;

    let meter = trial.start_meter().await;
    let output = Relay::run_command_line(&outbox.settings, "pgoutbox clean --keep 1s --yes");
    let costs = meter.finish().await;
    assert_eq!(count_rows(&outbox, "true").await, 0, "{output}");
    costs.per_event(rows)
}

/// Measures `pgoutbox audit`, which compares every row with its receipt. The baseline reads the
/// IDs.
pub(super) async fn audit(trial: &Trial, rows: u64) -> Figures {
    let outbox = create_delivered_rows(trial, rows).await;
    if trial.is_baseline() {
        return measure_sql(trial, &outbox, rows, "COPY outbox (id) TO '/dev/null'").await;
    }

    let meter = trial.start_meter().await;
    let output = Relay::run_command_line(&outbox.settings, "pgoutbox audit");
    let costs = meter.finish().await;
    assert!(output.contains(&format!(" {rows} processed rows")), "{output}");
    costs.per_event(rows)
}

/// Measures a baseline's `statement`.
async fn measure_sql(trial: &Trial, outbox: &Outbox, rows: u64, statement: &str) -> Figures {
    let sql = Cluster::new(&outbox.database.relay_url()).connect(outbox.database.name()).await;
    let meter = trial.start_meter().await;
    sql.run(statement).await;
    meter.finish().await.per_event(rows)
}

/// Measures a relay from its start until it has delivered `rows` events.
async fn measure_delivery(trial: &Trial, outbox: &Outbox, rows: u64) -> Figures {
    let meter = trial.start_meter().await;
    let mut relay = outbox.start_relay();
    wait_until_delivered(&mut relay, rows).await;
    meter.finish().await.per_event(rows)
}

/// Creates an outbox whose slot has `rows` events that match no route. The relay parks such events
/// as it does rejected ones, so this needs no broker.
async fn create_unroutable_backlog(trial: &Trial, rows: u64) -> Outbox {
    let mut outbox = trial.create_outbox().await;
    outbox.configure("routes", json!([{"sink": "out", "match": {"aggregate_type": "other"}}]));
    outbox.configure("parking.max_events", (2 * rows).max(200_000));
    outbox.init();
    fill(&outbox, rows, UNIQUE_KEY_SQL, SMALL_PAYLOAD_SQL).await;
    outbox
}

/// Starts a relay, and returns it once it has parked `rows` events.
async fn park_all(outbox: &Outbox, rows: u64) -> Relay {
    let mut relay = outbox.start_relay();
    wait_until_metric(&mut relay, PARKED_METRIC, |parked| parked >= rows as f64).await;
    relay
}

/// Creates an outbox whose rows are processed and have receipts. The baseline gets only the rows.
async fn create_delivered_rows(trial: &Trial, rows: u64) -> Outbox {
    let outbox = trial.create_outbox().await;
    outbox.init();
    if trial.is_baseline() {
        fill(&outbox, rows, UNIQUE_KEY_SQL, SMALL_PAYLOAD_SQL).await;
        return outbox;
    }

    // The relay starts first, because rows from before its receipt horizon need no receipts.
    let mut relay = outbox.streaming_relay().await;
    fill(&outbox, rows, UNIQUE_KEY_SQL, SMALL_PAYLOAD_SQL).await;
    Relay::run_command_line(&outbox.settings, "pgoutbox wait --timeout 10m");
    relay.terminate().await;
    outbox
}

/// Writes orders with a number of `lines`, which PostgreSQL compresses to a third or a quarter. The
/// rows repeat 20 payloads, because building one for each would take longer than the measurement.
async fn fill_with_orders(outbox: &Outbox, rows: u64, lines: u32) {
    let create_orders = format!(
        "CREATE TABLE orders AS SELECT i, (
           SELECT jsonb_agg(jsonb_build_object(
             'sku', 'SKU-' || (random() * 1e5)::int, 'name', 'Article ' || left(md5(i || ' ' || line), 8),
             'quantity', 1 + line % 9, 'cents', (random() * 1e4)::int, 'warehouse', 'north'))
           FROM generate_series(1, {lines}) AS line) AS lines
         FROM generate_series(0, 19) AS i"
    );
    outbox.database.sql().run(&create_orders).await;
    fill(outbox, rows, UNIQUE_KEY_SQL, "(SELECT lines FROM orders WHERE i = n % 20)").await;
}

/// Commits `rows` events, and vacuums the table. See [`Outbox::insert`] for `key` and `payload`.
async fn fill(outbox: &Outbox, rows: u64, key: &str, payload: &str) {
    outbox.insert(1..=rows, key, payload).await;
    vacuum(outbox, "outbox").await;
}

/// Does the work that the first reader of new rows would otherwise pay for, such as setting hint
/// bits and writing dirty buffers.
async fn vacuum(outbox: &Outbox, table: &str) {
    outbox.database.sql().run(&format!("VACUUM ANALYZE {table}")).await;
    outbox.database.sql().run("CHECKPOINT").await;
}

async fn count_rows(outbox: &Outbox, condition: &str) -> u64 {
    let query = format!("SELECT count(*) FROM outbox WHERE {condition}");
    outbox.database.sql().value(&query).await.unwrap().parse().unwrap()
}
