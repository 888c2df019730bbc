//! Measures how much one large transaction delays the *live* events that are written at a steady
//! rate meanwhile, for pgoutbox and Debezium. A run takes about a minute, so it is not repeated.

use std::cell::Cell;

use super::contender::Contender;
use super::debezium::Tuning;
use super::results::{Measurements, Results};
use super::stage::{Fixture, LOCAL_KAFKA};
use super::steady::create_live_job;
use crate::child::ChildProcess;
use crate::load::{PAYLOAD_SQL, env_number};
use crate::report::Report;
use crate::steady::{json_number, last_phase, write_at_rate};
use crate::usage::{self, CpuMeter};

const MIB: f64 = (1 << 20) as f64;
const LIVE_EVENTS_PER_SECOND: u64 = 50;
const LIVE_EVENTS_PER_TRANSACTION: u64 = 1;

pub(super) async fn run_selected(fixture: &Fixture, report: &Report, results: &mut Results) {
    let rows = env_number("BENCH_BULK_ROWS", 5_000_000);
    // The large transaction first updates `unrelated_rows` rows of a table that is not an outbox,
    // and then inserts `events` events.
    for (name, title, (unrelated_rows, events)) in [
        ("bulk/unrelated", "Bulk job", (rows, 0)),
        ("bulk/last", "Bulk job that ends with an event", (rows, 1)),
        ("bulk/events", "Large transaction of events", (0, rows / 5)),
    ] {
        if !report.selects(&format!("compare/{name}")) {
            continue;
        }
        let takes_part = |contender: &Contender| match contender {
            Contender::Pgoutbox | Contender::StreamsLargeTransactions => true,
            // Debezium is measured only with its tuned settings, and only if the large transaction
            // has no events.
            Contender::Debezium(Tuning::Tuned) => events == 0,
            _ => false,
        };
        for contender in Contender::selected().filter(takes_part) {
            let measurements = run(fixture, contender, unrelated_rows, events).await;
            results.add((name, title), contender, measurements);
        }
    }
}

/// Commits the large transaction during live traffic. Returns the name, column title and value of
/// each measurement.
async fn run(
    fixture: &Fixture,
    contender: Contender,
    unrelated_rows: u64,
    events: u64,
) -> Measurements {
    let bench = &fixture.bench;
    let sql = fixture.bench.database.connect().await;
    sql.run(&format!("CREATE TABLE other AS SELECT n, repeat(md5(n::text), 4) AS text FROM generate_series(1, {unrelated_rows}) AS n")).await;
    let job = create_live_job(fixture, contender, LOCAL_KAFKA).await;
    // This child process reads the topic from its beginning, and measures the latency of each live
    // event.
    let mut consumer = ChildProcess::start(
        "consume",
        &[job.topics.brokers(), &job.topic(), &job.partitions.to_string(), "beginning"],
    );
    let running = contender.start(fixture, &job).await;

    // Warm up the contender.
    let write_for_seconds = |seconds| {
        write_at_rate(
            bench,
            &job.table,
            LIVE_EVENTS_PER_SECOND,
            LIVE_EVENTS_PER_TRANSACTION,
            seconds,
        )
    };
    let mut written = 0;
    for _ in 0..2 {
        written += write_for_seconds(1).await;
        fixture.wait_for_records(&job, written).await;
    }

    // The consumer reports its latencies per phase, so a new phase excludes the warm-up.
    consumer.begin_phase();
    // Exclude the warm-up from the peak memory too. The returned CPU time is not needed.
    usage::reset_peak_memory_and_read_cpu(running.pid());
    let walsender = CpuMeter::for_processes_matching(contender.server_process_pattern(fixture));
    let has_committed = Cell::new(false);
    let bulk = async {
        sql.run(&format!(
            "UPDATE other SET n = n + 1;
             INSERT INTO {} SELECT gen_random_uuid(), 'bench', n % 10000, 'Happened', {PAYLOAD_SQL} FROM generate_series(1, {events}) AS n",
            job.table
        )).await;
        has_committed.set(true);
    };
    let live = async {
        // Keep writing until a whole period of two seconds has followed the commit, so that some
        // events wait behind the transaction.
        loop {
            let is_last = has_committed.get();
            written += write_for_seconds(2).await;
            if is_last {
                break;
            }
        }
    };
    tokio::join!(bulk, live);
    fixture.wait_for_records(&job, written + events).await;

    let walsender_cpu_seconds = walsender.finish();
    let memory = usage::peak_memory(running.pid());
    let spilled = format!(
        "SELECT spill_bytes FROM pg_stat_replication_slots WHERE slot_name = '{}'",
        job.slot
    );
    let spilled: f64 = sql.value(&spilled).await.unwrap().parse().unwrap();
    // The consumer's statistics call the maximum latency `most`.
    let max_latency_ms = json_number(&last_phase(&consumer.finish().await), "most");
    let delay = max_latency_ms / 1000.0;

    running.stop().await;
    assert_eq!(fixture.record_count(&job), written + events, "duplicates of {contender:?}");
    sql.run(&format!("DROP TABLE other, {}", job.table)).await;
    fixture.clean_up(job).await;
    // Flush this run's writes before the next run begins.
    sql.run("CHECKPOINT").await;
    vec![
        ("delay", "Worst delay, s", Some(delay)),
        ("spilled", "Spilled, MiB", Some(spilled / MIB)),
        ("server", "Walsender CPU, s", Some(walsender_cpu_seconds)),
        ("memory", "Peak memory, MiB", Some(memory / MIB)),
    ]
}
