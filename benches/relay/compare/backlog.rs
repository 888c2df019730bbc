//! Measures how fast each contender delivers a backlog of committed rows. The time runs from the
//! first tenth of the records to the last, so that startup does not count.

use std::time::Duration;

use super::contender::{Contender, Running};
use super::producer;
use super::results::{Measurements, Results};
use super::stage::{Fixture, KafkaSetup, LOCAL_KAFKA, REMOTE_KAFKA, REMOTE_KAFKA_60_PARTITIONS};
use crate::drain::{self, Socket};
use crate::load::{
    PAYLOAD_SQL, Workload, create_publication_and_slot, create_table_sql, insert_rows_sql,
};
use crate::report::Report;
use crate::run::{unique_name, wait_for_metric};
use crate::usage::{self, CpuMeter};

/// The SQL for a payload of 4,000 hexadecimal digits, which PostgreSQL stores out of line. The
/// digits are cut from a fixed text of 32,000. The prime 7919 scatters the start for row `n` over
/// the first 28,000 positions, so that the payloads differ.
const LARGE_PAYLOAD: &str = "jsonb_build_object('n', n, 'text', substr(
    (SELECT string_agg(md5(g::text), '') FROM generate_series(1, 1000) AS g), 1 + n * 7919 % 28000, 4000))";

struct Scenario {
    name: &'static str,
    title: &'static str,
    rows_per_transaction: u32,
    has_large_payload: bool,
    broker: KafkaSetup,
    /// The round-trip time that a proxy adds to the database connection, or `None` for a direct
    /// connection.
    database_latency: Option<Duration>,
}

/// Returns a scenario with ordinary payloads and no added latency.
const fn scenario(name: &'static str, title: &'static str, rows_per_transaction: u32) -> Scenario {
    Scenario {
        name,
        title,
        rows_per_transaction,
        has_large_payload: false,
        broker: LOCAL_KAFKA,
        database_latency: None,
    }
}

const SCENARIOS: [Scenario; 8] = [
    scenario("backlog/1row", "Backlog, 1 row per transaction", 1),
    scenario("backlog/10rows", "Backlog, 10 rows per transaction", 10),
    scenario("backlog/1000rows", "Backlog, 1,000 rows per transaction", 1000),
    Scenario { has_large_payload: true, ..scenario("backlog/4kB", "Backlog, 4 KB events", 10) },
    Scenario {
        broker: REMOTE_KAFKA,
        ..scenario("backlog/remote", "Backlog, broker 20 ms away", 10)
    },
    Scenario {
        broker: REMOTE_KAFKA_60_PARTITIONS,
        ..scenario("backlog/wide", "Backlog, 60 partitions, 20 ms", 10)
    },
    Scenario {
        database_latency: Some(Duration::from_millis(1)),
        ..scenario("backlog/database/1ms", "Backlog, database 1 ms away", 10)
    },
    Scenario {
        database_latency: Some(Duration::from_millis(20)),
        ..scenario("backlog/database/20ms", "Backlog, database 20 ms away", 10)
    },
];

/// A warm-up run is stable if its rate is below the best earlier rate times this factor.
const MAX_STABLE_SPEEDUP: f64 = 1.05;

pub(super) async fn run_selected(fixture: &Fixture, report: &Report, results: &mut Results) {
    let mut is_warm = false;
    for scenario in SCENARIOS.iter().filter(|it| report.selects(&format!("compare/{}", it.name))) {
        let workload = scenario.write_backlog(fixture).await;
        if !is_warm {
            is_warm = true;
            for contender in Contender::selected()
                .filter(|it| matches!(it, Contender::Pgoutbox | Contender::Debezium(_)))
            {
                warm_up(contender, async || scenario.run(fixture, &workload, contender).await)
                    .await;
            }
        }

        for round in 0..fixture.bench.runs {
            for contender in Contender::ordered_for_round(round).filter(|it| scenario.includes(*it))
            {
                let measurements = scenario.run(fixture, &workload, contender).await;
                results.add((scenario.name, scenario.title), contender, measurements);
            }
        }
    }
}

/// Repeats `run` until two consecutive runs are stable, so that the JVMs of Kafka and Kafka Connect
/// are warm. The first measurement of a run must be its rate.
pub(super) async fn warm_up(contender: Contender, run: impl AsyncFn() -> Measurements) {
    let mut best = 0.0_f64;
    let mut stable_runs = 0;
    while stable_runs < 2 {
        let measurements = run().await;
        let (_name, _title, rate) = measurements[0];
        let rate = rate.unwrap();
        println!("# warm-up {}: rate {rate:.1}", contender.name());
        stable_runs = if rate < best * MAX_STABLE_SPEEDUP { stable_runs + 1 } else { 0 };
        best = best.max(rate);
    }
}

impl Scenario {
    /// Returns whether `contender` takes part in this scenario.
    fn includes(&self, contender: Contender) -> bool {
        match contender {
            Contender::Pgoutbox | Contender::OldBuild => true,
            // `large_transactions: stream` has no effect on transactions as small as these.
            Contender::StreamsLargeTransactions => false,
            // Only pgoutbox is measured with a distant database.
            _ if self.database_latency.is_some() => false,
            // `link` is set if a proxy delays the broker. A scenario with that delay is skipped for
            // a contender that does not use the broker.
            _ => contender.sends_to_kafka() || self.broker.link.is_none(),
        }
    }

    fn backlog_rows(&self, fixture: &Fixture) -> u64 {
        // With many partitions, pgoutbox's producer pool needs about `bench.rows` events to reach
        // its full size. Such a scenario gets twice as many rows, so that it does not measure only
        // the growth.
        let factor = if self.broker.partitions > LOCAL_KAFKA.partitions { 2 } else { 1 };
        // Large payloads get a fifth of the rows.
        let divisor = if self.has_large_payload { 5 } else { 1 };
        fixture.bench.rows * factor / divisor
    }

    async fn fill(&self, fixture: &Fixture, table: &str, rows: u64) {
        let payload = if self.has_large_payload { LARGE_PAYLOAD } else { PAYLOAD_SQL };
        let sql = fixture.bench.database.sql();
        sql.run(&insert_rows_sql(table, rows, self.rows_per_transaction, payload)).await;
        // Otherwise the flush of these rows would compete with the first contender.
        sql.run("CHECKPOINT").await;
    }

    /// Creates a table, a publication and a slot with one name, and then writes the backlog.
    async fn write_backlog(&self, fixture: &Fixture) -> Workload {
        let sql = fixture.bench.database.sql();
        let table = unique_name();
        sql.run(&create_table_sql(&table)).await;
        let slot = &table;
        create_publication_and_slot(sql, &table, slot).await;
        self.fill(fixture, &table, self.backlog_rows(fixture)).await;
        let end = sql.value("SELECT pg_current_wal_insert_lsn()").await.unwrap();
        Workload {
            rows_per_transaction: self.rows_per_transaction,
            publication: table.clone(),
            slot: table.clone(),
            table,
            end_lsn: end,
        }
    }

    /// Lets `contender` deliver the backlog once, from a copy of the workload's slot.
    async fn run(
        &self,
        fixture: &Fixture,
        workload: &Workload,
        contender: Contender,
    ) -> Measurements {
        let mut table = workload.table.clone();
        let mut rows = self.backlog_rows(fixture);
        if contender == Contender::Recvlogical {
            let run = drain::run_recvlogical(&fixture.bench, workload, Socket::Tcp).await;
            // `run_recvlogical` computes its rate from `bench.rows`, but this backlog may have
            // another size. Recover the duration.
            let seconds = fixture.bench.rows as f64 / run.rows_per_second;
            let cpu = CpuSeconds {
                contender: run.reader_cpu_seconds,
                server: Some(run.server_cpu_seconds),
                broker: None,
            };
            let peak_bytes = None;
            return to_measurements(rows, seconds, cpu, peak_bytes);
        }

        // The polling loop marks its rows, so it needs a new table. It is slow, and gets a fiftieth
        // of the rows, in whole thousands.
        if contender == Contender::PollingLoop {
            table = unique_name();
            let thousands = (rows / 50 / 1000).max(1);
            rows = thousands * 1000;
            fixture.create_polled_table(&table).await;
            self.fill(fixture, &table, rows).await;
        }

        let is_backlog = true;
        let mut job = fixture.create_job(&table, &workload.slot, self.broker, is_backlog).await;
        // This runs `pgoutbox init` if the contender needs it.
        contender.prepare(fixture, &job);
        let _proxy = match self.database_latency {
            Some(round_trip) => Some(fixture.delay_database(&mut job, round_trip).await),
            None => None,
        };

        let server = CpuMeter::for_processes_matching(contender.server_process_pattern(fixture));
        let broker = CpuMeter::for_processes_matching("kafka.Kafka".to_owned());
        // Debezium's Kafka Connect worker serves many runs, so the CPU time and peak memory of
        // earlier runs must be excluded. Every other contender starts a new process.
        let earlier_cpu_seconds = match contender {
            Contender::Debezium(tuning) => {
                usage::reset_peak_memory_and_read_cpu(fixture.worker(tuning).await.pid())
            }
            _ => 0.0,
        };
        let mut running = contender.start(fixture, &job).await;
        if let (Contender::BareProducers(_), Running::Child(client)) = (contender, &mut running) {
            // This contender generates its events instead of reading the table.
            let payload_bytes = if self.has_large_payload { 4000 } else { 400 };
            let events_per_burst = 1;
            let unlimited_rate = u64::MAX;
            producer::request_events(client, rows, payload_bytes, events_per_burst, unlimited_rate);
        }

        // This waits for `count` deliveries, and returns the time and the actual count.
        let wait_for_deliveries = async |count: u64| match &running {
            Running::Relay(relay) if !contender.sends_to_kafka() => (
                wait_for_metric(relay, "pgoutbox_events_delivered_total", count as f64).await,
                count,
            ),
            _ => (fixture.wait_for_records(&job, count).await, fixture.record_count(&job)),
        };
        let (started_at, untimed_rows) = wait_for_deliveries(rows / 10).await;
        let (ended_at, _) = wait_for_deliveries(rows).await;

        let contender_cpu_seconds =
            usage::cpu_seconds(running.pid()).unwrap() - earlier_cpu_seconds;
        let peak_bytes = usage::peak_memory(running.pid());
        let server = server.finish();
        let broker = broker.finish();
        running.stop().await;
        fixture.clean_up(job).await;

        let cpu = CpuSeconds {
            contender: contender_cpu_seconds,
            server: contender.reads_database().then_some(server),
            broker: contender.sends_to_kafka().then_some(broker),
        };
        // Extrapolate the timed part to the whole backlog.
        let seconds =
            (ended_at - started_at).as_secs_f64() * rows as f64 / (rows - untimed_rows) as f64;
        to_measurements(rows, seconds, cpu, Some(peak_bytes))
    }
}

/// The CPU time of one run. PostgreSQL's and the broker's are `None` if the contender does not use
/// them.
struct CpuSeconds {
    contender: f64,
    server: Option<f64>,
    broker: Option<f64>,
}

/// Returns the name, column title and value of each measurement of a run. The rate comes first.
fn to_measurements(
    rows: u64,
    seconds: f64,
    cpu: CpuSeconds,
    peak_bytes: Option<f64>,
) -> Measurements {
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
