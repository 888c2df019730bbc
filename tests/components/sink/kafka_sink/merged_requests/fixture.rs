//! Provides a Kafka sink behind a [`KafkaProxy`], with numbered events for chosen partitions.
//!
//! The client sends an event as soon as it can, so timing decides which batches share a request.
//! [`Fixture::fill_connection`] takes the timing out: the events that follow it must wait for a
//! response, and then all leave together.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pgoutbox_config::KafkaConfig;
use pgoutbox_routing::RoutedEvent;

use crate::sink::driver::SinkDriver;
use crate::sink::kafka_sink::broker::{Broker, Topic};
use crate::sink::kafka_sink::{deduplicated_numbers_by_key, setup};
use crate::support::{KafkaFaults, KafkaProxy, wait_until};

pub(super) const SMALL_EVENT_BYTES: usize = 10;

/// The most requests that an idempotent producer has in flight on a connection.
pub(super) const MAX_IN_FLIGHT: usize = 5;

/// A sink with one producer, which has delivered one event to each of its partitions.
pub(super) struct Fixture {
    pub(super) driver: SinkDriver,
    pub(super) proxy: KafkaProxy,
    partitions: Vec<Partition>,
    /// The numbers of the events that must be delivered, by their key.
    expected: BTreeMap<String, Vec<u64>>,
    /// The number of the next event, which is also the number that the driver will give it.
    next_number: u64,
}

#[derive(Clone)]
pub(super) struct Partition {
    pub(super) topic: Topic,
    index: u32,
}

impl Fixture {
    /// Starts a sink for partitions of the shared broker, after `configure` has adapted the sink
    /// and the proxy.
    pub(super) async fn start(
        partitions: &[Partition],
        configure: impl FnOnce(&mut KafkaConfig, &mut KafkaFaults),
    ) -> Self {
        let mut config = Broker::shared().sink_config();
        let proxy = KafkaProxy::start(&config.brokers[0]).await;
        config.brokers = vec![proxy.address()];
        config.max_producers = 1;
        // The producer expiry is the time after which a broker forgets a producer. The sink lets a
        // partition have several batches in flight only once it knows that this time is long.
        config.producer_expiry = Some(Duration::from_secs(24 * 60 * 60));
        configure(&mut config, &mut proxy.faults());

        let topics = Vec::from_iter(topics_of(partitions));
        let driver = setup::start_with_config(&config, &topics).await.expect("the sink starts");
        let mut this = Self {
            driver,
            proxy,
            partitions: partitions.to_vec(),
            expected: BTreeMap::new(),
            next_number: 0,
        };

        // A partition has only one event in flight until its first acknowledgement.
        this.push_to_each(partitions, SMALL_EVENT_BYTES);
        this.driver.run_until_settled().await;
        this.proxy.reset_counts();
        this
    }

    /// Holds the responses back, and sends events to the first partition until the client may send
    /// no further request. The proxy's counts then start again. The caller must release the
    /// responses.
    pub(super) async fn fill_connection(&mut self) {
        let first_partition = self.partitions[0].clone();
        let is_full =
            |proxy: &KafkaProxy| proxy.produced().max_in_flight_per_connection >= MAX_IN_FLIGHT;

        self.proxy.hold_responses();
        while !is_full(&self.proxy) {
            let earlier_requests = self.proxy.produced().requests;
            self.push(&first_partition, SMALL_EVENT_BYTES);
            // A metadata request can be the request that fills the connection.
            wait_until("another request", async || {
                let has_arrived = self.proxy.produced().requests > earlier_requests;
                (has_arrived || is_full(&self.proxy)).then_some(())
            })
            .await;
        }
        self.proxy.reset_counts();
    }

    /// Gives the sink an event that must be delivered, and returns its number.
    pub(super) fn push(&mut self, partition: &Partition, value_bytes: usize) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.expected.entry(partition.key()).or_default().push(number);
        self.driver.push([partition.event(number, value_bytes)]);
        number
    }

    /// Like [`Self::push`], with one event for each of `partitions`.
    pub(super) fn push_to_each(
        &mut self,
        partitions: &[Partition],
        value_bytes: usize,
    ) -> Vec<u64> {
        partitions.iter().map(|partition| self.push(partition, value_bytes)).collect()
    }

    /// Gives the sink events that must never reach their topic.
    pub(super) fn push_undeliverable(&mut self, events: Vec<RoutedEvent>) {
        self.next_number += events.len() as u64;
        self.driver.push(events);
    }

    /// Stops the sink, and asserts that the topics have exactly the events that must be delivered,
    /// in order. Duplicates are ignored.
    pub(super) async fn stop_and_assert_delivered(self, case: &str) {
        self.driver.stop().await;
        let topics = topics_of(&self.partitions).into_iter();
        let records = topics.flat_map(|topic| Broker::shared().read_keyed(topic));
        assert_eq!(deduplicated_numbers_by_key(records.collect()), self.expected, "{case}");
    }
}

impl Partition {
    /// Creates a topic with these settings, and returns its `count` partitions.
    pub(super) async fn create(
        broker: &Broker,
        count: u32,
        settings: &[(&str, &str)],
    ) -> Vec<Self> {
        let topic = broker.create_topic(count.try_into().unwrap(), settings).await;
        (0..count).map(|index| Self { topic: Topic::clone(&topic), index }).collect()
    }

    /// Returns the message key of all events of this partition.
    pub(super) fn key(&self) -> String {
        format!("{}/{}", self.topic, self.index)
    }

    /// Builds an event whose value begins with `number`. It has the current time, because an old
    /// timestamp would limit its partition to one batch in flight.
    pub(super) fn event(&self, number: u64, value_bytes: usize) -> RoutedEvent {
        let mut value = format!("{number}|").into_bytes();
        value.resize(value_bytes, b'.');
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        RoutedEvent {
            timestamp_micros: Some(now.as_micros().try_into().unwrap()),
            partition: Some(self.index),
            ..setup::event(&self.topic, &self.key(), value)
        }
    }
}

fn topics_of(partitions: &[Partition]) -> BTreeSet<&Topic> {
    partitions.iter().map(|partition| &partition.topic).collect()
}
