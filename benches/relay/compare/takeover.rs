//! Kills a contender under load several times. It measures the time from each start to the first
//! event that a `read_committed` consumer has not seen yet, and counts the duplicates.
//!
//! `compare/takeover` shows what `prevent_duplicates` adds to that time. The load comes in bursts
//! of 800 events that are over a second apart, so the tails that the relay reads have fewer than
//! 1,000 records.

use std::time::{Duration, Instant};

use tokio::task::{block_in_place, spawn_blocking};

use super::contender::Contender;
use super::crash::insert_sql;
use super::killable::Killable;
use super::reader::{DistinctReader, Isolation, count_duplicates};
use super::results::{Measurements, Results};
use super::stage::{Fixture, LOCAL_KAFKA};
use super::steady::create_live_job;
use crate::report::{Report, median};
use crate::steady::run_inserts_at_rate;

const KILLS: usize = 5;
const EVENTS_PER_SECOND: u64 = 800;
const BURST_SECONDS: u64 = 1;
/// The kill precedes the end of a burst, so that new events wait for the next start.
const KILL_AFTER: Duration = Duration::from_millis(800);

pub(super) async fn run_selected(fixture: &Fixture, report: &Report, results: &mut Results) {
    if !report.selects("compare/takeover") {
        return;
    }
    let mut contenders = [Contender::Pgoutbox, Contender::AllowsDuplicates];
    for _ in 0..fixture.bench.runs {
        for contender in contenders {
            let measurements = kill_repeatedly(fixture, contender).await;
            results.add(("takeover", "Starts after 5 kills"), contender, measurements);
        }
        contenders.reverse();
    }
}

pub(super) async fn kill_repeatedly(fixture: &Fixture, contender: Contender) -> Measurements {
    let job = create_live_job(fixture, contender, LOCAL_KAFKA).await;
    let mut reader = DistinctReader::new(&job, Isolation::ReadCommitted);
    let mut process = Killable::start(fixture, contender, &job).await;
    // This event shows that the contender has started.
    let rows_per_transaction = 1;
    let insert = insert_sql(&job.table, rows_per_transaction);
    fixture.bench.database.sql().run(&insert).await;
    let mut written = 1;
    block_in_place(|| reader.read_until_total(written));

    let mut delays_ms = Vec::new();
    for _ in 0..KILLS {
        let burst = run_inserts_at_rate(
            &fixture.bench,
            EVENTS_PER_SECOND,
            rows_per_transaction,
            BURST_SECONDS,
            |_writer_index| insert.clone(),
        );
        let kill = async {
            tokio::time::sleep(KILL_AFTER).await;
            process.kill();
        };
        let (burst_events, ()) = tokio::join!(burst, kill);
        written += burst_events;
        // No record of the killed process may count as the new one's first.
        block_in_place(|| reader.read_until_silent());

        // The reader has its own thread, because `restart` waits for a worker's REST API.
        let reading = spawn_blocking(move || (reader.read_new_event(), reader));
        let started_at = Instant::now();
        process.restart(fixture, contender, &job).await;
        let (arrived_at, returned_reader) = reading.await.unwrap();
        reader = returned_reader;
        delays_ms.push((arrived_at - started_at).as_secs_f64() * 1000.0);
        block_in_place(|| reader.read_until_total(written));
    }
    drop(reader);

    let committed = count_duplicates(&job, Isolation::ReadCommitted, written) as f64;
    let uncommitted = count_duplicates(&job, Isolation::ReadUncommitted, written) as f64;
    process.stop().await;
    fixture.clean_up(job).await;
    let longest_delay_ms = delays_ms.iter().copied().reduce(f64::max);
    vec![
        ("first", "Time to the first new event, ms", Some(median(delays_ms))),
        ("longest", "Longest such time, ms", longest_delay_ms),
        ("duplicates", "Duplicates of 4,000 events, `read_committed`", Some(committed)),
        ("duplicates-uncommitted", "Duplicates, `read_uncommitted`", Some(uncommitted)),
    ]
}
