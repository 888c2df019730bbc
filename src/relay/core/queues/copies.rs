//! Remembers which events in memory also have a copy in the store.
//!
//! A halted queue stays in memory, and is copied to the store so that an operator's request finds it.
//! A copy that outlived its event would be listed as halted although nothing waits. The copies are
//! therefore tracked by the event's number, which stays the same while the event is retried, held
//! again or turned into a dead letter.

use super::{HeldEvents, Queues};

impl Queues {
    /// Whether the store has a copy of each of these events.
    pub(super) fn is_copied(&self, held: &HeldEvents) -> bool {
        held.events.iter().all(|event| self.copies.contains_key(&event.number))
    }

    /// Adds the copy of an event that was delivered or discarded to the next removal, if there is one.
    pub fn remove_copy(&mut self, number: u64) {
        if let Some(place) = self.copies.remove(&number) {
            self.retries.delivered.push((place, None));
        }
    }

    /// Leaves an event's row in the store, because it has become a parked, dead or skipped event.
    pub fn forget_copy(&mut self, number: u64) {
        self.copies.remove(&number);
    }
}
