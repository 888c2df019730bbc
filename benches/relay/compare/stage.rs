//! Provides the servers that all scenarios of `make compare` share. Each run of a contender gets a
//! [`Job`] with its own slot and topics, so that it sees nothing of earlier runs.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::{OnceCell, watch};

use super::debezium::{Debezium, Tuning};
use super::link::{self, Link};
use crate::child::ChildProcess;
use crate::common::namespace::Namespace;
use crate::delay::LatencyProxy;
use crate::load::{Bench, STATUS_COLUMN, create_table_sql_with, env_number};
use crate::run::{copy_slot, drop_slot};
use crate::support::{
    KafkaListener, KafkaOptions, PrivateKafka, Topics, debezium_libraries, kafka_libraries,
};
use crate::usage::congestion_control;

/// How often to count a topic's records. Each count is a request to the broker that is being
/// measured.
const RECORD_COUNT_INTERVAL: Duration = Duration::from_millis(50);
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const TOPICS_PER_CREATE_REQUEST: usize = 100;

pub(super) struct Fixture {
    /// PostgreSQL, the single Kafka broker, and the numbers of rows and runs.
    pub(super) bench: Bench,
    /// A phrase for the report that says how PostgreSQL is reached.
    network: String,
    /// This process's address on the network that leads to PostgreSQL.
    own_host: IpAddr,
    database: SocketAddr,
    /// A Kafka Connect worker for each configuration of Debezium. The first run that needs one
    /// starts it.
    workers: [(Tuning, OnceCell<Debezium>); 3],
    /// The proxy in front of the single broker.
    proxies: Proxies,
    /// The Kafka cluster with three brokers, and its proxies. The first scenario that needs it
    /// starts it.
    cluster: OnceCell<(PrivateKafka, Proxies)>,
}

/// The topics of a scenario, and the kind of Kafka that has them.
#[derive(Clone, Copy)]
pub(super) struct KafkaSetup {
    pub(super) topic_count: u32,
    /// The partition count of each topic.
    pub(super) partitions: i32,
    /// The delays that a proxy adds, or `None` for a direct connection.
    pub(super) link: Option<Link>,
    /// Whether there are three brokers and three replicas of each partition, instead of one.
    pub(super) is_replicated: bool,
}

pub(super) const LOCAL_KAFKA: KafkaSetup =
    KafkaSetup { topic_count: 1, partitions: 6, link: None, is_replicated: false };
/// A broker that is 20 ms away. Its [`Link`] simulates no wait for replicas.
pub(super) const REMOTE_KAFKA: KafkaSetup =
    KafkaSetup { link: Some(Link::from_round_trip_and_replication_ms(20, 0)), ..LOCAL_KAFKA };
pub(super) const REMOTE_KAFKA_60_PARTITIONS: KafkaSetup =
    KafkaSetup { partitions: 60, ..REMOTE_KAFKA };

impl KafkaSetup {
    /// Returns the setup of one topic with this many `partitions`, on a single broker that is
    /// `round_trip_ms` away.
    pub(super) const fn distant(partitions: i32, round_trip_ms: u64) -> Self {
        let link = Link::from_round_trip_and_replication_ms(round_trip_ms, 0);
        Self { partitions, link: Some(link), ..LOCAL_KAFKA }
    }

    /// Returns this setup with three brokers. They replicate directly, so a proxy delays only the
    /// contender.
    pub(super) const fn replicated(self) -> Self {
        Self { is_replicated: true, ..self }
    }
}

/// One run's input and output.
pub(super) struct Job {
    /// The name of the outbox table, and of its publication.
    pub(super) table: String,
    pub(super) slot: String,
    /// Creates and names this run's topics. A topic's name is a unique prefix, followed by an
    /// aggregate type.
    pub(super) topics: Topics,
    /// The full name of the topic for each aggregate type: `bench`, `bench1` and so on.
    pub(super) topic_names: Vec<String>,
    pub(super) partitions: i32,
    /// The bootstrap servers for the contender, which may be a proxy.
    pub(super) brokers: String,
    /// The process IDs of the brokers that have the topics.
    pub(super) broker_pids: Vec<u32>,
    /// PostgreSQL's address for the contender, which may be a proxy.
    pub(super) database: SocketAddr,
    /// A direct connection to Kafka, which reads the topics' end offsets.
    offset_reader: BaseConsumer,
    /// Whether the rows are written before the run. Some contenders then linger longer to form
    /// larger batches.
    pub(super) is_backlog: bool,
}

impl Job {
    /// Returns the topic of the aggregate type `bench`, which is the only one in most scenarios.
    pub(super) fn topic(&self) -> String {
        self.topics.name("bench")
    }
}

impl Fixture {
    /// Starts the servers and warms up the broker. PostgreSQL runs in its own network namespace if
    /// that is possible.
    pub(super) async fn start() -> Self {
        let namespace = match std::env::var_os("BENCH_LOOPBACK") {
            Some(_) => Err("BENCH_LOOPBACK is set".to_owned()),
            None => Namespace::create()
                .map_err(|error| format!("a network namespace needs root and iproute2: {error}")),
        };
        let (network, [own_host, database_host]) = match &namespace {
            Ok(namespace) => (
                "behind a veth pair, with CUBIC".to_owned(),
                [&namespace.outer_address, &namespace.inner_address]
                    .map(|address| address.parse().unwrap()),
            ),
            Err(why) => (
                format!("on loopback, with {} ({})", congestion_control(), why.trim()),
                [IpAddr::from([127, 0, 0, 1]); 2],
            ),
        };
        println!("# PostgreSQL is {network}");

        // The scenarios write their own backlogs, so they do not need those that `Bench` can
        // prepare.
        let writes_backlogs = false;
        let bench = Bench {
            rows: env_number("BENCH_ROWS", 300_000),
            ..Bench::start_in_namespace(namespace.ok(), writes_backlogs).await
        };
        let database = SocketAddr::new(database_host, bench.database.cluster().port());

        let proxies = Proxies::start(&bench.kafka).await;

        let workers = [Tuning::Default, Tuning::Tuned, Tuning::ExactlyOnce]
            .map(|tuning| (tuning, OnceCell::new()));

        let replicas = 1;
        warm_up(&bench.kafka, replicas).await;
        Self { bench, network, own_host, database, workers, proxies, cluster: OnceCell::new() }
    }

    pub(super) async fn worker(&self, tuning: Tuning) -> &Debezium {
        let (_, worker) = self.workers.iter().find(|(it, _)| *it == tuning).unwrap();
        let connectors = &[];
        worker.get_or_init(|| tuning.start_worker(&self.bench, connectors)).await
    }

    /// Creates an outbox table for the contender that polls for rows whose `processed_at` is NULL.
    pub(super) async fn create_polled_table(&self, table: &str) {
        let sql = self.bench.database.sql();
        // That contender logs in with a role that is named after the database.
        let role = self.bench.database.name();
        sql.run(&create_table_sql_with(table, STATUS_COLUMN)).await;
        sql.run(&format!("CREATE INDEX ON {table} (created_at) WHERE processed_at IS NULL")).await;
        sql.run(&format!("GRANT ALL ON {table} TO {role}")).await;
    }

    /// Prepares a run that reads `table`: creates its topics, sets the proxy's delays, and gives it
    /// a copy of the replication slot `base_slot`, so that it starts at that slot's position.
    pub(super) async fn create_job(
        &self,
        table: &str,
        base_slot: &str,
        broker: KafkaSetup,
        is_backlog: bool,
    ) -> Job {
        let KafkaSetup { topic_count, partitions, link, is_replicated } = broker;
        let (kafka, proxies, replicas) = if is_replicated {
            let (kafka, proxies) = self.cluster.get_or_init(start_cluster).await;
            (kafka, proxies, 3)
        } else {
            (&self.bench.kafka, &self.proxies, 1)
        };

        let topics = Topics::new(&kafka.brokers(), "compare");
        let mut topic_names =
            Vec::from_iter((1..topic_count).map(|it| topics.name(&format!("bench{it}"))));
        for names in topic_names.chunks(TOPICS_PER_CREATE_REQUEST) {
            let new_topics =
                Vec::from_iter(names.iter().map(|name| {
                    NewTopic::new(name, partitions, TopicReplication::Fixed(replicas))
                }));
            let created =
                topics.admin().create_topics(&new_topics, &AdminOptions::new()).await.unwrap();
            assert!(created.iter().all(Result::is_ok), "{created:?}");
        }
        topics.create("bench", partitions, replicas, /* topic_settings */ &[]).await;
        topic_names.push(topics.name("bench"));

        proxies.set_delays(link.unwrap_or_default());
        let brokers = if link.is_some() { proxies.addresses.clone() } else { kafka.brokers() };
        let broker_count = kafka.brokers().split(',').count();
        let broker_pids = (0..broker_count).map(|broker| kafka.pid(broker)).collect();
        let slot = copy_slot(&self.bench, base_slot).await;
        let offset_reader =
            ClientConfig::new().set("bootstrap.servers", kafka.brokers()).create().unwrap();
        Job {
            database: self.database,
            offset_reader,
            table: table.to_owned(),
            slot,
            topics,
            topic_names,
            partitions,
            brokers,
            broker_pids,
            is_backlog,
        }
    }

    /// Puts the job's database behind a proxy with this latency, until the result is dropped.
    pub(super) async fn delay_database(&self, job: &mut Job, round_trip: Duration) -> LatencyProxy {
        let delay =
            LatencyProxy::between((self.own_host, 0).into(), self.database, round_trip).await;
        job.database = (self.own_host, delay.port).into();
        delay
    }

    /// Returns the administrator's connection URL with the job's database address, which may be
    /// that of a proxy.
    pub(super) fn database_url(&self, job: &Job) -> String {
        self.bench
            .database
            .admin_url()
            .replace(&self.database.to_string(), &job.database.to_string())
    }

    /// Drops the job's slot, and deletes its topics.
    pub(super) async fn clean_up(&self, job: Job) {
        drop_slot(&self.bench, &job.slot).await;
        let names = Vec::from_iter(job.topic_names.iter().map(String::as_str));
        job.topics.admin().delete_topics(&names, &AdminOptions::new()).await.unwrap();
    }

    /// Returns the number of records in the job's topics, or 0 if the single request for their end
    /// offsets fails. The markers of Kafka transactions count as records too.
    pub(super) fn record_count(&self, job: &Job) -> u64 {
        let mut ends = TopicPartitionList::new();
        for topic in &job.topic_names {
            ends.add_partition_range(topic, 0, job.partitions - 1);
        }
        // `offsets_for_times` takes `Offset::End` as the timestamp "latest", and so returns the end
        // offsets of all partitions at once.
        ends.set_all_offsets(Offset::End).unwrap();
        let ends =
            tokio::task::block_in_place(|| job.offset_reader.offsets_for_times(ends, WAIT_TIMEOUT));
        let Ok(ends) = ends else { return 0 };

        // A negative value means that the partition's end offset is unknown.
        let to_count = |offset: Offset| offset.to_raw().and_then(|raw| u64::try_from(raw).ok());
        ends.elements().iter().filter_map(|partition| to_count(partition.offset())).sum()
    }

    /// Waits until the job's topics have at least `count` records, and returns that time.
    pub(super) async fn wait_for_records(&self, job: &Job, count: u64) -> Instant {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while self.record_count(job) < count {
            assert!(Instant::now() < deadline, "{} does not reach {count} records", job.topic());
            tokio::time::sleep(RECORD_COUNT_INTERVAL).await;
        }
        Instant::now()
    }

    /// Returns the report's first line, which names the software versions and the hardware.
    pub(super) fn describe(&self) -> String {
        let proc_field = |file: &str, name: &str| {
            let text = fs::read_to_string(file).unwrap();
            let value = text.lines().find_map(|line| line.strip_prefix(name)?.split_once(':'));
            value.map_or_default(|(_, value)| value.trim().to_owned())
        };
        let memory_kib: f64 =
            proc_field("/proc/meminfo", "MemTotal").trim_end_matches(" kB").parse().unwrap();
        let memory_gib = memory_kib / f64::from(1 << 20);
        // The second-to-last component of a library path names the product and its version.
        let version = |libraries: String| libraries.rsplit('/').nth(1).unwrap().to_owned();
        format!(
            "pgoutbox {}, {}, {}, {}. {} cores ({}), {:.0} GiB of memory. PostgreSQL is {}. {} rows, {} runs.\n",
            env!("CARGO_PKG_VERSION"),
            self.bench.postgres_version,
            version(kafka_libraries()),
            version(debezium_libraries()),
            std::thread::available_parallelism().unwrap(),
            proc_field("/proc/cpuinfo", "model name"),
            memory_gib,
            self.network,
            self.bench.rows,
            self.bench.runs,
        )
    }
}

/// A delaying proxy in front of each broker of a cluster.
struct Proxies {
    /// The bootstrap servers that lead through the proxies.
    addresses: String,
    links: Vec<watch::Sender<Link>>,
}

impl Proxies {
    /// Starts the proxies without delays. Clients must keep using them after fetching the metadata,
    /// so each proxy listens on the unused port that its broker advertises for
    /// [`KafkaListener::Misadvertised`].
    async fn start(kafka: &PrivateKafka) -> Self {
        let port = |address: &str| address.rsplit_once(':').unwrap().1.parse::<u16>().unwrap();
        let advertised = kafka.misadvertised_addresses();
        let targets = kafka.brokers_of(KafkaListener::Misadvertised);
        let mut links = Vec::new();
        for (address, target) in advertised.iter().zip(targets.split(',')) {
            links.push(link::start(port(address), port(target)).await);
        }
        Self { addresses: advertised.join(","), links }
    }

    /// Sets the delays that the proxies add to new connections.
    fn set_delays(&self, link: Link) {
        for sender in &self.links {
            sender.send_replace(link);
        }
    }
}

/// Starts a Kafka cluster with three brokers and its proxies, and warms it up.
async fn start_cluster() -> (PrivateKafka, Proxies) {
    let properties = vec![
        ("min.insync.replicas", "2".to_owned()),
        // Restore Kafka's default, which `PrivateKafka` shortens for the tests.
        ("replica.lag.time.max.ms", "30000".to_owned()),
    ];
    let options = KafkaOptions {
        more_brokers: 2,
        production_jvm: true,
        properties,
        ..KafkaOptions::default()
    };
    let cluster = PrivateKafka::start(&options).await;
    let replicas = 3;
    warm_up(&cluster, replicas).await;
    let proxies = Proxies::start(&cluster).await;
    (cluster, proxies)
}

/// Sends and consumes small requests, so that each broker's JVM compiles its produce and fetch
/// paths before the measurements. The warm-up lasts `BENCH_WARM_UP_SECONDS` for each replica.
async fn warm_up(kafka: &PrivateKafka, replicas: u8) {
    let topics = Topics::new(&kafka.brokers(), "warm");
    let partitions = 6;
    topics.create("bench", partitions, replicas.into(), /* topic_settings */ &[]).await;
    let topic = topics.name("bench");
    let seconds = env_number("BENCH_WARM_UP_SECONDS", 40) * u64::from(replicas);

    let partitions = partitions.to_string();
    let linger_ms = "0";
    let producers = "1";
    // The child process `consume` reads the topic, and `feed` produces the events that are
    // requested below.
    let consumer =
        ChildProcess::start("consume", &[topics.brokers(), &topic, &partitions, "beginning"]);
    let mut feed =
        ChildProcess::start("feed", &[topics.brokers(), &topic, linger_ms, &partitions, producers]);

    let events_per_second = 2000;
    let payload_bytes = 400;
    let events_per_burst = 1;
    super::producer::request_events(
        &mut feed,
        events_per_second * seconds,
        payload_bytes,
        events_per_burst,
        events_per_second,
    );
    feed.finish().await;
    consumer.finish().await;
    topics.delete("bench").await;
}
