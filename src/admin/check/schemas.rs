//! Loads the routes' schemas, and tries them on recent rows.

use std::collections::BTreeMap;

use crate::config::{Config, RouteConfig};
use crate::net::registry;
use crate::outbox::{OutboxEvent, Transaction};
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;
use crate::report::finding::Finding;
use crate::routing::{Routed, Router, SCHEMA_CODES};

const SUBJECT: &str = "schemas";
const MAX_REASONS: usize = 5;

/// A violation is only a warning, because the row may have been delivered under an earlier schema.
pub(super) async fn check(
    config: &Config,
    recent: Option<Result<Vec<OutboxEvent>, Failure>>,
) -> Vec<Finding> {
    let mut config = config.clone();
    let mut findings: Vec<_> =
        match Box::pin(registry::load(&mut config.routes, registry::LoadPurpose::Command)).await {
            Ok(loaded) => loaded.versions.into_iter().map(|it| Finding::ok(SUBJECT, it)).collect(),
            Err(failure) => return vec![Finding::from_failure(SUBJECT, &failure)],
        };
    match recent.filter(|_| config.routes.iter().any(RouteConfig::has_schemas)) {
        Some(Ok(rows)) => findings.extend(try_rows(&config, rows)),
        Some(Err(failure)) => {
            findings.push(Finding::not_checked(SUBJECT, "recent rows are", &failure));
        }
        None => {}
    }
    findings
}

fn try_rows(config: &Config, rows: Vec<OutboxEvent>) -> Vec<Finding> {
    let mut router = Router::new(config);
    let mut valid = 0;
    let mut invalid = BTreeMap::new();
    for row in rows {
        match router.route(row, &Transaction::default()) {
            Routed::Deliver(it)
                if config
                    .routes
                    .get(usize::from(it.route.0))
                    .is_some_and(RouteConfig::has_schemas) =>
            {
                valid += 1;
            }
            Routed::Undeliverable(it) if SCHEMA_CODES.contains(&it.word) => {
                invalid.entry(it.reason.to_string()).or_insert((0, it)).0 += 1;
            }
            _ => {}
        }
    }
    let warnings = invalid.into_iter().take(MAX_REASONS).map(|(reason, (count, example))| {
        let message = format!(
            "{} would be undeliverable, such as `{}`: {reason}",
            counted(count, "recent row"),
            example.id
        );
        Finding::warning(SUBJECT, message).fix(example.reason.known_fix().unwrap_or_default())
    });
    [Finding::ok(SUBJECT, format!("{} passed", counted(valid, "recent row")))]
        .into_iter()
        .chain(warnings)
        .collect()
}
