//! Tracks the events that a sink has accepted, but whose outcome its dispatcher no longer awaits. A
//! pause waits for them, or warns that they may still arrive. Such an event is *abandoned* while
//! the sink's client still has it, and *given up* once only the broker may have it.
//!
//! ```text
//! in flight ── session ends, or skip ──▶ abandoned ── definite answer, or withdrawn unsent ──▶ forgotten
//!     │                                      │
//!     └─── reset, or failure in doubt ───────┴──▶ given up ── any acknowledgement outside a pause ──▶ forgotten
//! ```
//!
//! No update will ever say what became of a given-up event. Once the broker acknowledges any other
//! event, it works again, so the given-up events are assumed to have arrived or been lost. During a
//! pause they stay counted, because the operator must learn that they may have arrived after it
//! began.
//!
//! This module counts the events that may *still* arrive.
//! [`InDoubtEvents`](crate::core::doubts::InDoubtEvents) cannot serve for that, because it
//! records whether an event may *ever* have arrived. To bound its memory, it also merges the
//! events' places into one range, which does not say how many events it covers.

use std::collections::{HashMap, HashSet};

use pgoutbox_outbox::Place;
use pgoutbox_sink::{DeliveryId, Outcome, SinkUpdate};

/// Bounds the memory for a sink that fails indefinitely. Further events are not counted.
const MAX_GIVEN_UP_EVENTS: usize = 100_000;

#[derive(Clone, Debug, Default)]
pub(super) struct UnansweredEvents {
    /// The deliveries that the sink's client still has, and may transmit.
    abandoned: HashMap<DeliveryId, Place>,
    /// The events that the client no longer has, but the broker may.
    given_up: HashSet<Place>,
}

impl UnansweredEvents {
    pub(super) fn abandon(&mut self, id: DeliveryId, place: Place) {
        self.abandoned.insert(id, place);
    }

    pub(super) fn give_up(&mut self, place: Place) {
        if self.given_up.len() < MAX_GIVEN_UP_EVENTS {
            self.given_up.insert(place);
        }
    }

    pub(super) fn give_up_abandoned(&mut self) {
        for place in std::mem::take(&mut self.abandoned).into_values() {
            self.give_up(place);
        }
    }

    /// Forgets a given-up event that is known to have arrived.
    pub(super) fn forget(&mut self, place: Place) {
        self.given_up.remove(&place);
    }

    pub(super) fn forget_given_up(&mut self) {
        self.given_up.clear();
    }

    /// Applies what `update` says about the abandoned deliveries.
    pub(super) fn on_update(&mut self, update: &SinkUpdate) {
        if self.abandoned.is_empty() {
            return;
        }
        match update {
            SinkUpdate::Outcome(id, outcome) => {
                let Some(place) = self.abandoned.remove(id) else { return };
                if matches!(outcome, Outcome::Returned(failure) if failure.is_in_doubt()) {
                    self.give_up(place);
                }
            }
            SinkUpdate::Withdrawn(ids) => {
                for id in ids {
                    self.abandoned.remove(id);
                }
            }
            SinkUpdate::Reset(_) => self.give_up_abandoned(),
            _ => {}
        }
    }

    pub(super) fn is_any_in_client(&self) -> bool {
        !self.abandoned.is_empty()
    }

    /// The number of distinct events that may still arrive.
    pub(super) fn count(&self) -> u64 {
        let only_abandoned: HashSet<&Place> =
            self.abandoned.values().filter(|place| !self.given_up.contains(*place)).collect();
        (self.given_up.len() + only_abandoned.len()) as u64
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_primitives::failure::Failure;
    use pgoutbox_sink::Pace;

    use super::*;

    #[test]
    fn only_its_own_update_decides_whether_an_abandoned_event_may_still_arrive() {
        let id = DeliveryId(1);
        let count_after = |update: SinkUpdate| {
            let mut events = UnansweredEvents::default();
            events.abandon(id, Place::default());
            // The broker acknowledges another event meanwhile.
            events.forget_given_up();
            assert_eq!(events.count(), 1);

            events.on_update(&update);
            assert!(!events.is_any_in_client());
            events.count()
        };
        let timeout = Failure::transient("timed out").in_doubt();
        assert_eq!(count_after(SinkUpdate::Outcome(id, Outcome::Acknowledged)), 0);
        assert_eq!(count_after(SinkUpdate::Withdrawn(vec![id])), 0);
        assert_eq!(count_after(SinkUpdate::Outcome(id, Outcome::Returned(timeout))), 1);
        assert_eq!(count_after(SinkUpdate::Reset(Pace::Normal)), 1);
    }
}
