//! Loads the routes' payload schemas for `pgoutbox check`, and validates recent outbox rows against
//! them.

use std::collections::BTreeMap;

use pgoutbox_config::{Config, RouteConfig};
use pgoutbox_net::registry;
use pgoutbox_outbox::{OutboxEvent, Transaction};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use pgoutbox_report::finding::Finding;
use pgoutbox_routing::{Routed, Router, SCHEMA_CODES};

/// The label under which the findings are printed. It is not a subject of a schema registry.
const SUBJECT: &str = "schemas";
const MAX_REPORTED_VIOLATIONS: usize = 5;

/// Reports the loaded schema versions, and the rows that violate them. `recent` is the result of
/// reading recent rows, or `None` if none were read. A violation is only a warning, because the row
/// may have been delivered under an earlier schema.
pub(super) async fn check(
    config: &Config,
    recent: Option<Result<Vec<OutboxEvent>, Failure>>,
) -> Vec<Finding> {
    // Loading stores the schemas in the routes, so it needs a copy of the configuration.
    let mut config = config.clone();
    let mut findings: Vec<_> =
        match Box::pin(registry::load(&mut config.routes, registry::LoadPurpose::Command)).await {
            Ok(loaded) => {
                let versions = loaded.versions.iter().map(|version| Finding::ok(SUBJECT, version));
                versions.chain(rule_findings(&loaded)).collect()
            }
            Err(failure) => return vec![Finding::from_failure(SUBJECT, &failure)],
        };
    if !config.routes.iter().any(RouteConfig::has_schemas) {
        return findings;
    }

    match recent {
        Some(Ok(rows)) => findings.extend(validate_rows(&config, rows)),
        Some(Err(failure)) => {
            // The message begins with "recent rows are not checked".
            findings.push(Finding::not_checked(SUBJECT, "recent rows are", &failure));
        }
        None => {}
    }
    findings
}

/// Reports the rules that a Confluent registry stores with the loaded schemas, because the relay
/// does not apply them. Most are only warnings. An encryption rule is an error if a route names its
/// subject explicitly, because the relay then rejects those events instead of sending them
/// unencrypted.
pub(super) fn rule_findings(loaded: &registry::LoadedSchemas) -> Vec<Finding> {
    let holds = loaded.holds.iter().map(|hold| Finding::from_failure(SUBJECT, hold));
    let warnings = loaded.warnings.iter().map(|warning| Finding::warning(SUBJECT, warning));
    holds.chain(warnings).collect()
}

/// Routes the rows, which validates them. Returns a count of those that passed, and a warning for
/// each kind of violation.
fn validate_rows(config: &Config, rows: Vec<OutboxEvent>) -> Vec<Finding> {
    let mut router = Router::new(config);
    let mut valid_count = 0;
    let mut violations = BTreeMap::new();
    for row in rows {
        match router.route(row, &Transaction::default()) {
            Routed::Deliver(event) => {
                let route = config.routes.get(usize::from(event.route.0));
                if route.is_some_and(RouteConfig::has_schemas) {
                    valid_count += 1;
                }
            }
            Routed::Undeliverable(event) if SCHEMA_CODES.contains(&event.code) => {
                let (count, _) = violations.entry(event.reason.to_string()).or_insert((0, event));
                *count += 1;
            }
            _ => {}
        }
    }

    let warnings =
        violations.into_iter().take(MAX_REPORTED_VIOLATIONS).map(|(reason, (count, example))| {
            let message = format!(
                "{} would be undeliverable, such as `{}`: {reason}",
                counted(count, "recent row"),
                example.id
            );
            Finding::warning(SUBJECT, message).fix(example.reason.known_fix().unwrap_or_default())
        });
    [Finding::ok(SUBJECT, format!("{} passed", counted(valid_count, "recent row")))]
        .into_iter()
        .chain(warnings)
        .collect()
}
