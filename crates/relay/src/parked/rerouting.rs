//! Recomputes the sink, destination and ordering key of a parked event under the current
//! configuration.
//!
//! A store does this for all its events before each session. Otherwise, new events would overtake
//! those that are stored under an old sink name or ordering key.

use bytes::Bytes;
use pgoutbox_config::Config;
use pgoutbox_outbox::{Role, RoleSource};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::{Routed, Router};

use super::{ParkedEvent, ParkedState};

#[derive(Debug)]
pub struct Rerouter {
    router: Router,
    /// The sinks' names, by sink index.
    sinks: Vec<String>,
}

/// The fields of a [`ParkedEvent`] that depend on the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The sink's name, or `None` if no route delivers the event.
    pub sink: Option<String>,
    pub destination: String,
    /// The parts of the ordering key, each `None` if it is NULL. The field is `None` for an event
    /// without a key, and an empty list if the key is unknown.
    pub key: Option<Vec<Option<Bytes>>>,
}

impl Rerouter {
    pub fn new(config: &Config) -> Self {
        let sinks = config.sinks.iter().map(|(name, _)| name.clone()).collect();
        Self { router: Router::new(config), sinks }
    }

    /// Returns the assignment that the current configuration gives a stored event.
    pub fn assign(&mut self, stored: &ParkedEvent) -> Assignment {
        if sabotage::active(Fault::SkipReroute) {
            return Assignment::of(stored);
        }

        let ParkedEvent { event, transaction, .. } = stored;
        // An event that has become a dead letter is routed to its dead-letter destination instead
        // of its original one.
        let (sink, destination) =
            match self.router.reroute(event.clone(), transaction, stored.dead_letter_cause()) {
                Routed::Deliver(it) => (Some(it.sink), it.destination.name().into_owned()),
                Routed::Undeliverable(it) => (it.sink, it.destination),
                // The core will drop the event, and count it as dropped, at its next retry.
                Routed::Dropped(..) | Routed::Unmatched(_) => (None, String::new()),
            };

        // An event from `pg_logical_emit_message` belongs to no table, so its schema name is empty.
        let is_table_row = !event.shape.schema.is_empty();
        let is_unmapped_row =
            is_table_row && *event.shape.role(Role::Payload) == RoleSource::Missing;
        Assignment {
            sink: sink.and_then(|sink| self.sinks.get(usize::from(sink.0))).cloned(),
            destination: match stored.state {
                // These events still await delivery. `Halted` is the stored copy of an event that
                // the relay keeps in memory.
                ParkedState::Parked | ParkedState::Halted => destination,
                // These events are no longer retried, so they keep the destination at which they
                // were rejected.
                ParkedState::Dead | ParkedState::Skipped => stored.destination.clone(),
            },
            key: match self.router.key_parts(event, transaction) {
                // A dead letter has no key, because the events of its original key no longer wait
                // for it.
                _ if stored.dead_letter_cause().is_some() => None,
                // A migration has left the row's columns uncertain, so its stored key may differ
                // from that of the later events, or it waits for a gap. The router then returns the
                // table-wide key, which replaces the stored one.
                table_wide_key if event.is_held_table_wide() => table_wide_key,
                // An empty list means that the router cannot determine the key. If that is because
                // the configuration no longer describes the row, the stored key is kept.
                Some(parts) if parts.is_empty() && is_unmapped_row => stored.key.clone(),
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
