//! Measures the latency, CPU usage and WAL volume of the relay's polling modes and of its WAL mode, under load and while
//! idle. These are the benchmarks `polling/…`. The reference is *the loop*, a typical handwritten poller that selects,
//! sends and marks rows.

use std::time::{Duration, Instant};

use crate::child::Client;
use crate::load::{Bench, MARKS, SNAPSHOTS, create_table_with, create_topic, variable};
use crate::report::{Report, median};
use crate::run::{Runs, reached};
use crate::steady::{SECONDS, WARM_UP, consumer, last_phase, number, write};
use crate::support::{Relay, Settings, Topics, wait_until};
use crate::usage::{Meter, Usage};

const RATE: u64 = 1000;
const IDLE_EVENTS_PER_SECOND: u64 = 0;
const EVENTS_PER_TRANSACTION: u64 = 1;

/// The relay's methods of finding new rows, each with the additional columns that it needs: comparing transaction IDs with
/// snapshots, marking a status column, or reading the WAL.
const WAYS: [(&str, &str); 3] = [("snapshots", SNAPSHOTS), ("marks", MARKS), ("wal", "")];

/// The program that delivers a table's rows.
enum Sender {
    Relay(Relay),
    Loop(Client),
}

struct Run {
    /// These are percentiles of the milliseconds from an event's commit to its consumer.
    p50: f64,
    p99: f64,
    /// The sender's CPU usage, in percent of a core.
    cpu: f64,
    /// The CPU usage of the sender's PostgreSQL backends, in percent of a core.
    server: f64,
    /// The WAL bytes per event, including those of its insert.
    wal: f64,
}

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    if !report.wants_some("polling/") {
        return;
    }
    // Marking a row leaves a dead row version behind.
    bench.database.sql().set("autovacuum", "on").await;
    let busy_seconds = variable("BENCH_SECONDS", SECONDS);
    if report.wants_some("polling/busy") {
        compare(bench, report, "polling/busy", RATE, busy_seconds).await;
    }
    if report.wants_some("polling/idle") {
        let idle_seconds = busy_seconds * 4;
        compare(bench, report, "polling/idle", IDLE_EVENTS_PER_SECOND, idle_seconds).await;
    }
}

/// Measures each selected method alternately with the loop, at `rate` events per second.
async fn compare(bench: &Bench, report: &mut Report, name: &str, rate: u64, seconds: u64) {
    let table_prefix = name.rsplit('/').next().unwrap();
    let loop_fixture = scene(bench, &format!("{table_prefix}_loop"), MARKS, "loop").await;
    let mut cases = Vec::new();
    for (method, columns) in WAYS {
        if report.wants_some(&format!("{name}/{method}")) {
            let fixture = scene(bench, &format!("{table_prefix}_{method}"), columns, method).await;
            cases.push((method, fixture, Runs::none()));
        }
    }

    let mut loop_runs = Vec::new();
    for _ in 0..bench.runs {
        let relay_settings = None;
        loop_runs.push(run(bench, &loop_fixture, relay_settings, rate, seconds).await);
        for (_, fixture, runs) in &mut cases {
            let settings = fixture.settings.clone();
            let measure = async |settings: &Settings| {
                run(bench, fixture, Some(settings), rate, seconds).await
            };
            runs.measure(&settings, measure).await;
        }
    }

    for (method, _, runs) in &cases {
        let mut record = |metric: &str, unit: &str, value_of: fn(&Run) -> f64| {
            let reference = median(loop_runs.iter().map(value_of).collect());
            report.runs(
                &format!("{name}/{method}/{metric}"),
                unit,
                Some(reference),
                runs,
                value_of,
            );
        };
        if rate > 0 {
            record("p50", "ms", |run| run.p50);
            record("p99", "ms", |run| run.p99);
            record("wal", "bytes/event", |run| run.wal);
        }
        record("cpu", "% of a core", |run| run.cpu);
        record("server", "% of a core", |run| run.server);
    }
}

/// A table, where its events go, and a relay's settings for it.
struct Scene {
    table: String,
    topics: Topics,
    settings: Settings,
}

/// Creates a topic, and `table` with the additional `columns`. `method` is a name in [`METHODS`], or `loop`.
async fn scene(bench: &Bench, table: &str, columns: &str, method: &str) -> Scene {
    let topics = Topics::new(&bench.kafka.brokers(), "polling");
    create_topic(&topics, "bench").await;
    let sql = bench.database.sql();
    let role = bench.database.name();
    sql.run(&create_table_with(table, columns)).await;
    sql.run(&format!("GRANT ALL ON {table} TO {role}")).await;

    let settings = Settings::new(&bench.database, &topics)
        .with("source.postgres.slot", table)
        .with("source.postgres.publication", table)
        .with("source.postgres.mode", if method == "wal" { "wal" } else { "table" })
        .with("source.postgres.tables.0.table", format!("public.{table}"));
    if method == "loop" {
        let index = "(created_at) WHERE processed_at IS NULL";
        sql.run(&format!("CREATE INDEX ON {table} {index}")).await;
    } else {
        Relay::init(&settings, &bench.database.admin_url());
    }
    Scene { table: table.to_owned(), topics, settings }
}

/// Measures one run of the relay with `settings`, or of the loop if that is `None`.
async fn run(
    bench: &Bench,
    fixture: &Scene,
    settings: Option<&Settings>,
    rate: u64,
    seconds: u64,
) -> Run {
    let topic = fixture.topics.name("bench");
    let role = bench.database.name();
    let mut consumer = consumer(bench, &topic);
    let sender = match settings {
        Some(settings) => Sender::Relay(Relay::streaming(settings).await),
        None => {
            let url = bench.database.relay_url();
            let brokers = bench.kafka.brokers();
            Sender::Loop(Client::start("loop", &[&url, &brokers, &topic, &fixture.table]))
        }
    };
    let warm_up_events = write(bench, &fixture.table, RATE, EVENTS_PER_TRANSACTION, WARM_UP).await;
    sender.delivered(bench, fixture, warm_up_events).await;

    consumer.begin_phase();
    // Only the sender uses this role, so these process titles match only its backends. The database has the same name.
    let server = Meter::start(format!("postgres: {role} {role}"));
    let walsender = Meter::start(format!("postgres: walsender {role}"));
    let before = Usage::of(sender.pid());
    let wal = wal_end(bench).await;
    let started_at = Instant::now();
    let written = match rate {
        0 => {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            0
        }
        rate => write(bench, &fixture.table, rate, EVENTS_PER_TRANSACTION, seconds).await,
    };
    sender.delivered(bench, fixture, warm_up_events + written).await;

    // The elapsed time exceeds `seconds` if the sender has fallen behind.
    let percent_per_cpu_second = 100.0 / started_at.elapsed().as_secs_f64();
    let used = Usage::of(sender.pid()).since(&before);
    let server = server.finish() + walsender.finish();
    let wal = wal_end(bench).await - wal;
    sender.end().await;
    let latencies = last_phase(&consumer.finish().await);
    assert_eq!(latencies["count"], written, "the consumer has other events");
    Run {
        p50: number(&latencies, "p50"),
        p99: number(&latencies, "p99"),
        cpu: used.cpu * percent_per_cpu_second,
        server: server * percent_per_cpu_second,
        wal: wal / written as f64,
    }
}

async fn wal_end(bench: &Bench) -> f64 {
    let written = "SELECT pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '0/0')";
    bench.database.sql().value(written).await.unwrap().parse().unwrap()
}

impl Sender {
    fn pid(&self) -> u32 {
        match self {
            Self::Relay(relay) => relay.pid(),
            Self::Loop(client) => client.pid(),
        }
    }

    /// Waits until the sender has delivered all `count` events that were written since its start.
    async fn delivered(&self, bench: &Bench, fixture: &Scene, count: u64) {
        match self {
            Self::Relay(relay) => {
                reached(relay, "pgoutbox_events_delivered_total", count as f64).await;
            }
            Self::Loop(_) => {
                let count_unprocessed =
                    format!("SELECT count(*) FROM {} WHERE processed_at IS NULL", fixture.table);
                wait_until("an end of the loop's rows", async || {
                    (bench.database.sql().value(&count_unprocessed).await? == "0").then_some(())
                })
                .await;
            }
        }
    }

    async fn end(self) {
        match self {
            Self::Relay(mut relay) => drop(relay.terminate().await),
            Self::Loop(client) => drop(client.finish().await),
        }
    }
}
