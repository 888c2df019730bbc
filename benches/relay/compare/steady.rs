//! CPU and latency from commit to consumer at a constant rate.

use std::time::{Duration, Instant};

use super::contender::{Contender, Running};
use super::link::Link;
use super::producer;
use super::results::{Figures, Results};
use super::stage::{Broker, Job, LOCAL, REMOTE, Stage, WIDE_REMOTE};
use crate::child::Client;
use crate::load::{create_slot, create_table, variable};
use crate::report::Report;
use crate::run::{drop_slot, new_slot};
use crate::steady::{last_phase, number, write_to_topics};
use crate::usage::{self, Meter};

const WARM_UP_SECONDS: u64 = 2;
/// Behind the proxy, where the producer pool must reach its size first.
const POOL_WARM_UP_SECONDS: u64 = 9;

/// Name, title, events per second, events per transaction, and the broker.
const SCENARIOS: [(&str, &str, u64, u64, Broker); 14] = [
    ("steady/1000/local", "1,000 events/s", 1000, 1, LOCAL),
    ("steady/100/local", "100 events/s", 100, 1, LOCAL),
    ("steady/1000/remote", "1,000 events/s, broker 20 ms away", 1000, 1, REMOTE),
    (
        "steady/wide/local",
        "5,000 events/s, 60 partitions",
        5000,
        10,
        Broker { partitions: 60, ..LOCAL },
    ),
    (
        "steady/wide/2ms",
        "1,000/s, 60 partitions, 2 ms",
        1000,
        1,
        Broker { link: Some(Link::from_millis(2, 0)), ..WIDE_REMOTE },
    ),
    ("steady/wide/20ms/1000", "1,000/s, 60 partitions, 20 ms", 1000, 1, WIDE_REMOTE),
    ("steady/wide/20ms/5000", "5,000/s, 60 partitions, 20 ms", 5000, 10, WIDE_REMOTE),
    (
        "steady/wide/20ms/topics",
        "1,000/s, 10 topics of 6, 20 ms",
        1000,
        1,
        Broker { topics: 10, ..REMOTE },
    ),
    (
        "steady/wide/wait",
        "1,000/s, 20 partitions, replication wait",
        1000,
        1,
        Broker { partitions: 20, link: Some(Link::from_millis(1, 3)), ..LOCAL },
    ),
    // The same queues at a fifth of the speed, for a host that the rates above saturate.
    (
        "steady/slow/100ms",
        "200/s, 60 partitions, 100 ms",
        200,
        1,
        Broker { link: Some(Link::from_millis(100, 0)), ..WIDE_REMOTE },
    ),
    (
        "steady/slow/wait",
        "200/s, 20 partitions, 15 ms wait",
        200,
        1,
        Broker { partitions: 20, link: Some(Link::from_millis(5, 15)), ..LOCAL },
    ),
    (
        "steady/topics",
        "1,000/s, 1,000 topics of 3, 20 ms",
        1000,
        10,
        Broker { topics: 1000, partitions: 3, ..REMOTE },
    ),
    (
        "steady/replicated/wide",
        "1,000/s, 60 partitions, 3 replicas",
        1000,
        10,
        Broker { partitions: 60, is_replicated: true, ..LOCAL },
    ),
    (
        "steady/replicated/100",
        "100 events/s, 3 replicas",
        100,
        1,
        Broker { is_replicated: true, ..LOCAL },
    ),
];

pub(super) async fn all(stage: &Stage, report: &Report, results: &mut Results) {
    // The workers and the broker compile other code for live traffic than for a backlog.
    for contender in Contender::chosen().filter(|it| {
        matches!(it, Contender::Pgoutbox | Contender::Debezium(_))
            && report.wants_some("compare/steady")
    }) {
        for _ in 0..2 {
            let job = job(stage, contender, LOCAL).await;
            run(stage, contender, &job, 3000, 1).await;
            stage.finish(job).await;
        }
    }
    for (name, title, rate, size, broker) in SCENARIOS {
        for round in (0..stage.bench.runs).filter(|_| report.wants(&format!("compare/{name}"))) {
            let keeps_up = |it: &Contender| match it {
                // The loop cannot sustain a higher rate, or this one with a remote broker.
                Contender::Loop => {
                    rate <= 1000 && broker.link.is_none() && broker.partitions == LOCAL.partitions
                }
                Contender::Producers(_) => broker.topics == 1,
                _ => true,
            };
            for contender in Contender::in_round(round).filter(|it| it.runs_live()).filter(keeps_up)
            {
                let job = job(stage, contender, broker).await;
                results.add(
                    (name, title),
                    contender,
                    run(stage, contender, &job, rate, size).await,
                );
                stage.finish(job).await;
            }
        }
    }
}

/// A job on an empty table, ready to start.
pub(super) async fn job(stage: &Stage, contender: Contender, broker: Broker) -> Job {
    let sql = stage.bench.database.sql();
    let table = new_slot();
    match contender {
        Contender::Loop => stage.create_polled(&table).await,
        _ => sql.run(&create_table(&table)).await,
    }
    create_slot(sql, &table, &table).await;
    let job = stage.job(&table, &table, broker, false).await;
    drop_slot(&stage.bench, &table).await;
    contender.prepare(stage, &job);
    job
}

async fn run(stage: &Stage, contender: Contender, job: &Job, rate: u64, size: u64) -> Figures {
    let bench = &stage.bench;
    let partitions = job.partitions.to_string();
    let mut consumer = Client::start(
        "consume",
        &[job.topics.brokers(), &job.topic_names.join(","), &partitions, "beginning"],
    );
    let mut running = contender.start(stage, job).await;
    let pid = running.pid();
    let mut load = async |seconds: u64| match (contender, &mut running) {
        (Contender::Producers(_), Running::Client(client)) => {
            producer::request(client, rate * seconds, 400, size, rate);
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            rate * seconds
        }
        _ => write_to_topics(bench, &job.table, job.topic_names.len(), rate, size, seconds).await,
    };
    let is_direct = job.brokers == job.topics.brokers();
    // Each topic is looked up first, and more partitions take longer to drain.
    let seconds = if is_direct {
        WARM_UP_SECONDS
    } else {
        POOL_WARM_UP_SECONDS * (1000 / rate).clamp(1, 3) + job.topic_names.len() as u64 / 10
    };
    let warm = load(seconds).await;
    stage.reached(job, warm).await;
    // The consumer needs a moment for the last records of the warm-up.
    tokio::time::sleep(Duration::from_millis(200)).await;
    consumer.say("begin");
    let meters = [contender.server_processes(stage), "kafka.Kafka".to_owned()].map(Meter::start);
    let before = usage::cpu_seconds(pid).unwrap();
    let begun = Instant::now();
    let idle = usage::idle_seconds();
    let written = load(variable("BENCH_SECONDS", 15)).await;
    // Per second of load, so that a contender gains nothing by falling behind.
    let percent = 100.0 / begun.elapsed().as_secs_f64();
    let idle = (usage::idle_seconds() - idle) * percent;
    stage.reached(job, warm + written).await;
    let relay = (usage::cpu_seconds(pid).unwrap() - before) * percent;
    let [server, broker] = meters.map(|meter| meter.finish() * percent);
    let seen = last_phase(&consumer.finish().await);
    let memory = usage::peak_memory(pid) / f64::from(1 << 20);
    running.stop().await;
    assert_eq!(seen["count"], written, "the consumer of {contender:?} has other events");
    vec![
        ("relay", "Relay, % of a core", Some(relay)),
        ("broker", "Broker, %", Some(broker)),
        ("server", "PostgreSQL, %", contender.reads().then_some(server)),
        ("idle", "Idle, %", Some(idle)),
        ("p50", "p50, ms", Some(number(&seen, "p50"))),
        ("p99", "p99, ms", Some(number(&seen, "p99"))),
        ("memory", "Peak memory, MiB", Some(memory)),
    ]
}
