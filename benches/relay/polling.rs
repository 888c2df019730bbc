//! What polling costs, beside the loop that people write themselves and beside the WAL.

use std::time::{Duration, Instant};

use crate::child::Client;
use crate::load::{Bench, MARKS, SNAPSHOTS, create_table_with, variable};
use crate::report::{Report, median};
use crate::run::{Runs, reached};
use crate::steady::{PARTITIONS, SECONDS, WARM_UP, consumer, last_phase, number, write};
use crate::support::{Relay, Settings, Topics, wait_until};
use crate::usage::{Meter, Usage};

const RATE: u64 = 1000;

/// How new rows are found, and the columns that a table has for that.
const WAYS: [(&str, &str); 3] = [("snapshots", SNAPSHOTS), ("marks", MARKS), ("wal", "")];

/// Whoever sends the rows of a table.
enum Sender {
    Relay(Relay),
    Loop(Client),
}

struct Run {
    /// Milliseconds from the event's commit to its consumer.
    p50: f64,
    p99: f64,
    /// Of a core, in percent: the sender's, and that of its connections to the server.
    cpu: f64,
    server: f64,
    /// Bytes that the server writes for an event, its insert included.
    wal: f64,
}

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    if !report.wants_some("polling/") {
        return;
    }
    // Rows that get a mark leave dead ones behind.
    bench.database.sql().set("autovacuum", "on").await;
    let busy = variable("BENCH_SECONDS", SECONDS);
    if report.wants_some("polling/busy") {
        compare(bench, report, "polling/busy", RATE, busy).await;
    }
    if report.wants_some("polling/idle") {
        compare(bench, report, "polling/idle", 0, busy * 4).await;
    }
}

/// Each way beside the loop, at `rate` events a second.
async fn compare(bench: &Bench, report: &mut Report, name: &str, rate: u64, seconds: u64) {
    let word = name.rsplit('/').next().unwrap();
    let own = scene(bench, &format!("{word}_loop"), MARKS, "loop").await;
    let mut scenes = Vec::new();
    for (way, columns) in WAYS {
        if report.wants_some(&format!("{name}/{way}")) {
            let scene = scene(bench, &format!("{word}_{way}"), columns, way).await;
            scenes.push((way, scene, Runs::none()));
        }
    }
    let mut usual = Vec::new();
    for _ in 0..bench.runs {
        usual.push(run(bench, &own, None, rate, seconds).await);
        for (_, scene, runs) in &mut scenes {
            let settings = scene.settings.clone();
            let measure =
                async |settings: &Settings| run(bench, scene, Some(settings), rate, seconds).await;
            runs.measure(&settings, measure).await;
        }
    }
    for (way, _, runs) in &scenes {
        let mut figure = |part: &str, unit: &str, of: fn(&Run) -> f64| {
            let reference = median(usual.iter().map(of).collect());
            report.runs(&format!("{name}/{way}/{part}"), unit, Some(reference), runs, of);
        };
        if rate > 0 {
            figure("p50", "ms", |run| run.p50);
            figure("p99", "ms", |run| run.p99);
            figure("wal", "bytes/event", |run| run.wal);
        }
        figure("cpu", "% of a core", |run| run.cpu);
        figure("server", "% of a core", |run| run.server);
    }
}

/// A table, where its events go, and a relay's settings for it.
struct Scene {
    table: String,
    topics: Topics,
    settings: Settings,
}

async fn scene(bench: &Bench, table: &str, columns: &str, way: &str) -> Scene {
    let topics = Topics::new(&bench.kafka.brokers(), "polling");
    topics.create("bench", PARTITIONS, 1, &[]).await;
    let sql = bench.database.sql();
    let role = bench.database.name();
    sql.run(&create_table_with(table, columns)).await;
    sql.run(&format!("GRANT ALL ON {table} TO {role}")).await;
    let settings = Settings::new(&bench.database, &topics)
        .with("source.postgres.slot", table)
        .with("source.postgres.publication", table)
        .with("source.postgres.mode", if way == "wal" { "wal" } else { "table" })
        .with("source.postgres.tables.0.table", format!("public.{table}"));
    if way == "loop" {
        let index = "(created_at) WHERE processed_at IS NULL";
        sql.run(&format!("CREATE INDEX ON {table} {index}")).await;
    } else {
        Relay::init(&settings, &bench.database.admin_url());
    }
    Scene { table: table.to_owned(), topics, settings }
}

/// Without settings it is the loop that sends.
async fn run(
    bench: &Bench,
    scene: &Scene,
    settings: Option<&Settings>,
    rate: u64,
    seconds: u64,
) -> Run {
    let topic = scene.topics.name("bench");
    let role = bench.database.name();
    let mut consumer = consumer(bench, &topic);
    let sender = match settings {
        Some(settings) => Sender::Relay(Relay::streaming(settings).await),
        None => {
            let url = bench.database.relay_url();
            let brokers = bench.kafka.brokers();
            Sender::Loop(Client::start("loop", &[&url, &brokers, &topic, &scene.table]))
        }
    };
    let warm = write(bench, &scene.table, RATE, 1, WARM_UP).await;
    sender.delivered(bench, scene, warm).await;
    consumer.say("begin");
    // The relay's role is nobody else's.
    let server = Meter::start(format!("postgres: {role} {role}"));
    let walsender = Meter::start(format!("postgres: walsender {role}"));
    let before = Usage::of(sender.pid());
    let wal = wal_end(bench).await;
    let begun = Instant::now();
    let written = match rate {
        0 => {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            0
        }
        rate => write(bench, &scene.table, rate, 1, seconds).await,
    };
    sender.delivered(bench, scene, warm + written).await;
    // Longer than it was written for, if the sender has fallen behind.
    let percent = 100.0 / begun.elapsed().as_secs_f64();
    let used = Usage::of(sender.pid()).since(&before);
    let server = server.finish() + walsender.finish();
    let wal = wal_end(bench).await - wal;
    sender.end().await;
    let seen = last_phase(&consumer.finish().await);
    assert_eq!(seen["count"], written, "the consumer has other events");
    Run {
        p50: number(&seen, "p50"),
        p99: number(&seen, "p99"),
        cpu: used.cpu * percent,
        server: server * percent,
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

    /// Waits until it has sent all that was written since it began.
    async fn delivered(&self, bench: &Bench, scene: &Scene, count: u64) {
        match self {
            Self::Relay(relay) => {
                reached(relay, "pgoutbox_events_delivered_total", count as f64).await;
            }
            Self::Loop(_) => {
                let unsent =
                    format!("SELECT count(*) FROM {} WHERE processed_at IS NULL", scene.table);
                wait_until("an end of the loop's rows", async || {
                    (bench.database.sql().value(&unsent).await? == "0").then_some(())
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
