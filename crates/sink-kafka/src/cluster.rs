//! Inspects a Kafka cluster for `pgoutbox check`: whether its brokers can be reached at their
//! advertised addresses, and how its topics are configured. It never creates a topic.
//!
//! A client asks an arbitrary broker for the leader of a partition, and connects to the address
//! that the leader advertises. If that address is meant for other clients, such as a container name
//! or an internal network, the bootstrap servers answer but no event arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::{CreateTopics, KafkaConfig};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use rdkafka::admin::ResourceSpecifier;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::DeliveryResult;
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext};
use rdkafka::{ClientContext, Statistics};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout};

use super::admin::{Admin, ClusterDefaults, QuietContext, Reader, TopicLookup, look_up_topic};
pub use super::error::ErrorContext;
use super::fetch::{self, FetchStart, Fetched, Fetcher};
use super::settings::TopicSettings;
pub use super::settings::number;
use super::token::{self, Token};
use super::{error, properties};

/// How long it may take to discover the brokers, and then to connect to each.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the brokers may take to allow or refuse a fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Broker {
    /// The broker's `node.id`.
    pub id: i32,
    /// The `host:port` that the broker advertises.
    pub address: String,
    /// Why a TCP connection to that address failed, or `None` if it succeeded.
    pub connect_error: Option<String>,
}

/// What a cluster has reported about itself and the requested topics.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    pub error_context: ErrorContext,
    pub broker_count: usize,
    /// Ids of the brokers that lead partitions of the topics.
    pub leaders: BTreeSet<i32>,
    /// The requested topics that exist, in the order of the request.
    pub topics: Vec<FoundTopic>,
    /// The requested topics that do not exist.
    pub missing: Vec<String>,
    /// The requested topics that the relay is not authorized to describe, whether or not they
    /// exist.
    pub forbidden: Vec<String>,
    /// Whether a broker reports that `auto.create.topics.enable` is true. This is checked only if
    /// a topic is missing.
    pub auto_creates_topics: bool,
    /// How the relay itself would create missing topics, if the sink has `create_topics`.
    pub creation: Option<TopicCreation>,
    /// Whether the cluster is a Kafka-compatible service without `DescribeConfigs`. The topics'
    /// settings are then unreadable, and granting a permission would not help.
    pub lacks_describe_configs: bool,
}

/// How the relay would create a topic in this cluster.
#[derive(Clone, Debug, Default)]
pub struct TopicCreation {
    /// The sink's `create_topics` setting.
    pub options: CreateTopics,
    /// The replication factor, which is `None` if it is not known before a topic is created.
    pub replicas: Option<i32>,
    /// How many brokers the cluster has, including those that are known to be down.
    pub known_brokers: usize,
}

#[derive(Clone, Debug, Default)]
pub struct FoundTopic {
    pub name: String,
    /// The lowest number of replicas among the topic's partitions.
    pub replication_factor: usize,
    /// The ID of the partition with the fewest in-sync replicas, and their number.
    pub in_sync: (i32, usize),
    /// The topic's configuration, which is empty if it could not be read.
    pub settings: TopicSettings,
}

/// Tests a TCP connection to every broker of the cluster, concurrently. The list is empty if no
/// bootstrap server answers.
///
/// # Errors
///
/// Fails if a property is invalid, or no login token can be obtained.
#[boxed]
pub async fn test_brokers(config: &KafkaConfig, client_id: &str) -> Result<Vec<Broker>, Failure> {
    let forbid_auto_creation = true;
    let properties = properties::client(config, client_id, forbid_auto_creation);
    let token = token::get(config).await?;

    let mut attempts = JoinSet::new();
    for (id, address) in run_blocking(move || discover_brokers(properties, token)).await? {
        attempts.spawn(async move {
            let connect_error = connect(&address).await.err().map(|error| error.to_string());
            Broker { id, address, connect_error }
        });
    }
    let mut brokers = attempts.join_all().await;
    brokers.sort();
    Ok(brokers)
}

/// Reads the metadata and the settings of `topics`.
///
/// # Errors
///
/// Fails if a property is invalid, no login token can be obtained, or no broker answers.
#[boxed]
pub async fn describe_cluster(
    config: &KafkaConfig,
    client_id: &str,
    topics: Vec<String>,
) -> Result<Cluster, Failure> {
    let forbid_auto_creation = true;
    let properties = properties::client(config, client_id, forbid_auto_creation);
    let runtime = Handle::current();
    let create_topics = config.create_topics.clone();
    let error_context = ErrorContext::of(config);
    let token = token::get(config).await?;
    run_blocking(move || {
        let admin = Admin::new(&properties, runtime);
        let admin = admin.map_err(|error| error::client_creation_failed(&error))?;
        if let Some(token) = &token {
            token.apply_to(admin.client.inner());
        }
        describe_topics(&admin, &error_context, topics, create_topics)
            .map_err(|error| no_response(&error_context, &error))
    })
    .await
}

/// Returns those of the existing `topics` from which the brokers refuse a fetch. The fetch starts
/// at the end of a partition.
///
/// # Errors
///
/// Fails if a property is invalid, no login token can be obtained, or a fetch gets no answer or
/// fails for another reason.
#[boxed]
pub async fn topics_without_read_access(
    config: &KafkaConfig,
    client_id: &str,
    topics: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let forbid_auto_creation = true;
    let properties =
        fetch::properties(&properties::client(config, client_id, forbid_auto_creation));
    let token = token::get(config).await?;
    run_blocking(move || {
        let client = Reader::from_config_and_context(&properties, QuietContext)
            .map_err(|error| error::client_creation_failed(&error))?;
        if let Some(token) = &token {
            token.apply_to(client.client());
        }
        refused_fetches(&client, &topics)
    })
    .await
}

fn refused_fetches(client: &Reader, topics: &[String]) -> Result<Vec<String>, Failure> {
    let starts =
        Vec::from_iter(topics.iter().map(|topic| FetchStart { topic, partition: 0, offset: None }));
    let fetcher = Fetcher::start(client, &starts)
        .map_err(|code| Failure::transient(format!("cannot start a fetch: {code}")))?;

    // For each topic that has an answer, this has its index and the fetch's error code.
    let mut answers = BTreeMap::new();
    let deadline = Instant::now() + FETCH_TIMEOUT;
    while answers.len() < topics.len()
        && let Some(remaining) = deadline.checked_duration_since(Instant::now())
    {
        fetcher.poll(remaining, |index, fetched| {
            let code = if let Fetched::Error(code) = fetched { code } else { Code::NoError };
            answers.insert(index, code);
        });
    }

    let mut refused = Vec::new();
    for (index, topic) in topics.iter().enumerate() {
        match answers.get(&index).copied().unwrap_or(Code::OperationTimedOut) {
            Code::NoError => {}
            Code::TopicAuthorizationFailed => refused.push(topic.clone()),
            code => {
                let message = format!("cannot fetch from topic `{topic}`: {code}");
                return Err(Failure::transient(message));
            }
        }
    }
    Ok(refused)
}

/// Runs a blocking request to the brokers on Tokio's pool of blocking threads.
pub(super) async fn run_blocking<T: Send + 'static>(
    request: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let interrupted = |_| Failure::transient("the request to the brokers was interrupted");
    spawn_blocking(request).await.map_err(interrupted)?
}

fn no_response(error_context: &ErrorContext, error: &KafkaError) -> Failure {
    let code = error::code(error);
    let message = format!("brokers `{}` are not responding: {code}", error_context.brokers);
    let failure = Failure::transient(message).code(error::name(code));
    // With AWS IAM, Amazon MSK fails the logins that exceed its connection rate limit. The admin
    // client does not report why a login failed, so the fix can only suggest that cause.
    if error_context.uses_iam {
        return failure.fix("try again: Amazon MSK may be limiting the rate of new connections");
    }
    failure
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await?
}

fn describe_topics(
    admin: &Admin,
    error_context: &ErrorContext,
    topics: Vec<String>,
    create_topics: Option<CreateTopics>,
) -> Result<Cluster, KafkaError> {
    let metadata = admin.metadata()?;
    let mut cluster = Cluster {
        error_context: error_context.clone(),
        broker_count: metadata.brokers().len(),
        ..Cluster::default()
    };

    for name in topics {
        let found = metadata.topics().iter().find(|found| found.name() == name);
        let lookup = match found {
            Some(topic) => TopicLookup::of(topic),
            // The list of all topics omits the forbidden ones, which only a lookup by name
            // distinguishes from missing ones.
            None => {
                look_up_topic(admin.client.inner(), &name).map_err(KafkaError::MetadataFetch)?
            }
        };
        match lookup {
            TopicLookup::Exists(partitions) => {
                cluster.leaders.extend(partitions.iter().map(|replicas| replicas.leader));
                let fewest_replicas = partitions.iter().map(|replicas| replicas.count).min();
                let in_sync =
                    partitions.iter().map(|replicas| (replicas.partition, replicas.in_sync));
                cluster.topics.push(FoundTopic {
                    name,
                    replication_factor: fewest_replicas.unwrap_or_default(),
                    in_sync: in_sync.min_by_key(|(_, count)| *count).unwrap_or_default(),
                    // `read_settings` fills these in below, with one request for all topics.
                    settings: TopicSettings::new(),
                });
            }
            TopicLookup::Refused(Code::TopicAuthorizationFailed) => cluster.forbidden.push(name),
            _ => cluster.missing.push(name),
        }
    }

    cluster.auto_creates_topics = !cluster.missing.is_empty() && admin.creates_topics(&metadata);
    if let Some(options) = create_topics {
        let defaults = ClusterDefaults::read(admin, &metadata);
        let replicas = match cluster.missing.first() {
            Some(topic) => admin.replication_factor(topic, &options, &defaults).ok(),
            None => defaults.certain_factor(&options),
        };
        let known_brokers = defaults.known_brokers;
        cluster.creation = Some(TopicCreation { options, replicas, known_brokers });
    }
    match read_settings(admin, &mut cluster.topics) {
        Ok(()) => {}
        Err(KafkaError::AdminOp(Code::UnsupportedFeature)) => cluster.lacks_describe_configs = true,
        Err(error) => return Err(error),
    }
    Ok(cluster)
}

fn read_settings(admin: &Admin, topics: &mut [FoundTopic]) -> Result<(), KafkaError> {
    // The client rejects a request without resources.
    if topics.is_empty() {
        return Ok(());
    }
    let resources =
        Vec::from_iter(topics.iter().map(|topic| ResourceSpecifier::Topic(&topic.name)));
    let settings = admin.settings(&resources)?;
    for (topic, settings) in topics.iter_mut().zip(settings) {
        topic.settings = settings;
    }
    Ok(())
}

/// Returns the ID and advertised address of each broker that a new client learns of, from
/// librdkafka's statistics.
///
/// A metadata request would not work: librdkafka prefers to send it to an advertised address, so it
/// would wait for exactly the broker that is unreachable.
fn discover_brokers(
    mut properties: ClientConfig,
    token: Option<Token>,
) -> Result<Vec<(i32, String)>, Failure> {
    properties.set("statistics.interval.ms", "50");
    let client: BaseProducer<DiscoveryContext> =
        BaseProducer::from_config_and_context(&properties, DiscoveryContext::default())
            .map_err(|error| error::client_creation_failed(&error))?;
    if let Some(token) = &token {
        token.apply_to(client.client());
    }

    let deadline = Instant::now() + CONNECT_TIMEOUT;
    loop {
        client.poll(Duration::from_millis(50));
        let DiscoveryContext(latest_brokers) = &**client.context();
        let learned = std::mem::take(&mut *latest_brokers.lock());
        if !learned.is_empty() || Instant::now() >= deadline {
            return Ok(learned);
        }
    }
}

/// A client context that keeps the ID and address of each broker in the latest statistics.
#[derive(Default)]
struct DiscoveryContext(Mutex<Vec<(i32, String)>>);

impl ClientContext for DiscoveryContext {
    fn stats(&self, statistics: Statistics) {
        // librdkafka calls a broker "learned" if it comes from the cluster's metadata, and not from
        // the bootstrap list.
        let brokers = statistics.brokers.into_values().filter(|broker| broker.source == "learned");
        *self.0.lock() = brokers.map(|broker| (broker.nodeid, broker.nodename)).collect();
    }

    fn log(&self, _level: RDKafkaLogLevel, _facility: &str, _text: &str) {}

    fn error(&self, _error: KafkaError, _reason: &str) {}
}

impl ProducerContext for DiscoveryContext {
    type DeliveryOpaque = ();

    fn delivery(&self, _result: &DeliveryResult<'_>, (): ()) {}
}
