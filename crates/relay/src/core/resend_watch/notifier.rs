//! Sends the core's updates to the resender, and tracks the withheld keys of the current watch.
//!
//! A *live ack* is the acknowledgement of a live event. It tells the resender that a destination
//! has a newer event of the key than the resent ones.

use std::collections::{HashMap, HashSet};

use foldhash::fast::FixedState;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::Destination;

use crate::resend::{ResendOutcome, ResendTicket, ResendUpdate, ResendUpdateSender};

/// The most live acks that are reported for a watched key between two outcomes of its resent
/// events. In that time, each destination is reported only once, which normally keeps the updates
/// few. But a route can put the event ID into the destination's name. Every event then has a new
/// destination, and only this limit bounds the updates.
const MAX_LIVE_ACKS_PER_KEY: usize = 16;

#[derive(Debug, Default)]
pub struct ResendNotifier {
    /// The channel to the resender, which is `None` before the first watch.
    updates: Option<ResendUpdateSender>,
    withheld_keys: HashSet<u64, FixedState>,
    /// The first ticket of the current watch. Events with smaller tickets are obsolete.
    first_ticket: ResendTicket,
    /// One more than the ticket of the last event that the core has taken from the resender.
    next_ticket: ResendTicket,
    /// The number of accepted resent events that have no outcome yet.
    in_flight: usize,
    /// How often this session has released keys whose events an operator may have skipped.
    pub skip_count: u64,
    /// The first ticket that the core took after the latest of those times.
    first_ticket_after_skip: ResendTicket,
    /// For each watched key, the destinations whose live ack has been reported since the key's
    /// last outcome.
    notified: HashMap<u64, Vec<Destination>, FixedState>,
    /// For each incomplete key, the names of the destinations that lack its newest event. A live
    /// ack from such a destination repairs that, so it is reported even if the key is not
    /// watched.
    incomplete: HashMap<u64, Vec<String>, FixedState>,
}

impl ResendNotifier {
    /// Starts a new watch of `keys`. `incomplete` pairs each incomplete key with a destination that
    /// lacks its newest event.
    pub fn watch(
        &mut self,
        keys: &[u64],
        incomplete: Vec<(u64, String)>,
        updates: ResendUpdateSender,
    ) {
        self.updates = Some(updates);
        self.first_ticket = self.next_ticket;
        self.withheld_keys.clear();
        self.notified = keys.iter().map(|key| (*key, Vec::new())).collect();
        self.incomplete.clear();
        for (key, destination) in incomplete {
            self.incomplete.entry(key).or_default().push(destination);
        }
    }

    /// Whether the core must pass the sinks' acknowledgements to this notifier.
    pub fn needs_acks(&self) -> bool {
        self.in_flight > 0 || !self.notified.is_empty() || !self.incomplete.is_empty()
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub fn resume(&mut self, key: u64) {
        self.withheld_keys.remove(&key);
    }

    /// Records that an operator may have skipped an event. Every resent event that was read before
    /// must be read again, because it may be that one.
    pub fn on_skip(&mut self) {
        self.skip_count += 1;
        self.first_ticket_after_skip = self.next_ticket;
    }

    /// Whether a resent event must not be sent, because it belongs to an earlier watch, predates a
    /// skip, or its key is withheld.
    pub fn must_withhold(&self, ticket: ResendTicket, key: Option<u64>) -> bool {
        let is_withheld = key.is_some_and(|key| self.withheld_keys.contains(&key));
        let is_obsolete = ticket < self.first_ticket;
        let predates_skip = ticket < self.first_ticket_after_skip;
        is_obsolete || predates_skip || (is_withheld && !sabotage::active(Fault::ResendPastFailure))
    }

    /// Records that the core has taken an event from the resender. One call of `on_outcome` must
    /// follow.
    pub fn on_accepted(&mut self, ticket: ResendTicket) {
        self.next_ticket = ticket + 1;
        self.in_flight += 1;
    }

    /// Reports the outcome of a resent event unless it is obsolete, and withholds its key if the
    /// outcome says so.
    pub fn on_outcome(&mut self, ticket: ResendTicket, key: Option<u64>, outcome: ResendOutcome) {
        self.in_flight -= 1;
        if ticket >= self.first_ticket {
            if let Some(key) = key {
                if outcome.withholds_key {
                    self.withheld_keys.insert(key);
                }
                // The destination may now have this old event as the key's last one. The resender
                // must learn when a live event follows it, so forget which
                // destinations have been reported.
                if let Some(notified) = self.notified.get_mut(&key) {
                    notified.clear();
                }
            }
            self.send(ResendUpdate::Outcome(ticket, outcome));
        }
    }

    /// Reports a live ack in two cases: the key is incomplete at this destination, or the key is
    /// watched and this destination has not been reported since the key's last outcome.
    pub fn on_live_ack(&mut self, key: u64, destination: &Destination) {
        let mut is_awaited = false;
        if let Some(awaited) = self.incomplete.get_mut(&key) {
            let removed = awaited.extract_if(.., |name| *name == destination.name()).count();
            is_awaited = removed > 0;
        }

        let mut is_new = false;
        if let Some(notified) = self.notified.get_mut(&key)
            && notified.len() < MAX_LIVE_ACKS_PER_KEY
            && !notified.contains(destination)
        {
            notified.push(destination.clone());
            is_new = true;
        }

        if is_new || is_awaited {
            self.send(ResendUpdate::LiveAck(key, destination.name().into_owned()));
        }
    }

    pub fn send(&self, update: ResendUpdate) {
        if let Some(updates) = &self.updates {
            // The channel may be closed, because an ending session stops the resender before its
            // last events are acknowledged.
            updates.try_send(update).ok();
        }
    }
}
