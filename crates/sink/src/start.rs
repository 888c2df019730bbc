//! Starts the configured sinks. This is the only module that knows every kind of sink.

use std::time::Duration;

use crate::config::{Config, Secret, SinkConfig, SourceMode, TargetConfig};
use crate::primitives::failure::Failure;
use crate::primitives::metrics::{Metrics, SinkMetrics};
use crate::routing::RouteIndex;
use crate::sink::fault::SinkFault;
use crate::sink::kafka::{self, KafkaSink};
use crate::sink::null::NullSink;
use crate::sink::rabbitmq::{self, RabbitMqSink};
use crate::sink::request::SinkContext;
use crate::sink::{
    BrokerWait, Mailbox, Sink, SinkClient, TestStartDetails, TopicLosses, http, stdout,
};

/// How long a sink may take to stop after a test start. This is short, because nothing was sent.
const TEST_STOP_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// This is a test start, which some sinks call a dry run. It fails unless the broker is
    /// reachable. If it fails because of one destination, a `SinkUpdate::Blocked` in the mailbox
    /// names that destination.
    Test,
    /// The sink will deliver events.
    Deliver(BrokerWait),
}

/// Starts the sink at `index` of the configuration.
pub async fn start(
    config: &Config,
    index: usize,
    mailbox: &Mailbox,
    metrics: &SinkMetrics,
    losses: &TopicLosses,
    mode: StartMode,
) -> Result<Sink, Failure> {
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
        #[cfg(feature = "nats")]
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
            return super::nats::start(nats, config.targets(index).collect(), context)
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
            return Box::pin(super::amazon::start(amazon, destinations, context)).await.map(boxed);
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

/// The result of one sink's test start.
#[derive(Debug)]
pub struct TestStartResult {
    pub sink: String,
    pub outcome: Result<FixedDestinations, Failure>,
}

/// The result of a successful test start. It lists the sink's [`literal_destinations`], which are
/// known before any event arrives.
#[derive(Debug)]
pub struct FixedDestinations {
    /// The sink's word for a destination, in the singular, such as `topic`.
    pub kind: &'static str,
    pub names: Vec<String>,
    pub details: TestStartDetails,
}

/// Runs a test start of every sink, and stops it again.
///
/// # Errors
///
/// Fails if two sinks have the same name. The failure of a sink itself is part of its result.
pub async fn test_sinks(config: &Config) -> Result<Vec<TestStartResult>, Failure> {
    let results = test_with_mailboxes(config, /* skipped */ &[]).await?;
    Ok(results.into_iter().map(|(result, ..)| result).collect())
}

/// Tests the sinks, and returns each failure with its sink's settings and the failing destination,
/// if there is one. The sinks that `skipped` names are not contacted.
pub async fn test_for_faults<'a>(
    config: &'a Config,
    skipped: &[String],
) -> Result<Vec<SinkFault<'a>>, Failure> {
    let results = test_with_mailboxes(config, skipped).await?;
    let mut faults = Vec::new();
    for (result, sink, mailbox) in results {
        if let Err(failure) = result.outcome {
            faults.push(SinkFault::new(result.sink, sink, failure, &mailbox));
        }
    }
    Ok(faults)
}

/// Tests the sinks in their configured order, except those that `skipped` names. Each result comes
/// with the sink's settings, and the mailbox that holds its updates.
async fn test_with_mailboxes<'a>(
    config: &'a Config,
    skipped: &[String],
) -> Result<Vec<(TestStartResult, &'a SinkConfig, Mailbox)>, Failure> {
    // A sink cannot start without metrics. These are discarded after the test start.
    let names = config.sinks.iter().map(|(name, _)| name.as_str());
    let metrics = Metrics::new(&config.name, names).map_err(|error| {
        Failure::configuration("cannot register the sinks' metrics").cause(error)
    })?;

    let mut results = Vec::new();
    for (index, (name, settings)) in config.sinks.iter().enumerate() {
        if skipped.contains(name) {
            continue;
        }
        let Some(metrics) = metrics.sink(name) else { continue };
        let mailbox = Mailbox::default();
        let losses = TopicLosses::default();
        let outcome = match start(config, index, &mailbox, metrics, &losses, StartMode::Test).await
        {
            Ok(sink) => {
                let details = sink.status().test_start;
                sink.stop(TEST_STOP_TIMEOUT).await;
                let names = literal_destinations(config, index);
                Ok(FixedDestinations { kind: settings.destination_word(), names, details })
            }
            Err(failure) => Err(failure),
        };
        results.push((TestStartResult { sink: name.clone(), outcome }, settings, mailbox));
    }
    Ok(results)
}

/// Returns the sink's topics or exchanges whose names have no template placeholder, sorted and
/// without duplicates. RabbitMQ's default exchange is left out, because it always exists.
pub fn literal_destinations(config: &Config, sink_index: usize) -> Vec<String> {
    let names = config.targets(sink_index).filter_map(|target| match target {
        TargetConfig::Topic { topic, .. } => topic.literal(),
        TargetConfig::Exchange { exchange, .. } => {
            exchange.literal().filter(|name| !name.is_empty())
        }
        // The route drops its events.
        TargetConfig::Nowhere => None,
    });
    let mut names: Vec<String> = names.collect();
    names.sort_unstable();
    names.dedup();
    names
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
