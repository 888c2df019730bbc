//! What `run` finds out only by its events, and `check` beforehand: whether RabbitMQ has anything
//! bound where events go, and would keep them; whether Kafka's brokers can be reached, and its topics
//! take every event, and keep it; whether registries have the schemas; whether routes part what belongs together.
//!
//! Where events go is known from the routes as far as they say it literally, and else from the rows that
//! the outbox tables hold now.

use super::surveyed::Surveyed;
use super::{kafka, rabbitmq};
use crate::config::{Config, SchemaConfig, SinkConfig};
use crate::net::registry;
use crate::outbox::{OutboxEvent, Shape};
use crate::primitives::failure::{Class, Failure};
use crate::report::finding::Finding;
use crate::routing::{Destination, RouteIndex};
use crate::sink::TrialDetails;
use crate::sink::start::{FixedDestinations, Trial, try_sinks};

/// What a backend has read from its outbox tables. It may omit what the routes do not depend on.
#[derive(Default)]
pub(in crate::admin) struct RowSample {
    /// So that a fix names only columns that exist.
    pub shapes: Vec<Shape>,
    pub destinations: Vec<(RouteIndex, Destination)>,
    /// Why the destinations are unknown.
    pub failure: Option<Failure>,
    /// Whole rows, for the routes' schemas.
    pub recent: Option<Result<Vec<OutboxEvent>, Failure>>,
}

/// Starts every sink and stops it again, and checks the routes and every broker. Fails only where the configuration cannot
/// be compiled.
pub(super) async fn ask(config: &Config, sample: RowSample) -> Result<Vec<Finding>, Failure> {
    let trials = try_sinks(config).await?;
    let mut findings = super::of_routes(config, &sample.shapes);
    for schema in config.routes.iter().filter_map(|route| route.schema.as_ref()) {
        findings.push(of_schema(schema).await);
    }
    findings.extend(super::schemas::check(config, sample.recent).await);
    let mut required = Vec::new();
    let mut optional = Vec::new();
    for (index, destination) in sample.destinations {
        let Some(route) = config.routes.get(usize::from(index.0)) else { continue };
        let list = if route.drops_unroutable { &mut optional } else { &mut required };
        list.push((route.sink, destination));
    }
    optional.retain(|it| !required.contains(it));
    let rows = [required, optional.clone()].concat();
    // A table or a grant that is missing has its own line.
    if let Some(failure) = sample.failure.filter(|it| it.class() != Class::Fixable) {
        findings.push(Finding::not_checked(
            "routes",
            "destinations of existing rows are",
            &failure,
        ));
    }
    for (index, (name, sink)) in config.sinks.iter().enumerate() {
        let known = trials.iter().find(|trial| trial.sink == *name);
        let known = known.and_then(|trial| trial.outcome.as_ref().ok());
        let [of_rows, optional] = [&rows, &optional].map(|all| {
            all.iter().filter(|(sink, _)| *sink == index).map(|(_, it)| it.clone()).collect()
        });
        let subject = format!("sink `{name}`");
        findings.extend(known.iter().flat_map(|it| of_details(&subject, &it.details)));
        let surveyed = Surveyed { config, index, subject, of_rows, optional };
        match sink {
            SinkConfig::RabbitMq(broker) => {
                findings.extend(rabbitmq::ask(&surveyed, broker, known).await);
            }
            SinkConfig::Kafka(broker) => {
                findings.extend(kafka::ask(&surveyed, broker, known.is_some()).await?);
            }
            // Their trials have found everything.
            _ => {}
        }
    }
    Ok(trials.into_iter().map(of_trial).chain(findings).collect())
}

/// Whether a registry has a route's schema, and which one.
async fn of_schema(config: &SchemaConfig) -> Finding {
    let subject = format!("schema registry `{}`", config.registry.address);
    let schema = match registry::find(config).await {
        Ok(schema) => schema,
        Err(failure) => return Finding::from_failure(subject, &failure),
    };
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

fn of_details(subject: &str, details: &TrialDetails) -> Vec<Finding> {
    let missing = details
        .missing
        .iter()
        .map(|it| Finding::ok(subject, format!("{it} does not exist yet: `run` creates it")));
    let warnings = details.warnings.iter().map(|it| {
        it.known_fix().into_iter().fold(Finding::warning(subject, it.to_string()), Finding::fix)
    });
    let notes = details.notes.iter().map(|it| {
        it.known_fix().into_iter().fold(Finding::ok(subject, it.to_string()), Finding::fix)
    });
    missing.chain(warnings).chain(notes).collect()
}

fn of_trial(Trial { sink, outcome }: Trial) -> Finding {
    let subject = format!("sink `{sink}`");
    match outcome {
        Ok(FixedDestinations { kind, names, .. }) if names.is_empty() => {
            Finding::ok(subject, format!("connected; {kind}s depend on the events"))
        }
        Ok(FixedDestinations { kind, names, .. }) => {
            Finding::ok(subject, format!("connected; {kind}s: {}", names.join(", ")))
        }
        Err(failure) => Finding::from_failure(subject, &failure),
    }
}
