//! The servers that all contenders share, and the slot and topic of one run.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::{OnceCell, watch};

use super::contender::Contender;
use super::debezium::{Debezium, Tuning};
use super::link::{self, Link};
use crate::child::Client;
use crate::common::namespace::Namespace;
use crate::delay::Delay;
use crate::load::{Bench, MARKS, create_table_with, variable};
use crate::run::{copy_slot, drop_slot};
use crate::support::{
    KafkaListener, KafkaOptions, PrivateKafka, Topics, debezium_libraries, kafka_libraries,
};
use crate::usage::congestion_control;

/// Each look at a topic is a request to the broker that is being measured.
const LOOK_EVERY: Duration = Duration::from_millis(50);
const LIMIT: Duration = Duration::from_secs(300);

pub(super) struct Stage {
    pub(super) bench: Bench,
    network: String,
    own_host: IpAddr,
    database: SocketAddr,
    workers: Vec<(Tuning, Debezium)>,
    link: watch::Sender<Link>,
    /// Started by the first scenario that needs it.
    cluster: OnceCell<PrivateKafka>,
}

/// Where the events go.
#[derive(Clone, Copy)]
pub(super) struct Broker {
    pub(super) topics: u32,
    /// Of each topic.
    pub(super) partitions: i32,
    /// `None` for a direct connection.
    pub(super) link: Option<Link>,
    /// Three brokers, and three replicas of each partition.
    pub(super) is_replicated: bool,
}

pub(super) const LOCAL: Broker =
    Broker { topics: 1, partitions: 6, link: None, is_replicated: false };
pub(super) const REMOTE: Broker = Broker { link: Some(Link::from_millis(20, 0)), ..LOCAL };
pub(super) const WIDE_REMOTE: Broker = Broker { partitions: 60, ..REMOTE };

/// One run's input and output.
pub(super) struct Job {
    /// Also the name of its publication.
    pub(super) table: String,
    pub(super) slot: String,
    pub(super) topics: Topics,
    /// One for each aggregate type: `bench`, `bench1` and so on.
    pub(super) topic_names: Vec<String>,
    pub(super) partitions: i32,
    pub(super) brokers: String,
    pub(super) database: SocketAddr,
    watcher: BaseConsumer,
    pub(super) is_backlog: bool,
}

impl Job {
    pub(super) fn topic(&self) -> String {
        self.topics.name("bench")
    }
}

impl Stage {
    pub(super) async fn start() -> Self {
        let namespace = match std::env::var_os("BENCH_LOOPBACK") {
            Some(_) => Err("BENCH_LOOPBACK is set".to_owned()),
            None => Namespace::create()
                .map_err(|error| format!("a network namespace needs root and iproute2: {error}")),
        };
        let (network, [own_host, database_host]) = match &namespace {
            Ok(it) => (
                "behind a veth pair, with CUBIC".to_owned(),
                [&it.outer, &it.inner].map(|it| it.parse().unwrap()),
            ),
            Err(why) => (
                format!("on loopback, with {} ({})", congestion_control(), why.trim()),
                [IpAddr::from([127, 0, 0, 1]); 2],
            ),
        };
        println!("# PostgreSQL is {network}");
        let bench = Bench {
            rows: variable("BENCH_ROWS", 300_000),
            ..Bench::start_behind(namespace.ok(), false).await
        };
        let database = SocketAddr::new(database_host, bench.database.cluster().port());
        let port = |address: String| address.rsplit_once(':').unwrap().1.parse().unwrap();
        let target = port(bench.kafka.brokers_of(KafkaListener::Elsewhere));
        let link = link::start(port(bench.kafka.elsewhere()), target).await;
        let mut workers = Vec::new();
        for contender in Contender::chosen() {
            if let Contender::Debezium(tuning) = contender {
                workers.push((tuning, tuning.worker(&bench, &[]).await));
            }
        }
        warm_up(&bench.kafka, 1).await;
        Self { bench, network, own_host, database, workers, link, cluster: OnceCell::new() }
    }

    pub(super) fn worker(&self, tuning: Tuning) -> &Debezium {
        self.workers.iter().find(|(it, _)| *it == tuning).map(|(_, worker)| worker).unwrap()
    }

    /// Creates an outbox table for the polling loop.
    pub(super) async fn create_polled(&self, table: &str) {
        let sql = self.bench.database.sql();
        let role = self.bench.database.name();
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
        let Broker { topics: count, partitions, link, is_replicated } = broker;
        let (kafka, replicas) = match is_replicated {
            true => (self.cluster.get_or_init(start_cluster).await, 3),
            false => (&self.bench.kafka, 1),
        };
        let topics = Topics::new(&kafka.brokers(), "compare");
        let mut topic_names =
            Vec::from_iter((1..count).map(|it| topics.name(&format!("bench{it}"))));
        for names in topic_names.chunks(100) {
            let new = Vec::from_iter(
                names
                    .iter()
                    .map(|it| NewTopic::new(it, partitions, TopicReplication::Fixed(replicas))),
            );
            let created = topics.admin().create_topics(&new, &AdminOptions::new()).await.unwrap();
            assert!(created.iter().all(Result::is_ok), "{created:?}");
        }
        topics.create("bench", partitions, replicas, &[]).await;
        topic_names.push(topics.name("bench"));
        self.link.send_replace(link.unwrap_or_default());
        let brokers = if link.is_some() { kafka.elsewhere() } else { kafka.brokers() };
        let slot = copy_slot(&self.bench, base).await;
        let watcher =
            ClientConfig::new().set("bootstrap.servers", kafka.brokers()).create().unwrap();
        Job {
            database: self.database,
            watcher,
            table: table.to_owned(),
            slot,
            topics,
            topic_names,
            partitions,
            brokers,
            is_backlog,
        }
    }

    /// Puts the job's database behind a proxy with this latency, until the result is dropped.
    pub(super) async fn delay_database(&self, job: &mut Job, round_trip: Duration) -> Delay {
        let delay = Delay::between((self.own_host, 0).into(), self.database, round_trip).await;
        job.database = (self.own_host, delay.port).into();
        delay
    }

    pub(super) fn database_url(&self, job: &Job) -> String {
        self.bench
            .database
            .admin_url()
            .replace(&self.database.to_string(), &job.database.to_string())
    }

    pub(super) async fn finish(&self, job: Job) {
        drop_slot(&self.bench, &job.slot).await;
        let names = Vec::from_iter(job.topic_names.iter().map(String::as_str));
        job.topics.admin().delete_topics(&names, &AdminOptions::new()).await.unwrap();
    }

    /// The number of records in the job's topic, from one request.
    pub(super) fn records(&self, job: &Job) -> u64 {
        let mut ends = TopicPartitionList::new();
        job.topic_names.iter().for_each(|it| ends.add_partition_range(it, 0, job.partitions - 1));
        ends.set_all_offsets(Offset::End).unwrap();
        let ends = tokio::task::block_in_place(|| job.watcher.offsets_for_times(ends, LIMIT));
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
            "pgoutbox {}, {}, {}, {}. {} cores ({}), {:.0} GiB of memory. PostgreSQL is {}. {} rows, {} runs.\n",
            env!("CARGO_PKG_VERSION"),
            self.bench.version,
            version(kafka_libraries()),
            version(debezium_libraries()),
            std::thread::available_parallelism().unwrap(),
            field("/proc/cpuinfo", "model name"),
            field("/proc/meminfo", "MemTotal").trim_end_matches(" kB").parse::<f64>().unwrap()
                / f64::from(1 << 20),
            self.network,
            self.bench.rows,
            self.bench.runs,
        )
    }
}

async fn start_cluster() -> PrivateKafka {
    let properties = vec![
        ("min.insync.replicas", "2".to_owned()),
        ("replica.lag.time.max.ms", "30000".to_owned()),
    ];
    let options = KafkaOptions {
        more_brokers: 2,
        production_jvm: true,
        properties,
        ..KafkaOptions::default()
    };
    let cluster = PrivateKafka::start(&options).await;
    warm_up(&cluster, 3).await;
    cluster
}

/// Sends small requests until the JIT compilers have had time for the produce and fetch paths.
async fn warm_up(kafka: &PrivateKafka, replicas: u8) {
    let topics = Topics::new(&kafka.brokers(), "warm");
    topics.create("bench", 6, replicas.into(), &[]).await;
    let topic = topics.name("bench");
    let seconds = variable("BENCH_WARM_UP_SECONDS", 40) * u64::from(replicas);
    let consumer = Client::start("consume", &[topics.brokers(), &topic, "6", "beginning"]);
    let mut feed = Client::start("feed", &[topics.brokers(), &topic, "0", "6", "1"]);
    super::producer::request(&mut feed, 2000 * seconds, 400, 1, 2000);
    feed.finish().await;
    consumer.finish().await;
    topics.delete("bench").await;
}
