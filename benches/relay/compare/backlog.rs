//! Measures how fast each *contender*, a program in `make compare`, delivers a backlog of committed rows. The time runs
//! from the first tenth of the records to the last, so that startup does not count.

use std::time::Duration;

use super::contender::{Contender, Running};
use super::producer;
use super::results::{Figures, Results};
use super::stage::{Broker, LOCAL, REMOTE, Stage, WIDE_REMOTE};
use crate::drain::{self, Socket};
use crate::load::{PAYLOAD, Workload, create_slot, create_table, insert_with};
use crate::report::Report;
use crate::run::{new_slot, reached};
use crate::usage::{self, Meter};

/// The SQL for a payload of 4,000 hexadecimal digits, which vary with the row number `n`. PostgreSQL stores it out of line.
const LARGE_PAYLOAD: &str = "jsonb_build_object('n', n, 'text', substr(
    (SELECT string_agg(md5(g::text), '') FROM generate_series(1, 1000) AS g), 1 + n * 7919 % 28000, 4000))";

struct Scenario {
    name: &'static str,
    title: &'static str,
    size: u32,
    is_large: bool,
    broker: Broker,
    /// The round-trip time that a proxy adds to the database connection, or `None` for a direct connection.
    latency: Option<Duration>,
}

/// Returns a scenario with ordinary payloads and no added latency.
const fn scenario(name: &'static str, title: &'static str, rows_per_transaction: u32) -> Scenario {
    Scenario {
        name,
        title,
        size: rows_per_transaction,
        is_large: false,
        broker: LOCAL,
        latency: None,
    }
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

/// A warm-up run is stable if its rate is below the best earlier rate times this factor.
const STABLE: f64 = 1.05;

pub(super) async fn all(fixture: &Stage, report: &Report, results: &mut Results) {
    let mut is_warm = false;
    for scenario in SCENARIOS.iter().filter(|it| report.wants(&format!("compare/{}", it.name))) {
        let workload = scenario.write(fixture).await;
        if !is_warm {
            is_warm = true;
            for contender in Contender::chosen()
                .filter(|it| matches!(it, Contender::Pgoutbox | Contender::Debezium(_)))
            {
                scenario.warm_up(fixture, &workload, contender).await;
            }
        }

        for round in 0..fixture.bench.runs {
            for contender in Contender::in_round(round).filter(|it| scenario.includes(*it)) {
                let measurements = scenario.run(fixture, &workload, contender).await;
                results.add((scenario.name, scenario.title), contender, measurements);
            }
        }
    }
}

impl Scenario {
    /// Returns whether `contender` takes part in this scenario.
    fn includes(&self, contender: Contender) -> bool {
        match contender {
            Contender::Pgoutbox | Contender::Old => true,
            // This variant of pgoutbox differs only in large transactions.
            Contender::Streaming => false,
            // Only pgoutbox is measured with a distant database.
            _ if self.latency.is_some() => false,
            // A distant broker makes no difference to a contender that sends nothing.
            _ => contender.publishes() || self.broker.link.is_none(),
        }
    }

    /// Repeats the scenario until two consecutive runs are stable, so that the JVMs of Kafka and Kafka Connect are warm.
    async fn warm_up(&self, fixture: &Stage, workload: &Workload, contender: Contender) {
        let mut best = 0.0_f64;
        let mut stable_runs = 0;
        while stable_runs < 2 {
            let measurements = self.run(fixture, workload, contender).await;
            let (_name, _title, rate) = measurements[0];
            let rate = rate.unwrap();
            println!("# warm-up {}: rate {rate:.1}", contender.name());
            stable_runs = if rate < best * STABLE { stable_runs + 1 } else { 0 };
            best = best.max(rate);
        }
    }

    fn rows(&self, fixture: &Stage) -> u64 {
        // Many partitions get twice the backlog, because pgoutbox's producer pool takes about one ordinary backlog to grow.
        let factor = if self.broker.partitions > LOCAL.partitions { 2 } else { 1 };
        // Large payloads get a fifth of the rows.
        let divisor = if self.is_large { 5 } else { 1 };
        fixture.bench.rows * factor / divisor
    }

    async fn fill(&self, fixture: &Stage, table: &str, rows: u64) {
        let payload = if self.is_large { LARGE_PAYLOAD } else { PAYLOAD };
        let sql = fixture.bench.database.sql();
        sql.run(&insert_with(table, rows, self.size, payload)).await;
        // Otherwise the flush of these rows would compete with the first contender.
        sql.run("CHECKPOINT").await;
    }

    /// Creates a table, a publication and a slot with one name, and then writes the backlog.
    async fn write(&self, fixture: &Stage) -> Workload {
        let sql = fixture.bench.database.sql();
        let table = new_slot();
        sql.run(&create_table(&table)).await;
        create_slot(sql, &table, &table).await;
        self.fill(fixture, &table, self.rows(fixture)).await;
        let end = sql.value("SELECT pg_current_wal_insert_lsn()").await.unwrap();
        Workload { size: self.size, publication: table.clone(), slot: table.clone(), table, end }
    }

    /// Lets `contender` deliver the backlog once, from a copy of the workload's slot.
    async fn run(&self, fixture: &Stage, workload: &Workload, contender: Contender) -> Figures {
        let mut table = workload.table.clone();
        let mut rows = self.rows(fixture);
        if contender == Contender::Recvlogical {
            let run = drain::receive(&fixture.bench, workload, Socket::Tcp).await;
            // That rate assumes the default number of rows, so convert it back to a duration.
            let seconds = fixture.bench.rows as f64 / run.rows_a_second;
            let cpu = CpuSeconds {
                contender: run.reader_cpu_seconds,
                server: Some(run.server_cpu_seconds),
                broker: None,
            };
            let peak_bytes = None;
            return figures(rows, seconds, cpu, peak_bytes);
        }

        // The polling loop marks its rows, so it needs a new table. It is slow, and gets a fiftieth of the rows, in whole thousands.
        if contender == Contender::Loop {
            table = new_slot();
            rows = (rows / 50_000).max(1) * 1000;
            fixture.create_polled(&table).await;
            self.fill(fixture, &table, rows).await;
        }

        let is_backlog = true;
        let mut job = fixture.job(&table, &workload.slot, self.broker, is_backlog).await;
        contender.prepare(fixture, &job);
        let _proxy = match self.latency {
            Some(round_trip) => Some(fixture.delay_database(&mut job, round_trip).await),
            None => None,
        };

        let server = Meter::start(contender.server_processes(fixture));
        let broker = Meter::start("kafka.Kafka".to_owned());
        // A Kafka Connect worker serves many runs, while every other contender starts a new process.
        let earlier_cpu_seconds = match contender {
            Contender::Debezium(tuning) => usage::restart_count(fixture.worker(tuning).pid()),
            _ => 0.0,
        };
        let mut running = contender.start(fixture, &job).await;
        if let (Contender::Producers(_), Running::Client(client)) = (contender, &mut running) {
            // This contender generates its events instead of reading the table.
            let payload_bytes = if self.is_large { 4000 } else { 400 };
            let events_per_burst = 1;
            let unlimited_rate = u64::MAX;
            producer::request(client, rows, payload_bytes, events_per_burst, unlimited_rate);
        }

        // This waits for `count` deliveries, and returns the time and the actual count.
        let wait_for_deliveries = async |count: u64| match &running {
            Running::Relay(relay) if !contender.publishes() => {
                (reached(relay, "pgoutbox_events_delivered_total", count as f64).await, count)
            }
            _ => (fixture.reached(&job, count).await, fixture.records(&job)),
        };
        let (started_at, untimed_rows) = wait_for_deliveries(rows / 10).await;
        let (ended_at, _) = wait_for_deliveries(rows).await;

        let contender_cpu_seconds =
            usage::cpu_seconds(running.pid()).unwrap() - earlier_cpu_seconds;
        let peak_bytes = usage::peak_memory(running.pid());
        let server = server.finish();
        let broker = broker.finish();
        running.stop().await;
        fixture.finish(job).await;

        let cpu = CpuSeconds {
            contender: contender_cpu_seconds,
            server: contender.reads().then_some(server),
            broker: contender.publishes().then_some(broker),
        };
        // Extrapolate the timed part to the whole backlog.
        let seconds =
            (ended_at - started_at).as_secs_f64() * rows as f64 / (rows - untimed_rows) as f64;
        figures(rows, seconds, cpu, Some(peak_bytes))
    }
}

/// The CPU time of one run. PostgreSQL's and the broker's are `None` if the contender does not use them.
struct CpuSeconds {
    contender: f64,
    server: Option<f64>,
    broker: Option<f64>,
}

/// Returns the name, column title and value of each measurement of a run. The rate comes first.
fn figures(rows: u64, seconds: f64, cpu: CpuSeconds, peak_bytes: Option<f64>) -> Figures {
    let micros_per_event = |cpu_seconds: f64| cpu_seconds * 1e6 / rows as f64;
    let relay = Some(micros_per_event(cpu.contender));
    let server = cpu.server.map(micros_per_event);
    let broker = cpu.broker.map(micros_per_event);
    vec![
        ("rate", "k rows/s", Some(rows as f64 / seconds / 1000.0)),
        ("relay", "Relay, µs per event", relay),
        ("broker", "Broker, µs per event", broker),
        ("server", "PostgreSQL, µs per event", server),
        ("memory", "Peak memory, MiB", peak_bytes.map(|bytes| bytes / f64::from(1 << 20))),
    ]
}
