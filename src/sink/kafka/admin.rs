//! What brokers say about topics: metadata and settings.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;
use std::{io, thread};

use rdkafka::ClientContext;
use rdkafka::admin::{AdminClient, AdminOptions, ConfigResource, ResourceSpecifier};
use rdkafka::client::Client as NativeClient;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::metadata::{Metadata, MetadataPartition, MetadataTopic};
use rdkafka::producer::Producer as _;
use tokio::runtime::Handle;

use super::error;
use super::producer::Producer;
use super::shared::Shared;
use super::topic::Topic;
use super::watch::Gate;
use crate::failure::Failure;

/// How long one question may take.
pub(super) const PATIENCE: Duration = Duration::from_secs(5);

/// Settings in force, by Kafka's names.
pub type TopicSettings = BTreeMap<String, String>;

/// A setting that is a number.
pub fn number<T: FromStr>(settings: &TopicSettings, name: &str) -> Option<T> {
    settings.get(name)?.parse().ok()
}

/// A topic in the brokers' metadata.
#[derive(Debug)]
pub(super) enum Lookup {
    Exists(Vec<Replicas>),
    /// It is being created.
    Pending,
    /// There is none for us.
    Refused(Code),
    /// There is none, and it cannot be created as the configuration says.
    Uncreated(Failure),
}

/// The replicas of one partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replicas {
    pub(super) partition: i32,
    /// The leader's id; negative if there is none.
    pub(super) leader: i32,
    pub(super) count: usize,
    pub(super) in_sync: usize,
}

impl Replicas {
    /// Why the partition can take nothing, if it has to have `least` replicas in sync.
    pub(super) fn lack(&self, topic: &str, least: usize) -> Option<Failure> {
        let Self { partition, leader, in_sync, .. } = self;
        if *leader < 0 {
            let message = format!("partition {partition} of topic `{topic}` has no leader");
            return Some(Failure::transient(message).code("LEADER_NOT_AVAILABLE"));
        }
        (*in_sync < least).then(|| {
            Failure::transient(format!(
                "partition {partition} of topic `{topic}` has {in_sync} in-sync replicas, but \
                 `min.insync.replicas` requires {least}"
            ))
            .code("NOT_ENOUGH_REPLICAS")
        })
    }
}

impl Lookup {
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

/// Looks `topic` up on the client's connections. If the brokers create topics by themselves, this makes
/// them do it, as a first write would, unless the client
/// [creates nothing](super::properties::client).
///
/// # Errors
///
/// The client's code if no broker answers.
pub(super) fn look(client: &NativeClient<impl ClientContext>, topic: &str) -> Result<Lookup, Code> {
    let metadata =
        client.fetch_metadata(Some(topic), PATIENCE).map_err(|error| error::code(&error))?;
    let found = metadata.topics().iter().find(|found| found.name() == topic);
    Ok(found.map_or(Lookup::Pending, Lookup::of))
}

/// Asks on connections of its own, which are closed with it. It blocks, so it must not be used by a task.
pub(super) struct Admin {
    pub(super) client: AdminClient<Quiet>,
    pub(super) runtime: Handle,
}

impl Admin {
    /// # Errors
    ///
    /// The client's own, for example if a certificate can no longer be read.
    pub(super) fn new(properties: &ClientConfig, runtime: Handle) -> Result<Self, KafkaError> {
        Ok(Self { client: AdminClient::from_config_and_context(properties, Quiet)?, runtime })
    }

    /// All topics and brokers. A topic that is asked for by its name may be created.
    pub(super) fn metadata(&self) -> Result<Metadata, KafkaError> {
        self.client.inner().fetch_metadata(None, PATIENCE)
    }

    /// Whether some broker answers, and names one that may be connected to.
    fn knows_brokers(&self) -> bool {
        self.metadata().is_ok_and(|found| !found.brokers().is_empty())
    }

    /// The settings of each resource, in that order; none if they may not be read.
    pub(super) fn settings(
        &self,
        resources: &[ResourceSpecifier<'_>],
    ) -> Result<Vec<TopicSettings>, KafkaError> {
        let options = AdminOptions::new().request_timeout(Some(PATIENCE));
        let answer = self.runtime.block_on(self.client.describe_configs(resources, &options))?;
        let values = |resource: ConfigResource| {
            let entries = resource.entries.into_iter();
            entries.filter_map(|entry| Some((entry.name, entry.value?))).collect()
        };
        Ok(answer.into_iter().map(|found| found.map(values).unwrap_or_default()).collect())
    }

    /// The settings of one topic; none if they cannot or may not be read.
    pub(super) fn topic_settings(&self, topic: &str) -> TopicSettings {
        let found = self.settings(&[ResourceSpecifier::Topic(topic)]);
        let found = found.inspect_err(|error| {
            tracing::debug!(topic, %error, "cannot read the topic's configuration");
        });
        found.ok().and_then(|mut found| found.pop()).unwrap_or_default()
    }

    /// Whether a broker of `metadata` says that it creates topics when they are first used. `false` also if
    /// it does not answer, or if its settings may not be read (`DescribeConfigs` on the cluster).
    pub(super) fn creates_topics(&self, metadata: &Metadata) -> bool {
        let Some(broker) = metadata.brokers().first() else { return false };
        let found = self.settings(&[ResourceSpecifier::Broker(broker.id())]).unwrap_or_default();
        let setting = found.first().and_then(|found| found.get("auto.create.topics.enable"));
        setting.is_some_and(|value| value == "true")
    }
}

/// What the brokers say about a topic, which may just have been created.
pub(super) struct Inspected {
    pub(super) topic: Arc<Topic>,
    /// As it was when they were asked.
    pub(super) gate: Gate,
    /// Whether it did not move when they were asked.
    pub(super) is_stuck: bool,
    /// The client's code if no broker answers.
    pub(super) found: Result<Lookup, Code>,
    /// No broker answers the producer's client, but one answers another; only if that was to be found out.
    pub(super) is_deaf: bool,
    /// Read only if something follows from them: the topic is not open, does not move, or has refused something
    /// for its size.
    pub(super) settings: TopicSettings,
}

/// Asks about one topic after the other, up to the first for which no broker answers: the next question would
/// wait as long for the same brokers. That happens in a thread that ends with the last answer, since one may
/// take long. The calling thread is unparked for each answer, and once no more will come. Whoever `doubts` the
/// producer's client wants to know, where no broker answers it, whether one answers another.
pub(super) fn inspect(
    shared: &Arc<Shared>,
    producer: &Arc<Producer>,
    topics: Vec<Arc<Topic>>,
    doubts: bool,
) -> io::Result<Receiver<Inspected>> {
    let (answers, receiver) = sync_channel(topics.len());
    let (shared, producer, driver) = (Arc::clone(shared), Arc::clone(producer), thread::current());
    let inspect = move || {
        let admin = LazyCell::new(|| shared.admin().ok());
        for topic in topics {
            let mut answer = Inspected::new(&shared, topic, &producer, &admin);
            let is_last = answer.found.is_err();
            answer.is_deaf = doubts && is_last && shared.admin().is_ok_and(|it| it.knows_brokers());
            if answers.send(answer).is_err() || is_last {
                break;
            }
            driver.unpark();
        }
        drop(answers);
        driver.unpark();
    };
    thread::Builder::new().name("kafka-inspector".to_owned()).spawn(inspect)?;
    Ok(receiver)
}

impl Inspected {
    fn new(
        shared: &Shared,
        topic: Arc<Topic>,
        producer: &Producer,
        admin: &LazyCell<Option<Admin>, impl FnOnce() -> Option<Admin>>,
    ) -> Self {
        let (gate, is_stuck, needs_settings) = {
            let state = topic.lock();
            let is_stuck = state.watch.stall.is_some();
            let is_troubled = is_stuck || !state.shut.is_empty() || state.limit.matters();
            (state.watch.gate, is_stuck, is_troubled || state.watch.gate != Gate::Open)
        };
        let admin = if needs_settings { admin.as_ref() } else { None };
        let found = match admin {
            // A broker answers one request of a connection after the other: behind deliveries that do not move,
            // a question would wait as they do, and the broker would seem to be gone.
            Some(admin) if is_stuck => look(admin.client.inner(), &topic.name),
            _ => look(producer.client(), &topic.name),
        };
        let found = match admin {
            // One that was deleted while open is closed first: its producer still has events for it, and a fresh
            // topic takes whichever of them comes first.
            Some(admin) if gate != Gate::Open => {
                found.map(|found| shared.create_missing(admin, &topic.name, found))
            }
            _ => found,
        };
        let settings = match (&found, admin) {
            (Ok(Lookup::Exists(_)), Some(admin)) => admin.topic_settings(&topic.name),
            _ => TopicSettings::new(),
        };
        Self { topic, gate, is_stuck, found, is_deaf: false, settings }
    }
}

/// The producer's callbacks report connections already.
pub(super) struct Quiet;

impl ClientContext for Quiet {
    fn log(&self, _level: RDKafkaLogLevel, facility: &str, text: &str) {
        tracing::debug!(target: "rdkafka", facility, "{text}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        tracing::debug!(target: "rdkafka", %error, "{reason}");
    }
}
