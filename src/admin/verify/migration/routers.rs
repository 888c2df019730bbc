//! Routes a row by one route, as configured or with changed settings.

use std::collections::HashMap;

use super::changes::{SettingChange, is_valid};
use crate::config::{Config, PostgresConfig, TargetConfig, TemplatePart};
use crate::outbox::{OutboxEvent, Transaction};
use crate::routing::{Routed, RoutedEvent, Router};

const MAX_ROUTERS: usize = 256;

/// A route's index, and each changed setting with its value.
type RouteVariant = (usize, Vec<(&'static str, &'static str)>);

pub(super) struct Routers<'a> {
    config: &'a Config<PostgresConfig>,
    known: HashMap<RouteVariant, Option<Router>>,
}

impl<'a> Routers<'a> {
    pub(super) fn new(config: &'a Config<PostgresConfig>) -> Self {
        Self { config, known: HashMap::new() }
    }

    /// The record of `row` if the route with this index took it. Its topic is meaningless.
    pub(super) fn route(
        &mut self,
        index: usize,
        changes: &[SettingChange],
        row: &OutboxEvent,
        transaction: &Transaction,
    ) -> Option<RoutedEvent> {
        if self.known.len() > MAX_ROUTERS {
            self.known.clear();
        }
        let known = self.known.entry((index, changes.iter().map(|it| it.text()).collect()));
        let router = known.or_insert_with(|| router(self.config, index, changes)).as_mut()?;
        match router.route(row.clone(), transaction) {
            Routed::Deliver(event) => Some(event),
            _ => None,
        }
    }
}

fn router(
    config: &Config<PostgresConfig>,
    index: usize,
    changes: &[SettingChange],
) -> Option<Router> {
    let mut route = config.routes.get(index)?.clone();
    route.matches.clear();
    if let TargetConfig::Topic { topic, .. } = &mut route.target {
        topic.parts = vec![TemplatePart::Literal("any".to_owned())];
        topic.rename = None;
    }
    for change in changes {
        change.apply(&mut route.message);
    }
    is_valid(&route.message).then(|| Router::new(&Config { routes: vec![route], ..config.clone() }))
}
