//! Measures what the background audit and `pgoutbox trace` cost once there are many old rows and
//! receipts. These are the benchmarks `audit/…`.
//!
//! `insert_rows_sql` takes a table, a number of rows, the rows per transaction, and an SQL
//! expression for the payload, which can use the row's number `n`. `SEQ_AND_XID_COLUMNS` adds an
//! identity column `seq`, which counts from 1, and a transaction ID.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::drain::{self, SinkKind, Socket};
use crate::load::{Bench, SEQ_AND_XID_COLUMNS, Workload, create_table_sql_with, insert_rows_sql};
use crate::receipts::query_number;
use crate::report::{Report, median};
use crate::run::unique_name;
use crate::support::{Relay, Settings, Topics};

const TABLE_PARTITIONS: u64 = 30;
/// A PostgreSQL backend reports its I/O statistics within this time.
const STATISTICS_DELAY: Duration = Duration::from_secs(12);

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if report.selects_any_in("audit/partitions") {
        measure_partitioned_audit(bench, report).await;
    }
    if report.selects_any_in("audit/trace") {
        let keep_created_at = "";
        measure_trace(bench, report, "timed", keep_created_at).await;
        measure_trace(bench, report, "timeless", "ALTER TABLE timeless DROP created_at").await;
    }
}

/// Runs `pgoutbox init` for a relay that delivers `table` to a new topic, with receipts.
async fn init_relay(bench: &Bench, table: &str) -> (Settings, Topics) {
    let table = table.to_owned();
    let slot = unique_name();
    // A `Workload` normally describes a backlog. `relay_settings` reads only its table and its
    // publication, so the transaction size and the end LSN are placeholders.
    let workload = Workload {
        rows_per_transaction: 1,
        publication: table.clone(),
        table,
        slot,
        end_lsn: String::new(),
    };
    let settings = drain::relay_settings(bench, &workload, Socket::Tcp, SinkKind::Kafka);
    let (settings, topics) = drain::with_new_topic(bench, &settings, &workload.slot).await;
    let settings = settings.with("source.postgres.receipts", "on");
    Relay::run_command_line(&settings, "pgoutbox init --existing skip");
    (settings, topics)
}

/// Runs a relay until it has delivered all rows that are committed so far.
async fn deliver_pending_rows(settings: &Settings) {
    let mut relay = Relay::streaming(settings).await;
    Relay::run_command_line(settings, "pgoutbox wait --timeout 10m");
    relay.terminate().await;
}

/// Reports how many blocks one audit round reads for a single new row of a partitioned table. The
/// table already has `3 * bench.rows` audited rows. The reference is the table's size in blocks.
async fn measure_partitioned_audit(bench: &Bench, report: &mut Report) {
    let sql = bench.database.sql();
    let rows_per_partition = bench.rows * 3 / TABLE_PARTITIONS;
    // Remove the primary key on `id`, because a partitioned table's primary key must include the
    // partition key.
    let create_table =
        create_table_sql_with("audited", SEQ_AND_XID_COLUMNS).replace("PRIMARY KEY", "");
    sql.run(&(create_table + " PARTITION BY RANGE (seq)")).await;
    for n in 0..TABLE_PARTITIONS {
        let from = n * rows_per_partition + 1;
        let mut to = from + rows_per_partition;
        // The last partition also takes the single new row.
        if n + 1 == TABLE_PARTITIONS {
            to += 1;
        }
        sql.run(&format!(
            "CREATE TABLE audited_{n} PARTITION OF audited FOR VALUES FROM ({from}) TO ({to})"
        ))
        .await;
    }

    let (settings, topics) = init_relay(bench, "audited").await;
    // `audit_budget` limits how much the audit may read over time. With the default, the large
    // first round would postpone the second round, which is the measured one.
    let settings = settings.with("source.postgres.audit_budget", "1000GiB");
    let sum_over_partitions = |expression: &str| {
        format!(
            "SELECT sum({expression}) FROM pg_statio_user_tables WHERE relname LIKE 'audited_%'"
        )
    };
    let blocks_read_query = sum_over_partitions("heap_blks_read + heap_blks_hit");

    // The first iteration audits the bulk of the table. Only the second, with one row, is reported.
    let mut blocks = 0.0;
    for (rows, rows_per_transaction) in [(rows_per_partition * TABLE_PARTITIONS, 1000), (1, 1)] {
        let began = sql.value("SELECT now()").await.unwrap();
        sql.run(&insert_rows_sql("audited", rows, rows_per_transaction, "to_jsonb(n)")).await;
        deliver_pending_rows(&settings).await;

        // A relay waits a minute before its first audit round, so `blocks_before` does not include
        // that round.
        let mut relay = Relay::streaming(&settings).await;
        sleep(STATISTICS_DELAY).await;
        let blocks_before = query_number(bench, &blocks_read_query).await;
        // The audit stores in `accounted_until` the time up to which it has checked the rows.
        let finished_audits_query =
            format!("SELECT count(*) FROM pgoutbox.audit WHERE accounted_until > '{began}'");
        let waiting_since = Instant::now();
        while query_number(bench, &finished_audits_query).await == 0.0 {
            assert!(
                waiting_since.elapsed() < Duration::from_secs(900),
                "the audit does not finish"
            );
            sleep(Duration::from_secs(1)).await;
        }

        relay.terminate().await;
        // The relay's backends report their last statistics when they exit.
        sleep(Duration::from_secs(1)).await;
        blocks = query_number(bench, &blocks_read_query).await - blocks_before;
    }

    let table_blocks =
        query_number(bench, &sum_over_partitions("pg_relation_size(relid) / 8192")).await;
    report.record("audit/partitions", blocks, "blocks", Some(table_blocks));
    Relay::run_command_line(&settings, "pgoutbox drop --force");
    sql.run("DROP TABLE audited").await;
    topics.delete("bench").await;
}

/// Times `pgoutbox trace` for a key and for a deleted row. The database already has four receipts
/// for each second of the past week. The reference is the search for an unknown ID, which reads all
/// receipts once.
///
/// `drop_created_at` is the SQL that removes that column from `table`, or is empty to keep it.
async fn measure_trace(bench: &Bench, report: &mut Report, table: &str, drop_created_at: &str) {
    let sql = bench.database.sql();
    sql.run(&format!("{}; {drop_created_at}", create_table_sql_with(table, SEQ_AND_XID_COLUMNS)))
        .await;

    // Write the rows of the key `old` before the relay exists. They get no receipts, so `trace`
    // cannot end its search early, and reports them as `unknown`. At intervals of 8 hours, 20
    // rows span almost the whole week.
    let old_rows = 20;
    let rows_per_transaction = 1;
    sql.run(&insert_rows_sql(table, old_rows, rows_per_transaction, "'1'")).await;
    let spread_over_week = if drop_created_at.is_empty() {
        ", created_at = now() - seq * interval '8 hours'"
    } else {
        ""
    };
    sql.run(&format!("UPDATE {table} SET aggregate_id = 'old'{spread_over_week}")).await;

    // Deliver one row, and copy its receipt to every quarter of a second of the past week.
    let (settings, topics) = init_relay(bench, table).await;
    sql.run(&insert_rows_sql(table, 1, rows_per_transaction, "'1'")).await;
    deliver_pending_rows(&settings).await;
    sql.run(&format!(
        "INSERT INTO pgoutbox.receipts (relay, table_oid, table_name, written_at, oldest_created, newest_created, settled_from, outcomes, details, keys)
         SELECT relay, table_oid, table_name, written_at - age, oldest_created - age, newest_created - age, settled_from - age, outcomes, details, keys
         FROM pgoutbox.receipts, generate_series(7 * 86400 * 4, 1, -1) AS n, make_interval(secs => n / 4.0) AS age
         WHERE table_name = 'public.{table}'"
    ))
    .await;
    sql.run("VACUUM ANALYZE pgoutbox.receipts").await;

    // Delete a row before the relay delivers it from the WAL, so that only its receipt remains.
    sql.run(&insert_rows_sql(table, 1, rows_per_transaction, "'2'")).await;
    let deleted_id =
        sql.value(&format!("DELETE FROM {table} WHERE payload = '2' RETURNING id")).await.unwrap();
    deliver_pending_rows(&settings).await;

    // This returns the command's median duration, and checks that it reports `count` events in
    // `state`.
    let trace_seconds = |arguments: &str, state: &str, count: usize| {
        let run = |_| {
            let began = Instant::now();
            let answer =
                Relay::run_command_line(&settings, &format!("pgoutbox trace {arguments} --json"));
            assert_eq!(answer.matches(&format!("\"{state}\"")).count(), count, "{answer}");
            began.elapsed().as_secs_f64()
        };
        median((0..bench.runs).map(run).collect())
    };
    let nonexistent_id = "00000000-0000-4000-8000-000000000000";
    let full_scan_seconds = trace_seconds(nonexistent_id, "unknown", 1);
    report.record(
        &format!("audit/trace/{table}/key"),
        trace_seconds("--key old", "unknown", old_rows as usize),
        "s",
        Some(full_scan_seconds),
    );
    report.record(
        &format!("audit/trace/{table}/deleted"),
        trace_seconds(&deleted_id, "delivered", 1),
        "s",
        Some(full_scan_seconds),
    );

    sql.run("TRUNCATE pgoutbox.receipts").await;
    Relay::run_command_line(&settings, "pgoutbox drop --force");
    topics.delete("bench").await;
}
