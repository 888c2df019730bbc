//! The servers that all contenders share, and the slot and topic of one run.

use std::fs;
use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{Offset, TopicPartitionList};

use super::contender::Contender;
use super::debezium::{Debezium, Tuning};
use crate::delay::Delay;
use crate::load::{Bench, MARKS, create_table_with};
use crate::run::{copy_slot, drop_slot};
use crate::support::{KafkaListener, Topics, debezium_libraries, kafka_libraries};
use crate::usage::congestion_control;

const ROUND_TRIP: Duration = Duration::from_millis(20);
/// Each look at a topic is a request to the broker that is being measured.
const LOOK_EVERY: Duration = Duration::from_millis(50);
const LIMIT: Duration = Duration::from_secs(300);

pub(super) struct Stage {
    pub(super) bench: Bench,
    workers: Vec<(Tuning, Debezium)>,
    delay: Delay,
    watcher: BaseConsumer,
}

/// Where the events go.
#[derive(Clone, Copy)]
pub(super) struct Broker {
    pub(super) partitions: i32,
    /// Behind [`ROUND_TRIP`] of latency.
    pub(super) is_remote: bool,
}

pub(super) const LOCAL: Broker = Broker { partitions: 6, is_remote: false };
pub(super) const REMOTE: Broker = Broker { is_remote: true, ..LOCAL };

/// One run's input and output.
pub(super) struct Job {
    /// Also the name of its publication.
    pub(super) table: String,
    pub(super) slot: String,
    pub(super) topics: Topics,
    pub(super) partitions: i32,
    pub(super) brokers: String,
    pub(super) is_backlog: bool,
}

impl Job {
    pub(super) fn topic(&self) -> String {
        self.topics.name("bench")
    }
}

impl Stage {
    pub(super) async fn start(bench: Bench) -> Self {
        let port = |address: String| address.rsplit_once(':').unwrap().1.parse().unwrap();
        let target = port(bench.kafka.brokers_of(KafkaListener::Elsewhere));
        let delay = Delay::start_at(port(bench.kafka.elsewhere()), target, ROUND_TRIP).await;
        let mut workers = Vec::new();
        for contender in Contender::chosen() {
            if let Contender::Debezium(tuning) = contender {
                workers.push((tuning, tuning.worker(&bench, &[]).await));
            }
        }
        let watcher = ClientConfig::new().set("bootstrap.servers", bench.kafka.brokers()).create();
        Self { bench, workers, delay, watcher: watcher.unwrap() }
    }

    pub(super) fn worker(&self, tuning: Tuning) -> &Debezium {
        self.workers.iter().find(|(it, _)| *it == tuning).map(|(_, worker)| worker).unwrap()
    }

    /// Creates an outbox table for the polling loop.
    pub(super) async fn create_polled(&self, table: &str) {
        let (sql, role) = (self.bench.database.sql(), self.bench.database.name());
        sql.run(&create_table_with(table, MARKS)).await;
        sql.run(&format!("CREATE INDEX ON {table} (created_at) WHERE processed_at IS NULL")).await;
        sql.run(&format!("GRANT ALL ON {table} TO {role}")).await;
    }

    /// A new topic, and a copy of the slot `base`.
    pub(super) async fn job(
        &self,
        table: &str,
        base: &str,
        broker: Broker,
        is_backlog: bool,
    ) -> Job {
        let Broker { partitions, is_remote } = broker;
        let kafka = &self.bench.kafka;
        let topics = Topics::new(&kafka.brokers(), "compare");
        topics.create("bench", partitions, 1, &[]).await;
        let brokers = if is_remote { kafka.elsewhere() } else { kafka.brokers() };
        let slot = copy_slot(&self.bench, base).await;
        Job { table: table.to_owned(), slot, topics, partitions, brokers, is_backlog }
    }

    pub(super) async fn finish(&self, job: Job) {
        drop_slot(&self.bench, &job.slot).await;
        job.topics.delete("bench").await;
    }

    /// The number of records in the job's topic, from one request.
    pub(super) fn records(&self, job: &Job) -> u64 {
        let mut ends = TopicPartitionList::new();
        for partition in 0..job.partitions {
            ends.add_partition_offset(&job.topic(), partition, Offset::End).unwrap();
        }
        let ends = tokio::task::block_in_place(|| self.watcher.offsets_for_times(ends, LIMIT));
        let end = |offset: Offset| offset.to_raw().and_then(|it| u64::try_from(it).ok());
        ends.map_or(0, |it| it.elements().iter().filter_map(|it| end(it.offset())).sum())
    }

    /// When the job's topic has `count` records.
    pub(super) async fn reached(&self, job: &Job, count: u64) -> Instant {
        let limit = Instant::now() + LIMIT;
        while self.records(job) < count {
            assert!(Instant::now() < limit, "{} does not reach {count} records", job.topic());
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Instant::now()
    }

    /// Versions and hardware.
    pub(super) fn describe(&self) -> String {
        let field = |file: &str, name: &str| {
            let text = fs::read_to_string(file).unwrap();
            let value = text.lines().find_map(|line| line.strip_prefix(name)?.split_once(':'));
            value.map(|(_, value)| value.trim().to_owned()).unwrap_or_default()
        };
        let version = |libraries: String| libraries.rsplit('/').nth(1).unwrap().to_owned();
        format!(
            "pgoutbox {}, {}, {}, {}. {} cores ({}), {:.0} GiB of memory, TCP with {}. {} rows, {} runs.\n",
            env!("CARGO_PKG_VERSION"),
            self.bench.version,
            version(kafka_libraries()),
            version(debezium_libraries()),
            std::thread::available_parallelism().unwrap(),
            field("/proc/cpuinfo", "model name"),
            field("/proc/meminfo", "MemTotal").trim_end_matches(" kB").parse::<f64>().unwrap()
                / f64::from(1 << 20),
            congestion_control(),
            self.bench.rows,
            self.bench.runs,
        )
    }
}
