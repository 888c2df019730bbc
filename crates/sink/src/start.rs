//! Defines how a configured sink is started, and runs test starts.

use std::time::Duration;

use futures_util::future::BoxFuture;
use pgoutbox_config::{Config, SinkConfig, TargetConfig};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::metrics::{Metrics, SinkMetrics};

use crate::fault::SinkFault;
use crate::{BrokerWait, Mailbox, Sink, TestStartDetails, TopicLosses};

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

/// Which sink to start, and where it reports.
pub struct SinkStart<'a> {
    pub config: &'a Config,
    /// The sink's position in `config.sinks`.
    pub index: usize,
    pub mailbox: &'a Mailbox,
    pub metrics: &'a SinkMetrics,
    pub losses: &'a TopicLosses,
    pub mode: StartMode,
}

/// A function that starts a sink of any kind. The application supplies it, so that its callers need
/// not depend on the brokers' clients.
pub type StartSink = for<'a> fn(SinkStart<'a>) -> BoxFuture<'a, Result<Sink, Failure>>;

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
pub async fn test_sinks(
    start_sink: StartSink,
    config: &Config,
) -> Result<Vec<TestStartResult>, Failure> {
    let results = test_with_mailboxes(start_sink, config, /* skipped */ &[]).await?;
    Ok(results.into_iter().map(|(result, ..)| result).collect())
}

/// Tests the sinks, and returns each failure with its sink's settings and the failing destination,
/// if there is one. The sinks that `skipped` names are not contacted.
pub async fn test_for_faults<'a>(
    start_sink: StartSink,
    config: &'a Config,
    skipped: &[String],
) -> Result<Vec<SinkFault<'a>>, Failure> {
    let results = test_with_mailboxes(start_sink, config, skipped).await?;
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
    start_sink: StartSink,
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
        let request = SinkStart {
            config,
            index,
            mailbox: &mailbox,
            metrics,
            losses: &losses,
            mode: StartMode::Test,
        };
        let outcome = match start_sink(request).await {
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
