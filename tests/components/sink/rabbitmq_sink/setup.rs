//! Starts a RabbitMQ sink, and builds events for the sink tests.
//!
//! In each function, `exchanges` are those whose existence the sink checks at its start. A relay
//! passes the exchanges that its routes name without placeholders.

use std::time::Duration;

use bytes::Bytes;
use pgoutbox_config::{AmqpUrl, RabbitMqConfig, Sasl, TlsFiles};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_routing::{Destination, RoutedEvent};
use pgoutbox_sink::{BrokerWait, TopicLosses};
use pgoutbox_sink_rabbitmq::{RabbitMqSink, RabbitMqStartOptions};

use crate::sink::driver::{Policy, SinkDriver, routed_event};

/// Returns the configuration of a sink that tries these servers in turn.
pub(crate) fn config(urls: &[String]) -> RabbitMqConfig {
    RabbitMqConfig {
        servers: urls.iter().map(|url| AmqpUrl::parse(url).expect("a URL")).collect(),
        password: None,
        sasl: Sasl::Plain,
        tls: TlsFiles::default(),
        heartbeat: Duration::from_secs(10),
        confirm_timeout: Duration::from_secs(30),
        max_unsettled_per_key: 1,
        max_message_size: None,
        management: None,
        create: None,
    }
}

pub(crate) async fn start(url: String) -> SinkDriver {
    start_with_config(&config(&[url]), &[]).await.expect("the sink starts")
}

/// Starts a sink as `pgoutbox check` does, so that a problem such as a missing exchange fails the
/// start.
pub(crate) async fn start_as_probe(
    config: &RabbitMqConfig,
    exchanges: &[&str],
) -> Result<SinkDriver, Failure> {
    let is_test_start = true;
    start_driver(config, exchanges, is_test_start).await
}

/// Starts a sink as a running relay does.
pub(crate) async fn start_with_config(
    config: &RabbitMqConfig,
    exchanges: &[&str],
) -> Result<SinkDriver, Failure> {
    let is_test_start = false;
    start_driver(config, exchanges, is_test_start).await
}

async fn start_driver(
    config: &RabbitMqConfig,
    exchanges: &[&str],
    is_test_start: bool,
) -> Result<SinkDriver, Failure> {
    let exchanges = &Vec::from_iter(exchanges.iter().map(ToString::to_string));
    SinkDriver::new(Policy::Drop, |mailbox, metrics| {
        Box::pin(RabbitMqSink::start(RabbitMqStartOptions {
            config,
            name: "rabbit",
            connection_name: "pgoutbox:test",
            exchanges,
            queues: &[],
            dropping_routes: Vec::new(),
            losses: TopicLosses::default(),
            is_dry_run: is_test_start,
            // The start fails if no server answers.
            broker_wait: BrokerWait::Required,
            mailbox,
            metrics,
        }))
    })
    .await
}

/// Builds an event for `exchange`. Events that have equal values of `ordering_key` stay in order,
/// and `None` means that the event has no key.
pub(crate) fn event(
    exchange: &str,
    routing_key: &str,
    id: &str,
    ordering_key: Option<u64>,
    body: impl Into<Bytes>,
) -> RoutedEvent {
    let destination =
        Destination::Exchange { exchange: exchange.into(), routing_key: routing_key.into() };
    RoutedEvent { ordering_key, ..routed_event(destination, id, body) }
}
