//! Creates and alters a test's Kafka topics through the admin API.
//!
//! Each test has a unique prefix for its topic names. Methods identify a topic by the `suffix` that
//! follows the prefix.

use std::collections::BTreeMap;
use std::time::Duration;

use rdkafka::admin::{
    AdminClient, AdminOptions, AlterConfig, ConfigSource, NewPartitions, NewTopic,
    ResourceSpecifier, TopicReplication,
};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::metadata::MetadataTopic;
use rdkafka::types::RDKafkaErrorCode;
use tokio::runtime::Handle;
use uuid::Uuid;

use super::wait::{wait_until, wait_until_blocking};

/// How long an admin request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a request may take that is repeated while waiting for a change.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The topics of one test. They are not deleted afterwards, because the brokers are discarded with
/// all their data.
pub struct Topics {
    brokers: String,
    prefix: String,
}

impl Topics {
    /// Chooses a unique prefix that contains `name_hint`. It creates no topic.
    pub fn new(brokers: &str, name_hint: &str) -> Self {
        let random = Uuid::new_v4().simple().to_string();
        Self { brokers: brokers.to_owned(), prefix: format!("it.{name_hint}.{}.", &random[..8]) }
    }

    /// Uses the full name `topic` as the prefix, so that the empty suffix identifies that topic.
    pub fn named(brokers: &str, topic: &str) -> Self {
        Self { brokers: brokers.to_owned(), prefix: topic.to_owned() }
    }

    pub fn brokers(&self) -> &str {
        &self.brokers
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    pub fn name(&self, suffix: &str) -> String {
        format!("{}{suffix}", self.prefix)
    }

    /// Creates a new admin client, because a reused one might still send its requests to a broker
    /// that was killed.
    pub fn admin(&self) -> AdminClient<DefaultClientContext> {
        ClientConfig::new().set("bootstrap.servers", &self.brokers).create().unwrap()
    }

    /// Creates a topic with the settings in `config`, and waits until it appears in a broker's
    /// metadata.
    pub async fn create(
        &self,
        suffix: &str,
        partitions: i32,
        replication_factor: i32,
        config: &[(&str, &str)],
    ) {
        let name = self.name(suffix);
        let mut topic =
            NewTopic::new(&name, partitions, TopicReplication::Fixed(replication_factor));
        for (key, value) in config {
            topic = topic.set(key, value);
        }

        let admin = self.admin();
        let results = admin.create_topics([&topic], &admin_options()).await.unwrap();
        for result in results {
            // The broker that all tests share creates a topic on its first use, so a running client
            // may have caused that already.
            let already_exists = matches!(&result, Err((_, RDKafkaErrorCode::TopicAlreadyExists)));
            assert!(already_exists || result.is_ok(), "{result:?}");
        }

        // On a busy machine, a broker can take half a minute to learn of a topic that the
        // controller has created.
        wait_until_blocking("a topic to be known", || {
            let found = admin.inner().fetch_metadata(Some(&name), POLL_TIMEOUT);
            let has_partitions =
                |topic: &MetadataTopic| topic.error().is_none() && !topic.partitions().is_empty();
            found.is_ok_and(|found| found.topics().iter().any(has_partitions))
        })
        .await;
    }

    /// Creates a topic of one partition, with node 1 as its leader and node 2 as its follower.
    pub async fn create_led_by_first(&self, suffix: &str) {
        let name = self.name(suffix);
        let topic = NewTopic::new(&name, 1, TopicReplication::Variable(&[&[1, 2]]));
        let results = self.admin().create_topics([&topic], &admin_options()).await.unwrap();
        for result in results {
            result.unwrap();
        }
    }

    /// Creates an unreplicated topic with one partition on each of the nodes 1 and 2.
    pub async fn create_spread(&self, suffix: &str) {
        self.create_on(suffix, &[&[1], &[2]]).await;
    }

    /// Creates a topic with an explicit assignment: `replicas` lists the node IDs of each
    /// partition.
    pub async fn create_on(&self, suffix: &str, replicas: &[&[i32]]) {
        let name = self.name(suffix);
        let partitions = replicas.len().try_into().unwrap();
        let topic = NewTopic::new(&name, partitions, TopicReplication::Variable(replicas));
        let results = self.admin().create_topics([&topic], &admin_options()).await.unwrap();
        for result in results {
            result.unwrap();
        }
    }

    /// Raises a topic's total number of partitions to `partitions`.
    pub async fn increase_partitions_to(&self, suffix: &str, partitions: usize) {
        let name = self.name(suffix);
        let change = NewPartitions::new(&name, partitions);
        let results = self.admin().create_partitions([&change], &admin_options()).await.unwrap();
        for result in results {
            result.unwrap();
        }
    }

    /// Replaces all settings of a topic that are not defaults, and waits until a broker reports the
    /// new ones.
    pub async fn configure(&self, suffix: &str, config: &[(&str, &str)]) {
        let name = self.name(suffix);
        let mut change = AlterConfig::new(ResourceSpecifier::Topic(&name));
        for (key, value) in config {
            change = change.set(key, value);
        }
        let admin = self.admin();
        let results = admin.alter_configs([&change], &admin_options()).await.unwrap();
        for result in results {
            result.unwrap();
        }

        // The controller accepts a change before the broker knows it.
        let expected: BTreeMap<_, _> =
            config.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
        wait_until_blocking(&format!("the settings {expected:?} of {name}"), || {
            let found = Handle::current().block_on(config_overrides(&admin, &name));
            found.is_some_and(|found| found == expected)
        })
        .await;
    }

    pub fn exists(&self, suffix: &str) -> bool {
        self.partitions(suffix) > 0
    }

    /// Returns a topic's number of partitions, or 0 if it does not exist.
    pub fn partitions(&self, suffix: &str) -> usize {
        let name = self.name(suffix);
        // This fetches all topics, because a request for one by its name might create it.
        let metadata = self.admin().inner().fetch_metadata(None, REQUEST_TIMEOUT).unwrap();
        let topic = metadata.topics().iter().find(|topic| topic.name() == name);
        topic.map_or(0, |topic| topic.partitions().len())
    }

    /// Returns the number of replicas of a topic's first partition, or 0 if it does not exist.
    pub fn replicas(&self, suffix: &str) -> usize {
        let name = self.name(suffix);
        let metadata = self.admin().inner().fetch_metadata(None, REQUEST_TIMEOUT).unwrap();
        let topic = metadata.topics().iter().find(|topic| topic.name() == name);
        let partition = topic.and_then(|topic| topic.partitions().first());
        partition.map_or(0, |partition| partition.replicas().len())
    }

    /// Returns the value of a topic's setting, unless the topic has the brokers' default.
    pub async fn own_setting(&self, suffix: &str, setting: &str) -> Option<String> {
        let admin = self.admin();
        let name = self.name(suffix);
        let settings = async || config_overrides(&admin, &name).await;
        super::wait_until("the topic's settings", settings).await.remove(setting)
    }

    /// Deletes a topic, and waits until the broker reports it as unknown.
    pub async fn delete(&self, suffix: &str) {
        let name = self.name(suffix);
        wait_until(&format!("{name} to go"), async || {
            match self.admin().delete_topics(&[&name], &admin_options()).await.unwrap().remove(0) {
                Err((_, RDKafkaErrorCode::UnknownTopicOrPartition)) => Some(()),
                _ => None,
            }
        })
        .await;
    }
}

/// The settings of a topic that are not defaults, or `None` if no broker answers in time.
async fn config_overrides(
    admin: &AdminClient<DefaultClientContext>,
    topic: &str,
) -> Option<BTreeMap<String, String>> {
    let options = AdminOptions::new().request_timeout(Some(POLL_TIMEOUT));
    let resource = ResourceSpecifier::Topic(topic);
    let described = admin.describe_configs([&resource], &options).await.ok()?.pop()?.ok()?;
    let overrides =
        described.entries.into_iter().filter(|entry| entry.source == ConfigSource::DynamicTopic);
    Some(overrides.map(|entry| (entry.name, entry.value.unwrap_or_default())).collect())
}

fn admin_options() -> AdminOptions {
    AdminOptions::new()
        .request_timeout(Some(REQUEST_TIMEOUT))
        .operation_timeout(Some(REQUEST_TIMEOUT))
}
