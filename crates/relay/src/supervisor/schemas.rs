//! Refreshes the schemas from their registries in the background while a relay runs. If a refresh
//! fails, the relay keeps using the loaded versions, and its status shows the failure.

use std::sync::Arc;

use pgoutbox_config::RouteConfig;
use pgoutbox_net::registry::{self, RefreshReport};
use pgoutbox_primitives::log::warn;
use pgoutbox_schema::Subjects;
use tokio::task::JoinSet;
use tracing::Instrument as _;

use super::Relay;
use crate::status::state::StaleSchemas;

impl<B> Relay<B> {
    /// Starts the refresh task, unless no route can be affected by a change in a registry, such as
    /// a new version or encryption rule. Dropping the result ends the task.
    pub(super) fn spawn_schema_refresh(&self) -> JoinSet<()> {
        let routes = self.config.routes.clone();
        let metrics = Arc::clone(&self.metrics);
        let publisher = self.lasting.publisher.clone();
        let mut last_reported: Option<StaleSchemas> = None;
        let publish = move |RefreshReport { failures, fallbacks }| {
            // An event that does not fit the schema version that is tried first can be encoded with
            // an older one. `fallbacks` counts how often that has happened since the previous
            // report.
            metrics.schema_fallbacks.inc_by(fallbacks);

            // `failures` lists the registry subjects that could not be refreshed. The status shows
            // their number, and the details of the first.
            let stale = failures.first().map(|(subject, failure)| StaleSchemas {
                subjects: failures.len() as u64,
                subject: subject.clone(),
                reason: failure.to_string(),
                fix: failure
                    .known_fix()
                    .unwrap_or("restore access to the schema registry")
                    .to_owned(),
            });

            // Only the first failure of a series is logged.
            if last_reported.is_none()
                && let Some(StaleSchemas { subject, reason, fix, .. }) = &stale
            {
                warn!(
                    subject,
                    reason,
                    fix,
                    "cannot refresh a schema; using the versions that are already loaded"
                );
            }
            if stale != last_reported {
                last_reported.clone_from(&stale);
                publisher.update(|status| status.stale_schemas = stale);
            }
        };

        let mut task = JoinSet::new();
        // A subject can gain an encryption rule even if its route pins a version, so a route that
        // obeys such rules needs the refresh too.
        let enforces_rules =
            routes.iter().flat_map(RouteConfig::subjects).any(Subjects::enforces_rules);
        if enforces_rules || routes.iter().any(RouteConfig::follows_registry) {
            task.spawn(async move { registry::refresh(&routes, publish).await }.in_current_span());
        }
        task
    }
}
