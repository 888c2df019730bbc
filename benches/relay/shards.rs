//! Delivers the same backlog with 1, 2 and 4 shards, and reports the throughput and the CPU time
//! per event relative to one shard. The benchmarks `shards/kafka/…` drain all of it to a local
//! broker. In `shards/latency/…`, the round trip to RabbitMQ limits the rate, and only a sample of
//! a few seconds is measured.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::delay::LatencyProxy;
use crate::load::{Bench, PAYLOAD_SQL, SEQ_AND_XID_COLUMNS, create_table_sql_with, create_topic};
use crate::report::{Report, median};
use crate::run::{unique_name, wait_for_metric};
use crate::support::{
    PrivateRabbit, QueueKind, Rabbit, RabbitVersion, Relay, Settings, Topics, wait_until,
};
use crate::usage::cpu_seconds;

const SHARD_COUNTS: [u16; 3] = [1, 2, 4];

/// Pairs each mode's name in the report with its value of `source.postgres.mode`.
const MODES: [(&str, &str); 2] = [("wal", "wal"), ("polling", "table")];

/// The latency that a proxy adds between the relays and RabbitMQ.
const ROUND_TRIP: Duration = Duration::from_millis(20);

/// A latency-bound run ends after this time, while every shard still has a backlog.
const SAMPLE_DURATION: Duration = Duration::from_secs(4);

/// A sample begins when every shard has delivered this many events, which excludes connecting and
/// filling the window.
const WARM_UP_EVENTS: f64 = 600.0;

const DELIVERED_METRIC: &str = "pgoutbox_events_delivered_total";

/// The time limit for delivering a whole backlog. A run that reaches it fails.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);

/// The events' aggregate type, which is also their routing key and the name of the exchange, the
/// queue and the topic.
const DESTINATION: &str = "bench";

/// How the events of a backlog are distributed over transactions and aggregates.
#[derive(Clone, Copy)]
struct Distribution {
    events_per_transaction: u64,
    /// The aggregate ID, as SQL of the row number `n` and the transaction number `i`.
    key: &'static str,
}

/// Consecutive events belong to different aggregates.
const SPREAD: Distribution = Distribution { events_per_transaction: 10, key: "n % 10000" };

/// Each transaction is a burst of one aggregate's events. The default window of 15,000 events holds
/// only 30 such bursts. RabbitMQ gets one event per aggregate and round trip, so each relay can
/// send only 30 events per round trip.
const BURSTS: Distribution = Distribution { events_per_transaction: 500, key: "i" };

/// A configuration and a backlog, which are measured with each number of shards.
struct Case {
    name: String,
    settings: Settings,
    distribution: Distribution,
    rows: u64,
    runs: usize,
    /// [`SAMPLE_DURATION`] to measure a sample after a warm-up, or [`DRAIN_TIMEOUT`] to measure
    /// the whole backlog.
    time_limit: Duration,
}

struct Run {
    events_per_second: f64,
    /// The CPU microseconds per event of all shards together.
    relay_cpu_micros: f64,
    /// The CPU microseconds per event of their PostgreSQL backends.
    server_cpu_micros: f64,
}

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if report.selects_any_in("shards/kafka") {
        measure_local_kafka(bench, report).await;
    }
    if report.selects_any_in("shards/latency") {
        measure_distant_rabbitmq(bench, report).await;
    }
}

async fn measure_local_kafka(bench: &Bench, report: &mut Report) {
    let topics = Topics::new(&bench.kafka.brokers(), "shards");
    create_topic(&topics, DESTINATION).await;
    for (mode_name, mode) in MODES {
        let case = Case {
            name: format!("shards/kafka/{mode_name}"),
            settings: Settings::new(&bench.database, &topics).with("source.postgres.mode", mode),
            distribution: SPREAD,
            rows: bench.rows,
            runs: bench.runs,
            time_limit: DRAIN_TIMEOUT,
        };
        let no_reset = || ();
        compare(bench, report, &case, no_reset).await;
    }
    topics.delete(DESTINATION).await;
}

async fn measure_distant_rabbitmq(bench: &Bench, report: &mut Report) {
    let node = PrivateRabbit::start(RabbitVersion::Newest, /* settings */ &[]).await;
    let rabbit = Rabbit::create_on(node.node(), "shards");
    rabbit.create_exchange(DESTINATION, "direct", /* arguments */ json!({}));
    let delay = LatencyProxy::start(node.node().port, ROUND_TRIP).await;
    let settings = Settings::rabbit(&bench.database, &rabbit)
        .with("sinks.tasks.rabbitmq.url", rabbit.relay_url_through(delay.port))
        .with("routes.0.exchange", DESTINATION);
    let recreate_queue = || {
        rabbit.node().management.delete(&["queues", rabbit.name(), DESTINATION]);
        rabbit.create_queue(DESTINATION, QueueKind::Classic, /* arguments */ json!({}));
        rabbit.bind(DESTINATION, DESTINATION, DESTINATION);
    };

    let wal_mode_only = &MODES[..1];
    for (kind, distribution, modes) in
        [("spread", SPREAD, wal_mode_only), ("bursts", BURSTS, &MODES[..])]
    {
        for (mode_name, mode) in modes {
            let case = Case {
                name: format!("shards/latency/{kind}/{mode_name}"),
                settings: settings.clone().with("source.postgres.mode", *mode),
                distribution,
                // The backlog must outlast the sample, even with four shards.
                rows: bench.rows * 2,
                runs: 1,
                time_limit: SAMPLE_DURATION,
            };
            compare(bench, report, &case, recreate_queue).await;
        }
    }
}

/// Measures and reports `case` with each number of shards. It calls `reset_broker` before each run.
async fn compare(bench: &Bench, report: &mut Report, case: &Case, reset_broker: impl Fn()) {
    if !report.selects_any_in(&case.name) {
        return;
    }
    let mut runs = SHARD_COUNTS.map(|_| Vec::new());
    for _ in 0..case.runs {
        let sql = bench.database.sql();
        let table = unique_name();
        sql.run(&create_table_sql_with(&table, SEQ_AND_XID_COLUMNS)).await;
        // All sets are initialized before the rows are written, so that each finds the same
        // backlog.
        let sets = SHARD_COUNTS.map(|shard_count| init(bench, case, &table, shard_count));
        let rows = write(bench, case, &table).await;
        for ((settings, shard_count), runs) in sets.iter().zip(SHARD_COUNTS).zip(&mut runs) {
            reset_broker();
            runs.push(drain(bench, settings, shard_count, rows, case.time_limit).await);
            let arguments = ["--url", &bench.database.admin_url(), "--force"];
            let dropped = Relay::command(settings, "drop", &arguments);
            assert!(dropped.status.success(), "{dropped:?}");
        }
        sql.run(&format!("DROP TABLE {table}")).await;
    }

    for (shard_count, set_runs) in SHARD_COUNTS.iter().zip(&runs) {
        let mut record = |suffix: &str, unit: &str, value_of: fn(&Run) -> f64| {
            let value = median(set_runs.iter().map(value_of).collect());
            let with_one_shard = median(runs[0].iter().map(value_of).collect());
            report.record(
                &format!("{}/{shard_count}{suffix}", case.name),
                value,
                unit,
                Some(with_one_shard),
            );
        };
        record("", "events/s", |run| run.events_per_second);
        record("/cpu/relay", "us/event", |run| run.relay_cpu_micros);
        record("/cpu/server", "us/event", |run| run.server_cpu_micros);
    }
}

/// Initializes a set of shards under a unique name, so that each set reads the whole backlog, and
/// returns its settings.
fn init(bench: &Bench, case: &Case, table: &str, shard_count: u16) -> Settings {
    let slot = unique_name();
    let settings = (case.settings.clone().with_shards(shard_count))
        .with("source.postgres.slot", slot.as_str())
        .with("source.postgres.publication", slot.as_str())
        .with("source.postgres.tables.0.table", format!("public.{table}"));
    Relay::init(&settings, &bench.database.admin_url());
    settings
}

/// Writes the backlog in whole transactions, and returns its number of rows.
async fn write(bench: &Bench, case: &Case, table: &str) -> f64 {
    let Distribution { events_per_transaction: size, key } = case.distribution;
    let transactions = case.rows.div_ceil(size);
    let insert = format!(
        "DO $$ BEGIN
           FOR i IN 0..{transactions} - 1 LOOP
             INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload)
             SELECT gen_random_uuid(), '{DESTINATION}', ({key})::text, 'Happened', {PAYLOAD_SQL}
             FROM generate_series(i * {size} + 1, (i + 1) * {size}) AS n;
             COMMIT;
           END LOOP;
         END $$"
    );
    bench.database.sql().run(&insert).await;
    // Set the rows' hint bits now, so that this work does not slow down the first set of shards.
    bench.database.sql().run(&format!("VACUUM ANALYZE {table}")).await;
    (transactions * size) as f64
}

/// Runs a set until it has delivered `rows` events or `time_limit` has passed.
async fn drain(
    bench: &Bench,
    settings: &Settings,
    shard_count: u16,
    rows: f64,
    time_limit: Duration,
) -> Run {
    let start = |index| match shard_count {
        1 => Relay::start(settings),
        _ => Relay::start_shard(settings, index),
    };
    let relays: Vec<Relay> = (0..shard_count).map(start).collect();
    wait_until("a relay to connect", async || {
        (sum_metric(&relays, "pgoutbox_source_connected").await > 0.0).then_some(())
    })
    .await;

    let mut warm_up_events = 0.0;
    let mut warm_up_cpu = CpuSeconds::default();
    let is_sample = time_limit == SAMPLE_DURATION;
    if is_sample {
        for relay in &relays {
            wait_for_metric(relay, DELIVERED_METRIC, WARM_UP_EVENTS).await;
        }
        warm_up_cpu = sample_cpu(bench, &relays).await;
        warm_up_events = sum_metric(&relays, DELIVERED_METRIC).await;
    }

    let started_at = Instant::now();
    let rows = rows - warm_up_events;
    let (events, took) = loop {
        let events = sum_metric(&relays, DELIVERED_METRIC).await - warm_up_events;
        let took = started_at.elapsed();
        if events >= rows || took >= time_limit {
            break (events, took);
        }
        // Scrapes cost relay CPU, so sleep for a third of the estimated remaining time, between 10
        // and 250 ms.
        let remaining = took.as_secs_f64() * (rows - events) / events.max(1.0);
        tokio::time::sleep(Duration::from_secs_f64((remaining / 3.0).clamp(0.01, 0.25))).await;
    };
    assert!(events > 0.0 && took < DRAIN_TIMEOUT, "{events} of {rows} events were delivered");

    let total = sample_cpu(bench, &relays).await;
    Run {
        events_per_second: events / took.as_secs_f64(),
        relay_cpu_micros: (total.relays - warm_up_cpu.relays) * 1e6 / events,
        server_cpu_micros: (total.backends - warm_up_cpu.backends) * 1e6 / events,
    }
}

/// The CPU time that the relays and their PostgreSQL backends have used since they started.
#[derive(Default)]
struct CpuSeconds {
    relays: f64,
    backends: f64,
}

async fn sample_cpu(bench: &Bench, relays: &[Relay]) -> CpuSeconds {
    let pids = backend_pids(bench).await;
    CpuSeconds {
        relays: relays.iter().map(Relay::pid).filter_map(cpu_seconds).sum(),
        backends: pids.into_iter().filter_map(cpu_seconds).sum(),
    }
}

async fn sum_metric(relays: &[Relay], metric: &str) -> f64 {
    let mut sum = 0.0;
    for relay in relays {
        sum += relay.metric(metric, /* labels */ &[]).await.unwrap_or(0.0);
    }
    sum
}

/// Returns the process IDs of the relays' backends, including walsenders. Their role is named after
/// the database.
async fn backend_pids(bench: &Bench) -> Vec<u32> {
    let query = "SELECT pid FROM pg_stat_activity WHERE usename = current_database()";
    let rows = bench.database.sql().rows(query).await;
    // Each row is a list of nullable columns, here just one.
    rows.into_iter().flatten().flatten().map(|pid| pid.parse().unwrap()).collect()
}
