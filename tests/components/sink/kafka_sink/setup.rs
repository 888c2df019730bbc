//! Starts a Kafka sink behind a [`SinkDriver`], and builds events for the sink tests.
//!
//! In each function, `topics` are those that the sink knows at its start, as if routes named them
//! literally.

use std::sync::Arc;

use pgoutbox_config::KafkaConfig;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_routing::{Destination, RoutedEvent};
use pgoutbox_sink::{BrokerWait, TopicLosses};
use pgoutbox_sink_kafka::tails::IdHeaders;
use pgoutbox_sink_kafka::{KafkaSink, KafkaStartOptions};

use super::broker::{Broker, Topic};
use crate::sink::driver::{Policy, SinkDriver, routed_event};

pub(crate) async fn start(broker: &Broker, topics: &[&Topic]) -> SinkDriver {
    start_with_config(&broker.sink_config(), topics).await.expect("the sink starts")
}

/// Starts a sink as `pgoutbox check` does, so that a problem such as a missing topic fails the
/// start.
pub(crate) async fn start_as_probe(
    config: &KafkaConfig,
    topics: &[&Topic],
) -> Result<SinkDriver, Failure> {
    let is_test_start = true;
    start_driver(config, topics, is_test_start).await
}

/// Starts a sink as a running relay does.
pub(crate) async fn start_with_config(
    config: &KafkaConfig,
    topics: &[&Topic],
) -> Result<SinkDriver, Failure> {
    let is_test_start = false;
    start_driver(config, topics, is_test_start).await
}

async fn start_driver(
    config: &KafkaConfig,
    topics: &[&Topic],
    is_test_start: bool,
) -> Result<SinkDriver, Failure> {
    let topics = &Vec::from_iter(topics.iter().map(ToString::to_string));
    SinkDriver::new(Policy::Park, |mailbox, metrics| {
        KafkaSink::start(KafkaStartOptions {
            config,
            name: "kafka",
            client_id: "pgoutbox:test",
            window_bytes: 1 << 20,
            max_event_size: 1 << 20,
            topics,
            id_headers: IdHeaders::default(),
            is_dry_run: is_test_start,
            // The start fails if no broker answers.
            broker_wait: BrokerWait::Required,
            mailbox,
            metrics,
            losses: TopicLosses::default(),
        })
    })
    .await
}

/// Builds an event with the Kafka message key `key` and no ordering key. Its event ID is always the
/// literal text `id`.
pub(crate) fn event(topic: &Topic, key: &str, value: Vec<u8>) -> RoutedEvent {
    RoutedEvent {
        key: Some(key.to_owned().into()),
        ..routed_event(Destination::Topic(Arc::clone(topic)), "id", value)
    }
}
