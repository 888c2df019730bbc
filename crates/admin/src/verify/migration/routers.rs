//! Builds the Kafka record that one chosen route would produce for an outbox row, as configured or
//! with changed settings.
//!
//! `pgoutbox verify --migration` uses this to find the settings that reproduce Debezium's records.

use std::collections::HashMap;

use pgoutbox_config::{Config, PostgresConfig, TargetConfig, TemplatePart};
use pgoutbox_outbox::{OutboxEvent, Transaction};
use pgoutbox_routing::{Routed, RoutedEvent, Router};

use super::changes::{SettingChange, is_valid};

/// The cache is cleared when it has more entries than this.
const MAX_CACHED_ROUTERS: usize = 256;

/// A route's index, and each changed setting with its value.
type RouteVariant = (usize, Vec<(&'static str, &'static str)>);

/// A cache of routers, each with a single route that matches every row.
pub(super) struct Routers<'a> {
    config: &'a Config<PostgresConfig>,
    /// Whether the routes remove the members that their setting `omit` names.
    applies_omit: bool,
    /// An entry is `None` if the route does not exist or its changed settings are invalid.
    cache: HashMap<RouteVariant, Option<Router>>,
}

impl<'a> Routers<'a> {
    pub(super) fn new(config: &'a Config<PostgresConfig>) -> Self {
        Self { config, applies_omit: true, cache: HashMap::new() }
    }

    /// Returns routers that send whole payloads, whatever the setting `omit` says.
    pub(super) fn without_omit(config: &'a Config<PostgresConfig>) -> Self {
        Self { applies_omit: false, ..Self::new(config) }
    }

    /// Returns the record that the route builds for `row` after `changes`. Its topic is a fixed
    /// dummy name, and must not be compared. Returns `None` if the changes are invalid or the
    /// route cannot deliver the row.
    pub(super) fn route(
        &mut self,
        route_index: usize,
        changes: &[SettingChange],
        row: &OutboxEvent,
        transaction: &Transaction,
    ) -> Option<RoutedEvent> {
        if self.cache.len() > MAX_CACHED_ROUTERS {
            self.cache.clear();
        }
        let variant: RouteVariant =
            (route_index, changes.iter().map(|change| change.path_and_value()).collect());
        let cached = self.cache.entry(variant).or_insert_with(|| {
            single_route_router(self.config, route_index, changes, self.applies_omit)
        });
        let router = cached.as_mut()?;
        match router.route(row.clone(), transaction) {
            Routed::Deliver(event) => Some(event),
            _ => None,
        }
    }
}

/// Builds a router with only this route. Returns `None` if the route does not exist or the changes
/// are invalid.
fn single_route_router(
    config: &Config<PostgresConfig>,
    route_index: usize,
    changes: &[SettingChange],
    applies_omit: bool,
) -> Option<Router> {
    let mut route = config.routes.get(route_index)?.clone();
    // Remove the conditions and use a constant topic, so that neither can reject a row.
    route.matches.clear();
    if let TargetConfig::Topic { topic, .. } = &mut route.target {
        topic.parts = vec![TemplatePart::Literal("any".to_owned())];
        topic.rename = None;
    }

    if !applies_omit {
        route.omit.clear();
    }
    for change in changes {
        change.apply(&mut route.message);
    }
    is_valid(&route.message).then(|| Router::new(&Config { routes: vec![route], ..config.clone() }))
}
