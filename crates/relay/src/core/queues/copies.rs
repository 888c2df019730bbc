//! Remembers which events in memory also have a copy in the store.
//!
//! A halting event and the later events of its key are copied, so that an operator's request such
//! as `parked list` finds them.
//!
//! Copies also arise if a write stores a key's later events but fails to store an earlier one. The
//! later events then stay in memory behind the earlier one, although they have rows.
//!
//! A copy must be deleted once its event is delivered, or it would be listed as waiting, or even be
//! sent again. Copies are tracked by the event's sequence number, which stays the same while the
//! event is retried, held again or dead-lettered.

use pgoutbox_outbox::Place;

use super::{HeldEvent, HeldEvents, Queues};

#[derive(Debug)]
pub(super) struct StoredCopy {
    place: Place,
    /// Whether the row no longer shows why or where the event waits. An operator's next request
    /// then rewrites the row.
    is_outdated: bool,
}

impl Queues {
    /// Records that the store has just written a row for this event, which also stays in memory.
    pub(super) fn record_copy(&mut self, event: &HeldEvent) {
        self.copies.insert(event.number, StoredCopy { place: event.place, is_outdated: false });
    }

    /// Whether the store has an up-to-date copy of each of these events.
    pub(super) fn is_copied(&self, held: &HeldEvents) -> bool {
        let copy_of = |event: &HeldEvent| self.copies.get(&event.number);
        held.events.iter().all(|event| copy_of(event).is_some_and(|copy| !copy.is_outdated))
    }

    /// Notes that an event has a new error or has become a dead letter, which its copy does not
    /// show.
    pub fn invalidate_stored_copy(&mut self, number: u64) {
        if let Some(copy) = self.copies.get_mut(&number) {
            copy.is_outdated = true;
        }
    }

    /// Schedules the deletion of a delivered or discarded event's copy. Does nothing if it has
    /// none.
    pub fn schedule_copy_removal(&mut self, number: u64) {
        if let Some(copy) = self.copies.remove(&number) {
            // The event was sent from memory, so no retry waits for the removal of its row.
            let waiting_retry = None;
            self.retries.delivered.push((copy.place, waiting_retry));
        }
    }

    /// Stops tracking a copy without deleting it. Call this when the event leaves memory because it
    /// is parked, dead-lettered or skipped, so that the row becomes its only record.
    pub fn keep_stored_row(&mut self, number: u64) {
        self.copies.remove(&number);
    }
}
