//! Measures the time from a process's start to its first delivery, and the duplicates after `kill
//! -9`, for each contender.

use std::time::{Duration, Instant};

use super::contender::{Contender, Running};
use super::killable::Killable;
use super::reader::{Isolation, count_duplicates};
use super::results::{Measurements, Results};
use super::stage::{Fixture, Job, LOCAL_KAFKA};
use super::steady::create_live_job;
use crate::load::PAYLOAD_SQL;
use crate::report::Report;
use crate::steady::run_inserts_at_rate;

/// How long events are written in the scenario with one crash. The kill comes just before the end.
const LOAD_SECONDS: u64 = 7;
const KILL_AFTER: Duration = Duration::from_millis(6500);

pub(super) async fn run_selected(fixture: &Fixture, report: &Report, results: &mut Results) {
    if report.selects("compare/crash") {
        for _ in 0..fixture.bench.runs {
            for contender in Contender::selected()
                .filter(|it| it.runs_with_live_traffic() && it.reads_database())
            {
                let job = create_live_job(fixture, contender, LOCAL_KAFKA).await;
                results.add(
                    ("crash", "Start and `kill -9`"),
                    contender,
                    start_and_crash_once(fixture, contender, &job).await,
                );
                fixture.clean_up(job).await;
            }
        }
    }

    if report.selects("compare/kills") {
        for round in 0..fixture.bench.runs {
            for contender in Contender::ordered_for_round(round)
                .filter(|it| matches!(it, Contender::Pgoutbox | Contender::OldBuild))
            {
                let job = create_live_job(fixture, contender, LOCAL_KAFKA).await;
                results.add(
                    ("kills", "20 kills"),
                    contender,
                    crash_loop(fixture, contender, &job).await,
                );
                fixture.clean_up(job).await;
            }
        }
    }
}

/// Returns the SQL that inserts `rows` events with random keys. Each payload contains the event's
/// ID, so that [`count_duplicates`] can tell events apart. The polling loop sends no ID header, and
/// two events can share their key and timestamp.
pub(super) fn insert_sql(table: &str, rows: u64) -> String {
    format!(
        "INSERT INTO {table} SELECT id, 'bench', (random() * 10000)::int::text, 'Happened', {PAYLOAD_SQL} || jsonb_build_object('id', id)
         FROM (SELECT gen_random_uuid() AS id, n FROM generate_series(1, {rows}) AS n) AS events"
    )
}

/// Kills the relay 20 times under load, each 0.2 to 1.5 s after its start, and counts the
/// duplicates.
async fn crash_loop(fixture: &Fixture, contender: Contender, job: &Job) -> Measurements {
    let kills = async {
        let kill_count = 20;
        let shortest_lifetime_ms = 200;
        let longest_lifetime_ms = 1500;
        for kill in 0..kill_count {
            let Running::Relay(mut relay) = contender.start(fixture, job).await else {
                unreachable!()
            };
            // The lifetimes are evenly spaced. Since 7 and 20 are coprime, this visits each of them
            // once, in a shuffled order.
            let lifetime_rank = kill * 7 % kill_count;
            let extra_ms =
                lifetime_rank * (longest_lifetime_ms - shortest_lifetime_ms) / (kill_count - 1);
            let lifetime = Duration::from_millis(shortest_lifetime_ms + extra_ms);
            tokio::time::sleep(lifetime).await;
            relay.kill();
        }
    };
    // This load has 54,000 events, and outlasts the lifetimes, which add up to 17 s.
    let events_per_second = 3000;
    let rows_per_transaction = 5;
    let seconds = 18;
    let load = run_inserts_at_rate(
        &fixture.bench,
        events_per_second,
        rows_per_transaction,
        seconds,
        |_writer_index| insert_sql(&job.table, rows_per_transaction),
    );
    let (written, ()) = tokio::join!(load, kills);

    let running = contender.start(fixture, job).await;
    let duplicates = count_duplicates(job, Isolation::ReadUncommitted, written);
    running.stop().await;
    vec![("duplicates", "Duplicates of 54,000 events", Some(duplicates as f64))]
}

/// Times the contender's start with one waiting event, kills it under load, restarts it, and counts
/// the duplicates.
async fn start_and_crash_once(fixture: &Fixture, contender: Contender, job: &Job) -> Measurements {
    let bench = &fixture.bench;
    let table = &job.table;
    let insert_first_event =
        format!("INSERT INTO {table} VALUES (gen_random_uuid(), 'bench', '0', 'Happened', '0')");
    bench.database.sql().run(&insert_first_event).await;

    let started_at = Instant::now();
    let start = Killable::start(fixture, contender, job);
    let (mut process, first_delivery_at) = tokio::join!(start, fixture.wait_for_records(job, 1));

    let kill = async {
        tokio::time::sleep(KILL_AFTER).await;
        process.kill();
    };
    let events_per_second = 1000;
    let rows_per_transaction = 1;
    let load = run_inserts_at_rate(
        bench,
        events_per_second,
        rows_per_transaction,
        LOAD_SECONDS,
        |_writer_index| insert_sql(table, rows_per_transaction),
    );
    let (written, ()) = tokio::join!(load, kill);

    process.restart(fixture, contender, job).await;
    // The topic also has the event that timed the start.
    let duplicates = count_duplicates(job, Isolation::ReadUncommitted, written + 1);
    process.stop().await;
    vec![
        (
            "first",
            "Time to the first event, ms",
            Some((first_delivery_at - started_at).as_secs_f64() * 1000.0),
        ),
        // Only the events before the kill can be duplicated: 6.5 s at 1,000 events/s.
        ("duplicates", "Duplicates of 6,500 events", Some(duplicates as f64)),
    ]
}
