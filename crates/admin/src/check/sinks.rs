//! Checks the routes, schema registries and sinks for `pgoutbox check`, to find problems that `run`
//! would meet only when it sends an event.
//!
//! Each sink gets a test start. Kafka and RabbitMQ also get checks of their destinations.

use pgoutbox_config::{Config, SchemaConfig, SinkConfig};
use pgoutbox_net::registry;
use pgoutbox_outbox::{OutboxEvent, Shape};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_report::finding::Finding;
use pgoutbox_routing::{Destination, RouteIndex};
use pgoutbox_sink::TestStartDetails;
use pgoutbox_sink::start::{FixedDestinations, TestStartResult, test_sinks};
use pgoutbox_sinks::start_sink;

use super::checked_sink::CheckedSink;
use super::{kafka, key_order, rabbitmq};

/// The sample that a backend has read from its outbox tables. It may omit the parts that the routes
/// do not need.
#[derive(Default)]
pub(crate) struct RowSample {
    /// The columns of each table, so that a fix names only columns that exist.
    pub shapes: Vec<Shape>,
    /// The destinations of the sampled rows, each with the route that selects it.
    pub destinations: Vec<(RouteIndex, Destination)>,
    /// The failure that kept `destinations` from being read.
    pub failure: Option<Failure>,
    /// Complete recent rows, to validate against the routes' schemas. It is `None` if none were
    /// read.
    pub recent: Option<Result<Vec<OutboxEvent>, Failure>>,
}

/// Tests every sink, and checks the routes and every broker. Fails only if the configuration
/// cannot be used.
pub(super) async fn check(config: &Config, sample: RowSample) -> Result<Vec<Finding>, Failure> {
    let results = test_sinks(start_sink, config).await?;
    let mut findings = super::check_routes(config, &sample.shapes);
    // Warn of SQS and SNS message groups that mix several ordering keys. `config validate` omits
    // this warning, because its `--strict` would fail for a working setup.
    findings.extend(key_order::wide_group_warnings(config, &sample.shapes));
    for schema in config.routes.iter().filter_map(|route| route.schema.as_ref()) {
        findings.extend(Box::pin(check_registry_schema(schema)).await);
    }
    findings.extend(super::schemas::check(config, sample.recent).await);

    // Both lists hold `(sink index, destination)`. A destination is optional if all its routes have
    // `unroutable: drop`, so that it needs no RabbitMQ queue.
    let mut required = Vec::new();
    let mut optional = Vec::new();
    for (index, destination) in sample.destinations {
        let Some(route) = config.routes.get(usize::from(index.0)) else { continue };
        let list = if route.drops_unroutable { &mut optional } else { &mut required };
        list.push((route.sink, destination));
    }
    optional.retain(|it| !required.contains(it));
    let sampled = [required, optional.clone()].concat();
    // A fixable failure, such as a missing table or privilege, is already reported by the checks of
    // the source.
    if let Some(failure) = sample.failure.filter(|it| it.class() != FailureClass::Fixable) {
        // The message reads "destinations of existing rows are not checked".
        findings.push(Finding::not_checked(
            "routes",
            "destinations of existing rows are",
            &failure,
        ));
    }

    for (index, (name, sink)) in config.sinks.iter().enumerate() {
        let Some(result) = results.iter().find(|result| result.sink == *name) else { continue };
        let destinations = result.outcome.as_ref().ok();
        let sampled_destinations = destinations_of_sink(&sampled, index);
        let optional = destinations_of_sink(&optional, index);
        let subject = format!("sink `{name}`");
        if let Some(destinations) = destinations {
            findings.extend(test_start_findings(&subject, &destinations.details));
        }

        let checked_sink = CheckedSink {
            config,
            index,
            subject,
            sampled_destinations,
            optional_destinations: optional,
        };
        let start_failure = result.outcome.as_ref().err();
        let mut broker_findings = match sink {
            SinkConfig::RabbitMq(broker) => {
                rabbitmq::check(&checked_sink, broker, destinations, &sample.shapes).await
            }
            SinkConfig::Kafka(broker) => kafka::check(&checked_sink, broker, start_failure).await?,
            // The other sinks have no checks beyond their test start.
            _ => Vec::new(),
        };
        // The destination at which the test start has failed is reported with its failure.
        if let Some(fix) = start_failure.and_then(Failure::known_fix) {
            broker_findings.retain(|finding| finding.fix.as_deref() != Some(fix));
        }
        findings.extend(broker_findings);
    }
    let connections = results.into_iter().map(|result| connection_finding(config, result));
    Ok(connections.chain(findings).collect())
}

fn destinations_of_sink(all: &[(usize, Destination)], sink_index: usize) -> Vec<Destination> {
    let of_sink = all.iter().filter(|(index, _)| *index == sink_index);
    of_sink.map(|(_, destination)| destination.clone()).collect()
}

/// Looks up a route's schema in its registry, and reports its version, ID and rules.
async fn check_registry_schema(config: &SchemaConfig) -> Vec<Finding> {
    let subject = format!("schema registry `{}`", config.registry.address);
    let schema = match registry::fetch_schema_metadata(config, registry::LoadPurpose::Command).await
    {
        Ok(schema) => schema,
        Err(failure) => return vec![Finding::from_failure(subject, &failure)],
    };
    let mut findings = vec![schema_version_finding(&subject, config, &schema)];

    // Loading stores the schema's rules, such as those for encryption, in `config`, so it needs a
    // copy.
    let mut config = config.clone();
    match registry::load_prefix_rules(&mut config, schema.version, registry::LoadPurpose::Command)
        .await
    {
        Ok(loaded) => findings.extend(super::schemas::rule_findings(&loaded)),
        Err(failure) => findings.push(Finding::from_failure(subject, &failure)),
    }
    findings
}

fn schema_version_finding(
    subject: &str,
    config: &SchemaConfig,
    schema: &registry::Schema,
) -> Finding {
    let message = format!(
        "version {} of subject `{}` has schema ID {}",
        schema.version, config.subject, schema.id
    );
    if config.version.is_some() {
        return Finding::ok(subject, message);
    }
    let message = format!("{message}; the version is not pinned, so each start uses the latest");
    Finding::ok(subject, message).fix(format!("to pin it: `version: {}`", schema.version))
}

/// Reports the missing broker objects, warnings and notes of a successful test start.
fn test_start_findings(subject: &str, details: &TestStartDetails) -> Vec<Finding> {
    let missing = details.missing.iter().map(|object| {
        Finding::ok(subject, format!("{object} does not exist yet: `run` creates it"))
    });
    let with_fix = |finding: Finding, failure: &Failure| match failure.known_fix() {
        Some(fix) => finding.fix(fix),
        None => finding,
    };
    let warnings = details
        .warnings
        .iter()
        .map(|warning| with_fix(Finding::warning(subject, warning.to_string()), warning));
    let notes =
        details.notes.iter().map(|note| with_fix(Finding::ok(subject, note.to_string()), note));
    missing.chain(warnings).chain(notes).collect()
}

/// Reports whether the sink could connect, and lists the destinations that its routes name
/// literally. A webhook's are not listed, because its test start does not look at them.
fn connection_finding(
    config: &Config,
    TestStartResult { sink, outcome }: TestStartResult,
) -> Finding {
    let subject = format!("sink `{sink}`");
    let is_webhook =
        config.sinks.iter().any(|(name, it)| *name == sink && matches!(it, SinkConfig::Http(_)));
    match outcome {
        Ok(_) if is_webhook => Finding::ok(
            subject,
            "connected; no request was sent, so whether it accepts events is not tested",
        ),
        Ok(FixedDestinations { kind, names, .. }) if names.is_empty() => {
            Finding::ok(subject, format!("connected; {kind}s depend on the events"))
        }
        Ok(FixedDestinations { kind, names, .. }) => {
            Finding::ok(subject, format!("connected; {kind}s: {}", names.join(", ")))
        }
        Err(failure) => Finding::from_failure(subject, &failure),
    }
}
