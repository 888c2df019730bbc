//! Measures what receipts cost, in the benchmarks `receipts/…`. Each runs with receipts, and
//! without them as its reference.
//!
//! The module `drain` times the delivery of a backlog, and calls the relay the *reader*. The module
//! `steady` writes events at a fixed rate.

use std::time::{Duration, Instant};

use crate::drain::{self, RowSource, SinkKind, Socket};
use crate::load::{
    Bench, PAYLOAD_SQL, SEQ_AND_XID_COLUMNS, Workload, create_table_sql_with, insert_rows_sql,
};
use crate::report::{Report, median};
use crate::run::{Runs, drop_slot, old_build, unique_name, wait_for_metric};
use crate::steady;
use crate::support::{Relay, Settings, wait_until};
use crate::usage::CpuUsage;

const DELIVERED_METRIC: &str = "pgoutbox_events_delivered_total";
const WAL_BYTES_QUERY: &str = "SELECT pg_current_wal_insert_lsn() - '0/0'";
const RECEIPT_BYTES_QUERY: &str = "SELECT pg_total_relation_size('pgoutbox.receipts')";
const NEXT_XID_QUERY: &str = "SELECT pg_snapshot_xmax(pg_current_snapshot())";
/// The values of `source.postgres.receipts`, in the order of [`RunsByMode`].
const MODES: [&str; 2] = ["on", "off"];

/// The results of the runs with receipts, followed by those of the runs without.
type RunsByMode<T> = [Vec<T>; 2];

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if report.selects_any_in("receipts/backlog") {
        measure_backlog(bench, report).await;
    }
    if report.selects_any_in("receipts/steady") {
        measure_steady_load(bench, report).await;
    }
    if report.selects_any_in("receipts/large") {
        measure_large_table(bench, report).await;
    }
}

/// Reports the median of `value_of` with receipts, and uses the median without them as the
/// reference.
fn report_both_modes<T>(
    report: &mut Report,
    name: &str,
    unit: &str,
    runs: &RunsByMode<T>,
    value_of: impl Fn(&T) -> f64,
) {
    let [with, without] = runs.each_ref().map(|runs| median(runs.iter().map(&value_of).collect()));
    report.record(&format!("receipts/{name}"), with, unit, Some(without));
}

pub(crate) async fn query_number(bench: &Bench, query: &str) -> f64 {
    bench.database.sql().value(query).await.unwrap().parse().unwrap()
}

/// Measures the delivery of a backlog: its rate, the CPU time, and the WAL of the application and
/// the relay together.
async fn measure_backlog(bench: &Bench, report: &mut Report) {
    let before = query_number(bench, WAL_BYTES_QUERY).await;
    let rows = bench.rows as f64;
    let rows_per_transaction = 10;
    let extra_columns = "";
    let workload =
        bench.write_backlog("receipts_backlog", rows_per_transaction, extra_columns).await;
    let application_wal = query_number(bench, WAL_BYTES_QUERY).await - before;
    let settings = drain::relay_settings(bench, &workload, Socket::Tcp, SinkKind::Kafka);
    // This run only warms up the servers.
    drain::run_relay(bench, &workload, &settings, RowSource::Slot).await;

    let mut runs = RunsByMode::default();
    let mut old = Vec::new();
    for _ in 0..bench.runs {
        if let Some(program) = old_build() {
            let mut settings = settings.clone();
            settings.program = program;
            old.push(drain::run_relay(bench, &workload, &settings, RowSource::Slot).await);
        }
        for (mode, runs) in MODES.into_iter().zip(&mut runs) {
            let settings = settings.clone().with("source.postgres.receipts", mode);
            let before = query_number(bench, WAL_BYTES_QUERY).await;
            let run = drain::run_relay(bench, &workload, &settings, RowSource::Slot).await;
            let wal_bytes = application_wal + query_number(bench, WAL_BYTES_QUERY).await - before;
            runs.push((run, wal_bytes));
        }
    }

    let cpu_micros_per_event = |run: &drain::Run| run.reader_cpu_seconds * 1e6 / rows;
    report_both_modes(report, "backlog", "rows/s", &runs, |(run, _)| run.rows_per_second);
    report_both_modes(report, "backlog/cpu", "us/event", &runs, |(run, _)| {
        cpu_micros_per_event(run)
    });
    report_both_modes(report, "backlog/wal", "B/event", &runs, |(_, wal_bytes)| wal_bytes / rows);

    // Compare this build without receipts with the build in `BENCH_OLD`.
    let [_, without] = runs;
    let builds =
        Runs { current_build: without.into_iter().map(|(run, _)| run).collect(), old_build: old };
    report.record_absolute_median("receipts/backlog/off", "rows/s", &builds, |run| {
        run.rows_per_second
    });
    report.record_absolute_median(
        "receipts/backlog/off/cpu",
        "us/event",
        &builds,
        cpu_micros_per_event,
    );
    drop_slot(bench, &workload.slot).await;
}

/// The costs of one run at 1,000 events per second. All but `idle_writes` are per event.
struct SteadyCosts {
    cpu_seconds: f64,
    wal_bytes: f64,
    /// The growth of the table of receipts.
    stored_bytes: f64,
    /// The number of write transactions in ten idle seconds after the load.
    idle_writes: f64,
}

async fn measure_steady_load(bench: &Bench, report: &mut Report) {
    let mut runs = RunsByMode::default();
    for round in 0..bench.runs {
        for (mode, runs) in MODES.into_iter().zip(&mut runs) {
            runs.push(steady_run(bench, &format!("receipts_{mode}_{round}"), mode).await);
        }
    }
    report_both_modes(report, "steady/cpu", "us/event", &runs, |run| run.cpu_seconds * 1e6);
    report_both_modes(report, "steady/wal", "B/event", &runs, |run| run.wal_bytes);
    let [with_receipts, _] = &runs;
    let max_stored_bytes = with_receipts.iter().map(|run| run.stored_bytes).fold(0.0, f64::max);
    report.record_absolute("receipts/steady/stored", max_stored_bytes, "B/event");
    report_both_modes(report, "steady/idle", "writes", &runs, |run| run.idle_writes);
}

/// Runs a relay for a new `table` at 1,000 events per second, and then lets it idle. `mode` is one
/// of [`MODES`].
async fn steady_run(bench: &Bench, table: &str, mode: &str) -> SteadyCosts {
    // This creates a topic, the table, and a publication and a slot with the table's name.
    let (_topics, settings) = steady::set_up_outbox(bench, table).await;
    let mut relay = Relay::streaming(&settings.with("source.postgres.receipts", mode)).await;
    let events_per_second = 1000;
    let events_per_transaction = 1;
    let write_for_seconds = |seconds| {
        steady::write_at_rate(bench, table, events_per_second, events_per_transaction, seconds)
    };
    let warm_up_events = write_for_seconds(steady::WARM_UP_SECONDS).await;
    wait_for_metric(&relay, DELIVERED_METRIC, warm_up_events as f64).await;

    let wal_before = query_number(bench, WAL_BYTES_QUERY).await;
    let stored_before = query_number(bench, RECEIPT_BYTES_QUERY).await;
    let usage_before = CpuUsage::of(relay.pid());
    let events = write_for_seconds(steady::MEASURED_SECONDS).await as f64;
    wait_for_metric(&relay, DELIVERED_METRIC, warm_up_events as f64 + events).await;
    let cpu_seconds = CpuUsage::of(relay.pid()).since(&usage_before).cpu_seconds / events;
    let wal_bytes = (query_number(bench, WAL_BYTES_QUERY).await - wal_before) / events;
    let stored_bytes = (query_number(bench, RECEIPT_BYTES_QUERY).await - stored_before) / events;
    assert_eq!(stored_bytes > 0.0, mode == "on", "receipts must be stored only if they are on");

    // Let the relay store its last progress, and then count the transaction IDs that are used while
    // it is idle.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let xid = query_number(bench, NEXT_XID_QUERY).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let idle_writes = query_number(bench, NEXT_XID_QUERY).await - xid;
    relay.terminate().await;
    drop_slot(bench, table).await;
    SteadyCosts { cpu_seconds, wal_bytes, stored_bytes, idle_writes }
}

/// Times `pgoutbox trace` and one retention pass in a table of three times `BENCH_ROWS` delivered
/// rows.
async fn measure_large_table(bench: &Bench, report: &mut Report) {
    let sql = bench.database.sql();
    let rows = bench.rows * 3;
    let rows_per_transaction = 1000;
    let mut retention_seconds = RunsByMode::default();
    for (mode, retention_seconds) in MODES.into_iter().zip(&mut retention_seconds) {
        let table = format!("receipts_large_{mode}");
        sql.run(&create_table_sql_with(&table, SEQ_AND_XID_COLUMNS)).await;
        let publication = table.clone();
        let slot = unique_name();
        // The workload only supplies names for the settings, so it needs no end position.
        let workload = Workload {
            rows_per_transaction,
            table: table.clone(),
            publication,
            slot,
            end_lsn: String::new(),
        };
        let settings = drain::relay_settings(bench, &workload, Socket::Tcp, SinkKind::Kafka);
        let (settings, topics) = drain::with_new_topic(bench, &settings, &workload.slot).await;
        let settings = settings.with("source.postgres.receipts", mode);
        Relay::run_command_line(&settings, "pgoutbox init");

        let mut relay = Relay::streaming(&settings).await;
        sql.run(&insert_rows_sql(&table, rows, rows_per_transaction, PAYLOAD_SQL)).await;
        Relay::run_command_line(&settings, "pgoutbox wait --timeout 10m");
        sql.run(&format!("VACUUM ANALYZE {table}")).await;
        if mode == "on" {
            let seconds = slowest_trace(bench, &settings, &table, rows).await;
            report.record_absolute("receipts/large/trace", seconds, "s");
        }

        // Retention deletes only processed rows, so wait until all rows are processed. The relay
        // stores its state as JSON in the column `polled` of the row `SLOT/state`, even
        // when it reads the WAL. That state has a snapshot, and a row is processed if
        // its transaction, which is in the column `xid`, is visible in the snapshot.
        let all_processed_query = format!(
            "SELECT pg_visible_in_snapshot((SELECT max(xid) FROM {table}), (polled::jsonb #>> '{{progress,snapshot}}')::pg_snapshot)
             FROM pgoutbox.relay WHERE slot = '{}/state'",
            workload.slot
        );
        wait_until("every row to be processed", async || {
            (sql.value(&all_processed_query).await.as_deref() == Some("t")).then_some(())
        })
        .await;
        relay.terminate().await;

        let began = Instant::now();
        Relay::run_command_line(&settings, "pgoutbox clean --keep 1ms");
        retention_seconds.push(began.elapsed().as_secs_f64());
        assert_eq!(query_number(bench, &format!("SELECT count(*) FROM {table}")).await, 0.0);

        Relay::run_command_line(&settings, "pgoutbox drop --force");
        sql.run(&format!("DROP TABLE {table}")).await;
        topics.delete("bench").await;
    }
    report_both_modes(report, "large/retention", "s", &retention_seconds, |seconds| *seconds);
}

/// Runs `pgoutbox trace` for the first, middle and last row, and returns the longest duration in
/// seconds.
async fn slowest_trace(bench: &Bench, settings: &Settings, table: &str, rows: u64) -> f64 {
    let mut slowest = 0.0;
    // The identity column `seq` numbers the rows from 1.
    for seq in [1, rows / 2, rows] {
        let query = format!("SELECT id FROM {table} WHERE seq = {seq}");
        let id = bench.database.sql().value(&query).await.unwrap();
        let began = Instant::now();
        let answer = Relay::run_command_line(settings, &format!("pgoutbox trace {id} --json"));
        slowest = began.elapsed().as_secs_f64().max(slowest);
        assert!(answer.contains("\"delivered\""), "{answer}");
    }
    slowest
}
