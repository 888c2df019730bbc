//! Decides which earlier events an event must wait for. Parking checks this before it lets an event
//! be sent.
//!
//! An event waits in the queue of its own sink and key. It also waits for earlier unrouted events
//! of its key, which could belong to any sink. Finally, it waits for the earlier events of its
//! table or logical message prefix whose keys are unknown. An event never waits for the events of
//! another sink.

use pgoutbox_outbox::Place;

use super::{GroupId, KeyState, QueueId, Queues};
use crate::core::unsettled::Origin;

impl Queues {
    /// The group of this key, or `None` if the key is not blocked.
    pub fn group_of(&self, id: QueueId) -> Option<GroupId> {
        self.keys.get(&id).map(|key| key.group)
    }

    /// Finds a queue with an event that must precede the one at `place`, and returns that queue's
    /// group.
    ///
    /// `current` is the queue in which the event has been waiting, and is not searched. `next` is
    /// its queue under the present routes. The two differ if, for example, an unrouted event has
    /// gained a route.
    pub fn predecessor_group(
        &self,
        current: QueueId,
        next: QueueId,
        table_wide_key: Option<u64>,
        place: Place,
    ) -> Option<GroupId> {
        for key in [Some(next.ordering_key()), table_wide_key].into_iter().flatten() {
            let routed = QueueId::new(next.sink, Some(key), place);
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

    /// Whether an event that is queued for its sink must be taken back, because an earlier one of
    /// its key has failed.
    pub fn must_recall(&self, id: QueueId, origin: Origin, place: Place) -> bool {
        // A stored event is recalled if its key has since ended or abandoned the retry that loaded
        // it.
        if let Origin::Stored { retry } = origin {
            return self
                .key_of_retry(retry)
                .is_none_or(|(_, key)| key.state != KeyState::Sending(retry));
        }
        let Some(key) = self.keys.get(&id) else { return false };

        // Suppose that the event at `place` is event 1 of its key, that event 2 is unrouted, and
        // that event 3 waits in this queue behind event 2. The key is blocked, but only from event
        // 2 on, so event 1 may stay.
        if let Some(unrouted) = self.first_unrouted_place(id)
            && place < unrouted
            && self.first_place(id).is_some_and(|first| unrouted < first)
        {
            return false;
        }

        // Recall the event, unless it is ahead of a page that its key is retrying.
        if !self.precedes_page(id, place) {
            return true;
        }
        // The event and the page are in the right order in the lane. Recall the event only if an
        // even older one of its key is still stored or held.
        let first_waiting = key.next_page_start.min(self.first_held_place(id));
        first_waiting < place
    }

    /// Whether the event at `place`, which came directly from the source, is older than the last
    /// event of the page that its key is retrying. The event is then ahead of the page in the
    /// sink's lane. A page that is being recalled does not count, because it will not be sent.
    pub(super) fn precedes_page(&self, id: QueueId, place: Place) -> bool {
        let Some(key) = self.keys.get(&id) else { return false };
        let is_recalling = matches!(key.state, KeyState::Recalling(_));
        !is_recalling && self.current_page(key).is_some_and(|page| place < page.last)
    }

    /// The place of the first unrouted event with this queue's key. It is `None` for the queue of
    /// unrouted events itself.
    pub(super) fn first_unrouted_place(&self, id: QueueId) -> Option<Place> {
        if id.sink.is_some() { self.first_place(id.unrouted()) } else { None }
    }

    /// The place of the queue's first held event, or `Place::MAX` if it has none.
    pub(super) fn first_held_place(&self, id: QueueId) -> Place {
        self.held.get(&id).and_then(super::HeldEvents::first_place).unwrap_or(Place::MAX)
    }

    /// A lower bound on the places of a queue's stored, held and retried events, or `None` if its
    /// key is not blocked.
    pub(super) fn first_place(&self, id: QueueId) -> Option<Place> {
        let key = self.keys.get(&id)?;
        let retried = self.current_page(key).map_or(Place::MAX, |page| page.first);
        Some(key.next_page_start.min(retried).min(self.first_held_place(id)))
    }
}
