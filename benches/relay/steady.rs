//! What an event costs, and how long it is under way, at the rates that people have all day.

use std::time::Duration;

use serde_json::{Value, json};

use crate::child::Client;
use crate::load::{Bench, PAYLOAD, create_slot, create_table};
use crate::report::{Report, median};
use crate::run::{Runs, reached};
use crate::support::{Relay, Settings, Topics};
use crate::usage::{Meter, Usage};

/// Events a second, and events a transaction.
pub(crate) const LOADS: [(u64, u64); 4] = [(200, 1), (1000, 1), (10_000, 1), (10_000, 10)];
pub(crate) const SECONDS: u64 = 15;
pub(crate) const WARM_UP: u64 = 5;
const IDLE: Duration = Duration::from_secs(30);
pub(crate) const PARTITIONS: i32 = 6;

/// One measured run, of the relay or of a bare producer.
struct Run {
    /// Milliseconds from the event's commit to its consumer.
    p50: f64,
    p99: f64,
    /// Microseconds of CPU, and turns on a core, for an event.
    cpu: f64,
    switches: f64,
    /// Of a core, in percent.
    broker: f64,
}

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    for (rate, size) in LOADS {
        let name = name(rate, size);
        if report.wants(&format!("{name}/")) {
            at_rate(bench, report, &name, rate, size).await;
        }
    }
    if report.wants_some("start") || report.wants_some("idle") {
        idle(bench, report).await;
    }
}

/// `steady/1000`, or `steady/10000x10` with ten events a transaction.
pub(crate) fn name(rate: u64, size: u64) -> String {
    if size == 1 { format!("steady/{rate}") } else { format!("steady/{rate}x{size}") }
}

async fn at_rate(bench: &Bench, report: &mut Report, name: &str, rate: u64, size: u64) {
    let table = format!("steady_{rate}_{size}");
    let (topics, settings) = scene(bench, &table).await;
    let topic = topics.name("bench");
    let mut bare = Vec::new();
    let mut runs = Runs::none();
    for _ in 0..bench.runs {
        bare.push(produced(bench, &topic, rate).await);
        let relay =
            async |settings: &Settings| relay(bench, settings, &table, &topic, rate, size).await;
        runs.measure(&settings, relay).await;
    }
    let mut figure = |part: &str, unit: &str, of: fn(&Run) -> f64| {
        let reference = median(bare.iter().map(of).collect());
        report.runs(&format!("{name}/{part}"), unit, Some(reference), &runs, of);
    };
    figure("p50", "ms", |run| run.p50);
    figure("p99", "ms", |run| run.p99);
    figure("cpu", "us/event", |run| run.cpu);
    figure("switches", "/event", |run| run.switches);
    figure("broker", "% of a core", |run| run.broker);
}

/// A table with a publication and a slot of its own.
pub(crate) async fn scene(bench: &Bench, name: &str) -> (Topics, Settings) {
    let topics = Topics::new(&bench.kafka.brokers(), "steady");
    topics.create("bench", PARTITIONS, 1, &[]).await;
    let sql = bench.database.sql();
    sql.run(&create_table(name)).await;
    create_slot(sql, name, name).await;
    let settings = Settings::new(&bench.database, &topics)
        .with("source.postgres.url", bench.database.admin_url())
        .with("source.postgres.slot", name)
        .with("source.postgres.publication", name)
        .with("source.postgres.tables", json!([{"table": format!("public.{name}")}]));
    Relay::init(&settings, &bench.database.admin_url());
    (topics, settings)
}

pub(crate) fn consumer(bench: &Bench, topic: &str) -> Client {
    Client::start("consume", &[&bench.kafka.brokers(), topic, &PARTITIONS.to_string(), "end"])
}

async fn relay(
    bench: &Bench,
    settings: &Settings,
    table: &str,
    topic: &str,
    rate: u64,
    size: u64,
) -> Run {
    let mut consumer = consumer(bench, topic);
    let mut relay = Relay::streaming(settings).await;
    // What a fresh client, and a broker whose code is not compiled yet, cost first is the start's.
    let warm = write(bench, table, rate, size, WARM_UP).await;
    reached(&relay, "pgoutbox_events_delivered_total", warm as f64).await;
    consumer.say("begin");
    let broker = Meter::start("kafka.Kafka".to_owned());
    let before = Usage::of(relay.pid());
    let written = write(bench, table, rate, size, SECONDS).await;
    reached(&relay, "pgoutbox_events_delivered_total", (warm + written) as f64).await;
    let used = Usage::of(relay.pid()).since(&before);
    let broker = broker.finish() * 100.0 / SECONDS as f64;
    relay.terminate().await;
    let seen = last_phase(&consumer.finish().await);
    assert_eq!(seen["count"], written, "the consumer has other events");
    let written = written as f64;
    let cpu = used.cpu * 1e6 / written;
    let switches = used.switches / written;
    Run { p50: number(&seen, "p50"), p99: number(&seen, "p99"), cpu, switches, broker }
}

/// The same by a program that has the events in memory.
async fn produced(bench: &Bench, topic: &str, rate: u64) -> Run {
    let mut consumer = consumer(bench, topic);
    let brokers = bench.kafka.brokers();
    let arguments = [&brokers, topic, &rate.to_string(), &SECONDS.to_string()];
    let producer = Client::start("produce", &arguments);
    tokio::time::sleep(Duration::from_secs(WARM_UP)).await;
    consumer.say("begin");
    let broker = Meter::start("kafka.Kafka".to_owned());
    let sent = producer.finish().await;
    let broker = broker.finish() * 100.0 / SECONDS as f64;
    let seen = last_phase(&consumer.finish().await);
    let p50 = number(&seen, "p50");
    let p99 = number(&seen, "p99");
    Run { p50, p99, cpu: number(&sent, "cpu"), switches: number(&sent, "switches"), broker }
}

/// Of what a consumer has seen.
pub(crate) fn last_phase(seen: &Value) -> Value {
    seen["phases"].as_array().unwrap().last().unwrap().clone()
}

pub(crate) fn number(found: &Value, name: &str) -> f64 {
    found[name].as_f64().unwrap()
}

/// Writes transactions of `size` rows into `table` for so many seconds. Gives the number of rows.
pub(crate) async fn write(bench: &Bench, table: &str, rate: u64, size: u64, seconds: u64) -> u64 {
    write_to_topics(bench, table, 1, rate, size, seconds).await
}

/// The same with random aggregate types: `bench`, `bench1` and so on.
pub(crate) async fn write_to_topics(
    bench: &Bench,
    table: &str,
    topics: usize,
    rate: u64,
    size: u64,
    seconds: u64,
) -> u64 {
    let insert = format!(
        "INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload)
         SELECT gen_random_uuid(), concat('bench', nullif(floor(random() * {topics}), 0)),
           (random() * 10000)::int::text, 'Happened', {PAYLOAD}
           || jsonb_build_object('at', (extract(epoch FROM clock_timestamp()) * 1000000)::bigint)
         FROM generate_series(1, {size}) AS n"
    );
    write_by(bench, rate, size, seconds, |_| insert.clone()).await
}

/// Runs a statement that writes `size` rows at a steady rate, from five connections that take turns. Each has its own, by
/// its number.
pub(crate) async fn write_by(
    bench: &Bench,
    rate: u64,
    size: u64,
    seconds: u64,
    insert: impl Fn(u64) -> String,
) -> u64 {
    const WRITERS: u64 = 5;
    // As often as a transaction is due, but for rates at which each turn has several.
    let turns = (rate / size / WRITERS).min(200);
    let each = rate / size / WRITERS / turns;
    let pause = Duration::from_micros(1_000_000 / turns);
    let mut tasks = Vec::new();
    for writer in 0..WRITERS {
        let sql = bench.database.connect().await;
        // Without it a commit waits for the WAL writer's rounds before a walsender may send it.
        sql.run("SET synchronous_commit = on").await;
        // A procedure keeps its plan. Planning each insert would take a whole slow core at 1,000 events/s.
        let insert = insert(writer);
        sql.run(&format!(
            "CREATE PROCEDURE pg_temp.write_turn() LANGUAGE plpgsql
             AS $$ BEGIN FOR i IN 1..{each} LOOP {insert}; COMMIT; END LOOP; END $$"
        ))
        .await;
        tasks.push(tokio::spawn(async move {
            let first = tokio::time::Instant::now() + pause * u32::try_from(writer).unwrap() / 5;
            let mut ticks = tokio::time::interval_at(first, pause);
            for _ in 0..turns * seconds {
                ticks.tick().await;
                sql.run("CALL pg_temp.write_turn()").await;
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    WRITERS * turns * seconds * each * size
}

async fn idle(bench: &Bench, report: &mut Report) {
    let (_topics, settings) = scene(bench, "idle_outbox").await;
    let mut runs = Runs::none();
    runs.measure(&settings, async |settings| {
        write(bench, "idle_outbox", 5, 1, 1).await;
        let begun = std::time::Instant::now();
        let mut relay = Relay::start(settings);
        let started = reached(&relay, "pgoutbox_events_delivered_total", 5.0).await;
        let before = Usage::of(relay.pid());
        tokio::time::sleep(IDLE).await;
        let used = Usage::of(relay.pid()).since(&before);
        relay.terminate().await;
        ((started - begun).as_secs_f64(), 100.0 * used.cpu / IDLE.as_secs_f64())
    })
    .await;
    report.runs("start", "s", None, &runs, |run| run.0);
    report.runs("idle", "% of a core", None, &runs, |run| run.1);
}
