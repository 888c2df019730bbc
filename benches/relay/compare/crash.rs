//! The time from a process's start to its first event, and the duplicates after `kill -9`.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{Message, Offset, TopicPartitionList};

use super::contender::{Contender, Running};
use super::debezium::Debezium;
use super::results::{Figures, Results};
use super::stage::{Job, LOCAL, Stage};
use super::steady::job;
use crate::load::PAYLOAD;
use crate::report::Report;
use crate::steady::write_by;

/// The load lasts this long, and the kill comes just before its end.
const SECONDS: u64 = 7;
const KILL_AFTER: Duration = Duration::from_millis(6500);

/// A contender in a process of its own.
enum Process<'a> {
    Worker(Box<Debezium>),
    Other(Running<'a>),
}

pub(super) async fn all(stage: &Stage, report: &Report, results: &mut Results) {
    for _ in (0..stage.bench.runs).filter(|_| report.wants("compare/crash")) {
        for contender in Contender::chosen().filter(|it| it.runs_live() && it.reads()) {
            let job = job(stage, contender, LOCAL).await;
            results.add(
                ("crash", "Start and `kill -9`"),
                contender,
                run(stage, contender, &job).await,
            );
            stage.finish(job).await;
        }
    }
    for round in (0..stage.bench.runs).filter(|_| report.wants("compare/kills")) {
        for contender in Contender::in_round(round)
            .filter(|it| matches!(it, Contender::Pgoutbox | Contender::Old))
        {
            let job = job(stage, contender, LOCAL).await;
            results.add(("kills", "20 kills"), contender, crash_loop(stage, contender, &job).await);
            stage.finish(job).await;
        }
    }
}

/// The polling loop sends no ID header, and concurrent writers can share a key and a timestamp, so the payload has the ID.
fn insert(table: &str, rows: u64) -> String {
    format!(
        "INSERT INTO {table} SELECT id, 'bench', (random() * 10000)::int::text, 'Happened', {PAYLOAD} || jsonb_build_object('id', id)
         FROM (SELECT gen_random_uuid() AS id, n FROM generate_series(1, {rows}) AS n) AS events"
    )
}

/// Kills the relay 20 times, each 0.2 to 1.5 s after its start.
async fn crash_loop(stage: &Stage, contender: Contender, job: &Job) -> Figures {
    let kills = async {
        for kill in 0..20 {
            let Running::Relay(mut relay) = contender.start(stage, job).await else {
                unreachable!()
            };
            tokio::time::sleep(Duration::from_millis(200 + kill * 7 % 20 * 1300 / 19)).await;
            relay.kill();
        }
    };
    let (written, ()) =
        tokio::join!(write_by(&stage.bench, 3000, 5, 18, |_| insert(&job.table, 5)), kills);
    let running = contender.start(stage, job).await;
    let duplicates = tokio::task::block_in_place(|| duplicates(stage, job, written));
    running.stop().await;
    vec![("duplicates", "Duplicates of 54,000 events", Some(duplicates as f64))]
}

async fn run(stage: &Stage, contender: Contender, job: &Job) -> Figures {
    let bench = &stage.bench;
    let table = &job.table;
    let first =
        format!("INSERT INTO {table} VALUES (gen_random_uuid(), 'bench', '0', 'Happened', '0')");
    bench.database.sql().run(&first).await;
    let begun = Instant::now();
    let start = async {
        match contender {
            Contender::Debezium(it) => {
                Process::Worker(it.worker(bench, &[&it.connector(bench, job)]).await.into())
            }
            _ => Process::Other(contender.start(stage, job).await),
        }
    };
    let (mut process, delivered) = tokio::join!(start, stage.reached(job, 1));
    let kill = async {
        tokio::time::sleep(KILL_AFTER).await;
        match &mut process {
            Process::Worker(worker) => worker.kill(),
            Process::Other(Running::Relay(relay)) => relay.kill(),
            Process::Other(Running::Client(client)) => client.kill(),
            Process::Other(Running::Connector(..)) => unreachable!("a shared worker"),
        }
    };
    let (written, ()) = tokio::join!(write_by(bench, 1000, 1, SECONDS, |_| insert(table, 1)), kill);
    match &mut process {
        Process::Worker(worker) => worker.restart().await,
        Process::Other(running) => *running = contender.start(stage, job).await,
    }
    let duplicates = tokio::task::block_in_place(|| duplicates(stage, job, written + 1));
    if let Process::Other(running) = process {
        running.stop().await;
    }
    vec![
        ("first", "Time to the first event, ms", Some((delivered - begun).as_secs_f64() * 1000.0)),
        ("duplicates", "Duplicates of 6,500 events", Some(duplicates as f64)),
    ]
}

/// Reads until the topic has all events, which it must. Payloads are unique.
fn duplicates(stage: &Stage, job: &Job, events: u64) -> u64 {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", stage.bench.kafka.brokers()).set("group.id", "compare");
    let consumer: BaseConsumer = config.set("enable.auto.commit", "false").create().unwrap();
    let mut partitions = TopicPartitionList::new();
    for partition in 0..job.partitions {
        partitions.add_partition_offset(&job.topic(), partition, Offset::Beginning).unwrap();
    }
    consumer.assign(&partitions).unwrap();
    let mut seen = HashSet::new();
    while (seen.len() as u64) < events {
        let Some(record) = consumer.poll(Duration::from_secs(120)) else {
            panic!("{} of {events} events arrived, in {} records", seen.len(), stage.records(job));
        };
        seen.insert(record.unwrap().payload().unwrap().to_vec());
    }
    stage.records(job) - events
}
