//! Which events must wait for which.
//!
//! An event is always queued under its own sink. It also waits for earlier events of its key that have no sink, and for
//! earlier unreadable logical messages of its prefix. It never waits for another sink (guarantee 6).

use super::{GroupId, KeyState, QueueId, Queues};
use crate::outbox::Place;
use crate::relay::core::unsettled::Origin;

impl Queues {
    /// `None` unless the key is blocked.
    pub fn group_of(&self, id: QueueId) -> Option<GroupId> {
        self.keys.get(&id).map(|key| key.group)
    }

    /// The group of a queue other than `from` that has an event before `place`, for an event that is routed to `own`.
    /// `prefix` is the key of the unreadable messages with the event's prefix.
    pub fn predecessor(
        &self,
        from: QueueId,
        own: QueueId,
        prefix: Option<u64>,
        place: Place,
    ) -> Option<GroupId> {
        let keys = [Some(own.ordering_key()), prefix].into_iter().flatten();
        keys.flat_map(|key| [None, own.sink].map(|sink| QueueId::new(sink, Some(key), place)))
            .find(|id| *id != from && self.head(*id).is_some_and(|head| head < place))
            .and_then(|id| self.group_of(id))
    }

    /// Whether an event that is queued for its sink must be taken back, because an earlier one of its key has failed.
    pub fn must_recall(&self, id: QueueId, origin: Origin, place: Place) -> bool {
        if let Origin::Stored { retry } = origin {
            return self.owner(retry).is_none_or(|(_, key)| key.state != KeyState::Sending(retry));
        }
        let Some(key) = self.keys.get(&id) else { return false };
        // The whole queue waits for an unrouted event that follows this one.
        if self.first_unrouted(id).is_some_and(|it| place < it && Some(it) < self.head(id)) {
            return false;
        }
        !self.precedes_page(id, place) || key.next_stored.min(self.first_held(id)) < place
    }

    /// Whether a live event precedes an event of the page being retried, and so was queued for the sink before it.
    pub(super) fn precedes_page(&self, id: QueueId, place: Place) -> bool {
        let key = self.keys.get(&id).filter(|it| !matches!(it.state, KeyState::Recalling(_)));
        key.and_then(|it| self.page(it)).is_some_and(|page| place < page.last)
    }

    /// The first unrouted event with the key of a sink's queue.
    pub(super) fn first_unrouted(&self, id: QueueId) -> Option<Place> {
        id.sink.and_then(|_| self.head(id.unrouted()))
    }

    /// `Place::MAX` if none is held.
    pub(super) fn first_held(&self, id: QueueId) -> Place {
        self.held.get(&id).and_then(super::HeldEvents::first_place).unwrap_or(Place::MAX)
    }

    /// A lower bound on the places of a queue's events: stored, held or being retried.
    pub(super) fn head(&self, id: QueueId) -> Option<Place> {
        let key = self.keys.get(&id)?;
        let retried = self.page(key).map_or(Place::MAX, |page| page.first);
        Some(key.next_stored.min(retried).min(self.first_held(id)))
    }
}
