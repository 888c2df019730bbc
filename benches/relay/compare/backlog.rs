//! Draining a backlog, timed from the first tenth to the last record in Kafka, so that no startup counts.

use std::time::Duration;

use futures_util::future::OptionFuture;

use super::contender::{Contender, Running};
use super::producer;
use super::results::{Figures, Results};
use super::stage::{Broker, LOCAL, REMOTE, Stage, WIDE_REMOTE};
use crate::drain::{self, Socket};
use crate::load::{PAYLOAD, Workload, create_slot, create_table, insert_with};
use crate::report::Report;
use crate::run::{new_slot, reached};
use crate::usage::{self, Meter};

/// 4,000 hexadecimal digits, which PostgreSQL stores out of line.
const LARGE_PAYLOAD: &str = "jsonb_build_object('n', n, 'text', substr(
    (SELECT string_agg(md5(g::text), '') FROM generate_series(1, 1000) AS g), 1 + n * 7919 % 28000, 4000))";

struct Scenario {
    name: &'static str,
    title: &'static str,
    /// Rows per transaction.
    size: u32,
    is_large: bool,
    broker: Broker,
    /// The round trip that a proxy adds to the database.
    latency: Option<Duration>,
}

const fn scenario(name: &'static str, title: &'static str, size: u32) -> Scenario {
    Scenario { name, title, size, is_large: false, broker: LOCAL, latency: None }
}

const SCENARIOS: [Scenario; 8] = [
    scenario("backlog/1row", "Backlog, 1 row per transaction", 1),
    scenario("backlog/10rows", "Backlog, 10 rows per transaction", 10),
    scenario("backlog/1000rows", "Backlog, 1,000 rows per transaction", 1000),
    Scenario { is_large: true, ..scenario("backlog/4kB", "Backlog, 4 KB events", 10) },
    Scenario { broker: REMOTE, ..scenario("backlog/remote", "Backlog, broker 20 ms away", 10) },
    Scenario {
        broker: WIDE_REMOTE,
        ..scenario("backlog/wide", "Backlog, 60 partitions, 20 ms", 10)
    },
    Scenario {
        latency: Some(Duration::from_millis(1)),
        ..scenario("backlog/database/1ms", "Backlog, database 1 ms away", 10)
    },
    Scenario {
        latency: Some(Duration::from_millis(20)),
        ..scenario("backlog/database/20ms", "Backlog, database 20 ms away", 10)
    },
];

/// A JVM is warm once two runs in a row are less than this much faster than its best one.
const STABLE: f64 = 1.05;

pub(super) async fn all(stage: &Stage, report: &Report, results: &mut Results) {
    let mut is_warm = false;
    for scenario in SCENARIOS.iter().filter(|it| report.wants(&format!("compare/{}", it.name))) {
        let workload = scenario.write(stage).await;
        if !std::mem::replace(&mut is_warm, true) {
            for contender in Contender::chosen()
                .filter(|it| matches!(it, Contender::Pgoutbox | Contender::Debezium(_)))
            {
                scenario.warm_up(stage, &workload, contender).await;
            }
        }
        for round in 0..stage.bench.runs {
            for contender in Contender::in_round(round).filter(|it| scenario.includes(*it)) {
                let figures = scenario.run(stage, &workload, contender).await;
                results.add((scenario.name, scenario.title), contender, figures);
            }
        }
    }
}

impl Scenario {
    fn includes(&self, contender: Contender) -> bool {
        match contender {
            Contender::Pgoutbox | Contender::Old => true,
            _ => {
                contender != Contender::Streaming
                    && self.latency.is_none()
                    && (contender.publishes() || self.broker.link.is_none())
            }
        }
    }

    /// Repeats until the JVMs of the broker and the worker have stopped getting faster.
    async fn warm_up(&self, stage: &Stage, workload: &Workload, contender: Contender) {
        let mut best = 0.0_f64;
        let mut stable_runs = 0;
        while stable_runs < 2 {
            let rate = self.run(stage, workload, contender).await[0].2.unwrap();
            println!("# warm-up {}: rate {rate:.1}", contender.names().0);
            stable_runs = if rate < best * STABLE { stable_runs + 1 } else { 0 };
            best = best.max(rate);
        }
    }

    fn rows(&self, stage: &Stage) -> u64 {
        // The producer pool grows for about as long as the usual backlog lasts.
        let factor = if self.broker.partitions > LOCAL.partitions { 2 } else { 1 };
        stage.bench.rows * factor / if self.is_large { 5 } else { 1 }
    }

    async fn fill(&self, stage: &Stage, table: &str, rows: u64) {
        let payload = if self.is_large { LARGE_PAYLOAD } else { PAYLOAD };
        let sql = stage.bench.database.sql();
        sql.run(&insert_with(table, rows, self.size, payload)).await;
        // Otherwise the flush of these rows would compete with the first contender.
        sql.run("CHECKPOINT").await;
    }

    async fn write(&self, stage: &Stage) -> Workload {
        let sql = stage.bench.database.sql();
        let table = new_slot();
        sql.run(&create_table(&table)).await;
        create_slot(sql, &table, &table).await;
        self.fill(stage, &table, self.rows(stage)).await;
        let end = sql.value("SELECT pg_current_wal_insert_lsn()").await.unwrap();
        Workload { size: self.size, publication: table.clone(), slot: table.clone(), table, end }
    }

    async fn run(&self, stage: &Stage, workload: &Workload, contender: Contender) -> Figures {
        let mut table = workload.table.clone();
        let mut rows = self.rows(stage);
        if contender == Contender::Recvlogical {
            let run = drain::receive(&stage.bench, workload, Socket::Tcp).await;
            let seconds = stage.bench.rows as f64 / run.rows_a_second;
            return figures(rows, seconds, [Some(run.cpu[0]), Some(run.cpu[1]), None], None);
        }
        // The loop consumes its table, and is too slow for all rows.
        if contender == Contender::Loop {
            table = new_slot();
            rows = (rows / 50_000).max(1) * 1000;
            stage.create_polled(&table).await;
            self.fill(stage, &table, rows).await;
        }
        let mut job = stage.job(&table, &workload.slot, self.broker, true).await;
        contender.prepare(stage, &job);
        let _proxy =
            OptionFuture::from(self.latency.map(|it| stage.delay_database(&mut job, it))).await;
        let server = Meter::start(contender.server_processes(stage));
        let broker = Meter::start("kafka.Kafka".to_owned());
        let before = match contender {
            Contender::Debezium(tuning) => usage::restart_count(stage.worker(tuning).pid()),
            _ => 0.0,
        };
        let mut running = contender.start(stage, &job).await;
        if let (Contender::Producers(_), Running::Client(client)) = (contender, &mut running) {
            producer::request(client, rows, if self.is_large { 4000 } else { 400 }, 1, u64::MAX);
        }
        let progress = async |count: u64| match &running {
            Running::Relay(relay) if !contender.publishes() => {
                (reached(relay, "pgoutbox_events_delivered_total", count as f64).await, count)
            }
            _ => (stage.reached(&job, count).await, stage.records(&job)),
        };
        let (begun, first) = progress(rows / 10).await;
        let (ended, _) = progress(rows).await;
        let relay = usage::cpu_seconds(running.pid()).unwrap() - before;
        let peak = usage::peak_memory(running.pid());
        let server = server.finish();
        let broker = broker.finish();
        running.stop().await;
        stage.finish(job).await;
        let cpu = [
            Some(relay),
            contender.reads().then_some(server),
            contender.publishes().then_some(broker),
        ];
        figures(
            rows,
            (ended - begun).as_secs_f64() * rows as f64 / (rows - first) as f64,
            cpu,
            Some(peak),
        )
    }
}

fn figures(rows: u64, seconds: f64, cpu: [Option<f64>; 3], peak_bytes: Option<f64>) -> Figures {
    let [relay, server, broker] = cpu.map(|it| it.map(|seconds| seconds * 1e6 / rows as f64));
    vec![
        ("rate", "k rows/s", Some(rows as f64 / seconds / 1000.0)),
        ("relay", "Relay, µs per event", relay),
        ("broker", "Broker, µs per event", broker),
        ("server", "PostgreSQL, µs per event", server),
        ("memory", "Peak memory, MiB", peak_bytes.map(|bytes| bytes / f64::from(1 << 20))),
    ]
}
