//! The stored events that the source may deliver again after a restart.
//!
//! Until the source has passed them, no stored event is retried: a redelivered event may have to precede it.

use std::collections::HashSet;

use crate::outbox::{Place, Position};

#[derive(Debug, Default)]
pub struct Replay {
    /// By place and ID.
    stored: HashSet<(Place, String)>,
    last_stored: Option<Place>,
    /// From this position on, a standby has those rows too.
    barrier: Position,
    last_read: Option<Place>,
    is_pending: bool,
}

impl Replay {
    pub fn is_complete(&self) -> bool {
        !self.is_pending
    }

    pub fn set_stored(&mut self, stored: HashSet<(Place, String)>, barrier: Position) {
        let last_stored = stored.iter().map(|(place, _)| *place).max();
        // After a takeover, the store may also have events that only the successor has read.
        self.is_pending |= last_stored > self.last_stored.max(self.last_read);
        self.stored = stored;
        self.last_stored = last_stored;
        self.barrier = barrier;
    }

    /// The stream is complete up to `position`.
    pub fn on_position(&mut self, position: Position) {
        self.is_pending &= self.last_stored.is_some_and(|it| position <= Position::of_commit(it));
    }

    /// The source has delivered this event. Returns the barrier if the store already has it.
    pub fn on_event(&mut self, place: Place, id: &[u8]) -> Option<Position> {
        self.last_read = self.last_read.max(Some(place));
        let barrier = self.barrier_of(place, id)?;
        // The rest of its transaction may not fit into the window.
        self.is_pending &= Some(place) != self.last_stored;
        Some(barrier)
    }

    /// `None` unless the store has the event.
    pub fn barrier_of(&self, place: Place, id: &[u8]) -> Option<Position> {
        let event = || (place, String::from_utf8_lossy(id).into_owned());
        (Some(place) <= self.last_stored && self.stored.contains(&event())).then_some(self.barrier)
    }
}
