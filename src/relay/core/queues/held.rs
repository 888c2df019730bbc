//! The events of one queue that wait in memory.

use std::collections::VecDeque;

use tokio::time::Instant;

use crate::outbox::{OutboxEvent, Place, Transaction};
use crate::primitives::window::Share;
use crate::relay::parked::{Fate, Refusal};

/// It is kept as a row, and routed again for each retry.
#[derive(Debug)]
pub struct HeldEvent {
    /// In commit order.
    pub number: u64,
    pub place: Place,
    pub event: OutboxEvent,
    pub transaction: Transaction,
    pub id: String,
    /// Empty if unknown.
    pub destination: String,
    /// `None` if it only waits behind another event.
    pub refusal: Option<Refusal>,
    /// A halted event stays in memory until it is delivered or skipped.
    pub fate: Fate,
    /// A value is too large, so the store can only refer to the outbox row.
    pub is_partial: bool,
    pub since: Instant,
    pub share: Share,
}

#[derive(Debug, Default)]
pub(super) struct HeldEvents {
    /// The first `writing` events are being written. They and the rest are each in commit order.
    pub(super) events: VecDeque<HeldEvent>,
    pub(super) writing: usize,
    /// The store could not take the first event, which the others must not overtake there.
    pub(super) next_write: Option<Instant>,
}

impl HeldEvents {
    pub(super) fn insert(&mut self, event: HeldEvent) {
        let is_earlier = |held: &HeldEvent| held.number < event.number;
        let index = match self.events.back() {
            Some(last) if !is_earlier(last) => {
                let unwritten = self.events.make_contiguous().split_at(self.writing).1;
                self.writing + unwritten.partition_point(is_earlier)
            }
            _ => self.events.len(),
        };
        self.events.insert(index, event);
    }

    pub(super) fn end_write(&mut self) {
        self.writing = 0;
        self.events.make_contiguous().sort_by_key(|event| event.number);
    }

    pub(super) fn first_place(&self) -> Option<Place> {
        [0, self.writing].into_iter().filter_map(|index| Some(self.events.get(index)?.place)).min()
    }

    pub(super) fn is_halted(&self) -> bool {
        self.events.iter().any(|event| event.fate == Fate::Halted)
    }
}
