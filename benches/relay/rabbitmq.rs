//! The relay against a plain lapin client with the same limits: 1,000 unconfirmed messages, and one per key.
//!
//! Nobody reads the queues. Each run counts the confirms of `BENCH_SECONDS`, after a warm-up.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::time::sleep;

use crate::child::Client;
use crate::delay::Delay;
use crate::load::{Bench, PAYLOAD, create_slot, create_table, variable};
use crate::report::{Report, median};
use crate::run::{Runs, copy_slot, drop_slot, new_slot, reached};
use crate::steady::{number, write_by};
use crate::support::{PrivateRabbit, QueueKind, Rabbit, RabbitVersion, Relay, Settings};
use crate::usage::Usage;

const QUEUE: &str = "bench";
pub(crate) const KEY: &str = "bench";
pub(crate) const WARM_UP: Duration = Duration::from_secs(1);
const DELIVERED: &str = "pgoutbox_events_delivered_total";

const QUEUES: [(&str, QueueKind); 2] =
    [("quorum", QueueKind::Quorum), ("classic", QueueKind::Classic)];

#[derive(Clone, Copy)]
struct Scenario {
    /// Events per second, or 0 for a backlog.
    rate: u64,
    queue: (&'static str, QueueKind),
    round_trip_millis: u64,
    keys: u64,
    unconfirmed_per_key: u64,
    /// The routing key ends with the event's ID.
    has_ids: bool,
}

impl Default for Scenario {
    fn default() -> Self {
        let queue = QUEUES[0];
        let keys = 10_000;
        Self { rate: 0, queue, round_trip_millis: 0, keys, unconfirmed_per_key: 1, has_ids: false }
    }
}

struct Run {
    per_second: f64,
    /// The client's, in microseconds per event.
    cpu: f64,
    /// The mean from the commit, or the due time, to the confirm.
    latency_millis: f64,
    peak_mebibytes: f64,
}

pub(crate) fn seconds() -> u64 {
    variable("BENCH_SECONDS", 5)
}

pub(crate) fn exchange(has_ids: bool) -> &'static str {
    if has_ids { "topic" } else { "direct" }
}

pub(crate) async fn all(bench: &Bench, report: &mut Report) {
    if !report.wants_some("rabbitmq/") {
        return;
    }
    let node = PrivateRabbit::start(RabbitVersion::Newest, &[]).await;
    let rabbit = Rabbit::create_on(node.node(), "bench");
    for kind in [false, true].map(exchange) {
        rabbit.create_exchange(kind, kind, json!({}));
    }
    let mut scenarios = scenarios();
    scenarios.retain(|it| report.wants(&it.name()));
    let backlogs = scenarios.iter().filter(|it| it.rate == 0);
    for keys in backlogs.map(|it| it.keys).collect::<BTreeSet<_>>() {
        let table = format!("keys_{keys}");
        create(bench, &table).await;
        bench.database.sql().run(&insert(&table, keys, bench.rows / 4)).await;
    }
    for scenario in scenarios {
        scenario.compare(bench, report, &rabbit).await;
    }
    if report.wants("rabbitmq/memory") {
        blocked(bench, report, &node, &rabbit).await;
    }
    drop(rabbit);
}

fn scenarios() -> Vec<Scenario> {
    let mut all = Vec::new();
    for (rate, queue) in [0, 1000].into_iter().flat_map(|rate| QUEUES.map(|it| (rate, it))) {
        let usual = Scenario { rate, queue, ..Scenario::default() };
        for round_trip_millis in [0, 2, 20] {
            all.extend([10_000, 100, 1].map(|keys| Scenario { round_trip_millis, keys, ..usual }));
        }
        all.push(Scenario { has_ids: true, ..usual });
        all.push(Scenario { keys: 1, unconfirmed_per_key: 32, round_trip_millis: 2, ..usual });
    }
    all
}

impl Scenario {
    fn name(self) -> String {
        let Self { queue: (queue, _), round_trip_millis, keys, .. } = self;
        let load = if self.rate == 0 { "backlog" } else { "steady" };
        let variant = match (self.has_ids, self.unconfirmed_per_key) {
            (true, _) => "/ids".to_owned(),
            (false, 1) => String::new(),
            (false, limit) => format!("/{limit}"),
        };
        format!("rabbitmq/{load}/{keys}keys/{queue}/{round_trip_millis}ms{variant}")
    }

    async fn compare(self, bench: &Bench, report: &mut Report, rabbit: &Rabbit) {
        let round_trip = Duration::from_millis(self.round_trip_millis);
        let proxy = Delay::start(rabbit.node().port, round_trip).await;
        let port = if round_trip.is_zero() { rabbit.node().port } else { proxy.port };
        let url = rabbit.relay_url_through(port);
        let table = self.table(bench).await;
        let settings = self.settings(bench, rabbit, &table, &url);
        let mut plain = Vec::new();
        let mut runs = Runs::none();
        for _ in 0..bench.runs {
            self.recreate_queue(rabbit);
            plain.push(self.plain_client(&url).await);
            let relay = async |settings: &Settings| {
                self.recreate_queue(rabbit);
                self.relay(bench, settings, &table).await
            };
            runs.measure(&settings, relay).await;
        }
        if self.rate > 0 {
            drop_slot(bench, &table).await;
        }
        let name = self.name();
        let mut figure = |suffix: &str, unit: &str, of: fn(&Run) -> f64| {
            let reference = Some(median(plain.iter().map(of).collect())).filter(|it| *it > 0.0);
            report.runs(&format!("{name}{suffix}"), unit, reference, &runs, of);
        };
        figure("", "events/s", |run| run.per_second);
        figure("/cpu", "us/event", |run| run.cpu);
        if self.rate == 0 {
            figure("/peak", "MiB", |run| run.peak_mebibytes);
        } else {
            figure("/latency", "ms", |run| run.latency_millis);
        }
    }

    /// It has a publication and a slot of the same name.
    async fn table(self, bench: &Bench) -> String {
        if self.rate == 0 {
            return format!("keys_{}", self.keys);
        }
        let table = new_slot();
        create(bench, &table).await;
        table
    }

    fn recreate_queue(self, rabbit: &Rabbit) {
        rabbit.node().management.delete(&["queues", rabbit.name(), QUEUE]);
        rabbit.create_queue(QUEUE, self.queue.1, json!({}));
        let pattern = if self.has_ids { format!("{KEY}.*") } else { KEY.to_owned() };
        rabbit.bind(exchange(self.has_ids), QUEUE, &pattern);
    }

    fn settings(self, bench: &Bench, rabbit: &Rabbit, table: &str, url: &str) -> Settings {
        let key = if self.has_ids { format!("{KEY}.${{id}}") } else { KEY.to_owned() };
        let route =
            json!({"sink": "tasks", "exchange": exchange(self.has_ids), "routing_key": key});
        Settings::rabbit(&bench.database, rabbit)
            .with("source.postgres.url", bench.database.admin_url())
            .with("source.postgres.slot", table)
            .with("source.postgres.publication", table)
            .with("source.postgres.tables", json!([{"table": format!("public.{table}")}]))
            .with("sinks.tasks.rabbitmq.url", url)
            .with("sinks.tasks.rabbitmq.max_unsettled_per_key", self.unconfirmed_per_key)
            .with("routes", json!([route]))
    }

    async fn plain_client(self, url: &str) -> Run {
        let numbers = [self.keys, self.unconfirmed_per_key, self.rate, self.has_ids.into()];
        let [keys, limit, rate, has_ids] = &numbers.map(|it| it.to_string());
        let sent = Client::start("publish", &[url, keys, limit, rate, has_ids]).finish().await;
        let [per_second, cpu, latency_millis] =
            ["rate", "cpu", "latency"].map(|name| number(&sent, name));
        Run { per_second, cpu, latency_millis, peak_mebibytes: 0.0 }
    }

    async fn relay(self, bench: &Bench, settings: &Settings, table: &str) -> Run {
        if self.rate > 0 {
            let skip =
                format!("SELECT pg_replication_slot_advance('{table}', pg_current_wal_lsn())");
            bench.database.sql().run(&format!("TRUNCATE {table}")).await;
            bench.database.sql().run(&skip).await;
        }
        let slot = copy_slot(bench, table).await;
        let settings = settings.clone().with("source.postgres.slot", slot.as_str());
        Relay::init(&settings, &bench.database.admin_url());
        let mut relay = Relay::streaming(&settings).await;
        let write = async {
            let keys = self.keys;
            let insert = format!(
                "INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload)
                 SELECT gen_random_uuid(), '{KEY}', floor(random() * {keys})::text, 'Happened', {PAYLOAD}
                 FROM generate_series(1, 1) AS n"
            );
            if self.rate > 0 {
                write_by(bench, self.rate, 1, WARM_UP.as_secs() + seconds() + 1, |_| {
                    insert.clone()
                })
                .await;
            }
        };
        let ((), run) = tokio::join!(write, measure(&relay));
        assert!(relay.counter(DELIVERED, &[]).await < (bench.rows / 4) as f64, "raise BENCH_ROWS");
        relay.kill();
        drop_slot(bench, &slot).await;
        run
    }
}

async fn measure(relay: &Relay) -> Run {
    let sample = async || {
        let delivered = relay.counter(DELIVERED, &[]).await;
        let at = Instant::now();
        let usage = Usage::of(relay.pid());
        (delivered, at, usage, relay.counter("pgoutbox_delivery_seconds_sum", &[]).await)
    };
    reached(relay, DELIVERED, 1.0).await;
    sleep(WARM_UP).await;
    let first = sample().await;
    sleep(Duration::from_secs(seconds())).await;
    let last = sample().await;
    let events = last.0 - first.0;
    Run {
        per_second: events / (last.1 - first.1).as_secs_f64(),
        cpu: last.2.since(&first.2).cpu * 1e6 / events,
        latency_millis: (last.3 - first.3) * 1e3 / events,
        peak_mebibytes: relay.peak_memory() as f64 / (1024.0 * 1024.0),
    }
}

async fn create(bench: &Bench, table: &str) {
    let sql = bench.database.sql();
    sql.run(&create_table(table)).await;
    create_slot(sql, table, table).await;
}

fn insert(table: &str, keys: u64, count: u64) -> String {
    format!(
        "DO $$ BEGIN
           FOR i IN 0..{} LOOP
             INSERT INTO {table} (id, aggregate_type, aggregate_id, event_type, payload)
             SELECT gen_random_uuid(), '{KEY}', (n % {keys})::text, 'Happened', {PAYLOAD}
             FROM generate_series(i * 10 + 1, (i + 1) * 10) AS n;
             COMMIT;
           END LOOP;
         END $$",
        count / 10 - 1
    )
}

/// Most memory while the broker blocks its publishers for a minute under load.
async fn blocked(bench: &Bench, report: &mut Report, node: &PrivateRabbit, rabbit: &Rabbit) {
    let scenario = Scenario { queue: QUEUES[1], ..Scenario::default() };
    scenario.recreate_queue(rabbit);
    let table = "rabbit_blocked";
    create(bench, table).await;
    let settings = scenario.settings(bench, rabbit, table, &rabbit.relay_url());
    Relay::init(&settings, &bench.database.admin_url());
    let mut relay = Relay::streaming(&settings).await;
    node.node().set_memory_alarm(true);
    let count = (bench.rows as f64 * 0.3) as u64;
    let begun = Instant::now();
    bench.database.sql().run(&insert(table, 10_000, count)).await;
    tokio::time::sleep(Duration::from_secs(60).saturating_sub(begun.elapsed())).await;
    node.node().set_memory_alarm(false);
    reached(&relay, "pgoutbox_events_delivered_total", count as f64).await;
    let peak = relay.peak_memory() as f64 / (1024.0 * 1024.0);
    report.figure("rabbitmq/memory/blocked", peak, "MiB", None);
    relay.terminate().await;
}
