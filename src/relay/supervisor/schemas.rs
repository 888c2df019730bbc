//! Refreshes the registered schemas in the background, and publishes the failures.

use std::sync::Arc;

use tokio::task::JoinSet;
use tracing::{Instrument as _, warn};

use super::Relay;
use crate::config::RouteConfig;
use crate::net::registry::{self, RefreshReport};
use crate::relay::report::state::StaleSchemas;

impl<B> Relay<B> {
    /// The task ends when the result is dropped.
    pub(super) fn refresh_schemas(&self) -> JoinSet<()> {
        let routes = self.config.routes.clone();
        let metrics = Arc::clone(&self.metrics);
        let publisher = self.publisher.clone();
        let mut published = None;
        let publish = move |RefreshReport { failures, fallbacks }| {
            metrics.schema_fallbacks.inc_by(fallbacks);
            let stale = failures.first().map(|(subject, failure)| StaleSchemas {
                subjects: failures.len() as u64,
                subject: subject.clone(),
                reason: failure.to_string(),
                fix: failure
                    .known_fix()
                    .unwrap_or("restore access to the schema registry")
                    .to_owned(),
            });
            if let Some(StaleSchemas { subject, reason, fix, .. }) =
                stale.as_ref().filter(|_| published.is_none())
            {
                warn!(subject, reason, fix, "cannot refresh a schema; the loaded versions decide");
            }
            if stale != published {
                published.clone_from(&stale);
                publisher.update(|status| status.stale_schemas = stale);
            }
        };
        let mut task = JoinSet::new();
        if routes.iter().any(RouteConfig::follows_registry) {
            task.spawn(async move { registry::refresh(&routes, publish).await }.in_current_span());
        }
        task
    }
}
