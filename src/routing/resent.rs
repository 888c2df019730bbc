//! An event that is sent again because an operator wants it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::dead_letter::with;
use super::event::{Destination, RoutedEvent};
use crate::config::{RouteConfig, TargetConfig};

/// The header that tells such a record from the first one. Its value is when that was asked for, so that a copy of the
/// copy is the same.
pub const RESENT: &str = "pgoutbox-resent";

/// Where events are sent in place of where they belong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResendTarget {
    Topic(String),
    /// Without a routing key of its own, the event keeps its.
    Exchange(String, Option<String>),
}

impl ResendTarget {
    /// Whether one of `routes` can send events or dead letters to this topic or exchange.
    pub fn overlaps(&self, routes: &[RouteConfig]) -> bool {
        let can_send_here = |target: &TargetConfig| match (self, target) {
            (Self::Topic(name), TargetConfig::Topic { topic, .. }) => topic.can_produce(name),
            (Self::Exchange(name, _), TargetConfig::Exchange { exchange, .. }) => {
                exchange.can_produce(name)
            }
            _ => false,
        };
        routes.iter().any(|route| {
            can_send_here(&route.target) || route.dead_letter().is_some_and(can_send_here)
        })
    }

    /// Where an event goes that is routed to `own`. Returns `None` if its sink has no such kind of destination.
    pub fn instead_of(&self, own: &Destination) -> Option<Destination> {
        match (self, own) {
            (Self::Topic(topic), Destination::Topic(_)) => {
                Some(Destination::Topic(topic.as_str().into()))
            }
            (Self::Exchange(exchange, key), Destination::Exchange { routing_key, .. }) => {
                let own_key = || Arc::clone(routing_key);
                Some(Destination::Exchange {
                    exchange: exchange.as_str().into(),
                    routing_key: key.as_deref().map_or_else(own_key, Into::into),
                })
            }
            _ => None,
        }
    }
}

impl RoutedEvent {
    /// The same to be sent again, as it was asked for `at` this time. `None` if its sink cannot send it `to` that place.
    pub fn again(self, at: &str, to: Option<&ResendTarget>) -> Option<Self> {
        let headers = with(&self.headers, &[(RESENT, Some(at.to_owned()))]);
        let Some(to) = to else { return Some(Self { headers, ..self }) };
        // Another topic may have fewer partitions.
        Some(Self {
            destination: to.instead_of(&self.destination)?,
            headers,
            partition: None,
            ..self
        })
    }
}
