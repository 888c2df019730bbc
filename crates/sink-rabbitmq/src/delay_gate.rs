//! Keeps a message with a [`Delay`](super::message::Delay) from being published while the sink
//! could not interpret its return.
//!
//! A [delayed exchange](super::delayed) returns the messages that it stores, so each retry of such
//! a message would add a copy. This module does no I/O.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use pgoutbox_primitives::failure::Failure;

use super::delayed::{ExchangeType, ambiguous_return_failure};
use super::destinations::destination_name;
use super::message::Envelope;
use super::quarantine::MAX_TRACKED_NAMES;

#[derive(Debug, Default)]
pub(super) struct DelayGate {
    /// The latest answer for each exchange on the current connection.
    types: HashMap<Arc<str>, ExchangeType>,
    /// The exchanges whose inspection was started by [`Self::start_inspection`], and still runs.
    inspecting: HashSet<Arc<str>>,
    /// The destinations at which an [ordinary](ExchangeType::Ordinary) exchange has returned a
    /// message. Only an operator can know whether a retry would add a copy.
    ambiguous_destinations: HashSet<Arc<str>>,
}

#[derive(Debug)]
pub(super) enum DelayDecision {
    Publish,
    /// The message and the later ones of its lane wait for the first inspection of its exchange.
    WaitForType,
    /// The message goes back to the relay unpublished.
    Withhold(Failure),
}

impl DelayGate {
    pub(super) fn decide(&self, envelope: &Envelope) -> DelayDecision {
        match self.types.get(&envelope.exchange) {
            None => DelayDecision::WaitForType,
            Some(ExchangeType::Unknown(failure)) => DelayDecision::Withhold(failure.clone()),
            Some(ExchangeType::Ordinary) if self.is_ambiguous(envelope) => {
                DelayDecision::Withhold(ambiguous_return_failure(&envelope.exchange))
            }
            Some(_) => DelayDecision::Publish,
        }
    }

    /// Returns whether the caller must start an inspection, because the type of `exchange` is not
    /// known and none is running.
    pub(super) fn start_inspection(&mut self, exchange: &Arc<str>) -> bool {
        let needs_answer =
            matches!(self.types.get(exchange), None | Some(ExchangeType::Unknown(_)));
        needs_answer && self.inspecting.insert(Arc::clone(exchange))
    }

    pub(super) fn on_inspected(&mut self, exchange: Arc<str>, exchange_type: ExchangeType) {
        self.inspecting.remove(&exchange);
        // Forgetting a type only costs another inspection.
        if self.types.len() >= MAX_TRACKED_NAMES {
            self.types.clear();
        }
        self.types.insert(exchange, exchange_type);
    }

    /// Records that an ordinary exchange has returned a message, and returns its failure.
    pub(super) fn on_ambiguous_return(&mut self, envelope: &Envelope) -> Failure {
        if !self.is_ambiguous(envelope) {
            self.ambiguous_destinations.insert(destination_name(envelope));
        }
        ambiguous_return_failure(&envelope.exchange).in_doubt()
    }

    /// Forgets the inspections, which end with their connection, and their answers.
    pub(super) fn on_disconnected(&mut self) {
        self.types.clear();
        self.inspecting.clear();
    }

    /// Gives the withheld messages another chance, because an operator has asked for a retry.
    pub(super) fn on_retry_requested(&mut self) {
        self.types.retain(|_, known| !matches!(known, ExchangeType::Unknown(_)));
        self.ambiguous_destinations.clear();
    }

    /// A full set counts as having every destination, because forgetting one could add copies.
    fn is_ambiguous(&self, envelope: &Envelope) -> bool {
        let destinations = &self.ambiguous_destinations;
        destinations.len() >= MAX_TRACKED_NAMES
            || destinations.contains(&destination_name(envelope))
    }
}
