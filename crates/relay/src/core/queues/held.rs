//! Keeps the events of one blocked key that wait in memory, until they are retried or written to
//! the store.
//!
//! Events can come back from a sink in any order, so each insertion restores the commit order.

use std::collections::VecDeque;

use pgoutbox_outbox::{OutboxEvent, Place, Transaction};
use pgoutbox_primitives::window::WindowReservation;
use tokio::time::Instant;

use crate::parked::{ParkedState, Refusal};

/// An event that waits in memory. It is kept as an outbox row, and is routed again for each retry.
#[derive(Debug)]
pub struct HeldEvent {
    /// The event's sequence number in this session, which follows commit order.
    pub number: u64,
    pub place: Place,
    pub event: OutboxEvent,
    pub transaction: Transaction,
    /// The event's ID as text.
    pub id: String,
    /// The name of the destination that it was last routed to, which is empty if it is unknown.
    pub destination: String,
    /// The record of its failed attempts, or `None` if it only waits behind another event.
    pub rejection: Option<Refusal>,
    /// The state that its row will have in the store. A halting event has `Halted`, and is only
    /// copied there.
    pub state: ParkedState,
    /// The source left out a column value that exceeded the size limit. The store copies it from
    /// the outbox row.
    pub has_omitted_value: bool,
    /// When the event first failed or began to wait. The delay before it is parked counts from
    /// here.
    pub waiting_since: Instant,
    /// Keeps the memory of the row reserved.
    pub reservation: WindowReservation,
}

#[derive(Debug, Default)]
pub(super) struct HeldEvents {
    /// The events that are being written to the store, followed by the others. Each part is in
    /// commit order.
    pub(super) events: VecDeque<HeldEvent>,
    /// How many events at the front are being written.
    pub(super) writing_count: usize,
    /// No event of this key is written before this time. It is set when the store could not take
    /// the key's first event, and delays the later events too, because they must not be parked
    /// without the first.
    pub(super) next_write_at: Option<Instant>,
}

impl HeldEvents {
    /// Inserts an event in commit order among those that are not being written.
    pub(super) fn insert(&mut self, event: HeldEvent) {
        let is_earlier = |held: &HeldEvent| held.number < event.number;
        let index = match self.events.back() {
            Some(last) if !is_earlier(last) => {
                let (_, unwritten) = self.events.make_contiguous().split_at(self.writing_count);
                self.writing_count + unwritten.partition_point(is_earlier)
            }
            _ => self.events.len(),
        };
        self.events.insert(index, event);
    }

    /// Merges the two parts into one commit order again, after a write has succeeded or failed.
    pub(super) fn end_write(&mut self) {
        self.writing_count = 0;
        self.events.make_contiguous().sort_by_key(|event| event.number);
    }

    /// The place of the oldest event, which is at the start of one of the two parts.
    pub(super) fn first_place(&self) -> Option<Place> {
        let part_starts = [self.events.front(), self.events.get(self.writing_count)];
        part_starts.into_iter().flatten().map(|event| event.place).min()
    }

    /// Finds the event with this sequence number.
    pub(super) fn find(&self, number: u64) -> Option<&HeldEvent> {
        if self.writing_count > 0 {
            // The two parts are sorted separately, so a binary search over both could miss the
            // event.
            return self.events.iter().find(|event| event.number == number);
        }
        let index = self.events.binary_search_by_key(&number, |event| event.number).ok()?;
        self.events.get(index)
    }

    /// Whether one of the events has halted the relay.
    pub(super) fn is_halted(&self) -> bool {
        self.events.iter().any(|event| event.state == ParkedState::Halted)
    }
}
