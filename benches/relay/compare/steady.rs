//! Measures CPU usage and the latency from commit to consumer at a constant rate, for each
//! contender.
//!
//! In a scenario with a replication wait, the proxy also delays each Produce request, as if the
//! broker waited for its replicas.

use std::time::{Duration, Instant};

use super::contender::{Contender, Running};
use super::link::Link;
use super::producer;
use super::results::{Measurements, Results};
use super::stage::{
    Fixture, Job, KafkaSetup, LOCAL_KAFKA, REMOTE_KAFKA, REMOTE_KAFKA_60_PARTITIONS,
};
use crate::child::ChildProcess;
use crate::load::{create_publication_and_slot, create_table_sql, env_number};
use crate::report::Report;
use crate::run::{drop_slot, unique_name};
use crate::steady::{json_number, last_phase, write_to_topics};
use crate::usage::{self, CpuMeter};

const WARM_UP_SECONDS: u64 = 3;
/// The shortest warm-up of an older build behind a proxy. Such a build does not merge Produce
/// requests, so it needs time to add the Kafka producers that the load requires.
const POOL_WARM_UP_SECONDS: u64 = 9;

/// Each scenario has a name, a title, the events per second, the events per transaction, and a
/// Kafka setup.
const SCENARIOS: [(&str, &str, u64, u64, KafkaSetup); 22] = [
    ("steady/1000/local", "1,000 events/s", 1000, 1, LOCAL_KAFKA),
    ("steady/100/local", "100 events/s", 100, 1, LOCAL_KAFKA),
    (
        "steady/wide/local",
        "5,000 events/s, 60 partitions",
        5000,
        10,
        KafkaSetup { partitions: 60, ..LOCAL_KAFKA },
    ),
    // The names under `steady/distant` continue with the rate, the partition count and the round
    // trip.
    (
        "steady/distant/1000/6/2ms",
        "1,000/s, 6 partitions, 2 ms",
        1000,
        1,
        KafkaSetup::distant(6, 2),
    ),
    (
        "steady/distant/1000/6/20ms",
        "1,000/s, 6 partitions, 20 ms",
        1000,
        1,
        KafkaSetup::distant(6, 20),
    ),
    (
        "steady/distant/1000/60/2ms",
        "1,000/s, 60 partitions, 2 ms",
        1000,
        1,
        KafkaSetup::distant(60, 2),
    ),
    (
        "steady/distant/1000/60/20ms",
        "1,000/s, 60 partitions, 20 ms",
        1000,
        1,
        KafkaSetup::distant(60, 20),
    ),
    (
        "steady/distant/5000/6/2ms",
        "5,000/s, 6 partitions, 2 ms",
        5000,
        10,
        KafkaSetup::distant(6, 2),
    ),
    (
        "steady/distant/5000/6/20ms",
        "5,000/s, 6 partitions, 20 ms",
        5000,
        10,
        KafkaSetup::distant(6, 20),
    ),
    (
        "steady/distant/5000/60/2ms",
        "5,000/s, 60 partitions, 2 ms",
        5000,
        10,
        KafkaSetup::distant(60, 2),
    ),
    (
        "steady/distant/5000/60/20ms",
        "5,000/s, 60 partitions, 20 ms",
        5000,
        10,
        KafkaSetup::distant(60, 20),
    ),
    (
        "steady/wide/20ms/topics",
        "1,000/s, 10 topics of 6, 20 ms",
        1000,
        1,
        KafkaSetup { topic_count: 10, ..REMOTE_KAFKA },
    ),
    (
        "steady/wide/wait",
        "1,000/s, 20 partitions, replication wait",
        1000,
        1,
        KafkaSetup {
            partitions: 20,
            link: Some(Link::from_round_trip_and_replication_ms(1, 3)),
            ..LOCAL_KAFKA
        },
    ),
    // The next two repeat `steady/distant/1000/60/20ms` and `steady/wide/wait` with a fifth of the
    // rate and five times the delays. Requests then queue in the same way, but a slow host
    // does not run out of CPU.
    (
        "steady/slow/100ms",
        "200/s, 60 partitions, 100 ms",
        200,
        1,
        KafkaSetup {
            link: Some(Link::from_round_trip_and_replication_ms(100, 0)),
            ..REMOTE_KAFKA_60_PARTITIONS
        },
    ),
    (
        "steady/slow/wait",
        "200/s, 20 partitions, 15 ms wait",
        200,
        1,
        KafkaSetup {
            partitions: 20,
            link: Some(Link::from_round_trip_and_replication_ms(5, 15)),
            ..LOCAL_KAFKA
        },
    ),
    (
        "steady/topics",
        "1,000/s, 1,000 topics of 3, 20 ms",
        1000,
        10,
        KafkaSetup { topic_count: 1000, partitions: 3, ..REMOTE_KAFKA },
    ),
    (
        "steady/replicated/wide",
        "1,000/s, 60 partitions, 3 replicas",
        1000,
        10,
        KafkaSetup { partitions: 60, is_replicated: true, ..LOCAL_KAFKA },
    ),
    (
        "steady/replicated/100",
        "100 events/s, 3 replicas",
        100,
        1,
        KafkaSetup { is_replicated: true, ..LOCAL_KAFKA },
    ),
    (
        "steady/replicated/distant/6/2ms",
        "1,000/s, 6 partitions, 2 ms, 3 replicas",
        1000,
        1,
        KafkaSetup::distant(6, 2).replicated(),
    ),
    (
        "steady/replicated/distant/6/20ms",
        "1,000/s, 6 partitions, 20 ms, 3 replicas",
        1000,
        1,
        KafkaSetup::distant(6, 20).replicated(),
    ),
    (
        "steady/replicated/distant/60/2ms",
        "1,000/s, 60 partitions, 2 ms, 3 replicas",
        1000,
        1,
        KafkaSetup::distant(60, 2).replicated(),
    ),
    (
        "steady/replicated/distant/60/20ms",
        "1,000/s, 60 partitions, 20 ms, 3 replicas",
        1000,
        1,
        KafkaSetup::distant(60, 20).replicated(),
    ),
];

pub(super) async fn run_selected(fixture: &Fixture, report: &Report, results: &mut Results) {
    if !report.selects_any_in("compare/steady") {
        return;
    }

    // Warm up the JVMs of Kafka and Kafka Connect, which compile other code for live traffic than
    // for a backlog.
    let needs_warm_up =
        |contender: &Contender| matches!(contender, Contender::Pgoutbox | Contender::Debezium(_));
    for contender in Contender::selected().filter(needs_warm_up) {
        for _ in 0..2 {
            let job = create_live_job(fixture, contender, LOCAL_KAFKA).await;
            let rate = 3000;
            let events_per_transaction = 1;
            run(fixture, contender, &job, rate, events_per_transaction).await;
            fixture.clean_up(job).await;
        }
    }

    for (name, title, rate, events_per_transaction, broker) in SCENARIOS {
        if !report.selects(&format!("compare/{name}")) {
            continue;
        }
        for round in 0..fixture.bench.runs {
            let supports_scenario = |contender: &Contender| match contender {
                // The loop sustains at most 1,000 events/s, and even that only with a local broker.
                Contender::PollingLoop => {
                    rate <= 1000
                        && broker.link.is_none()
                        && broker.partitions == LOCAL_KAFKA.partitions
                }
                // These producers can send to only one topic.
                Contender::BareProducers(_) => broker.topic_count == 1,
                _ => true,
            };
            for contender in Contender::ordered_for_round(round)
                .filter(|it| it.runs_with_live_traffic())
                .filter(supports_scenario)
            {
                let job = create_live_job(fixture, contender, broker).await;
                results.add(
                    (name, title),
                    contender,
                    run(fixture, contender, &job, rate, events_per_transaction).await,
                );
                fixture.clean_up(job).await;
            }
        }
    }
}

/// Creates an empty table and a job for it, and prepares `contender` to start.
pub(super) async fn create_live_job(
    fixture: &Fixture,
    contender: Contender,
    broker: KafkaSetup,
) -> Job {
    let sql = fixture.bench.database.sql();
    let table = unique_name();
    match contender {
        Contender::PollingLoop => fixture.create_polled_table(&table).await,
        _ => sql.run(&create_table_sql(&table)).await,
    }
    create_publication_and_slot(sql, &table, &table).await;
    let is_backlog = false;
    let base_slot = &table;
    let job = fixture.create_job(&table, base_slot, broker, is_backlog).await;
    // The job has its own copy of the slot, so the original is no longer needed.
    drop_slot(&fixture.bench, &table).await;
    contender.prepare(fixture, &job);
    job
}

/// Runs `contender` at `rate` events per second.
async fn run(
    fixture: &Fixture,
    contender: Contender,
    job: &Job,
    rate: u64,
    events_per_transaction: u64,
) -> Measurements {
    let bench = &fixture.bench;
    let partitions = job.partitions.to_string();
    // This child process reads the topics from their beginning, and measures the latency of each
    // event.
    let mut consumer = ChildProcess::start(
        "consume",
        &[job.topics.brokers(), &job.topic_names.join(","), &partitions, "beginning"],
    );
    let mut running = contender.start(fixture, job).await;
    let pid = running.pid();
    // This generates events for `seconds`, and returns their number.
    let mut generate_load = async |seconds: u64| match (contender, &mut running) {
        (Contender::BareProducers(_), Running::Child(client)) => {
            let payload_bytes = 400;
            producer::request_events(
                client,
                rate * seconds,
                payload_bytes,
                events_per_transaction,
                rate,
            );
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            rate * seconds
        }
        _ => {
            write_to_topics(
                bench,
                &job.table,
                job.topic_names.len(),
                rate,
                events_per_transaction,
                seconds,
            )
            .await
        }
    };

    // `job.brokers` is the contender's address for Kafka. It differs from the broker's real address
    // if there is a proxy.
    let is_direct = job.brokers == job.topics.brokers();
    let warm_up_seconds = if is_direct || contender != Contender::OldBuild {
        WARM_UP_SECONDS
    } else {
        // Below 1,000 events/s, the producer pool gets proportionally more time to grow, up to
        // three times as much.
        let low_rate_factor = (1000 / rate).clamp(1, 3);
        POOL_WARM_UP_SECONDS * low_rate_factor
    };
    // Every ten topics add a second. The relay must fetch each topic's metadata before it sends,
    // and the events that accumulate meanwhile take longer to deliver to many partitions.
    let warm_up_seconds = warm_up_seconds + job.topic_names.len() as u64 / 10;
    let warm_up_events = generate_load(warm_up_seconds).await;
    fixture.wait_for_records(job, warm_up_events).await;
    // The consumer needs a moment for the last records of the warm-up.
    tokio::time::sleep(Duration::from_millis(200)).await;

    // The consumer reports latencies per phase, so a new phase excludes the warm-up.
    consumer.begin_phase();
    let server_meter = CpuMeter::for_processes_matching(contender.server_process_pattern(fixture));
    let broker_seconds_before = broker_cpu_seconds(job);
    let cpu_seconds_before = usage::cpu_seconds(pid).unwrap();
    let started_at = Instant::now();
    // The idle time of all cores shows whether the run has saturated the machine.
    let idle_seconds_before = usage::idle_seconds();
    let written = generate_load(env_number("BENCH_SECONDS", 15)).await;
    // CPU time is divided by the duration of the load, so that a contender gains nothing by falling
    // behind.
    let percent_per_cpu_second = 100.0 / started_at.elapsed().as_secs_f64();
    let idle = (usage::idle_seconds() - idle_seconds_before) * percent_per_cpu_second;
    fixture.wait_for_records(job, warm_up_events + written).await;

    let relay = (usage::cpu_seconds(pid).unwrap() - cpu_seconds_before) * percent_per_cpu_second;
    let broker = (broker_cpu_seconds(job) - broker_seconds_before) * percent_per_cpu_second;
    let server = server_meter.finish() * percent_per_cpu_second;
    let latencies = last_phase(&consumer.finish().await);
    let memory = usage::peak_memory(pid) / f64::from(1 << 20);
    running.stop().await;
    assert_eq!(latencies["count"], written, "{contender:?}: consumed and written events differ");
    vec![
        ("relay", "Relay, % of a core", Some(relay)),
        ("broker", "Broker, %", Some(broker)),
        ("server", "PostgreSQL, %", contender.reads_database().then_some(server)),
        ("idle", "Idle, %", Some(idle)),
        ("p50", "p50, ms", Some(json_number(&latencies, "p50"))),
        ("p99", "p99, ms", Some(json_number(&latencies, "p99"))),
        ("memory", "Peak memory, MiB", Some(memory)),
    ]
}

/// Returns the CPU seconds that the job's brokers have used so far. Other brokers on the same host
/// do not count.
fn broker_cpu_seconds(job: &Job) -> f64 {
    job.broker_pids.iter().map(|pid| usage::cpu_seconds(*pid).unwrap()).sum()
}
