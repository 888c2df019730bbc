//! Decides which earlier events an event must wait for. Parking checks this before it lets an event be sent.
//!
//! An event waits in the queue of its own sink and key. It also waits for earlier *unrouted* events of its key, which have no
//! sink yet. A logical message also waits for earlier unreadable messages with its prefix, whose key could be any. An event
//! never waits for another sink (guarantee 6).
//!
//! A *group* is the blocked keys that share a failure. A *page* is the stored events of a key that are being retried. To
//! *recall* an event is to take it back from its sink before it is sent.

use super::{GroupId, KeyState, QueueId, Queues};
use crate::outbox::Place;
use crate::relay::core::unsettled::Origin;

impl Queues {
    /// The group of this key, or `None` if the key is not blocked.
    pub fn group_of(&self, id: QueueId) -> Option<GroupId> {
        self.keys.get(&id).map(|key| key.group)
    }

    /// Finds a queue with an event that must precede the one at `place`, and returns that queue's group.
    ///
    /// The event is routed to `target`. It comes from `current`, which is not searched. If it is a logical message,
    /// `prefix_key` is the key under which unreadable messages with its prefix wait.
    pub fn predecessor_group(
        &self,
        current: QueueId,
        target: QueueId,
        prefix_key: Option<u64>,
        place: Place,
    ) -> Option<GroupId> {
        for key in [Some(target.ordering_key()), prefix_key].into_iter().flatten() {
            let routed = QueueId::new(target.sink, Some(key), place);
            for candidate in [routed.unrouted(), routed] {
                if candidate != current
                    && self.first_place(candidate).is_some_and(|first| first < place)
                {
                    return self.group_of(candidate);
                }
            }
        }
        None
    }

    /// Whether an event that is queued for its sink must be taken back, because an earlier one of its key has failed.
    pub fn must_recall(&self, id: QueueId, origin: Origin, place: Place) -> bool {
        // An event of a page may be sent only while its key is still sending that page, which `retry` identifies.
        if let Origin::Stored { retry } = origin {
            return self
                .key_of_retry(retry)
                .is_none_or(|(_, key)| key.state != KeyState::Sending(retry));
        }
        let Some(key) = self.keys.get(&id) else { return false };

        // The key may be blocked only by an unrouted event that follows this one, which need not wait then.
        if let Some(unrouted) = self.first_unrouted_place(id)
            && place < unrouted
            && self.first_place(id).is_some_and(|first| unrouted < first)
        {
            return false;
        }

        // The event may stay if it is ahead of the page that is being sent, and no earlier event is still stored or held.
        if !self.precedes_page(id, place) {
            return true;
        }
        let first_waiting = key.next_page_start.min(self.first_held_place(id));
        first_waiting < place
    }

    /// Whether the event from the source at `place` precedes the last event of its key's page, and so was queued for the
    /// sink before it. A page that is being recalled does not count.
    pub(super) fn precedes_page(&self, id: QueueId, place: Place) -> bool {
        let Some(key) = self.keys.get(&id) else { return false };
        let is_recalling = matches!(key.state, KeyState::Recalling(_));
        !is_recalling && self.current_page(key).is_some_and(|page| place < page.last)
    }

    /// The place of the first unrouted event with this queue's key. It is `None` for the queue of unrouted events itself.
    pub(super) fn first_unrouted_place(&self, id: QueueId) -> Option<Place> {
        if id.sink.is_some() { self.first_place(id.unrouted()) } else { None }
    }

    /// The place of the queue's first held event, or `Place::MAX` if it has none.
    pub(super) fn first_held_place(&self, id: QueueId) -> Place {
        self.held.get(&id).and_then(super::HeldEvents::first_place).unwrap_or(Place::MAX)
    }

    /// A lower bound on the places of a queue's stored, held and retried events, or `None` if its key is not blocked.
    pub(super) fn first_place(&self, id: QueueId) -> Option<Place> {
        let key = self.keys.get(&id)?;
        let retried = self.current_page(key).map_or(Place::MAX, |page| page.first);
        Some(key.next_page_start.min(retried).min(self.first_held_place(id)))
    }
}
