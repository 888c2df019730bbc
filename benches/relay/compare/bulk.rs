//! One large transaction beside 50 events/s. Each takes about a minute, so there is one round.

use std::cell::Cell;

use super::contender::Contender;
use super::debezium::Tuning;
use super::results::{Figures, Results};
use super::stage::{LOCAL, Stage};
use super::steady::job;
use crate::child::Client;
use crate::load::{PAYLOAD, variable};
use crate::report::Report;
use crate::steady::{last_phase, number, write};
use crate::usage::{self, Meter};

const MIB: f64 = (1 << 20) as f64;

pub(super) async fn all(stage: &Stage, report: &Report, results: &mut Results) {
    let rows = variable("BENCH_BULK_ROWS", 5_000_000);
    // With the number of unrelated rows, and of the events that follow them.
    for (name, title, size) in [
        ("bulk/unrelated", "Bulk job", (rows, 0)),
        ("bulk/last", "Bulk job that ends with an event", (rows, 1)),
        ("bulk/events", "Large transaction of events", (0, rows / 5)),
    ] {
        let takes_part = |it: &Contender| {
            matches!(it, Contender::Pgoutbox | Contender::Streaming)
                || size.1 == 0 && *it == Contender::Debezium(Tuning::Tuned)
        };
        for contender in Contender::chosen()
            .filter(takes_part)
            .filter(|_| report.wants(&format!("compare/{name}")))
        {
            results.add((name, title), contender, run(stage, contender, size).await);
        }
    }
}

async fn run(stage: &Stage, contender: Contender, (rows, events): (u64, u64)) -> Figures {
    let bench = &stage.bench;
    let sql = stage.bench.database.connect().await;
    sql.run(&format!("CREATE TABLE other AS SELECT n, repeat(md5(n::text), 4) AS text FROM generate_series(1, {rows}) AS n")).await;
    let job = job(stage, contender, LOCAL).await;
    let mut consumer = Client::start(
        "consume",
        &[job.topics.brokers(), &job.topic(), &job.partitions.to_string(), "beginning"],
    );
    let running = contender.start(stage, &job).await;
    let mut written = 0;
    for _ in 0..2 {
        written += write(bench, &job.table, 50, 1, 1).await;
        stage.reached(&job, written).await;
    }
    consumer.say("begin");
    usage::restart_count(running.pid());
    let walsender = Meter::start(contender.server_processes(stage));
    let has_committed = Cell::new(false);
    let bulk = async {
        sql.run(&format!(
            "UPDATE other SET n = n + 1;
             INSERT INTO {} SELECT gen_random_uuid(), 'bench', n % 10000, 'Happened', {PAYLOAD} FROM generate_series(1, {events}) AS n",
            job.table
        )).await;
        has_committed.set(true);
    };
    let live = async {
        let mut is_last = false;
        while !std::mem::replace(&mut is_last, has_committed.get()) {
            written += write(bench, &job.table, 50, 1, 2).await;
        }
    };
    tokio::join!(bulk, live);
    stage.reached(&job, written + events).await;
    let walsender = walsender.finish();
    let memory = usage::peak_memory(running.pid());
    let spilled = format!(
        "SELECT spill_bytes FROM pg_stat_replication_slots WHERE slot_name = '{}'",
        job.slot
    );
    let spilled: f64 = sql.value(&spilled).await.unwrap().parse().unwrap();
    let delay = number(&last_phase(&consumer.finish().await), "most") / 1000.0;
    running.stop().await;
    assert_eq!(stage.records(&job), written + events, "duplicates of {contender:?}");
    sql.run(&format!("DROP TABLE other, {}", job.table)).await;
    stage.finish(job).await;
    sql.run("CHECKPOINT").await;
    vec![
        ("delay", "Worst delay, s", Some(delay)),
        ("spilled", "Spilled, MiB", Some(spilled / MIB)),
        ("server", "Walsender CPU, s", Some(walsender)),
        ("memory", "Peak memory, MiB", Some(memory / MIB)),
    ]
}
