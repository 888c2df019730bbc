//! Compares the RabbitMQ sink with a plain lapin client that has the same limits: 1,000 unconfirmed
//! messages, and by default one per key. These are the benchmarks `rabbitmq/…`.
//!
//! The queues have no consumer. After a warm-up, each run counts the publisher confirms for
//! `BENCH_SECONDS`.
//!
//! `PrivateRabbit` is a RabbitMQ server, and `Rabbit` is a virtual host on it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::time::sleep;

use crate::child::ChildProcess;
use crate::delay::LatencyProxy;
use crate::load::{Bench, PAYLOAD_SQL, create_publication_and_slot, create_table_sql, env_number};
use crate::report::{Report, median};
use crate::run::{Runs, copy_slot, drop_slot, unique_name, wait_for_metric};
use crate::steady::{json_number, run_inserts_at_rate};
use crate::support::{PrivateRabbit, QueueKind, Rabbit, RabbitVersion, Relay, Settings};
use crate::usage::CpuUsage;

const QUEUE: &str = "bench";
/// The events' aggregate type and routing key. With [`Scenario::routes_by_id`], the routing key is
/// `bench.ID` instead.
pub(crate) const ROUTING_KEY: &str = "bench";
pub(crate) const WARM_UP: Duration = Duration::from_secs(1);
const DELIVERED_METRIC: &str = "pgoutbox_events_delivered_total";

const QUORUM_QUEUE: (&str, QueueKind) = ("quorum", QueueKind::Quorum);
const CLASSIC_QUEUE: (&str, QueueKind) = ("classic", QueueKind::Classic);
const DEFAULT_KEY_COUNT: u64 = 10_000;
/// The value of [`Scenario::rate`] for a backlog, which is written beforehand and delivered as fast
/// as possible.
const BACKLOG_RATE: u64 = 0;

#[derive(Clone, Copy)]
struct Scenario {
    /// The events per second, or [`BACKLOG_RATE`].
    rate: u64,
    /// The queue type's name in the report, and the type itself.
    queue: (&'static str, QueueKind),
    round_trip_millis: u64,
    /// The number of ordering keys.
    keys: u64,
    max_unconfirmed_per_key: u64,
    /// Whether each routing key ends with the event's ID, which needs a topic exchange.
    routes_by_id: bool,
}

impl Default for Scenario {
    fn default() -> Self {
        Self {
            rate: BACKLOG_RATE,
            queue: QUORUM_QUEUE,
            round_trip_millis: 0,
            keys: DEFAULT_KEY_COUNT,
            max_unconfirmed_per_key: 1,
            routes_by_id: false,
        }
    }
}

struct Run {
    events_per_second: f64,
    /// The CPU microseconds per event of the relay or the plain client.
    cpu: f64,
    /// The mean time until an event's confirm, from its commit or from when the plain client was
    /// due to send it.
    latency_millis: f64,
    /// The relay's peak memory, or 0 for the plain client, whose memory is not measured.
    peak_mebibytes: f64,
}

pub(crate) fn measured_seconds() -> u64 {
    env_number("BENCH_SECONDS", 5)
}

fn backlog_rows(bench: &Bench) -> u64 {
    bench.rows / 4
}

/// Returns the name of the exchange to use, which is also its type.
pub(crate) fn exchange_name(routes_by_id: bool) -> &'static str {
    if routes_by_id { "topic" } else { "direct" }
}

pub(crate) async fn run_selected(bench: &Bench, report: &mut Report) {
    if !report.selects_any_in("rabbitmq/") {
        return;
    }
    let node = PrivateRabbit::start(RabbitVersion::Newest, /* settings */ &[]).await;
    let rabbit = Rabbit::create_on(node.node(), "bench");
    for routes_by_id in [false, true] {
        let name = exchange_name(routes_by_id);
        let exchange_type = name;
        rabbit.create_exchange(name, exchange_type, /* arguments */ json!({}));
    }

    let mut scenarios = scenarios();
    scenarios.retain(|it| report.selects(&it.name()));
    // Backlog scenarios with the same number of keys share one table.
    let backlogs = scenarios.iter().filter(|it| it.is_backlog());
    for keys in backlogs.map(|it| it.keys).collect::<BTreeSet<_>>() {
        let table = format!("keys_{keys}");
        create_table_and_slot(bench, &table).await;
        bench.database.sql().run(&insert_sql(&table, keys, backlog_rows(bench))).await;
    }

    for scenario in scenarios {
        scenario.compare(bench, report, &rabbit).await;
    }
    if report.selects("rabbitmq/memory") {
        measure_memory_while_blocked(bench, report, &node, &rabbit).await;
    }
    // The virtual host must be dropped while its server still runs.
    drop(rabbit);
}

/// Returns every combination of load, queue type, round trip and key count. Each load and queue
/// type also gets two special cases: routing keys that contain the event's ID, and a single key
/// that may have 32 unconfirmed messages.
fn scenarios() -> Vec<Scenario> {
    let mut all = Vec::new();
    for rate in [BACKLOG_RATE, 1000] {
        for queue in [QUORUM_QUEUE, CLASSIC_QUEUE] {
            let base = Scenario { rate, queue, ..Scenario::default() };
            for round_trip_millis in [0, 2, 20] {
                all.extend([10_000, 100, 1].map(|keys| Scenario {
                    round_trip_millis,
                    keys,
                    ..base
                }));
            }
            all.push(Scenario { routes_by_id: true, ..base });
            all.push(Scenario {
                keys: 1,
                max_unconfirmed_per_key: 32,
                round_trip_millis: 2,
                ..base
            });
        }
    }
    all
}

impl Scenario {
    fn is_backlog(self) -> bool {
        self.rate == BACKLOG_RATE
    }

    fn name(self) -> String {
        let Self { queue: (queue, _), round_trip_millis, keys, .. } = self;
        let load = if self.is_backlog() { "backlog" } else { "steady" };
        let variant = match (self.routes_by_id, self.max_unconfirmed_per_key) {
            (true, _) => "/ids".to_owned(),
            (false, 1) => String::new(),
            (false, limit) => format!("/{limit}"),
        };
        format!("rabbitmq/{load}/{keys}keys/{queue}/{round_trip_millis}ms{variant}")
    }

    /// Runs the plain client and the relay alternately, and reports the relay with the client as
    /// its reference.
    async fn compare(self, bench: &Bench, report: &mut Report, rabbit: &Rabbit) {
        let round_trip = Duration::from_millis(self.round_trip_millis);
        let proxy = LatencyProxy::start(rabbit.node().port, round_trip).await;
        let port = if round_trip.is_zero() { rabbit.node().port } else { proxy.port };
        let url = rabbit.relay_url_through(port);
        let table = self.prepare_table(bench).await;
        let settings = self.settings(bench, rabbit, &table, &url);

        let mut plain_runs = Vec::new();
        let mut runs = Runs::empty();
        for _ in 0..bench.runs {
            self.recreate_queue(rabbit);
            plain_runs.push(self.run_plain_client(&url).await);
            let relay = async |settings: &Settings| {
                self.recreate_queue(rabbit);
                self.run_relay(bench, settings, &table).await
            };
            runs.measure_each_build(&settings, relay).await;
        }
        if !self.is_backlog() {
            drop_slot(bench, &table).await;
        }

        let name = self.name();
        let mut record = |suffix: &str, unit: &str, value_of: fn(&Run) -> f64| {
            let plain_median = median(plain_runs.iter().map(value_of).collect());
            // The plain client's memory is not measured and is given as 0, so that result gets no
            // reference.
            let reference = (plain_median > 0.0).then_some(plain_median);
            report.record_median(&format!("{name}{suffix}"), unit, reference, &runs, value_of);
        };
        record("", "events/s", |run| run.events_per_second);
        record("/cpu", "us/event", |run| run.cpu);
        if self.is_backlog() {
            record("/peak", "MiB", |run| run.peak_mebibytes);
        } else {
            record("/latency", "ms", |run| run.latency_millis);
        }
    }

    /// Returns the name of the scenario's table: the shared one for a backlog, and otherwise a new,
    /// empty one. Its publication and slot have the same name.
    async fn prepare_table(self, bench: &Bench) -> String {
        if self.is_backlog() {
            return format!("keys_{}", self.keys);
        }
        let table = unique_name();
        create_table_and_slot(bench, &table).await;
        table
    }

    fn recreate_queue(self, rabbit: &Rabbit) {
        rabbit.node().management.delete(&["queues", rabbit.name(), QUEUE]);
        let (_, queue_kind) = self.queue;
        rabbit.create_queue(QUEUE, queue_kind, /* arguments */ json!({}));
        let pattern =
            if self.routes_by_id { format!("{ROUTING_KEY}.*") } else { ROUTING_KEY.to_owned() };
        rabbit.bind(exchange_name(self.routes_by_id), QUEUE, &pattern);
    }

    fn settings(self, bench: &Bench, rabbit: &Rabbit, table: &str, url: &str) -> Settings {
        let key = if self.routes_by_id {
            format!("{ROUTING_KEY}.${{id}}")
        } else {
            ROUTING_KEY.to_owned()
        };
        let route = json!({"sink": "tasks", "exchange": exchange_name(self.routes_by_id), "routing_key": key});
        Settings::rabbit(&bench.database, rabbit)
            .with("source.postgres.url", bench.database.admin_url())
            .with("source.postgres.slot", table)
            .with("source.postgres.publication", table)
            .with("source.postgres.tables", json!([{"table": format!("public.{table}")}]))
            .with("sinks.tasks.rabbitmq.url", url)
            .with("sinks.tasks.rabbitmq.max_unsettled_per_key", self.max_unconfirmed_per_key)
            .with("routes", json!([route]))
    }

    async fn run_plain_client(self, url: &str) -> Run {
        let numbers =
            [self.keys, self.max_unconfirmed_per_key, self.rate, self.routes_by_id.into()];
        let [keys, limit, rate, routes_by_id] = &numbers.map(|it| it.to_string());
        // The plain client runs in a child process, and reports its measurements as JSON.
        let result =
            ChildProcess::start("publish", &[url, keys, limit, rate, routes_by_id]).finish().await;
        let [per_second, cpu, latency_millis] =
            ["rate", "cpu", "latency"].map(|name| json_number(&result, name));
        Run { events_per_second: per_second, cpu, latency_millis, peak_mebibytes: 0.0 }
    }

    async fn run_relay(self, bench: &Bench, settings: &Settings, table: &str) -> Run {
        if !self.is_backlog() {
            // Discard the events of the previous run.
            let skip =
                format!("SELECT pg_replication_slot_advance('{table}', pg_current_wal_lsn())");
            bench.database.sql().run(&format!("TRUNCATE {table}")).await;
            bench.database.sql().run(&skip).await;
        }
        // Each run reads its own copy of the slot that is named after the table.
        let slot = copy_slot(bench, table).await;
        let settings = settings.clone().with("source.postgres.slot", slot.as_str());
        Relay::init(&settings, &bench.database.admin_url());
        let mut relay = Relay::streaming(&settings).await;

        let write = async {
            let keys = self.keys;
            // This inserts one event. The series only supplies the `n` that `PAYLOAD_SQL` needs.
            let insert = format!(
                "INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload)
                 SELECT gen_random_uuid(), '{ROUTING_KEY}', floor(random() * {keys})::text, 'Happened', {PAYLOAD_SQL}
                 FROM generate_series(1, 1) AS n"
            );
            if !self.is_backlog() {
                let events_per_transaction = 1;
                // The load outlasts the measurement by a second.
                let load_seconds = WARM_UP.as_secs() + measured_seconds() + 1;
                run_inserts_at_rate(
                    bench,
                    self.rate,
                    events_per_transaction,
                    load_seconds,
                    |_writer_index| insert.clone(),
                )
                .await;
            }
        };
        let ((), run) = tokio::join!(write, measure(&relay));

        // The rate would be too low if the backlog had run out during the measurement.
        assert!(
            relay.counter(DELIVERED_METRIC, /* labels */ &[]).await < backlog_rows(bench) as f64,
            "raise BENCH_ROWS"
        );
        relay.kill();
        drop_slot(bench, &slot).await;
        run
    }
}

/// The relay's cumulative counters at one moment.
struct Sample {
    delivered: f64,
    at: Instant,
    usage: CpuUsage,
    total_latency_seconds: f64,
}

/// Waits for the first delivery and the warm-up, and then measures the running relay.
async fn measure(relay: &Relay) -> Run {
    let sample = async || {
        let delivered = relay.counter(DELIVERED_METRIC, /* labels */ &[]).await;
        let at = Instant::now();
        let usage = CpuUsage::of(relay.pid());
        let total_latency_seconds =
            relay.counter("pgoutbox_delivery_seconds_sum", /* labels */ &[]).await;
        Sample { delivered, at, usage, total_latency_seconds }
    };
    wait_for_metric(relay, DELIVERED_METRIC, 1.0).await;
    sleep(WARM_UP).await;
    let first = sample().await;
    sleep(Duration::from_secs(measured_seconds())).await;
    let last = sample().await;

    let events = last.delivered - first.delivered;
    Run {
        events_per_second: events / (last.at - first.at).as_secs_f64(),
        cpu: last.usage.since(&first.usage).cpu_seconds * 1e6 / events,
        latency_millis: (last.total_latency_seconds - first.total_latency_seconds) * 1e3 / events,
        peak_mebibytes: relay.peak_memory() as f64 / (1024.0 * 1024.0),
    }
}

/// Creates an outbox table, and a publication and a slot with the same name.
async fn create_table_and_slot(bench: &Bench, table: &str) {
    let sql = bench.database.sql();
    sql.run(&create_table_sql(table)).await;
    create_publication_and_slot(sql, table, table).await;
}

/// Returns the SQL that commits `count` events in transactions of ten, spread over `keys` ordering
/// keys.
fn insert_sql(table: &str, keys: u64, count: u64) -> String {
    format!(
        "DO $$ BEGIN
           FOR i IN 0..{} LOOP
             INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload)
             SELECT gen_random_uuid(), '{ROUTING_KEY}', (n % {keys})::text, 'Happened', {PAYLOAD_SQL}
             FROM generate_series(i * 10 + 1, (i + 1) * 10) AS n;
             COMMIT;
           END LOOP;
         END $$",
        count / 10 - 1
    )
}

/// Reports the relay's peak memory when a memory alarm blocks RabbitMQ's publishers for a minute
/// under load.
async fn measure_memory_while_blocked(
    bench: &Bench,
    report: &mut Report,
    node: &PrivateRabbit,
    rabbit: &Rabbit,
) {
    let scenario = Scenario { queue: CLASSIC_QUEUE, ..Scenario::default() };
    scenario.recreate_queue(rabbit);
    let table = "rabbit_blocked";
    create_table_and_slot(bench, table).await;
    let settings = scenario.settings(bench, rabbit, table, &rabbit.relay_url());
    Relay::init(&settings, &bench.database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    node.node().set_memory_alarm(true);
    // By default, these are 300,000 events, which is far more than the relay's window holds.
    let count = (bench.rows as f64 * 0.3) as u64;
    let started_at = Instant::now();
    bench.database.sql().run(&insert_sql(table, DEFAULT_KEY_COUNT, count)).await;
    tokio::time::sleep(Duration::from_secs(60).saturating_sub(started_at.elapsed())).await;
    node.node().set_memory_alarm(false);

    wait_for_metric(&relay, "pgoutbox_events_delivered_total", count as f64).await;
    let peak = relay.peak_memory() as f64 / (1024.0 * 1024.0);
    report.record_absolute("rabbitmq/memory/blocked", peak, "MiB");
    relay.terminate().await;
}
