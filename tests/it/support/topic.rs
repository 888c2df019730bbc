//! Topics of a test's own, by Kafka's admin interface.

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

use super::wait::{wait_blocked, wait_until};

/// For one answer of the broker.
const PATIENCE: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_secs(5);

/// The topics whose names begin with a prefix that no other test has; the ones created here are
/// deleted at the end by nobody: brokers are thrown away as a whole.
pub(crate) struct Topics {
    brokers: String,
    prefix: String,
}

impl Topics {
    /// A fresh prefix on a cluster.
    pub(crate) fn new(brokers: &str, hint: &str) -> Self {
        let suffix = Uuid::new_v4().simple().to_string();
        Self { brokers: brokers.to_owned(), prefix: format!("it.{hint}.{}.", &suffix[..8]) }
    }

    /// The one topic of this name, whose word is empty.
    pub(crate) fn named(brokers: &str, topic: &str) -> Self {
        Self { brokers: brokers.to_owned(), prefix: topic.to_owned() }
    }

    pub(crate) fn brokers(&self) -> &str {
        &self.brokers
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// The whole name of a topic: the prefix and a word.
    pub(crate) fn name(&self, word: &str) -> String {
        format!("{}{word}", self.prefix)
    }

    /// A fresh client: an old one may still ask a broker that was killed.
    pub(crate) fn admin(&self) -> AdminClient<DefaultClientContext> {
        ClientConfig::new().set("bootstrap.servers", &self.brokers).create().unwrap()
    }

    /// Creates a topic, on as many brokers as `copies` says.
    pub(crate) async fn create(
        &self,
        word: &str,
        partitions: i32,
        copies: i32,
        config: &[(&str, &str)],
    ) {
        let name = self.name(word);
        let mut topic = NewTopic::new(&name, partitions, TopicReplication::Fixed(copies));
        for (key, value) in config {
            topic = topic.set(key, value);
        }
        let admin = self.admin();
        let results = admin.create_topics([&topic], &options()).await.unwrap();
        for result in results {
            // The shared broker creates topics at their first use, which may have been just now.
            let is_there = matches!(&result, Err((_, RDKafkaErrorCode::TopicAlreadyExists)));
            assert!(is_there || result.is_ok(), "{result:?}");
        }
        // A broker may not know for half a minute what its controller has created, on a busy machine.
        wait_blocked("a topic to be known", || {
            let found = admin.inner().fetch_metadata(Some(&name), LOOK);
            let is_whole = |it: &MetadataTopic| it.error().is_none() && !it.partitions().is_empty();
            found.is_ok_and(|found| found.topics().iter().any(is_whole))
        })
        .await;
    }

    /// Creates a topic whose one partition the first of two brokers leads, and the second copies.
    pub(crate) async fn create_led_by_first(&self, word: &str) {
        let name = self.name(word);
        let topic = NewTopic::new(&name, 1, TopicReplication::Variable(&[&[1, 2]]));
        let results = self.admin().create_topics([&topic], &options()).await.unwrap();
        results.into_iter().for_each(|result| drop(result.unwrap()));
    }

    /// Creates a topic with a partition on each of two brokers, and no copies.
    pub(crate) async fn create_spread(&self, word: &str) {
        self.create_on(word, &[&[1], &[2]]).await;
    }

    /// A topic with these brokers for each partition.
    pub(crate) async fn create_on(&self, word: &str, replicas: &[&[i32]]) {
        let name = self.name(word);
        let partitions = replicas.len().try_into().unwrap();
        let topic = NewTopic::new(&name, partitions, TopicReplication::Variable(replicas));
        let results = self.admin().create_topics([&topic], &options()).await.unwrap();
        results.into_iter().for_each(|result| drop(result.unwrap()));
    }

    /// Gives a topic more partitions: so many in all.
    pub(crate) async fn grow(&self, word: &str, partitions: usize) {
        let name = self.name(word);
        let change = NewPartitions::new(&name, partitions);
        let results = self.admin().create_partitions([&change], &options()).await.unwrap();
        results.into_iter().for_each(|result| drop(result.unwrap()));
    }

    /// Replaces all settings of a topic that are not defaults, and waits until a broker reports the new ones.
    pub(crate) async fn configure(&self, word: &str, config: &[(&str, &str)]) {
        let name = self.name(word);
        let mut change = AlterConfig::new(ResourceSpecifier::Topic(&name));
        for (key, value) in config {
            change = change.set(key, value);
        }
        let admin = self.admin();
        let results = admin.alter_configs([&change], &options()).await.unwrap();
        results.into_iter().for_each(|result| drop(result.unwrap()));

        // The controller accepts a change before the broker knows it.
        let expected: BTreeMap<_, _> =
            config.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
        wait_blocked(&format!("the settings {expected:?} of {name}"), || {
            let found = Handle::current().block_on(own_settings(&admin, &name));
            found.is_some_and(|found| found == expected)
        })
        .await;
    }

    /// Whether a topic is there; all are asked for, since to ask for one by its name may create it.
    pub(crate) fn exists(&self, word: &str) -> bool {
        self.partitions(word) > 0
    }

    /// How many partitions a topic has; none if it is not there.
    pub(crate) fn partitions(&self, word: &str) -> usize {
        let name = self.name(word);
        let metadata = self.admin().inner().fetch_metadata(None, PATIENCE).unwrap();
        let topic = metadata.topics().iter().find(|topic| topic.name() == name);
        topic.map_or(0, |topic| topic.partitions().len())
    }

    /// Deletes a topic and waits until the broker knows it no more.
    pub(crate) async fn delete(&self, word: &str) {
        let name = self.name(word);
        wait_until(&format!("{name} to go"), async || {
            match self.admin().delete_topics(&[&name], &options()).await.unwrap().remove(0) {
                Err((_, RDKafkaErrorCode::UnknownTopicOrPartition)) => Some(()),
                _ => None,
            }
        })
        .await;
    }
}

/// The settings of a topic that are not defaults, or `None` if no broker answers in time.
async fn own_settings(
    admin: &AdminClient<DefaultClientContext>,
    topic: &str,
) -> Option<BTreeMap<String, String>> {
    let options = AdminOptions::new().request_timeout(Some(LOOK));
    let resource = ResourceSpecifier::Topic(topic);
    let described = admin.describe_configs([&resource], &options).await.ok()?.pop()?.ok()?;
    let own = described.entries.into_iter().filter(|it| it.source == ConfigSource::DynamicTopic);
    Some(own.map(|it| (it.name, it.value.unwrap_or_default())).collect())
}

fn options() -> AdminOptions {
    AdminOptions::new().request_timeout(Some(PATIENCE)).operation_timeout(Some(PATIENCE))
}
