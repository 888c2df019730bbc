//! Starts a configured sink. This is the only crate that knows every kind of sink, so the relay and
//! the backends build beside the sinks, and an edit of a sink does not rebuild them.

use futures_util::future::BoxFuture;
use pgoutbox_config::{Config, Secret, SinkConfig, SourceMode, TargetConfig};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_routing::RouteIndex;
use pgoutbox_sink::null::NullSink;
use pgoutbox_sink::request::SinkContext;
use pgoutbox_sink::start::{SinkStart, StartMode, literal_destinations};
use pgoutbox_sink::{BrokerWait, Sink, SinkClient, stdout};
use pgoutbox_sink_http as http;
use pgoutbox_sink_kafka::{self as kafka, KafkaSink};
use pgoutbox_sink_rabbitmq::{self as rabbitmq, RabbitMqSink};

/// Starts a sink of any kind. This is the [`StartSink`](pgoutbox_sink::start::StartSink) of a real
/// relay.
pub fn start_sink(request: SinkStart<'_>) -> BoxFuture<'_, Result<Sink, Failure>> {
    Box::pin(start(request))
}

async fn start(request: SinkStart<'_>) -> Result<Sink, Failure> {
    let SinkStart { config, index, mailbox, metrics, losses, mode } = request;
    let Some((name, sink)) = config.sinks.get(index) else {
        return Err(Failure::configuration("there is no such sink"));
    };
    let is_test_start = mode == StartMode::Test;
    let broker_wait = match mode {
        StartMode::Test => BrokerWait::Required,
        StartMode::Deliver(broker_wait) => broker_wait,
    };
    let is_polling = config.source.postgres().is_some_and(|it| it.mode == SourceMode::Table);
    // Only the sinks that build on `request` take this context.
    let context = SinkContext {
        relay: &config.name,
        default_salt: default_salt(config),
        is_polling,
        is_test_start,
        broker_wait,
        mailbox,
        metrics,
    };
    let mailbox = mailbox.clone();
    let metrics = metrics.clone();

    let started = match sink {
        SinkConfig::Kafka(kafka) => {
            let mut kafka = kafka.clone();
            // Unless the user has set `linger.ms`, the relay forms the batches itself by delaying
            // events.
            if sink.batches_adaptively() {
                // The client still needs a short linger, or it would send the start of a batch
                // while the relay enqueues the rest. All property values have the
                // type `Secret`, because some are passwords.
                let millis = config.client_linger().as_secs_f64() * 1000.0;
                kafka.properties.insert("linger.ms".to_owned(), Secret::new(millis.to_string()));
            }
            let start = kafka::KafkaStartOptions {
                config: &kafka,
                name,
                client_id: &format!("pgoutbox-{}", config.name),
                window_bytes: config.source.limits().window_bytes,
                max_event_size: config.source.limits().max_event_size,
                topics: &literal_destinations(config, index),
                id_headers: kafka::tails::IdHeaders::of_routes(&config.routes),
                is_dry_run: is_test_start,
                broker_wait,
                mailbox,
                metrics,
                losses: losses.clone(),
            };
            return KafkaSink::start(start).await.map(boxed);
        }
        SinkConfig::RabbitMq(rabbitmq) => {
            let start = rabbitmq::RabbitMqStartOptions {
                config: rabbitmq,
                name,
                connection_name: &format!("pgoutbox:{}", config.name),
                exchanges: &literal_destinations(config, index),
                queues: &literal_queues(config, index),
                dropping_routes: dropping_routes(config),
                losses: losses.clone(),
                is_dry_run: is_test_start,
                broker_wait,
                mailbox,
                metrics,
            };
            return RabbitMqSink::start(start).await.map(boxed);
        }
        SinkConfig::Http(http) => return http::start(http, context).await.map(boxed),
        #[cfg(feature = "nats")]
        SinkConfig::Nats(nats) => {
            return pgoutbox_sink_nats::start(nats, config.targets(index).collect(), context)
                .await
                .map(boxed);
        }
        #[cfg(not(feature = "nats"))]
        SinkConfig::Nats(_) => {
            return Err(Failure::configuration("this build has no NATS support")
                .fix("build with `--features nats`"));
        }
        #[cfg(feature = "aws")]
        SinkConfig::Amazon(amazon) => {
            let destinations = literal_destinations(config, index);
            return Box::pin(pgoutbox_sink_amazon::start(amazon, destinations, context))
                .await
                .map(boxed);
        }
        #[cfg(not(feature = "aws"))]
        SinkConfig::Amazon(_) => {
            return Err(Failure::configuration("this build has no SQS or SNS support")
                .fix("build with `--features aws`"));
        }
        SinkConfig::Stdout => {
            mailbox.set_connected(true);
            stdout::start(mailbox).map(boxed)
        }
        SinkConfig::Null => {
            mailbox.set_connected(true);
            NullSink::start(mailbox).map(boxed)
        }
    };
    // Only the stdout and null sinks get here, and they fail only if their thread cannot be
    // spawned.
    started.map_err(|error| Failure::transient("cannot start a thread").cause(error))
}

/// Returns the salt of the deduplication IDs for a relay that has not stored one.
///
/// A relay without a slot of its own redelivers nothing after a restart, so its salt can be random.
/// Any other relay needs a constant, and uses its name. That suffices for Cassandra, where each
/// row's ID is a time UUID.
fn default_salt(config: &Config) -> String {
    let is_temporary = config.source.postgres().is_some_and(|source| source.slot.is_none());
    if is_temporary { format!("{:032x}", rand::random::<u128>()) } else { config.name.clone() }
}

fn boxed(sink: impl SinkClient + 'static) -> Sink {
    Box::new(sink)
}

/// Returns the RabbitMQ queues that the sink's routes address directly: the routing keys without a
/// placeholder that are used with the default exchange.
fn literal_queues(config: &Config, sink_index: usize) -> Vec<String> {
    let names = config.targets(sink_index).filter_map(|target| match target {
        // `exchange` is a template, and one without parts is the empty name.
        TargetConfig::Exchange { exchange, routing_key } if exchange.parts.is_empty() => {
            routing_key.literal()
        }
        _ => None,
    });
    names.collect()
}

/// Returns the routes that have `unroutable: drop`.
fn dropping_routes(config: &Config) -> Vec<RouteIndex> {
    let routes = config.routes.iter().zip(0..=u16::MAX);
    routes.filter(|(route, _)| route.drops_unroutable).map(|(_, index)| RouteIndex(index)).collect()
}
