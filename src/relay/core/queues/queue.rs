//! Events that wait for each other, and where they are meanwhile.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use tokio::time::Instant;

use crate::outbox::{OutboxEvent, Place, Transaction};
use crate::primitives::window::Share;
use crate::relay::parked::{Fate, Refusal};
use crate::routing::SinkIndex;

/// The events of one ordering key on their way to one sink. Without a sink: those of the key that have no route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueId {
    pub(super) sink: Option<SinkIndex>,
    pub(super) key: u64,
}

impl QueueId {
    /// An event without an ordering key waits for none, and none for it.
    pub fn new(sink: Option<SinkIndex>, ordering_key: Option<u64>, place: Place) -> Self {
        let own = || FixedState::default().hash_one(place);
        Self { sink, key: ordering_key.unwrap_or_else(own) }
    }

    pub fn sink(self) -> Option<SinkIndex> {
        self.sink
    }

    /// The queue for this key's events that have no route.
    pub(super) fn unrouted(self) -> Self {
        Self { sink: None, ..self }
    }

    /// Whether the event at `place` has it for itself.
    pub fn is_of_one(self, place: Place) -> bool {
        self == Self::new(self.sink, None, place)
    }
}

/// An event that is tried again, or waited behind one that was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tried {
    pub queue: QueueId,
    pub(super) obstacle: u32,
    /// The table has it, or a copy of it.
    pub(super) is_stored: bool,
    /// Which reading of the table brought it; 0 for what was in memory.
    pub(super) page: u32,
    /// Obstacles are numbered anew after an operator's request.
    pub(super) era: u32,
}

impl Tried {
    /// Whether the table has the event, or a copy of it.
    pub fn is_stored(self) -> bool {
        self.is_stored
    }
}

/// An event that waits in memory, as the row that it came from: its route may be another one by the time that it is
/// sent.
#[derive(Debug)]
pub struct HeldEvent {
    /// In commit order.
    pub number: u64,
    pub place: Place,
    pub event: OutboxEvent,
    pub transaction: Transaction,
    pub id: String,
    /// Where it was to go; empty if unknown.
    pub destination: String,
    /// `None` if it only waits behind another.
    pub refusal: Option<Refusal>,
    /// What it is in the table; one that halts stays here until it is sent or given up.
    pub fate: Fate,
    /// The table has a copy of it.
    pub is_copied: bool,
    /// Too large to be kept: the table can only refer to its row.
    pub is_partial: bool,
    pub since: Instant,
    pub share: Share,
}

/// What is known of every queue; small, since there may be as many as events in the table.
#[derive(Clone, Copy, Debug)]
pub(super) struct ParkingQueue {
    pub(super) obstacle: u32,
    /// Events in the table.
    pub(super) stored: u32,
    /// The place of the first of them; while some are on their way, of the first that was written meanwhile.
    pub(super) first: Place,
}

/// Nothing was written.
pub(super) const NOWHERE: Place = Place::MAX;

/// A queue with events in memory or on their way.
#[derive(Debug, Default)]
pub(super) struct Awake {
    /// In commit order, after all that the table has.
    pub(super) waiting: VecDeque<HeldEvent>,
    /// So many of them, from the first on, are being written.
    pub(super) writing: usize,
    /// Only copies of them are.
    pub(super) is_copying: bool,
    pub(super) stage: ParkingStage,
    /// The first of them cannot be written before then, and the others must not overtake it in the table.
    pub(super) stuck_until: Option<Instant>,
    /// Where the table was last read from.
    pub(super) from: Place,
    /// The last event of that page, or `from` while it loads. An earlier live event in flight was sent before the page.
    pub(super) until: Place,
    /// Events from the table that are on their way, those of an earlier reading as well.
    pub(super) out: usize,
}

/// What becomes of the events in the table.
#[derive(Debug, Default)]
pub(super) enum ParkingStage {
    #[default]
    Rests,
    /// Those from here on are being read.
    Loads { first: Place },
    /// So many are on their way to a sink. `next` is where the table goes on after them; without it, what comes
    /// meanwhile waits in memory, since the end is near.
    Sends { page: u32, left: usize, next: Option<Place> },
    /// They were delivered, and are being removed.
    Removes { next: Option<Place> },
}

impl Awake {
    /// Puts an event where it belongs. Mostly that is the end.
    pub(super) fn join(&mut self, event: HeldEvent) {
        let after = |held: &HeldEvent| held.number < event.number;
        let place = match self.waiting.back() {
            Some(last) if !after(last) => self.waiting.partition_point(after),
            _ => self.waiting.len(),
        };
        // What is being written is the beginning.
        self.waiting.insert(place.max(self.writing), event);
    }

    /// Nothing is being written any more. What came back meanwhile takes its place.
    pub(super) fn end_write(&mut self) {
        self.writing = 0;
        self.waiting.make_contiguous().sort_by_key(|event| event.number);
    }

    /// The earliest event in memory. The events being written and the rest are sorted separately.
    pub(super) fn first_held(&self) -> Option<Place> {
        let firsts = [0, self.writing].into_iter().filter_map(|index| self.waiting.get(index));
        firsts.map(|event| event.place).min()
    }

    /// An operator has to decide about one of them, and the others wait with it.
    pub(super) fn halts(&self) -> bool {
        self.waiting.iter().any(|event| event.fate == Fate::Halted)
    }

    /// The table has a copy of each.
    pub(super) fn is_copied(&self) -> bool {
        self.waiting.iter().all(|event| event.is_copied)
    }

    /// Whether events may be added to the table: not while its last ones are on their way, since that would never end.
    pub(super) fn may_write(&self, now: Instant) -> bool {
        let has_time = match self.stage {
            ParkingStage::Rests => true,
            ParkingStage::Loads { .. } => false,
            ParkingStage::Sends { next, .. } | ParkingStage::Removes { next } => next.is_some(),
        };
        let is_stuck = self.stuck_until.is_some_and(|until| now < until);
        has_time && self.writing == 0 && !is_stuck && !self.waiting.is_empty()
    }

    /// Whether the first event in memory belongs before those in the table.
    pub(super) fn is_late(&self, queue: &ParkingQueue) -> bool {
        queue.stored > 0 && self.waiting.front().is_some_and(|event| event.place < queue.first)
    }

    /// How many events of a halted queue must be parked despite the halt. Events in memory are retried only after the
    /// stored ones. Those wait for earlier events, and for a stalled stream, which any event in memory may hold back.
    pub(super) fn deadlocked(&self, queue: &ParkingQueue, is_stalled: bool) -> usize {
        let is_blocking = self.is_late(queue) || is_stalled && queue.stored > 0;
        if !is_blocking || !matches!(self.stage, ParkingStage::Rests) || !self.halts() {
            return 0;
        }
        self.waiting.partition_point(|event| is_stalled || event.place < queue.first)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.out == 0 && matches!(self.stage, ParkingStage::Rests)
    }
}
