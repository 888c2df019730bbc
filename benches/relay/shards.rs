//! The same backlog at 1, 2 and 4 shards: throughput and CPU per event, relative to one shard.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::delay::Delay;
use crate::load::{Bench, PAYLOAD, SNAPSHOTS, create_table_with};
use crate::report::{Report, median};
use crate::run::{new_slot, reached};
use crate::support::{
    PrivateRabbit, QueueKind, Rabbit, RabbitVersion, Relay, Settings, Topics, wait_until,
};
use crate::usage::cpu_seconds;

const COUNTS: [u16; 3] = [1, 2, 4];

/// Names in figures, and values of `source.postgres.mode`.
const MODES: [(&str, &str); 2] = [("wal", "wal"), ("polling", "table")];

const ROUND_TRIP: Duration = Duration::from_millis(20);

/// A latency-bound run ends after this time, while every shard still has a backlog.
const SAMPLE: Duration = Duration::from_secs(4);

/// It begins when every shard has delivered this many events, which excludes connecting and filling the window.
const WARM_UP: f64 = 600.0;

const DELIVERED: &str = "pgoutbox_events_delivered_total";

/// No complete drain takes this long.
const LIMIT: Duration = Duration::from_secs(300);

/// The name of the exchange, the queue and the topic.
const DESTINATION: &str = "bench";

/// How the events of a backlog are distributed over transactions and aggregates.
#[derive(Clone, Copy)]
struct Shape {
    transaction: u64,
    /// The aggregate ID, as SQL of the row number `n` and the transaction number `i`.
    key: &'static str,
}

const SPREAD: Shape = Shape { transaction: 10, key: "n % 10000" };

/// RabbitMQ gets one event per aggregate and round trip, and the default window holds 30 of these aggregates.
const BURSTS: Shape = Shape { transaction: 500, key: "i" };

/// One group of figures.
struct Case {
    name: String,
    settings: Settings,
    shape: Shape,
    rows: u64,
    runs: usize,
    limit: Duration,
}

struct Run {
    events_a_second: f64,
    /// CPU microseconds per event: of all relays, and of their connections to the server.
    relays: f64,
    server: f64,
}

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    if report.wants_some("shards/kafka") {
        kafka(bench, report).await;
    }
    if report.wants_some("shards/latency") {
        latency(bench, report).await;
    }
}

async fn kafka(bench: &Bench, report: &mut Report) {
    let topics = Topics::new(&bench.kafka.brokers(), "shards");
    topics.create(DESTINATION, 6, 1, &[]).await;
    for (word, mode) in MODES {
        let case = Case {
            name: format!("shards/kafka/{word}"),
            settings: Settings::new(&bench.database, &topics).with("source.postgres.mode", mode),
            shape: SPREAD,
            rows: bench.rows,
            runs: bench.runs,
            limit: LIMIT,
        };
        compare(bench, report, &case, || ()).await;
    }
    topics.delete(DESTINATION).await;
}

async fn latency(bench: &Bench, report: &mut Report) {
    let node = PrivateRabbit::start(RabbitVersion::Newest, &[]).await;
    let rabbit = Rabbit::create_on(node.node(), "shards");
    rabbit.create_exchange(DESTINATION, "direct", json!({}));
    let delay = Delay::start(node.node().port, ROUND_TRIP).await;
    let settings = Settings::rabbit(&bench.database, &rabbit)
        .with("sinks.tasks.rabbitmq.url", rabbit.relay_url_through(delay.port))
        .with("routes.0.exchange", DESTINATION);
    let empty_queue = || {
        rabbit.node().management.delete(&["queues", rabbit.name(), DESTINATION]);
        rabbit.create_queue(DESTINATION, QueueKind::Classic, json!({}));
        rabbit.bind(DESTINATION, DESTINATION, DESTINATION);
    };
    for (kind, shape, modes) in [("spread", SPREAD, &MODES[..1]), ("bursts", BURSTS, &MODES[..])] {
        for (word, mode) in modes {
            let case = Case {
                name: format!("shards/latency/{kind}/{word}"),
                settings: settings.clone().with("source.postgres.mode", *mode),
                shape,
                rows: bench.rows * 2,
                runs: 1,
                limit: SAMPLE,
            };
            compare(bench, report, &case, empty_queue).await;
        }
    }
}

/// Measures each count in turn. `prepare` resets the broker before each run.
async fn compare(bench: &Bench, report: &mut Report, case: &Case, prepare: impl Fn()) {
    if !report.wants_some(&case.name) {
        return;
    }
    let mut runs = COUNTS.map(|_| Vec::new());
    for _ in 0..case.runs {
        let sql = bench.database.sql();
        let table = new_slot();
        sql.run(&create_table_with(&table, SNAPSHOTS)).await;
        let sets = COUNTS.map(|count| init(bench, case, &table, count));
        let rows = write(bench, case, &table).await;
        for ((settings, count), runs) in sets.iter().zip(COUNTS).zip(&mut runs) {
            prepare();
            runs.push(drain(bench, settings, count, rows, case.limit).await);
            let arguments = ["--url", &bench.database.admin_url(), "--force"];
            let dropped = Relay::command(settings, "drop", &arguments);
            assert!(dropped.status.success(), "{dropped:?}");
        }
        sql.run(&format!("DROP TABLE {table}")).await;
    }
    for (count, own) in COUNTS.iter().zip(&runs) {
        let mut figure = |part: &str, unit: &str, of: fn(&Run) -> f64| {
            let [value, one] = [own, &runs[0]].map(|runs| median(runs.iter().map(of).collect()));
            report.figure(&format!("{}/{count}{part}", case.name), value, unit, Some(one));
        };
        figure("", "events/s", |run| run.events_a_second);
        figure("/cpu/relay", "us/event", |run| run.relays);
        figure("/cpu/server", "us/event", |run| run.server);
    }
}

/// Creates a set with a name of its own, so that every count finds the whole backlog.
fn init(bench: &Bench, case: &Case, table: &str, count: u16) -> Settings {
    let slot = new_slot();
    let settings = (case.settings.clone().with_shards(count))
        .with("source.postgres.slot", slot.as_str())
        .with("source.postgres.publication", slot.as_str())
        .with("source.postgres.tables.0.table", format!("public.{table}"));
    Relay::init(&settings, &bench.database.admin_url());
    settings
}

/// Writes the backlog in whole transactions, and returns its number of rows.
async fn write(bench: &Bench, case: &Case, table: &str) -> f64 {
    let Shape { transaction: size, key } = case.shape;
    let transactions = case.rows.div_ceil(size);
    let insert = format!(
        "DO $$ BEGIN
           FOR i IN 0..{transactions} - 1 LOOP
             INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload)
             SELECT gen_random_uuid(), '{DESTINATION}', ({key})::text, 'Happened', {PAYLOAD}
             FROM generate_series(i * {size} + 1, (i + 1) * {size}) AS n;
             COMMIT;
           END LOOP;
         END $$"
    );
    bench.database.sql().run(&insert).await;
    // Otherwise the first count would pay for setting the hint bits.
    bench.database.sql().run(&format!("VACUUM ANALYZE {table}")).await;
    (transactions * size) as f64
}

/// Runs a set until it has delivered `rows` events or `limit` has passed.
async fn drain(bench: &Bench, settings: &Settings, count: u16, rows: f64, limit: Duration) -> Run {
    let start = |index| match count {
        1 => Relay::start(settings),
        _ => Relay::start_shard(settings, index),
    };
    let relays: Vec<Relay> = (0..count).map(start).collect();
    wait_until("a relay to connect", async || {
        (sum(&relays, "pgoutbox_source_connected").await > 0.0).then_some(())
    })
    .await;
    let mut earlier = 0.0;
    let mut used = [0.0; 2];
    if limit == SAMPLE {
        for relay in &relays {
            reached(relay, DELIVERED, WARM_UP).await;
        }
        (used, earlier) = (cpu(bench, &relays).await, sum(&relays, DELIVERED).await);
    }
    let begun = Instant::now();
    let rows = rows - earlier;
    let (events, took) = loop {
        let events = sum(&relays, DELIVERED).await - earlier;
        let took = begun.elapsed();
        if events >= rows || took >= limit {
            break (events, took);
        }
        // Scrapes cost relay CPU, so they are frequent only near the end.
        let remaining = took.as_secs_f64() * (rows - events) / events.max(1.0);
        tokio::time::sleep(Duration::from_secs_f64((remaining / 3.0).clamp(0.01, 0.25))).await;
    };
    assert!(events > 0.0 && took < LIMIT, "{events} of {rows} events were delivered");
    let total = cpu(bench, &relays).await;
    let [relays, server] = [0, 1].map(|part| (total[part] - used[part]) * 1e6 / events);
    Run { events_a_second: events / took.as_secs_f64(), relays, server }
}

/// CPU seconds so far: of the relays, and of their server processes.
async fn cpu(bench: &Bench, relays: &[Relay]) -> [f64; 2] {
    [relays.iter().map(Relay::pid).collect(), backends(bench).await]
        .map(|pids| pids.into_iter().filter_map(cpu_seconds).sum())
}

async fn sum(relays: &[Relay], metric: &str) -> f64 {
    let mut sum = 0.0;
    for relay in relays {
        sum += relay.metric(metric, &[]).await.unwrap_or(0.0);
    }
    sum
}

/// The server processes of the relays' role, including walsenders.
async fn backends(bench: &Bench) -> Vec<u32> {
    let query = "SELECT pid FROM pg_stat_activity WHERE usename = current_database()";
    let rows = bench.database.sql().rows(query).await;
    rows.into_iter().flatten().flatten().map(|pid| pid.parse().unwrap()).collect()
}
