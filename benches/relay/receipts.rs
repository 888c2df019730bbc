//! What receipts cost: each figure is measured with them, and its reference without them.

use std::time::{Duration, Instant};

use crate::drain::{self, Place, Socket, Target};
use crate::load::{Bench, PAYLOAD, SNAPSHOTS, Workload, create_table_with, insert_with};
use crate::report::{Report, median};
use crate::run::{Runs, drop_slot, new_slot, old_build, reached};
use crate::steady;
use crate::support::{Relay, Settings, wait_until};
use crate::usage::Usage;

const DELIVERED: &str = "pgoutbox_events_delivered_total";
const WAL: &str = "SELECT pg_current_wal_insert_lsn() - '0/0'";
const STORED: &str = "SELECT pg_total_relation_size('pgoutbox.receipts')";
const NEXT_XID: &str = "SELECT pg_snapshot_xmax(pg_current_snapshot())";
/// The values of `source.postgres.receipts`, in the order of a [`Pair`].
const MODES: [&str; 2] = ["on", "off"];

/// Runs with and without receipts.
type Pair<T> = [Vec<T>; 2];

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    if report.wants_some("receipts/backlog") {
        backlog(bench, report).await;
    }
    if report.wants_some("receipts/steady") {
        steady(bench, report).await;
    }
    if report.wants_some("receipts/large") {
        large(bench, report).await;
    }
}

fn compare<T>(report: &mut Report, name: &str, unit: &str, runs: &Pair<T>, of: impl Fn(&T) -> f64) {
    let [with, without] = runs.each_ref().map(|runs| median(runs.iter().map(&of).collect()));
    report.figure(&format!("receipts/{name}"), with, unit, Some(without));
}

pub(crate) async fn number(bench: &Bench, query: &str) -> f64 {
    bench.database.sql().value(query).await.unwrap().parse().unwrap()
}

async fn backlog(bench: &Bench, report: &mut Report) {
    let before = number(bench, WAL).await;
    let rows = bench.rows as f64;
    let workload = bench.write("receipts_backlog", 10, "").await;
    let application_wal = number(bench, WAL).await - before;
    let settings = drain::settings(bench, &workload, Socket::Tcp, Target::Kafka);
    // Warms up the servers.
    drain::relay(bench, &workload, &settings, Place::Slot).await;
    let mut runs = Pair::default();
    let mut old = Vec::new();
    for _ in 0..bench.runs {
        if let Some(program) = old_build() {
            let mut settings = settings.clone();
            settings.program = program;
            old.push(drain::relay(bench, &workload, &settings, Place::Slot).await);
        }
        for (mode, runs) in MODES.into_iter().zip(&mut runs) {
            let settings = settings.clone().with("source.postgres.receipts", mode);
            let before = number(bench, WAL).await;
            let run = drain::relay(bench, &workload, &settings, Place::Slot).await;
            runs.push((run, application_wal + number(bench, WAL).await - before));
        }
    }
    compare(report, "backlog", "rows/s", &runs, |run| run.0.rows_a_second);
    compare(report, "backlog/cpu", "us/event", &runs, |run| run.0.cpu[0] * 1e6 / rows);
    compare(report, "backlog/wal", "B/event", &runs, |run| run.1 / rows);
    let [_, without] = runs;
    let builds = Runs { new: without.into_iter().map(|run| run.0).collect(), old };
    report.runs("receipts/backlog/off", "rows/s", None, &builds, |run| run.rows_a_second);
    report
        .runs("receipts/backlog/off/cpu", "us/event", None, &builds, |run| run.cpu[0] * 1e6 / rows);
    drop_slot(bench, &workload.slot).await;
}

/// Per event at 1,000 events/s.
struct Steady {
    cpu_seconds: f64,
    wal_bytes: f64,
    stored_bytes: f64,
    /// Transactions that wrote while the relay was idle afterwards.
    idle_writes: f64,
}

async fn steady(bench: &Bench, report: &mut Report) {
    let mut runs = Pair::default();
    for turn in 0..bench.runs {
        for (mode, runs) in MODES.into_iter().zip(&mut runs) {
            runs.push(steady_run(bench, &format!("receipts_{mode}_{turn}"), mode).await);
        }
    }
    compare(report, "steady/cpu", "us/event", &runs, |run| run.cpu_seconds * 1e6);
    compare(report, "steady/wal", "B/event", &runs, |run| run.wal_bytes);
    let largest = |of: fn(&Steady) -> f64| runs[0].iter().map(of).fold(0.0, f64::max);
    report.figure("receipts/steady/stored", largest(|run| run.stored_bytes), "B/event", None);
    compare(report, "steady/idle", "writes", &runs, |run| run.idle_writes);
}

async fn steady_run(bench: &Bench, table: &str, mode: &str) -> Steady {
    let (_topics, settings) = steady::scene(bench, table).await;
    let mut relay = Relay::streaming(&settings.with("source.postgres.receipts", mode)).await;
    let warm = steady::write(bench, table, 1000, 1, steady::WARM_UP).await;
    reached(&relay, DELIVERED, warm as f64).await;
    let wal = number(bench, WAL).await;
    let stored = number(bench, STORED).await;
    let usage = Usage::of(relay.pid());
    let events = steady::write(bench, table, 1000, 1, steady::SECONDS).await as f64;
    reached(&relay, DELIVERED, warm as f64 + events).await;
    let cpu_seconds = Usage::of(relay.pid()).since(&usage).cpu / events;
    let wal_bytes = (number(bench, WAL).await - wal) / events;
    let stored_bytes = (number(bench, STORED).await - stored) / events;
    assert_eq!(stored_bytes > 0.0, mode == "on");
    // The relay stores its last progress first.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let xid = number(bench, NEXT_XID).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let idle_writes = number(bench, NEXT_XID).await - xid;
    relay.terminate().await;
    drop_slot(bench, table).await;
    Steady { cpu_seconds, wal_bytes, stored_bytes, idle_writes }
}

/// `trace` and one retention pass in a table of three times `BENCH_ROWS` delivered rows.
async fn large(bench: &Bench, report: &mut Report) {
    let sql = bench.database.sql();
    let rows = bench.rows * 3;
    let mut passes = Pair::default();
    for (mode, passes) in MODES.into_iter().zip(&mut passes) {
        let table = format!("receipts_large_{mode}");
        sql.run(&create_table_with(&table, SNAPSHOTS)).await;
        let publication = table.clone();
        let slot = new_slot();
        let end = String::new();
        let workload = Workload { size: 1000, table: table.clone(), publication, slot, end };
        let settings = drain::settings(bench, &workload, Socket::Tcp, Target::Kafka);
        let (settings, topics) = drain::with_new_topic(bench, &settings, &workload.slot).await;
        let settings = settings.with("source.postgres.receipts", mode);
        Relay::follow(&settings, "pgoutbox init");
        let mut relay = Relay::streaming(&settings).await;
        sql.run(&insert_with(&table, rows, 1000, PAYLOAD)).await;
        Relay::follow(&settings, "pgoutbox wait --timeout 10m");
        sql.run(&format!("VACUUM ANALYZE {table}")).await;
        if mode == "on" {
            let seconds = slowest_trace(bench, &settings, &table, rows).await;
            report.figure("receipts/large/trace", seconds, "s", None);
        }
        let is_published = format!(
            "SELECT pg_visible_in_snapshot((SELECT max(xid) FROM {table}), (polled::jsonb #>> '{{progress,snapshot}}')::pg_snapshot)
             FROM pgoutbox.relay WHERE slot = '{}/state'",
            workload.slot
        );
        wait_until("every row to be published", async || {
            (sql.value(&is_published).await.as_deref() == Some("t")).then_some(())
        })
        .await;
        relay.terminate().await;
        let began = Instant::now();
        Relay::follow(&settings, "pgoutbox clean --keep 1ms");
        passes.push(began.elapsed().as_secs_f64());
        assert_eq!(number(bench, &format!("SELECT count(*) FROM {table}")).await, 0.0);
        Relay::follow(&settings, "pgoutbox drop --force");
        sql.run(&format!("DROP TABLE {table}")).await;
        topics.delete("bench").await;
    }
    compare(report, "large/retention", "s", &passes, |seconds| *seconds);
}

/// The longest of the commands for the first, middle and last row, in seconds.
async fn slowest_trace(bench: &Bench, settings: &Settings, table: &str, rows: u64) -> f64 {
    let mut slowest = 0.0;
    for seq in [1, rows / 2, rows] {
        let query = format!("SELECT id FROM {table} WHERE seq = {seq}");
        let id = bench.database.sql().value(&query).await.unwrap();
        let began = Instant::now();
        let answer = Relay::follow(settings, &format!("pgoutbox trace {id} --json"));
        slowest = began.elapsed().as_secs_f64().max(slowest);
        assert!(answer.contains("\"delivered\""), "{answer}");
    }
    slowest
}
