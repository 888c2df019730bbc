//! Measures scheduled events, which the relay moves from a schedule table to its outbox when they
//! are due. These are the benchmarks `schedule/…`.
//!
//! With `BENCH_ROWS` rows pending, they measure the idle cost, how late due events arrive, and the
//! latency of live events during a burst of due ones. The first two are repeated while an old
//! snapshot keeps deleted rows from being vacuumed.
//!
//! *Live* events are written directly to the outbox, with the helpers of the benchmark `steady`.

use std::time::{Duration, Instant};

use crate::load::{Bench, PAYLOAD_SQL};
use crate::receipts::query_number;
use crate::report::Report;
use crate::run::{drop_slot, wait_for_metric};
use crate::steady;
use crate::support::{Relay, Settings};
use crate::usage::{main_thread_cpu_seconds, pids_matching};

/// The outbox table, whose schedule table is `pgoutbox.scheduled_timers`.
const OUTBOX: &str = "timers";
const DELIVERED_METRIC: &str = "pgoutbox_events_delivered_total";
const LIVE_EVENTS_PER_SECOND: u64 = 1000;
const LIVE_EVENTS_PER_TRANSACTION: u64 = 1;
/// The number of scheduled events whose lateness is measured.
const TIMED_EVENTS: u64 = 15_000;
/// The delay of scheduled row `n` that makes 1,000 events due per second, beginning in two seconds.
const STEADY_DELAY_SQL: &str = "interval '2 s' + n * interval '1 ms'";
const IDLE_PERIOD: Duration = Duration::from_secs(40);

// These are the indexes of the phases in the consumer's statistics. Phase 0 is the warm-up.
const LIVE_PHASE: usize = 1;
const SCHEDULED_PHASE: usize = 2;
const BURST_PHASE: usize = 3;
const OLD_SNAPSHOT_PHASE: usize = 4;

/// What an idle relay costs the server.
struct IdleCosts {
    /// The CPU usage of the relay's backends, in percent of a core.
    cpu_percent: f64,
    wal_bytes: f64,
}

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if !report.selects_any_in("schedule") {
        return;
    }

    // Compare the idle cost with that of a relay without a schedule.
    let (topics, without_schedule) = steady::set_up_outbox(bench, OUTBOX).await;
    let settings = without_schedule.clone().with("source.postgres.tables.0.schedule", true);
    Relay::init(&settings, &bench.database.admin_url());
    // These rows stay pending throughout, because the first is due in a day.
    schedule(bench, bench.rows, "interval '1 day' + n * interval '1 s'", PAYLOAD_SQL).await;
    bench.database.sql().run("CHECKPOINT").await;
    let reference = measure_idle_costs(bench, &without_schedule).await;
    let costs = measure_idle_costs(bench, &settings).await;
    report.record(
        "schedule/idle/server",
        costs.cpu_percent,
        "% of a core",
        Some(reference.cpu_percent),
    );
    report.record("schedule/idle/wal", costs.wal_bytes, "B", Some(reference.wal_bytes));

    // Warm up, and then measure live events alone for as long as the warm-up has lasted.
    let mut consumer = steady::start_consumer(bench, &topics.name("bench"));
    let mut relay = Relay::streaming(&settings).await;
    let write_live = |seconds| {
        steady::write_at_rate(
            bench,
            OUTBOX,
            LIVE_EVENTS_PER_SECOND,
            LIVE_EVENTS_PER_TRANSACTION,
            seconds,
        )
    };
    let mut written_events = write_live(steady::WARM_UP_SECONDS).await;
    consumer.begin_phase();
    written_events += write_live(steady::WARM_UP_SECONDS).await;
    wait_for_metric(&relay, DELIVERED_METRIC, written_events as f64).await;

    // Measure the lateness. The consumer times an event from its field `at`, here the due time, and
    // ignores events without it.
    consumer.begin_phase();
    let timed_payload = format!(
        "{PAYLOAD_SQL} || jsonb_build_object('at', (extract(epoch FROM due) * 1000000)::bigint)"
    );
    written_events += schedule(bench, TIMED_EVENTS, STEADY_DELAY_SQL, &timed_payload).await;
    wait_for_metric(&relay, DELIVERED_METRIC, written_events as f64).await;

    // Measure live events while a burst of scheduled events is due at once. The burst has no field
    // `at`, so the consumer ignores it.
    written_events += schedule(bench, bench.rows / 10, "interval '0'", PAYLOAD_SQL).await;
    consumer.begin_phase();
    let began = Instant::now();
    let drained = async {
        // A row with an `error` could not be moved to the outbox, and is not waited for.
        let has_due_rows = "SELECT (min(deliver_at) <= now())::int FROM pgoutbox.scheduled_timers WHERE error IS NULL";
        while query_number(bench, has_due_rows).await > 0.0 {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        began.elapsed().as_secs_f64()
    };
    let (burst_seconds, live_events) = tokio::join!(drained, write_live(steady::MEASURED_SECONDS));
    written_events += live_events;
    wait_for_metric(&relay, DELIVERED_METRIC, written_events as f64).await;
    relay.terminate().await;

    // Hold a snapshot, as `pg_dump` would. Then insert and delete many overdue rows, which cannot
    // be vacuumed while that snapshot exists.
    let snapshot_holder = bench.database.connect().await;
    snapshot_holder.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
    schedule(bench, bench.rows, "interval '-1 hour'", PAYLOAD_SQL).await;
    bench
        .database
        .sql()
        .run("DELETE FROM pgoutbox.scheduled_timers WHERE deliver_at < now()")
        .await;
    let cpu_percent = measure_idle_costs(bench, &settings).await.cpu_percent;
    report.record("schedule/snapshot/server", cpu_percent, "% of a core", Some(costs.cpu_percent));
    let mut relay = Relay::streaming(&settings).await;
    consumer.begin_phase();
    let count = schedule(bench, TIMED_EVENTS, STEADY_DELAY_SQL, &timed_payload).await;
    wait_for_metric(&relay, DELIVERED_METRIC, count as f64).await;
    relay.terminate().await;
    snapshot_holder.run("ROLLBACK").await;

    let statistics = consumer.finish().await;
    assert_eq!(statistics["phases"][BURST_PHASE]["count"], live_events);
    let p99 = |phase: usize| steady::json_number(&statistics["phases"][phase], "p99");
    report.record("schedule/lateness/p99", p99(SCHEDULED_PHASE), "ms", Some(p99(LIVE_PHASE)));
    report.record("schedule/burst/live/p99", p99(BURST_PHASE), "ms", Some(p99(LIVE_PHASE)));
    report.record(
        "schedule/snapshot/lateness/p99",
        p99(OLD_SNAPSHOT_PHASE),
        "ms",
        Some(p99(SCHEDULED_PHASE)),
    );
    report.record_absolute("schedule/burst/drain", burst_seconds, "s");
    drop_slot(bench, OUTBOX).await;
}

/// Schedules `rows` events, and returns that number. `delay` and `payload` are SQL expressions of
/// the row's number `n`, and `payload` can also use the due time `due`.
async fn schedule(bench: &Bench, rows: u64, delay: &str, payload: &str) -> u64 {
    let sql = format!(
        "INSERT INTO pgoutbox.scheduled_timers (id, aggregate_type, aggregate_id, event_type, payload, deliver_at)
         SELECT gen_random_uuid(), 'bench', n % 10000, 'TimedOut', {payload}, due
         FROM generate_series(1, {rows}) AS n, LATERAL (SELECT now() + {delay} AS due) AS times"
    );
    bench.database.sql().run(&sql).await;
    rows
}

/// Starts a relay, lets it catch up, and measures it for [`IDLE_PERIOD`].
async fn measure_idle_costs(bench: &Bench, settings: &Settings) -> IdleCosts {
    const WAL_BYTES_QUERY: &str = "SELECT pg_current_wal_insert_lsn() - '0/0'";
    let mut relay = Relay::streaming(settings).await;
    Relay::run_command_line(settings, "pgoutbox wait");
    // Wait until the relay has stored its progress and the server has logged its running
    // transactions, which both write WAL.
    tokio::time::sleep(Duration::from_secs(30)).await;

    let wal_before = query_number(bench, WAL_BYTES_QUERY).await;
    let began = Instant::now();
    let before = backend_cpu_seconds(bench);
    let mut after = before.clone();
    // The relay renews its connections, so each backend must be sampled before it exits.
    while began.elapsed() < IDLE_PERIOD {
        tokio::time::sleep(Duration::from_millis(250)).await;
        after.extend(backend_cpu_seconds(bench));
    }

    let cpu = after.values().sum::<f64>() - before.values().sum::<f64>();
    let cpu_percent = 100.0 * cpu / began.elapsed().as_secs_f64();
    let wal_bytes = query_number(bench, WAL_BYTES_QUERY).await - wal_before;
    relay.terminate().await;
    IdleCosts { cpu_percent, wal_bytes }
}

/// Returns the CPU seconds so far, by process ID, of the database's backends for the role
/// `postgres`, which the relay uses.
fn backend_cpu_seconds(bench: &Bench) -> std::collections::HashMap<u32, f64> {
    // A backend's process title contains its role, followed by its database.
    pids_matching(&format!("postgres {}", bench.database.name()))
        .into_iter()
        .filter_map(|pid| Some((pid, main_thread_cpu_seconds(pid)?)))
        .collect()
}
