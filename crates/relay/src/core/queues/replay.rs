//! Recognizes the stored events that the source delivers again after a restart.
//!
//! An event can be parked before its position is confirmed, so the next session may read it again.
//! The core then settles the event without sending it, because the store already has it. The replay
//! lasts until the source has delivered the last of these events. Until it is complete, no stored
//! event is retried, because the source may still deliver an earlier event of the same key.

use std::collections::HashSet;

use pgoutbox_outbox::{Place, Position};

#[derive(Debug, Default)]
pub struct Replay {
    /// The place and ID of each stored event that the source may deliver again.
    stored: HashSet<(Place, String)>,
    /// The highest place in `stored`, or `None` if that is empty.
    last_stored: Option<Place>,
    /// The position that must be durable on the database's standbys before the events in `stored`
    /// may be confirmed.
    barrier: Position,
    /// The highest place that this session has read from the source.
    last_read: Option<Place>,
    /// The source has not passed `last_stored` yet.
    is_pending: bool,
}

impl Replay {
    pub fn is_complete(&self) -> bool {
        !self.is_pending
    }

    /// Replaces the list of stored events, after the store has been read. A replay starts if the
    /// newest of them is newer than both the previous list and everything that this session has
    /// read, because the source has yet to deliver it.
    pub fn set_stored(&mut self, stored: HashSet<(Place, String)>, barrier: Position) {
        let last_stored = stored.iter().map(|(place, _)| *place).max();
        // A replay usually starts with the session. It can also start later, if another instance
        // has taken over unnoticed, and has parked events that this one has not read yet.
        if let Some(new_last) = last_stored
            && self.last_stored.is_none_or(|previous_last| new_last > previous_last)
            && self.last_read.is_none_or(|last_read| new_last > last_read)
        {
            self.is_pending = true;
        }
        self.stored = stored;
        self.last_stored = last_stored;
        self.barrier = barrier;
    }

    /// Records that the source has sent everything up to `position`, which may complete the replay.
    pub fn on_position(&mut self, position: Position) {
        if self.last_stored.is_none_or(|last| position > Position::of_commit(last)) {
            self.is_pending = false;
        }
    }

    /// Records that the source has delivered this event. Returns the barrier if the store already
    /// has the event.
    pub fn on_event(&mut self, place: Place, id: &[u8]) -> Option<Position> {
        if self.last_read.is_none_or(|last_read| place > last_read) {
            self.last_read = Some(place);
        }
        let barrier = self.barrier_if_stored(place, id)?;
        // End the replay now instead of at the transaction's commit. Events that wait behind the
        // stored ones could fill the window before that commit is read, and no retry could
        // free it while the replay lasts.
        if self.last_stored == Some(place) {
            self.is_pending = false;
        }
        Some(barrier)
    }

    /// Returns the barrier if the store has the event with this place and ID.
    pub fn barrier_if_stored(&self, place: Place, id: &[u8]) -> Option<Position> {
        // Most events come after the replay, and need no allocation for the lookup.
        if place > self.last_stored? {
            return None;
        }
        let event = (place, String::from_utf8_lossy(id).into_owned());
        self.stored.contains(&event).then_some(self.barrier)
    }
}
