//! A schedule with `BENCH_ROWS` pending rows: its idle cost, its lateness, and live events beside a burst of a tenth as many.
//! Then an old snapshot keeps as many cancelled rows from being vacuumed.

use std::time::{Duration, Instant};

use crate::load::{Bench, PAYLOAD};
use crate::receipts::number;
use crate::report::Report;
use crate::run::{drop_slot, reached};
use crate::steady;
use crate::support::{Relay, Settings};
use crate::usage::pids_of;

const OUTBOX: &str = "timers";
const DELIVERED: &str = "pgoutbox_events_delivered_total";
/// 1,000 events/s.
const STEADY: &str = "interval '2 s' + n * interval '1 ms'";
const IDLE: Duration = Duration::from_secs(40);

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    if !report.wants_some("schedule") {
        return;
    }
    let (topics, plain) = steady::scene(bench, OUTBOX).await;
    let settings = plain.clone().with("source.postgres.tables.0.schedule", true);
    Relay::init(&settings, &bench.database.admin_url());
    schedule(bench, bench.rows, "interval '1 day' + n * interval '1 s'", PAYLOAD).await;
    bench.database.sql().run("CHECKPOINT").await;
    let reference = idle(bench, &plain).await;
    let own = idle(bench, &settings).await;
    report.figure("schedule/idle/server", own.0, "% of a core", Some(reference.0));
    report.figure("schedule/idle/wal", own.1, "B", Some(reference.1));

    let mut consumer = steady::consumer(bench, &topics.name("bench"));
    let mut relay = Relay::streaming(&settings).await;
    let mut total = steady::write(bench, OUTBOX, 1000, 1, steady::WARM_UP).await;
    consumer.say("begin");
    total += steady::write(bench, OUTBOX, 1000, 1, steady::WARM_UP).await;
    reached(&relay, DELIVERED, total as f64).await;
    // The consumer measures from `at`, and ignores events without it.
    consumer.say("begin");
    let timed = format!(
        "{PAYLOAD} || jsonb_build_object('at', (extract(epoch FROM due) * 1000000)::bigint)"
    );
    total += schedule(bench, 15_000, STEADY, &timed).await;
    reached(&relay, DELIVERED, total as f64).await;
    total += schedule(bench, bench.rows / 10, "interval '0'", PAYLOAD).await;
    consumer.say("begin");
    let began = Instant::now();
    let drained = async {
        while number(bench, "SELECT (min(deliver_at) <= now())::int FROM pgoutbox.scheduled_timers WHERE error IS NULL").await > 0.0 {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        began.elapsed().as_secs_f64()
    };
    let (seconds, live) =
        tokio::join!(drained, steady::write(bench, OUTBOX, 1000, 1, steady::SECONDS));
    total += live;
    reached(&relay, DELIVERED, total as f64).await;
    relay.terminate().await;

    let dump = bench.database.connect().await;
    dump.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
    schedule(bench, bench.rows, "interval '-1 hour'", PAYLOAD).await;
    bench
        .database
        .sql()
        .run("DELETE FROM pgoutbox.scheduled_timers WHERE deliver_at < now()")
        .await;
    let cpu = idle(bench, &settings).await.0;
    report.figure("schedule/snapshot/server", cpu, "% of a core", Some(own.0));
    let mut relay = Relay::streaming(&settings).await;
    consumer.say("begin");
    let count = schedule(bench, 15_000, STEADY, &timed).await;
    reached(&relay, DELIVERED, count as f64).await;
    relay.terminate().await;
    dump.run("ROLLBACK").await;

    let seen = consumer.finish().await;
    assert_eq!(seen["phases"][3]["count"], live);
    let p99 = |phase: usize| steady::number(&seen["phases"][phase], "p99");
    report.figure("schedule/lateness/p99", p99(2), "ms", Some(p99(1)));
    report.figure("schedule/burst/live/p99", p99(3), "ms", Some(p99(1)));
    report.figure("schedule/snapshot/lateness/p99", p99(4), "ms", Some(p99(2)));
    report.figure("schedule/burst/drain", seconds, "s", None);
    drop_slot(bench, OUTBOX).await;
}

async fn schedule(bench: &Bench, rows: u64, delay: &str, payload: &str) -> u64 {
    let sql = format!(
        "INSERT INTO pgoutbox.scheduled_timers (id, aggregate_type, aggregate_id, event_type, payload, deliver_at)
         SELECT gen_random_uuid(), 'bench', n % 10000, 'TimedOut', {payload}, due
         FROM generate_series(1, {rows}) AS n, LATERAL (SELECT now() + {delay} AS due) AS times"
    );
    bench.database.sql().run(&sql).await;
    rows
}

/// The CPU of the relay's backends in percent of a core, and the server's WAL bytes.
async fn idle(bench: &Bench, settings: &Settings) -> (f64, f64) {
    const WAL: &str = "SELECT pg_current_wal_insert_lsn() - '0/0'";
    let mut relay = Relay::streaming(settings).await;
    Relay::follow(settings, "pgoutbox wait");
    // The relay stores its progress, and the server logs its running transactions once more.
    tokio::time::sleep(Duration::from_secs(30)).await;
    let wal = number(bench, WAL).await;
    let began = Instant::now();
    let before = backend_seconds(bench);
    let mut after = before.clone();
    // Connections are renewed, so each is sampled while it exists.
    while began.elapsed() < IDLE {
        tokio::time::sleep(Duration::from_millis(250)).await;
        after.extend(backend_seconds(bench));
    }
    let cpu = after.values().sum::<f64>() - before.values().sum::<f64>();
    let result = (100.0 * cpu / began.elapsed().as_secs_f64(), number(bench, WAL).await - wal);
    relay.terminate().await;
    result
}

fn backend_seconds(bench: &Bench) -> std::collections::HashMap<u32, f64> {
    let seconds = |pid| {
        Some(
            std::fs::read_to_string(format!("/proc/{pid}/schedstat"))
                .ok()?
                .split(' ')
                .next()?
                .parse::<f64>()
                .ok()?
                / 1e9,
        )
    };
    pids_of(&format!("postgres {}", bench.database.name()))
        .into_iter()
        .filter_map(|pid| Some((pid, seconds(pid)?)))
        .collect()
}
