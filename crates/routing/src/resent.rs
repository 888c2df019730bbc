//! Prepares a routed event for a resend. The event gets a header that identifies it as resent, and
//! goes to another destination if the operator has chosen one.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::dead_letter::override_headers;
use super::event::{Destination, RoutedEvent};

/// The header that distinguishes a resent message from the original. Its value is the time at which
/// the resend was requested, and not the time of sending, so that a redelivery of the resent
/// message is identical to it.
pub const RESENT_HEADER: &str = "pgoutbox-resent";

/// The destination that a resend uses in place of each event's routed destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResendRedirect {
    Topic(String),
    /// A RabbitMQ exchange and a routing key. With `None`, each event keeps its own routing key.
    Exchange(String, Option<String>),
}

impl ResendRedirect {
    /// Returns the destination for an event that is normally routed to `original`. Returns `None`
    /// if one of the two is a topic and the other an exchange.
    pub fn redirect(&self, original: &Destination) -> Option<Destination> {
        match (self, original) {
            (Self::Topic(topic), Destination::Topic(_)) => {
                Some(Destination::Topic(topic.as_str().into()))
            }
            (Self::Exchange(exchange, key), Destination::Exchange { routing_key, .. }) => {
                let original_key = || Arc::clone(routing_key);
                Some(Destination::Exchange {
                    exchange: exchange.as_str().into(),
                    routing_key: key.as_deref().map_or_else(original_key, Into::into),
                })
            }
            _ => None,
        }
    }
}

impl RoutedEvent {
    /// Adds the resend header with the time `requested_at`, and redirects the event to `target` if
    /// that is given. Returns `None` if `target` is the wrong kind of destination for the
    /// event's sink.
    pub fn into_resent(self, requested_at: &str, target: Option<&ResendRedirect>) -> Option<Self> {
        let headers =
            override_headers(&self.headers, &[(RESENT_HEADER, Some(requested_at.to_owned()))]);
        let Some(target) = target else { return Some(Self { headers, ..self }) };
        Some(Self {
            destination: target.redirect(&self.destination)?,
            headers,
            // The partition that the route has chosen may not exist in the new topic, so the sink
            // chooses one by the key.
            partition: None,
            ..self
        })
    }
}
