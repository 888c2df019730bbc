//! What `check` asks a cluster: whether its brokers can be reached where they say that they are, and how its
//! topics are set up.
//!
//! A client asks any broker who leads a partition, and connects to the address that the leader advertises. If
//! that address is meant for other clients (a container's name, an inner network), the bootstrap servers
//! answer and no event arrives.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::admin::ResourceSpecifier;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::DeliveryResult;
use rdkafka::producer::{BaseProducer, Producer as _, ProducerContext};
use rdkafka::{ClientContext, Statistics};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout};

use super::admin::{Admin, Lookup, look};
use super::settings::TopicSettings;
use super::token::{self, Token};
use super::{error, properties};
use crate::config::{CreateTopics, KafkaConfig};
use crate::primitives::failure::Failure;

pub use super::error::ErrorContext;
pub use super::settings::number;

/// How long each step may take.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Broker {
    /// `node.id`
    pub id: i32,
    /// `host:port` that it advertises.
    pub address: String,
    /// Why it takes no connection from here.
    pub obstacle: Option<String>,
}

/// A cluster, as far as it concerns some topics.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    pub site: ErrorContext,
    /// How many brokers there are.
    pub size: usize,
    /// Ids of the brokers that lead partitions of the topics.
    pub leaders: BTreeSet<i32>,
    /// The topics that exist, in the order asked.
    pub topics: Vec<FoundTopic>,
    /// Those that do not.
    pub missing: Vec<String>,
    /// Those that the relay may not describe, whether or not they exist.
    pub forbidden: Vec<String>,
    /// Whether the brokers say that they would create them.
    pub creates_topics: bool,
    /// How we would create them.
    pub create_topics: Option<CreateTopics>,
    /// The service does not implement `DescribeConfigs`, so no permission makes the topics' settings readable.
    pub lacks_describe_configs: bool,
}

#[derive(Clone, Debug, Default)]
pub struct FoundTopic {
    pub name: String,
    /// Copies of its partition with the fewest.
    pub copies: usize,
    /// The partition with the fewest copies in sync, and how many.
    pub in_sync: (i32, usize),
    /// Empty if they cannot or may not be read.
    pub settings: TopicSettings,
}

/// Connects to every broker of the cluster, all at once; none if no bootstrap server answers.
///
/// # Errors
///
/// If a property is wrong, or there is no token to log in with.
pub async fn brokers(config: &KafkaConfig, client_id: &str) -> Result<Vec<Broker>, Failure> {
    let properties = properties::client(config, client_id, true);
    let token = token::get(config).await?;
    let mut attempts = JoinSet::new();
    for (id, address) in blocking(move || learn(properties, token)).await? {
        attempts.spawn(async move {
            let obstacle = connect(&address).await.err().map(|error| error.to_string());
            Broker { id, address, obstacle }
        });
    }
    let mut brokers = attempts.join_all().await;
    brokers.sort();
    Ok(brokers)
}

/// Asks about topics; none is created by that.
///
/// # Errors
///
/// If a property is wrong, there is no token to log in with, or no broker answers.
pub async fn cluster(
    config: &KafkaConfig,
    client_id: &str,
    topics: Vec<String>,
) -> Result<Cluster, Failure> {
    let properties = properties::client(config, client_id, true);
    let runtime = Handle::current();
    let create_topics = config.create_topics.clone();
    let site = ErrorContext::of(config);
    let token = token::get(config).await?;
    blocking(move || {
        let admin = Admin::new(&properties, runtime);
        let admin = admin.map_err(|error| error::creation(&error))?;
        token.iter().for_each(|token| token.hand_to(admin.client.inner()));
        let cluster = ask(&admin, &site, topics).map_err(|error| no_response(&site, &error))?;
        Ok(Cluster { create_topics, ..cluster })
    })
    .await
}

pub(super) async fn blocking<T: Send + 'static>(
    ask: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let interrupted = |_| Failure::transient("the request to the brokers was interrupted");
    spawn_blocking(ask).await.map_err(interrupted)?
}

fn no_response(site: &ErrorContext, error: &KafkaError) -> Failure {
    let code = error::code(error);
    let message = format!("brokers `{}` are not responding: {code}", site.brokers);
    let failure = Failure::transient(message).code(error::name(code));
    // The admin client does not report why a login failed.
    if site.uses_iam {
        return failure.fix("try again: Amazon MSK may be limiting the rate of new connections");
    }
    failure
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    timeout(PATIENCE, TcpStream::connect(address)).await?
}

fn ask(admin: &Admin, site: &ErrorContext, topics: Vec<String>) -> Result<Cluster, KafkaError> {
    let metadata = admin.metadata()?;
    let mut cluster =
        Cluster { site: site.clone(), size: metadata.brokers().len(), ..Cluster::default() };
    for name in topics {
        let found = metadata.topics().iter().find(|found| found.name() == name);
        // The list of all topics omits the forbidden ones.
        let by_name = || look(admin.client.inner(), &name).map_err(KafkaError::MetadataFetch);
        match found.map(Lookup::of).map_or_else(by_name, Ok)? {
            Lookup::Exists(partitions) => {
                cluster.leaders.extend(partitions.iter().map(|found| found.leader));
                let copies = partitions.iter().map(|found| found.count).min();
                let in_sync = partitions.iter().map(|found| (found.partition, found.in_sync));
                cluster.topics.push(FoundTopic {
                    name,
                    copies: copies.unwrap_or_default(),
                    in_sync: in_sync.min_by_key(|(_, count)| *count).unwrap_or_default(),
                    settings: TopicSettings::new(),
                });
            }
            Lookup::Refused(Code::TopicAuthorizationFailed) => cluster.forbidden.push(name),
            _ => cluster.missing.push(name),
        }
    }
    cluster.creates_topics = !cluster.missing.is_empty() && admin.creates_topics(&metadata);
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

/// Id and address of each broker that a client learns of, from its statistics. A question would not do: the
/// client asks a broker that it has learned of if it can, so it would wait for just the one that is out of
/// reach.
fn learn(
    mut properties: ClientConfig,
    token: Option<Token>,
) -> Result<Vec<(i32, String)>, Failure> {
    properties.set("statistics.interval.ms", "50");
    let client: BaseProducer<Learned> =
        BaseProducer::from_config_and_context(&properties, Learned::default())
            .map_err(|error| error::creation(&error))?;
    token.iter().for_each(|token| token.hand_to(client.client()));
    let deadline = Instant::now() + PATIENCE;
    loop {
        client.poll(Duration::from_millis(50));
        let learned = std::mem::take(&mut *client.context().0.lock());
        if !learned.is_empty() || Instant::now() >= deadline {
            return Ok(learned);
        }
    }
}

/// Keeps what the last statistics say about brokers.
#[derive(Default)]
struct Learned(Mutex<Vec<(i32, String)>>);

impl ClientContext for Learned {
    fn stats(&self, statistics: Statistics) {
        let brokers = statistics.brokers.into_values().filter(|broker| broker.source == "learned");
        *self.0.lock() = brokers.map(|broker| (broker.nodeid, broker.nodename)).collect();
    }

    fn log(&self, _level: RDKafkaLogLevel, _facility: &str, _text: &str) {}

    fn error(&self, _error: KafkaError, _reason: &str) {}
}

impl ProducerContext for Learned {
    type DeliveryOpaque = ();

    fn delivery(&self, _result: &DeliveryResult<'_>, (): ()) {}
}
