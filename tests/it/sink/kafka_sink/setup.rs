//! Starts a Kafka sink behind a [`SinkDriver`], and builds events for the sink tests.
//!
//! In each function, `topics` are those that the sink knows at its start, as if routes named them literally.

use std::sync::Arc;

use pgoutbox::internals::config::KafkaConfig;
use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::routing::{Destination, RoutedEvent};
use pgoutbox::internals::sink::kafka::{KafkaSink, Start};

use super::broker::{Broker, Topic};
use crate::sink::driver::{Policy, SinkDriver, routed};

pub(crate) async fn start(broker: &Broker, topics: &[&Topic]) -> SinkDriver {
    with(&broker.config(), topics).await.expect("the sink starts")
}

/// Starts a sink as `pgoutbox check` does, so that a problem such as a missing topic fails the start.
pub(crate) async fn trial(config: &KafkaConfig, topics: &[&Topic]) -> Result<SinkDriver, Failure> {
    let is_probe = true;
    started(config, topics, is_probe).await
}

/// Starts a sink as a running relay does.
pub(crate) async fn with(config: &KafkaConfig, topics: &[&Topic]) -> Result<SinkDriver, Failure> {
    let is_probe = false;
    started(config, topics, is_probe).await
}

async fn started(
    config: &KafkaConfig,
    topics: &[&Topic],
    is_probe: bool,
) -> Result<SinkDriver, Failure> {
    let topics = &Vec::from_iter(topics.iter().map(ToString::to_string));
    SinkDriver::new(Policy::Park, |mailbox, metrics| {
        KafkaSink::start(Start {
            config,
            name: "kafka",
            client_id: "pgoutbox:test",
            window_bytes: 1 << 20,
            max_event_size: 1 << 20,
            topics,
            is_trial: is_probe,
            needs_broker: true,
            mailbox,
            metrics,
        })
    })
    .await
}

pub(crate) fn event(topic: &Topic, key: &str, value: Vec<u8>) -> RoutedEvent {
    RoutedEvent {
        key: Some(key.to_owned().into()),
        ..routed(Destination::Topic(Arc::clone(topic)), "id", value)
    }
}
