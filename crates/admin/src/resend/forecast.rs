//! Predicts what the relay will do with the events that a resend selects. Each backend fills in the
//! forecast while it counts those events, and the command prints it as the plan.

use std::collections::{BTreeMap, HashMap, HashSet};

use pgoutbox_outbox::OutboxEvent;
use pgoutbox_primitives::advice::PARKED_RETRY;
use pgoutbox_primitives::unit::counted;
use pgoutbox_relay::parked::ParkedState;
use pgoutbox_routing::{Destination, ResendRedirect, Router, SinkIndex};

/// How many destinations of one sink are counted separately. A templated route can give every event
/// its own destination.
const MAX_DESTINATIONS_PER_SINK: usize = 1000;

/// The number of selected events for each expected outcome.
#[derive(Debug, Default)]
pub struct ResendForecast {
    /// The destination that replaces the routed ones, if the resend is a redirect.
    pub redirect: Option<ResendRedirect>,
    /// The events that the relay is expected to send.
    pub sendable: u64,
    /// The sendable events that the relay may still omit. Their key has parked events, whose error
    /// does not show whether they need an operator or only wait for an outage to end.
    pub uncertain: u64,
    /// The sendable events that the redirect sends to another destination than their route would.
    pub diverted: u64,
    /// The events that are omitted because their key has parked events that need an operator.
    pub parked: u64,
    /// The events that are omitted because an operator has skipped them.
    pub skipped: u64,
    /// The events that are omitted because they are stored as dead.
    pub dead: u64,
    /// The events that the routes drop, or give no destination.
    pub unrouted: u64,
    /// The events that the redirect cannot apply to, such as those for RabbitMQ when it names a
    /// topic.
    pub not_redirectable: u64,
    /// The selected events that do not match the filter, but come after a matching event with the
    /// same ordering key.
    pub later_events: u64,
    /// The number of sendable events for each sink and routed destination.
    by_destination: BTreeMap<SinkIndex, HashMap<Destination, u64>>,
    /// The hashes of the ordering keys that the relay will omit.
    parked_keys: HashSet<u64>,
    /// The hashes of the ordering keys that the relay may omit.
    uncertain_keys: HashSet<u64>,
}

/// The sendable events that the routes assign to one destination.
#[derive(Debug)]
pub struct DestinationCount<'a> {
    pub sink: SinkIndex,
    /// The destination that the routes assign, before any redirect.
    pub routed: &'a Destination,
    /// Where the redirect sends the events, if that is another destination.
    pub diverted_to: Option<Destination>,
    pub events: u64,
}

impl ResendForecast {
    pub fn new(redirect: Option<ResendRedirect>) -> Self {
        Self { redirect, ..Self::default() }
    }

    /// Records that the relay will omit this ordering key. Call it before adding the key's events.
    pub fn omit_parked_key(&mut self, ordering_key: u64) {
        self.parked_keys.insert(ordering_key);
    }

    /// Records that the relay may omit this ordering key. Call it before adding the key's events.
    pub fn add_uncertain_key(&mut self, ordering_key: u64) {
        self.uncertain_keys.insert(ordering_key);
    }

    /// Adds `count` events that are routed like `event`. `state` is their state in the store of
    /// parked events, which matters only if they are skipped or dead.
    pub fn add(
        &mut self,
        router: &mut Router,
        event: &OutboxEvent,
        state: Option<ParkedState>,
        count: u64,
    ) {
        match state {
            Some(ParkedState::Skipped) => self.skipped += count,
            Some(ParkedState::Dead) => self.dead += count,
            Some(ParkedState::Parked | ParkedState::Halted) | None => {
                self.route(router, event, count);
            }
        }
    }

    fn route(&mut self, router: &mut Router, event: &OutboxEvent, count: u64) {
        let Some((sink, routed)) = router.destination(event) else {
            self.unrouted += count;
            return;
        };
        let Some(actual) = self.actual_destination(&routed) else {
            self.not_redirectable += count;
            return;
        };
        let ordering_key = router.ordering_key(event);
        if ordering_key.is_some_and(|key| self.parked_keys.contains(&key)) {
            self.parked += count;
            return;
        }

        self.sendable += count;
        if ordering_key.is_some_and(|key| self.uncertain_keys.contains(&key)) {
            self.uncertain += count;
        }
        if actual != routed {
            self.diverted += count;
        }
        let counts = self.by_destination.entry(sink).or_default();
        if counts.len() < MAX_DESTINATIONS_PER_SINK || counts.contains_key(&routed) {
            *counts.entry(routed).or_default() += count;
        }
    }

    /// Returns how many of the selected events will not be sent.
    pub fn omitted(&self) -> u64 {
        self.parked + self.skipped + self.dead + self.unrouted + self.not_redirectable
    }

    /// Explains how to send the skipped and dead events, if the resend omits any.
    pub fn fix_for_set_aside_events(&self) -> Option<String> {
        if self.skipped + self.dead == 0 {
            return None;
        }
        let option = if self.skipped > 0 { " --skipped" } else { "" };
        Some(format!("to deliver such an event anyway: `{PARKED_RETRY} --id ID{option}`"))
    }

    /// Explains why the selection is larger than its filter suggests, if it is.
    pub fn note_on_later_events(&self) -> Option<String> {
        if self.later_events == 0 {
            return None;
        }
        let matches = (self.sendable + self.omitted()).saturating_sub(self.later_events);
        Some(format!(
            "{} will be followed by {} of the same keys; the option `--only` of `pgoutbox resend` \
             omits those",
            counted(matches, "selected event"),
            counted(self.later_events, "later event")
        ))
    }

    /// Returns the routed destinations, those with the most events first. Each sink has at most
    /// [`MAX_DESTINATIONS_PER_SINK`].
    pub fn destinations(&self) -> Vec<DestinationCount<'_>> {
        let mut destinations = Vec::new();
        for (&sink, counts) in &self.by_destination {
            for (routed, &events) in counts {
                let diverted_to = self.actual_destination(routed).filter(|actual| actual != routed);
                destinations.push(DestinationCount { sink, routed, diverted_to, events });
            }
        }
        destinations.sort_by_cached_key(|count| {
            (std::cmp::Reverse(count.events), count.sink, count.routed.name().into_owned())
        });
        destinations
    }

    /// Applies the redirect, if any, to `routed`. Returns `None` if the redirect names another
    /// kind of destination than `routed`.
    fn actual_destination(&self, routed: &Destination) -> Option<Destination> {
        match &self.redirect {
            Some(redirect) => redirect.redirect(routed),
            None => Some(routed.clone()),
        }
    }
}
