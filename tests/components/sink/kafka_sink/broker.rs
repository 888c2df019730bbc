//! Provides the Kafka cluster for a sink test: the shared development broker, or a private one that
//! the test may disturb.
//!
//! [`Topics`] addresses a topic by a prefix and a suffix. Here the prefix is the whole name, so the
//! suffix is always `""`.

use std::process::Command;
use std::sync::Arc;

use pgoutbox_config::{KafkaConfig, Secret};

use crate::support::{
    Certificates, KafkaListener, KafkaOptions, Lent, PrivateKafka, Reader, Record, Topics,
    kafka_brokers, run_to_end,
};

/// A topic's name.
pub(crate) type Topic = Arc<str>;

// A private cluster identifies its brokers by these indexes.
const FIRST_BROKER: usize = 0;
const SECOND_BROKER: usize = 1;

/// A test's Kafka cluster. If neither `dedicated` nor `pooled` is set, it is the shared development
/// broker.
pub(crate) struct Broker {
    /// The bootstrap servers, separated by commas.
    address: String,
    /// The cluster, if it was started for this test with custom options.
    dedicated: Option<PrivateKafka>,
    /// The cluster, if it is borrowed from the pool of private clusters that tests reuse.
    pooled: Option<Lent<PrivateKafka>>,
}

impl Broker {
    /// Uses the development broker, which creates topics at their first use.
    pub(crate) fn shared() -> Self {
        Self { address: kafka_brokers(), dedicated: None, pooled: None }
    }

    /// Borrows a private broker that does not create topics automatically.
    pub(crate) async fn private() -> Self {
        let kafka = PrivateKafka::from_pool().await;
        Self { address: kafka.brokers(), dedicated: None, pooled: Some(kafka) }
    }

    /// Borrows a private cluster of two brokers that does not create topics automatically.
    pub(crate) async fn pair() -> Self {
        let kafka = PrivateKafka::two_brokers_from_pool().await;
        Self { address: kafka.brokers(), dedicated: None, pooled: Some(kafka) }
    }

    /// Kills the second of two brokers, and waits until the cluster is ready with the remaining
    /// one.
    pub(crate) async fn kill_second(&mut self) {
        let kafka = self.pooled.as_mut().expect("a pair");
        kafka.kill(SECOND_BROKER);
        let remaining_brokers = 1;
        kafka.wait_ready(remaining_brokers).await;
    }

    pub(crate) async fn restart_second(&mut self) {
        self.pooled.as_mut().expect("a pair").start_again(SECOND_BROKER).await;
    }

    /// Creates an unreplicated topic with one partition on each of two brokers.
    pub(crate) async fn create_topic_across_brokers(&self) -> Topic {
        let name = self.unused_topic_name();
        Topics::named(&self.address, &name).create_spread("").await;
        name
    }

    /// Creates a topic with one partition and two replicas.
    pub(crate) async fn create_replicated_topic(&self, config: &[(&str, &str)]) -> Topic {
        let name = self.unused_topic_name();
        let partitions = 1;
        let replicas = 2;
        Topics::named(&self.address, &name).create("", partitions, replicas, config).await;
        name
    }

    pub(crate) async fn configure_topic(&self, topic: &str, config: &[(&str, &str)]) {
        Topics::named(&self.address, topic).configure("", config).await;
    }

    /// Sends a signal to the first broker of a borrowed cluster. `STOP` makes it hang.
    pub(crate) fn signal(&self, signal: &str) {
        self.pooled.as_ref().expect("a private broker").signal(FIRST_BROKER, signal);
    }

    /// Returns the most bytes that the broker has yet to read from any one connection. The cluster
    /// must have only one broker.
    pub(crate) fn most_unread_bytes(&self) -> usize {
        let (_host, port) = self.address.rsplit_once(':').expect("an address with a port");
        let sockets = run_to_end(Command::new("ss").args(["-tnH", &format!("sport = :{port}")]));
        // The second column is `Recv-Q`.
        let unread_bytes = |line: &str| line.split_whitespace().nth(1).unwrap().parse().unwrap();
        sockets.lines().map(unread_bytes).max().unwrap_or(0)
    }

    /// Starts a dedicated broker that also has TLS listeners.
    pub(crate) async fn with_tls(certificates: &Certificates) -> Self {
        let tls = Some(certificates.into());
        Self::start_dedicated(&KafkaOptions { tls, ..KafkaOptions::default() }).await
    }

    pub(crate) async fn start_dedicated(options: &KafkaOptions) -> Self {
        let kafka = PrivateKafka::start(options).await;
        Self { address: kafka.brokers(), dedicated: Some(kafka), pooled: None }
    }

    /// Returns the log of a dedicated broker.
    pub(crate) fn log(&self) -> String {
        self.dedicated.as_ref().expect("a dedicated broker").log(FIRST_BROKER)
    }

    /// Returns the configuration of a sink that connects to one listener of a dedicated broker.
    pub(crate) fn sink_config_for_listener(
        &self,
        listener: KafkaListener,
        properties: &[(&str, &str)],
    ) -> KafkaConfig {
        let property = |(name, value): &(&str, &str)| ((*name).to_owned(), Secret::new(*value));
        let kafka = self.dedicated.as_ref().expect("a broker with listeners");
        KafkaConfig {
            properties: properties.iter().map(property).collect(),
            ..KafkaConfig::new(vec![kafka.brokers_of(listener)])
        }
    }

    pub(crate) fn sink_config(&self) -> KafkaConfig {
        let brokers = self.address.split(',').map(str::to_owned).collect();
        KafkaConfig::new(brokers)
    }

    pub(crate) fn unused_topic_name(&self) -> Topic {
        Arc::from(format!("sink-{}", uuid::Uuid::new_v4()))
    }

    /// Creates an unreplicated topic with a unique name and the given topic settings.
    pub(crate) async fn create_topic(&self, partitions: i32, config: &[(&str, &str)]) -> Topic {
        let name = self.unused_topic_name();
        self.create_named_topic(&name, partitions, config).await;
        name
    }

    pub(crate) async fn create_named_topic(
        &self,
        name: &str,
        partitions: i32,
        config: &[(&str, &str)],
    ) {
        let replicas = 1;
        Topics::named(&self.address, name).create("", partitions, replicas, config).await;
    }

    pub(crate) async fn delete_topic(&self, topic: &str) {
        Topics::named(&self.address, topic).delete("").await;
    }

    /// Returns the partition and value of every record, ordered by partition and offset.
    pub(crate) fn read(&self, topic: &str) -> Vec<(i32, Vec<u8>)> {
        self.records(topic, |record| (record.partition, record.value.unwrap_or_default()))
    }

    /// Returns the key and value of every record, ordered by partition and offset.
    pub(crate) fn read_keyed(&self, topic: &str) -> Vec<(String, Vec<u8>)> {
        self.records(topic, |record| {
            let key = String::from_utf8(record.key.unwrap_or_default()).expect("text");
            (key, record.value.unwrap_or_default())
        })
    }

    fn records<T>(&self, topic: &str, convert: impl FnMut(Record) -> T) -> Vec<T> {
        let mut reader = Reader::new(&Topics::named(&self.address, topic));
        let mut records = reader.read_to_end().to_vec();
        records.sort_by_key(|record| (record.partition, record.offset));
        records.into_iter().map(convert).collect()
    }
}
