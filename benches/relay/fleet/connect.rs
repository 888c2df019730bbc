//! Compares a directory of 20 relays with one standalone Kafka Connect worker that has 20 Debezium
//! connectors. Both have their default settings, and run one after the other on the same databases.
//!
//! Each tenant commits one event before the start, and the time to start ends when a consumer has
//! all of those. Then each commits two events a second, first for a warm-up and then for the
//! measurement. Memory is the proportional set size (PSS) at the end, which counts the code that
//! the relays share only once. The reference of each result is Connect's.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use serde_json::json;

use super::{BYTES_PER_MIB, DATABASE_NAME_HINT, Servers, tenant_name};
use crate::child::ChildProcess;
use crate::common::process::{children_of, proportional_memory};
use crate::compare::debezium::{OutboxConnector, start_default_worker};
use crate::load::{create_publication_and_slot, env_number};
use crate::report::Report;
use crate::seen::unix_micros_now;
use crate::support::{Database, Fleet, FleetFiles, Reader, Settings, Topics};
use crate::usage::{cpu_seconds, main_thread_cpu_seconds, pids_matching};

const TENANTS: usize = 20;
const EVENTS_PER_TENANT_AND_SECOND: u64 = 2;
const EVENTS_PER_SECOND: u64 = EVENTS_PER_TENANT_AND_SECOND * TENANTS as u64;

/// What one contender has used under the constant load.
struct Measurement {
    memory_mib: f64,
    cores: f64,
    /// The CPU usage of the tenants' server processes, which includes the inserts.
    database_cores: f64,
    median_latency_ms: f64,
    p99_latency_ms: f64,
}

pub(super) async fn run(servers: &Servers, report: &mut Report) {
    let mut databases = Vec::new();
    for _ in 0..TENANTS {
        databases.push(servers.create_database().await);
    }
    // The relays run first, so it is they who meet a broker whose code is not yet compiled.
    let (our_start, ours) = measure_relays(servers, &databases).await;
    let (their_start, theirs) = measure_connect(servers, &databases).await;

    for (figure, unit, value, reference) in [
        ("memory", "MiB", ours.memory_mib, theirs.memory_mib),
        ("cpu", "cores", ours.cores, theirs.cores),
        ("database-cpu", "cores", ours.database_cores, theirs.database_cores),
        ("p50", "ms", ours.median_latency_ms, theirs.median_latency_ms),
        ("p99", "ms", ours.p99_latency_ms, theirs.p99_latency_ms),
        ("start", "s", our_start.as_secs_f64(), their_start.as_secs_f64()),
    ] {
        report.record(&format!("fleet/connect/{figure}"), value, unit, Some(reference));
    }
}

/// Returns the relays' time to start, and their usage.
async fn measure_relays(servers: &Servers, databases: &[Database]) -> (Duration, Measurement) {
    let topics = create_topics(servers).await;
    let files = FleetFiles::new();
    for (index, database) in databases.iter().enumerate() {
        files.add_relay(&tenant_name(index), &Settings::new(database, &topics), database);
    }
    write_first_events(databases).await;

    let started = Instant::now();
    let mut fleet = Fleet::start(&files, &[]);
    Reader::new(&topics).read_count(TENANTS);
    let time_to_start = started.elapsed();

    let mut pids = children_of(fleet.supervisor.pid());
    pids.push(fleet.supervisor.pid());
    let measurement = measure_constant_load(databases, &topics, &pids).await;
    assert!(fleet.supervisor.terminate().await.success());
    (time_to_start, measurement)
}

/// Returns the worker's time to start, and its usage.
async fn measure_connect(servers: &Servers, databases: &[Database]) -> (Duration, Measurement) {
    let topics = create_topics(servers).await;
    let mut connectors = Vec::new();
    for (index, database) in databases.iter().enumerate() {
        let slot = tenant_name(index);
        database.drop_slots().await;
        create_publication_and_slot(database.sql(), "outbox", &slot).await;
        let connector = OutboxConnector {
            database,
            address: SocketAddr::from(([127, 0, 0, 1], database.cluster().port())),
            table: "outbox",
            slot: &slot,
            topics: &topics,
            brokers: topics.brokers(),
        };
        connectors.push(connector.default_config());
    }
    write_first_events(databases).await;

    let started = Instant::now();
    let worker = start_default_worker(topics.brokers(), &Vec::from_iter(&connectors)).await;
    Reader::new(&topics).read_count(TENANTS);
    let time_to_start = started.elapsed();

    (time_to_start, measure_constant_load(databases, &topics, &[worker.pid()]).await)
}

/// Creates a topic of one partition for each tenant.
async fn create_topics(servers: &Servers) -> Topics {
    let topics = Topics::new(&servers.kafka.brokers(), "fleet");
    let (partitions, replicas) = (1, 1);
    for index in 0..TENANTS {
        topics.create(&tenant_name(index), partitions, replicas, /* config */ &[]).await;
    }
    topics
}

/// Measures the contender whose processes are `pids`, and asserts that it delivers every event.
async fn measure_constant_load(
    databases: &[Database],
    topics: &Topics,
    pids: &[u32],
) -> Measurement {
    let warm_up_events = env_number("BENCH_WARM_UP_SECONDS", 20) * EVENTS_PER_SECOND;
    let all_events = warm_up_events + env_number("BENCH_SECONDS", 30) * EVENTS_PER_SECOND;
    let topic_names = Vec::from_iter((0..TENANTS).map(|index| topics.name(&tenant_name(index))));
    let partitions = "1";
    let arguments = [topics.brokers(), &topic_names.join(","), partitions, "beginning"];
    let mut consumer = ChildProcess::start("consume", &arguments);
    write_timed_events(databases, 0..warm_up_events).await;

    let backends = pids_matching(DATABASE_NAME_HINT);
    let read_cpu = || pids.iter().map(|pid| cpu_seconds(*pid).unwrap()).sum::<f64>();
    let read_database_cpu =
        || Vec::from_iter(backends.iter().copied().map(main_thread_cpu_seconds));
    consumer.begin_phase();
    let (began, cpu_before, database_cpu_before) =
        (Instant::now(), read_cpu(), read_database_cpu());
    write_timed_events(databases, warm_up_events..all_events).await;
    let seconds = began.elapsed().as_secs_f64();
    let cpu = read_cpu() - cpu_before;
    // A server process that has exited meanwhile does not count.
    let samples = database_cpu_before.into_iter().zip(read_database_cpu());
    let database_cpu: f64 = samples.filter_map(|(before, after)| Some(after? - before?)).sum();
    let memory: u64 = pids.iter().copied().map(proportional_memory).sum();

    consumer.send_line(&all_events.to_string());
    let statistics = consumer.finish().await;
    assert_eq!(statistics["events"], all_events, "{statistics}");
    let latency = &statistics["phases"][1];
    Measurement {
        memory_mib: memory as f64 / BYTES_PER_MIB,
        cores: cpu / seconds,
        database_cores: database_cpu / seconds,
        median_latency_ms: latency["p50"].as_f64().unwrap(),
        p99_latency_ms: latency["p99"].as_f64().unwrap(),
    }
}

/// Commits one event for each tenant, which the consumer neither counts nor times.
async fn write_first_events(databases: &[Database]) {
    for (index, database) in databases.iter().enumerate() {
        insert_event(database, index, "{}").await;
    }
}

/// Commits the events with these `numbers` at the constant rate, for each tenant in turn.
async fn write_timed_events(databases: &[Database], numbers: Range<u64>) {
    let mut ticks = tokio::time::interval(Duration::from_millis(1000 / EVENTS_PER_SECOND));
    let text = "x".repeat(350);
    for (number, (index, database)) in numbers.zip(databases.iter().enumerate().cycle()) {
        ticks.tick().await;
        let payload = json!({"n": number, "key": index, "at": unix_micros_now(), "text": text});
        insert_event(database, index, &payload.to_string()).await;
    }
}

async fn insert_event(database: &Database, tenant_index: usize, payload: &str) {
    let aggregate_type = tenant_name(tenant_index);
    let insert = format!(
        "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload)
         VALUES (gen_random_uuid(), '{aggregate_type}', 'a', 'Happened', '{payload}')"
    );
    database.sql().run(&insert).await;
}
