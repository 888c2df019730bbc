//! Compares pgoutbox with Debezium's exactly-once mode, as a `read_committed` consumer sees them:
//! the rate of a backlog, the latency at a constant rate, and the duplicates after kills.
//!
//! The consumer shares the cores, so these rates are lower than those of `compare/backlog`.

use tokio::task::{block_in_place, spawn_blocking};

use super::backlog::warm_up;
use super::contender::Contender;
use super::debezium::Tuning;
use super::reader::{Isolation, TopicReader};
use super::results::{Measurements, Results};
use super::stage::{Fixture, LOCAL_KAFKA};
use super::steady::create_live_job;
use super::takeover::kill_repeatedly;
use crate::load::{Workload, env_number};
use crate::report::Report;
use crate::run::unique_name;
use crate::steady::write_at_rate;

const CONTENDERS: [Contender; 2] = [Contender::Pgoutbox, Contender::Debezium(Tuning::ExactlyOnce)];

const EVENTS_PER_SECOND: u64 = 1000;
/// The warm-up at the start of each run at a constant rate.
const WARM_UP_SECONDS: u64 = 2;

pub(super) async fn run_selected(fixture: &Fixture, report: &Report, results: &mut Results) {
    if report.selects("compare/exactly-once/backlog") {
        let bench = &fixture.bench;
        let rows_per_transaction = 10;
        let extra_columns = "";
        let workload =
            bench.write_backlog(&unique_name(), rows_per_transaction, extra_columns).await;
        // Otherwise the flush of these rows would compete with the first contender.
        bench.database.sql().run("CHECKPOINT").await;
        for contender in CONTENDERS {
            warm_up(contender, async || drain_backlog(fixture, &workload, contender).await).await;
        }
        let scenario =
            ("exactly-once/backlog", "Backlog, 10 rows per transaction, `read_committed`");
        for contender in turns(fixture) {
            results.add(scenario, contender, drain_backlog(fixture, &workload, contender).await);
        }
    }

    if report.selects("compare/exactly-once/steady") {
        // The JVMs compile other code for live traffic than for a backlog, so the first run of
        // each contender does not count.
        for contender in CONTENDERS {
            measure_latency(fixture, contender).await;
        }
        let scenario = ("exactly-once/steady", "1,000 events/s, `read_committed`");
        for contender in turns(fixture) {
            results.add(scenario, contender, measure_latency(fixture, contender).await);
        }
    }

    // This scenario is not repeated, because Debezium is slow to resume after each kill.
    if report.selects("compare/exactly-once/kills") {
        for contender in CONTENDERS {
            let measurements = kill_repeatedly(fixture, contender).await;
            results.add(("exactly-once/kills", "5 kills"), contender, measurements);
        }
    }
}

/// Returns the contenders in the order of all their runs. They alternate in beginning a round.
fn turns(fixture: &Fixture) -> impl Iterator<Item = Contender> {
    let [first, second] = CONTENDERS;
    [[first, second], [second, first]].into_iter().cycle().take(fixture.bench.runs).flatten()
}

/// Times the backlog from its first tenth to its last record, so that startup does not count. That
/// slightly favors Debezium, whose transaction around the first tenth becomes readable all at once.
async fn drain_backlog(
    fixture: &Fixture,
    workload: &Workload,
    contender: Contender,
) -> Measurements {
    let is_backlog = true;
    let job = fixture.create_job(&workload.table, &workload.slot, LOCAL_KAFKA, is_backlog).await;
    contender.prepare(fixture, &job);

    let untimed_rows = fixture.bench.rows / 10;
    let timed_rows = fixture.bench.rows - untimed_rows;
    let reader = TopicReader::new(&job, Isolation::ReadCommitted);
    let reading = spawn_blocking(move || {
        let started_at = reader.skip(untimed_rows);
        reader.skip(timed_rows) - started_at
    });
    let running = contender.start(fixture, &job).await;
    let seconds = reading.await.unwrap().as_secs_f64();
    running.stop().await;
    fixture.clean_up(job).await;
    vec![("rate", "k rows/s", Some(timed_rows as f64 / seconds / 1000.0))]
}

async fn measure_latency(fixture: &Fixture, contender: Contender) -> Measurements {
    let job = create_live_job(fixture, contender, LOCAL_KAFKA).await;
    let reader = TopicReader::new(&job, Isolation::ReadCommitted);
    let running = contender.start(fixture, &job).await;
    let events_per_transaction = 1;
    let write_for_seconds = |seconds| {
        write_at_rate(
            &fixture.bench,
            &job.table,
            EVENTS_PER_SECOND,
            events_per_transaction,
            seconds,
        )
    };
    let warm_up_events = write_for_seconds(WARM_UP_SECONDS).await;
    block_in_place(|| reader.skip(warm_up_events));

    let seconds = env_number("BENCH_SECONDS", 15);
    let events = EVENTS_PER_SECOND * seconds;
    let reading = spawn_blocking(move || reader.read_latencies(events));
    assert_eq!(write_for_seconds(seconds).await, events);
    let mut latencies_ms = reading.await.unwrap();
    running.stop().await;
    fixture.clean_up(job).await;

    latencies_ms.sort_by(f64::total_cmp);
    let percentile = |percent: usize| Some(latencies_ms[(latencies_ms.len() - 1) * percent / 100]);
    vec![("p50", "p50, ms", percentile(50)), ("p99", "p99, ms", percentile(99))]
}
