//! Reads the metadata and the settings of topics and brokers.

use std::collections::{BTreeSet, HashMap};
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::join_all;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use rdkafka::ClientContext;
use rdkafka::admin::{AdminClient, AdminOptions, ConfigResource, ResourceSpecifier};
use rdkafka::client::Client as NativeClient;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::consumer::BaseConsumer;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::metadata::{Metadata, MetadataBroker, MetadataPartition, MetadataTopic};
use tokio::runtime::Handle;

use super::error;
use super::settings::TopicSettings;

/// The timeout of one metadata or admin request.
pub(super) const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

/// With more topics than this, one request for all of the cluster's topics replaces their lookups.
const MAX_SEPARATE_LOOKUPS: usize = 16;

/// librdkafka's time for a request for offsets grows with the square of its partitions.
pub(super) const MAX_PARTITIONS_PER_REQUEST: usize = 500;

/// A client that reads offsets or records.
pub(super) type Reader = BaseConsumer<QuietContext>;

#[derive(Debug)]
pub(super) enum TopicLookup {
    /// The topic exists, with one entry for each partition.
    Exists(Vec<Replicas>),
    /// The topic is being created.
    Pending,
    /// The broker has returned this error, for example because the topic is missing or access is
    /// denied.
    Refused(Code),
    /// The topic is missing, and could not be created.
    CreationFailed(Failure),
}

/// One partition's leader, and how many replicas it has in total and in sync.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replicas {
    pub(super) partition: i32,
    /// The leader's id; negative if there is none.
    pub(super) leader: i32,
    pub(super) count: usize,
    pub(super) in_sync: usize,
}

impl Replicas {
    /// Returns why the partition cannot accept writes, or `None` if it has a leader and enough
    /// in-sync replicas.
    pub(super) fn unavailability(&self, topic: &str, min_in_sync: usize) -> Option<Failure> {
        let Self { partition, leader, in_sync, .. } = self;
        if *leader < 0 {
            let message = format!("partition {partition} of topic `{topic}` has no leader");
            return Some(Failure::transient(message).code("LEADER_NOT_AVAILABLE"));
        }
        (*in_sync < min_in_sync).then(|| {
            Failure::transient(format!(
                "partition {partition} of topic `{topic}` has {in_sync} in-sync replicas, but \
                 `min.insync.replicas` requires {min_in_sync}"
            ))
            .code("NOT_ENOUGH_REPLICAS")
        })
    }
}

impl TopicLookup {
    pub(super) fn of(topic: &MetadataTopic) -> Self {
        let replicas = |found: &MetadataPartition| Replicas {
            partition: found.id(),
            leader: found.leader(),
            count: found.replicas().len(),
            in_sync: found.isr().len(),
        };
        match topic.error().map(Code::from) {
            None if topic.partitions().is_empty() => Self::Pending,
            None => Self::Exists(topic.partitions().iter().map(replicas).collect()),
            Some(Code::LeaderNotAvailable) => Self::Pending,
            Some(code) => Self::Refused(code),
        }
    }
}

/// Looks up `topic` on the client's connections. Like a first write, this makes brokers with
/// `auto.create.topics.enable` create a missing topic, unless the client has set
/// `allow.auto.create.topics` to `false`.
///
/// # Errors
///
/// Returns librdkafka's error code if no broker answers.
pub(super) fn look_up_topic(
    client: &NativeClient<impl ClientContext>,
    topic: &str,
) -> Result<TopicLookup, Code> {
    let metadata =
        client.fetch_metadata(Some(topic), ADMIN_TIMEOUT).map_err(|error| error::code(&error))?;
    let found = metadata.topics().iter().find(|found| found.name() == topic);
    Ok(found.map_or(TopicLookup::Pending, TopicLookup::of))
}

/// Returns the metadata of topics by name. It is incomplete if a request gets no answer.
pub(super) fn look_up_topics<'a>(
    client: &NativeClient<impl ClientContext>,
    names: impl IntoIterator<Item = &'a str>,
) -> HashMap<String, TopicLookup> {
    let names = BTreeSet::from_iter(names);
    if names.len() <= MAX_SEPARATE_LOOKUPS {
        let look_up = |name: &str| Some((name.to_owned(), look_up_topic(client, name).ok()?));
        return names.into_iter().map_while(look_up).collect();
    }
    let all_topics = None;
    let metadata = client.fetch_metadata(all_topics, ADMIN_TIMEOUT);
    let topics = metadata.iter().flat_map(Metadata::topics);
    topics.map(|topic| (topic.name().to_owned(), TopicLookup::of(topic))).collect()
}

/// An admin client with its own connections, which close when it is dropped. Its methods block, so
/// async tasks must not call them.
pub(super) struct Admin {
    pub(super) client: AdminClient<QuietContext>,
    /// The runtime with which the blocking methods wait for the client's async requests.
    pub(super) runtime: Handle,
    /// The names of the cluster's topics, cached for explaining why a topic cannot be created:
    /// Kafka rejects a name that differs from an existing one only in `.` and `_`.
    pub(super) topic_names: OnceLock<Vec<String>>,
    /// The cluster's defaults, cached for choosing the settings of the topics that this client
    /// creates.
    cluster_defaults: OnceLock<ClusterDefaults>,
}

impl Admin {
    /// # Errors
    ///
    /// Fails if librdkafka cannot create the client, for example because a certificate can no
    /// longer be read.
    pub(super) fn new(properties: &ClientConfig, runtime: Handle) -> Result<Self, KafkaError> {
        Ok(Self {
            client: AdminClient::from_config_and_context(properties, QuietContext)?,
            runtime,
            topic_names: OnceLock::new(),
            cluster_defaults: OnceLock::new(),
        })
    }

    /// Returns the metadata of all topics and brokers. Unlike a lookup by name, this never creates
    /// a topic.
    pub(super) fn metadata(&self) -> Result<Metadata, KafkaError> {
        self.client.inner().fetch_metadata(None, ADMIN_TIMEOUT)
    }

    /// Returns the cluster's defaults for new topics, which this client reads only once.
    pub(super) fn cluster_defaults(&self) -> Result<&ClusterDefaults, KafkaError> {
        if let Some(cached) = self.cluster_defaults.get() {
            return Ok(cached);
        }
        let defaults = ClusterDefaults::read(self, &self.metadata()?);
        Ok(self.cluster_defaults.get_or_init(|| defaults))
    }

    /// Whether a broker answers a metadata request, and its answer lists at least one broker.
    pub(super) fn reaches_cluster(&self) -> bool {
        self.metadata().is_ok_and(|found| !found.brokers().is_empty())
    }

    /// Returns the settings of each resource, in the same order. They are empty where access is
    /// denied.
    pub(super) fn settings(
        &self,
        resources: &[ResourceSpecifier<'_>],
    ) -> Result<Vec<TopicSettings>, KafkaError> {
        self.runtime.block_on(self.describe_configs(resources))
    }

    /// Returns the settings of each broker in `metadata`, which are empty if access is denied. The
    /// requests run concurrently, so that the timeouts of unreachable brokers do not add up.
    pub(super) fn settings_of_all_brokers(
        &self,
        metadata: &Metadata,
    ) -> Vec<Result<TopicSettings, KafkaError>> {
        let requests = metadata.brokers().iter().map(|broker| self.describe_broker(broker.id()));
        self.runtime.block_on(join_all(requests))
    }

    async fn describe_broker(&self, id: i32) -> Result<TopicSettings, KafkaError> {
        let mut found = self.describe_configs(&[ResourceSpecifier::Broker(id)]).await?;
        Ok(found.pop().unwrap_or_default())
    }

    async fn describe_configs(
        &self,
        resources: &[ResourceSpecifier<'_>],
    ) -> Result<Vec<TopicSettings>, KafkaError> {
        let options = AdminOptions::new().request_timeout(Some(ADMIN_TIMEOUT));
        let answer = self.client.describe_configs(resources, &options).await?;
        let values = |resource: ConfigResource| {
            let entries = resource.entries.into_iter();
            entries.filter_map(|entry| Some((entry.name, entry.value?))).collect()
        };
        Ok(answer.into_iter().map(|found| found.map_or_default(values)).collect())
    }

    /// Returns the settings of one topic, which are empty if the request fails or is denied.
    pub(super) fn topic_settings(&self, topic: &str) -> TopicSettings {
        let found = self.settings(&[ResourceSpecifier::Topic(topic)]);
        let found = found.inspect_err(|error| {
            log::debug!(topic, %error, "cannot read the topic's configuration");
        });
        found.ok().and_then(|mut found| found.pop()).unwrap_or_default()
    }

    /// Whether the first broker in `metadata` has `auto.create.topics.enable` set. Returns `false`
    /// if it does not answer, or if the ACL `DescribeConfigs` on the cluster is missing.
    pub(super) fn creates_topics(&self, metadata: &Metadata) -> bool {
        let settings = self.broker_settings(metadata);
        settings.get("auto.create.topics.enable").is_some_and(|value| value == "true")
    }

    /// Returns the settings of the first broker in `metadata`, which are empty if the request fails
    /// or is denied.
    pub(super) fn broker_settings(&self, metadata: &Metadata) -> TopicSettings {
        let Some(broker) = metadata.brokers().first() else { return TopicSettings::new() };
        let found = self.settings(&[ResourceSpecifier::Broker(broker.id())]);
        found.ok().and_then(|mut found| found.pop()).unwrap_or_default()
    }
}

/// A client context that logs only at debug level, because the producer's callbacks already report
/// connection errors.
pub(super) struct QuietContext;

impl ClientContext for QuietContext {
    fn log(&self, _level: RDKafkaLogLevel, facility: &str, text: &str) {
        tracing::debug!(target: "rdkafka", facility, "{text}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        tracing::debug!(target: "rdkafka", %error, "{reason}");
    }
}

/// What the settings of a new topic depend on.
#[derive(Debug)]
pub(super) struct ClusterDefaults {
    /// The settings of one broker, which are empty if they cannot be read.
    pub(super) broker_settings: TopicSettings,
    /// How many brokers are running, or are down but hold a replica of a visible topic.
    pub(super) known_brokers: usize,
}

impl ClusterDefaults {
    pub(super) fn read(admin: &Admin, metadata: &Metadata) -> Self {
        let mut brokers = BTreeSet::from_iter(metadata.brokers().iter().map(MetadataBroker::id));
        for partition in metadata.topics().iter().flat_map(MetadataTopic::partitions) {
            brokers.extend(partition.replicas());
        }
        Self { broker_settings: admin.broker_settings(metadata), known_brokers: brokers.len() }
    }
}
