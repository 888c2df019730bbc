//! Starts the configured sinks: the one place that knows them all.

use std::time::Duration;

use crate::config::{Config, Secret, SinkConfig, SourceMode, TargetConfig};
use crate::primitives::failure::Failure;
use crate::primitives::metrics::{Metrics, SinkMetrics};
use crate::sink::fault::SinkFault;
use crate::sink::kafka::{self, KafkaSink};
use crate::sink::null::NullSink;
use crate::sink::rabbitmq::{self, RabbitMqSink};
use crate::sink::request::SinkContext;
use crate::sink::{Mailbox, Sink, SinkClient, TrialDetails, http, stdout};

/// How long a sink that was only tried may take to stop: nothing was sent.
const TRIAL_GRACE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// Creates nothing. A destination that fails is reported to the mailbox as blocked.
    Trial,
    /// Fails unless the broker is reachable.
    WithBroker,
    /// Keeps connecting in the background.
    Regardless,
}

/// Starts the sink at `index` of the configuration.
pub async fn start(
    config: &Config,
    index: usize,
    mailbox: &Mailbox,
    metrics: &SinkMetrics,
    mode: StartMode,
) -> Result<Sink, Failure> {
    let Some((name, sink)) = config.sinks.get(index) else {
        return Err(Failure::configuration("there is no such sink"));
    };
    let is_trial = mode == StartMode::Trial;
    let needs_broker = mode != StartMode::Regardless;
    let is_polling = config.source.postgres().is_some_and(|it| it.mode == SourceMode::Table);
    let context =
        SinkContext { relay: &config.name, is_polling, is_trial, needs_broker, mailbox, metrics };
    let mailbox = mailbox.clone();
    let metrics = metrics.clone();
    let sink = match sink {
        SinkConfig::Kafka(kafka) => {
            let mut kafka = kafka.clone();
            if sink.batches_adaptively() {
                let millis = config.client_linger().as_secs_f64() * 1000.0;
                kafka.properties.insert("linger.ms".to_owned(), Secret::new(millis.to_string()));
            }
            let start = kafka::Start {
                config: &kafka,
                name,
                client_id: &format!("pgoutbox-{}", config.name),
                window_bytes: config.source.limits().window_bytes,
                max_event_size: config.source.limits().max_event_size,
                topics: &literal_destinations(config, index),
                is_trial,
                needs_broker,
                mailbox,
                metrics,
            };
            return KafkaSink::start(start).await.map(boxed);
        }
        SinkConfig::RabbitMq(rabbitmq) => {
            let start = rabbitmq::Start {
                config: rabbitmq,
                name,
                connection_name: &format!("pgoutbox:{}", config.name),
                exchanges: &literal_destinations(config, index),
                queues: &literal_queues(config, index),
                is_trial,
                needs_broker,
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
        SinkConfig::Stdout => {
            mailbox.set_connected(true);
            stdout::start(mailbox).map(boxed)
        }
        SinkConfig::Null => {
            mailbox.set_connected(true);
            NullSink::start(mailbox).map(boxed)
        }
    };
    sink.map_err(|error| Failure::transient("cannot start a thread").cause(error))
}

fn boxed(sink: impl SinkClient + 'static) -> Sink {
    Box::new(sink)
}

/// How a sink's start went.
#[derive(Debug)]
pub struct Trial {
    /// The sink's name.
    pub sink: String,
    pub outcome: Result<FixedDestinations, Failure>,
}

/// Destinations that are the same for every event of a route, and so are known before the first one.
#[derive(Debug)]
pub struct FixedDestinations {
    /// In the singular, such as `topic`.
    pub kind: &'static str,
    pub names: Vec<String>,
    pub details: TrialDetails,
}

/// Starts every sink as `run` would, but creating nothing, and stops it again.
///
/// # Errors
///
/// If two sinks have the same name.
pub async fn try_sinks(config: &Config) -> Result<Vec<Trial>, Failure> {
    Ok(trials(config).await?.into_iter().map(|(trial, _)| trial).collect())
}

/// The failures of [`try_sinks`], in a form that can be compared between configurations.
pub async fn faults(config: &Config) -> Result<Vec<SinkFault<'_>>, Failure> {
    let trials = trials(config).await?.into_iter().zip(&config.sinks);
    let faults = trials.filter_map(|((trial, mailbox), (_, sink))| {
        Some(SinkFault::new(sink, trial.outcome.err()?, &mailbox))
    });
    Ok(faults.collect())
}

async fn trials(config: &Config) -> Result<Vec<(Trial, Mailbox)>, Failure> {
    let names = config.sinks.iter().map(|(name, _)| name.as_str());
    let metrics = Metrics::new(&config.name, names).map_err(|error| {
        Failure::configuration("cannot register the sinks' metrics").cause(error)
    })?;
    let mut trials = Vec::new();
    for (index, (name, settings)) in config.sinks.iter().enumerate() {
        let Some(metrics) = metrics.sink(name) else { continue };
        let mailbox = Mailbox::default();
        let outcome = match start(config, index, &mailbox, metrics, StartMode::Trial).await {
            Ok(sink) => {
                let details = sink.trial_details();
                sink.stop(TRIAL_GRACE).await;
                let names = literal_destinations(config, index);
                Ok(FixedDestinations { kind: settings.destination_word(), names, details })
            }
            Err(failure) => Err(failure),
        };
        trials.push((Trial { sink: name.clone(), outcome }, mailbox));
    }
    Ok(trials)
}

/// The topics or exchanges that routes to `sink` name without a placeholder. Without the default exchange,
/// which always exists.
pub fn literal_destinations(config: &Config, sink: usize) -> Vec<String> {
    let names = config.targets(sink).filter_map(|target| match target {
        TargetConfig::Topic { topic, .. } => topic.literal(),
        TargetConfig::Exchange { exchange, .. } => {
            exchange.literal().filter(|name| !name.is_empty())
        }
        TargetConfig::Nowhere => None,
    });
    let mut names: Vec<String> = names.collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// The queues that routes to `sink` name without a placeholder: as routing keys of the default exchange.
fn literal_queues(config: &Config, sink: usize) -> Vec<String> {
    let names = config.targets(sink).filter_map(|target| match target {
        TargetConfig::Exchange { exchange, routing_key } if exchange.parts.is_empty() => {
            routing_key.literal()
        }
        _ => None,
    });
    names.collect()
}
