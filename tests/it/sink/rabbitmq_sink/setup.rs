//! Starts a RabbitMQ sink, and makes its events.

use std::time::Duration;

use bytes::Bytes;
use pgoutbox::internals::config::{AmqpUrl, RabbitMqConfig, Sasl, TlsFiles};
use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::routing::{Destination, RoutedEvent};
use pgoutbox::internals::sink::rabbitmq::{RabbitMqSink, Start};

use crate::sink::driver::{Policy, SinkDriver, routed};

/// A sink's settings for these servers.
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
    with(&config(&[url]), &[]).await.expect("the sink starts")
}

/// As `check` starts a sink.
pub(crate) async fn trial(
    config: &RabbitMqConfig,
    exchanges: &[&str],
) -> Result<SinkDriver, Failure> {
    started(config, exchanges, true).await
}

pub(crate) async fn with(
    config: &RabbitMqConfig,
    exchanges: &[&str],
) -> Result<SinkDriver, Failure> {
    started(config, exchanges, false).await
}

async fn started(
    config: &RabbitMqConfig,
    exchanges: &[&str],
    is_trial: bool,
) -> Result<SinkDriver, Failure> {
    let exchanges = &Vec::from_iter(exchanges.iter().map(ToString::to_string));
    SinkDriver::new(Policy::Drop, |mailbox, metrics| {
        Box::pin(RabbitMqSink::start(Start {
            config,
            name: "rabbit",
            connection_name: "pgoutbox:test",
            exchanges,
            queues: &[],
            is_trial,
            needs_broker: true,
            mailbox,
            metrics,
        }))
    })
    .await
}

pub(crate) fn event(
    exchange: &str,
    routing_key: &str,
    id: &str,
    ordering_key: Option<u64>,
    body: impl Into<Bytes>,
) -> RoutedEvent {
    let destination =
        Destination::Exchange { exchange: exchange.into(), routing_key: routing_key.into() };
    RoutedEvent { ordering_key, ..routed(destination, id, body) }
}
