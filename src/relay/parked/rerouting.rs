//! Decides which queue a stored event belongs to under the current configuration.

use bytes::Bytes;

use super::{Fate, ParkedEvent};
use crate::config::Config;
use crate::primitives::sabotage::{self, Fault};
use crate::routing::{Routed, Router};

/// A store applies this to all its events before each session. Otherwise, live events would overtake those stored under an
/// old sink name or ordering key.
#[derive(Debug)]
pub struct Rerouter {
    router: Router,
    sinks: Vec<String>,
}

/// The fields of a [`ParkedEvent`] that depend on the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub sink: Option<String>,
    pub destination: String,
    pub key: Option<Vec<Option<Bytes>>>,
}

impl Rerouter {
    pub fn new(config: &Config) -> Self {
        let sinks = config.sinks.iter().map(|(name, _)| name.clone()).collect();
        Self { router: Router::new(config), sinks }
    }

    pub fn assign(&mut self, stored: &ParkedEvent) -> Assignment {
        if sabotage::active(Fault::SkipReroute) {
            return Assignment::of(stored);
        }
        let ParkedEvent { event, transaction, .. } = stored;
        let (sink, destination) =
            match self.router.reroute(event.clone(), transaction, stored.letter()) {
                Routed::Deliver(it) => (Some(it.sink), it.destination.name().into_owned()),
                Routed::Undeliverable(it) => (it.sink, it.destination),
                // The core drops and counts it at its next retry.
                Routed::Dropped(..) | Routed::Unmatched(_) => (None, String::new()),
            };
        Assignment {
            sink: sink.and_then(|sink| self.sinks.get(usize::from(sink.0))).cloned(),
            destination: match stored.fate {
                Fate::Parked | Fate::Halted => destination,
                // It records where the event was rejected.
                Fate::Dead | Fate::Skipped => stored.destination.clone(),
            },
            key: match self.router.key_parts(event, transaction) {
                _ if stored.letter().is_some() => None,
                // The configuration no longer describes the row, so the stored key is all that is known.
                Some(parts) if parts.is_empty() && !event.shape.schema.is_empty() => {
                    stored.key.clone()
                }
                key => key,
            },
        }
    }
}

impl Assignment {
    /// The assignment that the event is stored with.
    pub fn of(ParkedEvent { sink, destination, key, .. }: &ParkedEvent) -> Self {
        Self { sink: sink.clone(), destination: destination.clone(), key: key.clone() }
    }
}
