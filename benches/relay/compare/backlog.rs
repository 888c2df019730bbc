//! Draining a backlog, timed from the connection to the last record in Kafka.

use std::time::{Duration, Instant};

use super::contender::{Contender, Running};
use super::producer;
use super::results::{Figures, Results};
use super::stage::{Broker, Job, LOCAL, REMOTE, Stage};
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
}

const fn scenario(name: &'static str, title: &'static str, size: u32) -> Scenario {
    Scenario { name, title, size, is_large: false, broker: LOCAL }
}

const SCENARIOS: [Scenario; 5] = [
    scenario("backlog/1row", "Backlog, 1 row per transaction", 1),
    scenario("backlog/10rows", "Backlog, 10 rows per transaction", 10),
    scenario("backlog/1000rows", "Backlog, 1,000 rows per transaction", 1000),
    Scenario { is_large: true, ..scenario("backlog/4kB", "Backlog, 4 KB events", 10) },
    Scenario { broker: REMOTE, ..scenario("backlog/remote", "Backlog, broker 20 ms away", 10) },
];

pub(super) async fn all(stage: &Stage, report: &Report, results: &mut Results) {
    let mut is_warm = false;
    for scenario in SCENARIOS.iter().filter(|it| report.wants(&format!("compare/{}", it.name))) {
        let workload = scenario.write(stage).await;
        // The JVMs of the broker and the workers compile their code in a first run.
        if !std::mem::replace(&mut is_warm, true) {
            for contender in Contender::chosen().filter(|it| it.publishes()) {
                scenario.run(stage, &workload, contender).await;
            }
        }
        for round in 0..stage.bench.runs {
            for contender in
                Contender::in_round(round).filter(|it| it.publishes() || !scenario.broker.is_remote)
            {
                let figures = scenario.run(stage, &workload, contender).await;
                results.add((scenario.name, scenario.title), contender, figures);
            }
        }
    }
}

impl Scenario {
    fn rows(&self, stage: &Stage) -> u64 {
        stage.bench.rows / if self.is_large { 5 } else { 1 }
    }

    async fn fill(&self, stage: &Stage, table: &str, rows: u64) {
        let payload = if self.is_large { LARGE_PAYLOAD } else { PAYLOAD };
        let sql = stage.bench.database.sql();
        sql.run(&insert_with(table, rows, self.size, payload)).await;
        // Otherwise the flush of these rows would compete with the first contender.
        sql.run("CHECKPOINT").await;
    }

    async fn write(&self, stage: &Stage) -> Workload {
        let (sql, table) = (stage.bench.database.sql(), new_slot());
        sql.run(&create_table(&table)).await;
        create_slot(sql, &table, &table).await;
        self.fill(stage, &table, self.rows(stage)).await;
        let end = sql.value("SELECT pg_current_wal_insert_lsn()").await.unwrap();
        Workload { size: self.size, publication: table.clone(), slot: table.clone(), table, end }
    }

    async fn run(&self, stage: &Stage, workload: &Workload, contender: Contender) -> Figures {
        let (mut table, mut rows) = (workload.table.clone(), self.rows(stage));
        if contender == Contender::Recvlogical {
            let run = drain::receive(&stage.bench, workload, Socket::Tcp).await;
            let seconds = stage.bench.rows as f64 / run.rows_a_second;
            return figures(rows, seconds, [Some(run.cpu[0]), Some(run.cpu[1]), None], None);
        }
        // The loop consumes its table, and is too slow for all rows.
        if contender == Contender::Loop {
            (table, rows) = (new_slot(), (rows / 50_000).max(1) * 1000);
            stage.create_polled(&table).await;
            self.fill(stage, &table, rows).await;
        }
        let job = stage.job(&table, &workload.slot, self.broker, true).await;
        contender.prepare(stage, &job);
        let server = Meter::start(contender.server_processes(stage));
        let broker = Meter::start("kafka.Kafka".to_owned());
        let before = match contender {
            Contender::Debezium(tuning) => usage::restart_count(stage.worker(tuning).pid()),
            _ => 0.0,
        };
        let mut running = contender.start(stage, &job).await;
        let begun = match (contender, &mut running) {
            (Contender::Producer, Running::Client(client)) => {
                let bytes = if self.is_large { 4000 } else { 400 };
                producer::request(client, rows, bytes, 1, u64::MAX);
                Instant::now()
            }
            (Contender::Loop, _) => Instant::now(),
            _ => connected(stage, &job).await,
        };
        let ended = match &running {
            Running::Relay(relay) if !contender.publishes() => {
                reached(relay, "pgoutbox_events_delivered_total", rows as f64).await
            }
            _ => stage.reached(&job, rows).await,
        };
        let relay = usage::cpu_seconds(running.pid()).unwrap() - before;
        let (peak, server, broker) =
            (usage::peak_memory(running.pid()), server.finish(), broker.finish());
        running.stop().await;
        stage.finish(job).await;
        let cpu = [
            Some(relay),
            contender.reads().then_some(server),
            contender.publishes().then_some(broker),
        ];
        figures(rows, (ended - begun).as_secs_f64(), cpu, Some(peak))
    }
}

/// When the job's slot became active.
async fn connected(stage: &Stage, job: &Job) -> Instant {
    let active =
        format!("SELECT active FROM pg_replication_slots WHERE slot_name = '{}'", job.slot);
    for _ in 0..12_000 {
        if stage.bench.database.sql().value(&active).await.as_deref() == Some("t") {
            return Instant::now();
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("nobody reads {}", job.slot)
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
