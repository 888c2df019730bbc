//! Limits the memory of loaded events, which were read from the store and are queued for a sink or
//! in flight.
//!
//! A group's *room* is how much more of the capacity that group may take. The
//! [scheduler](super::schedule) asks how large a page may be, and whether a group has room for
//! another.
//!
//! A group may take only as much as it leaves free. With 16 MiB, the first group stops at 8 MiB and
//! a second one at 4 MiB, so a slow destination cannot keep one that recovers later from loading
//! its events.
//!
//! A *large* event takes only a fixed part of the capacity, so that it does not keep smaller ones
//! from being loaded. Large events have a second limit, on their real size. Their size is unknown
//! until the store has read them, so one that exceeds this limit is dropped from memory again, and
//! its key waits in line for the loaded ones.

use pgoutbox_primitives::sabotage::{self, Fault};

/// The capacity is at least this large, even with a small window. A load can return megabytes if
/// its events are larger than expected, and must then still leave room for other groups.
const MIN_CAPACITY_BYTES: usize = 16 << 20;
/// The capacity allows this many small events even if the window is tiny, because each load costs a
/// query.
const MIN_CAPACITY_EVENTS: usize = 2000;
/// An event's cost is capped at the capacity divided by this, so that a huge event does not stop
/// all other groups. An event that exceeds the cap is large.
const MAX_EVENT_COST_DIVISOR: usize = 8;
/// No further large event is accepted while the size of the loaded ones is at least the capacity
/// divided by this.
const LARGE_EVENTS_DIVISOR: usize = 2;
/// A group's room is divided among at most this many keys, because smaller pages would be
/// inefficient to read. If there are more keys than the room has pages for, they take turns.
const MAX_SHARING_KEYS: usize = 400;
/// A group whose keys take turns delays its next load until its room exceeds the capacity
/// divided by this. One query then reads many pages, instead of one whenever a page's memory
/// becomes free.
const REFILL_DIVISOR: usize = 16;

/// How much may be loaded. An event's cost is normally its size. Each costs at least
/// `min_event_cost`, so the limit on bytes also limits the number of events.
#[derive(Clone, Copy, Debug)]
pub struct LoadCapacity {
    bytes: usize,
    min_event_cost: usize,
}

/// How the keys of recovered groups share the capacity.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PagePlan {
    /// The most events of one page.
    pub(super) events: usize,
    /// The expected cost of one event.
    pub(super) event_cost: usize,
    /// A group starts a load only if it has more room than this.
    pub(super) refill_threshold: usize,
}

impl LoadCapacity {
    /// Derives the capacity from the window's limits, subject to the minimums above.
    ///
    /// Loaded events have their own memory, which is as large as the window's. However, they do
    /// count toward the window's limit on events, and may use only half of that limit. With more, a
    /// catch-up alone would make the window half full, at which point the relay parks held events
    /// without the usual delay.
    pub fn for_window(window_events: usize, window_bytes: usize) -> Self {
        let events = (window_events / 2).max(MIN_CAPACITY_EVENTS);
        // At least one byte per event keeps the minimum cost above zero.
        let bytes = window_bytes.max(MIN_CAPACITY_BYTES).max(events);
        Self { bytes, min_event_cost: bytes / events }
    }

    /// What an event of `size` bytes takes of the capacity.
    pub(super) fn event_cost(self, size: usize) -> usize {
        size.clamp(self.min_event_cost, self.bytes / MAX_EVENT_COST_DIVISOR)
    }

    /// What an event of `size` bytes takes of the limit on large events: its size, or nothing.
    pub(super) fn large_bytes(self, size: usize) -> usize {
        let is_large = size > self.bytes / MAX_EVENT_COST_DIVISOR
            || sabotage::active(Fault::TreatEventsAsLarge);
        if is_large { size } else { 0 }
    }

    /// Whether a page may add large events to `loaded_large_bytes`. The page's own size is
    /// irrelevant, so that an event of any size gets its turn.
    pub(super) fn accepts_large_events(self, loaded_large_bytes: usize) -> bool {
        if sabotage::active(Fault::TreatEventsAsLarge) {
            return loaded_large_bytes == 0;
        }
        loaded_large_bytes < self.bytes / LARGE_EVENTS_DIVISOR
    }

    /// How much more a group may load. `total_cost` is that of all loaded events, including the
    /// group's own.
    pub(super) fn room(self, group_cost: usize, total_cost: usize) -> usize {
        let free = self.bytes.saturating_sub(total_cost);
        // The result `x` solves `group_cost + x == free - x`, at which point the group takes as
        // much as it leaves free.
        free.saturating_sub(group_cost) / 2
    }

    /// Divides the room of a single group among `keys`, in pages of at most `max_events`.
    ///
    /// Most sinks send a key's events one at a time, so a catch-up is fastest if all keys have a
    /// page at once. Each page is as large as that allows, because a key sends nothing while
    /// one page is deleted and the next is loaded.
    pub(super) fn plan_pages(
        self,
        keys: usize,
        average_event_size: usize,
        max_events: usize,
    ) -> PagePlan {
        // This is the room of a group while nothing is loaded.
        let room = self.room(0, 0);
        let event_cost = self.event_cost(average_event_size);
        let room_per_key = room / keys.clamp(1, MAX_SHARING_KEYS);
        let events = (room_per_key / event_cost).clamp(1, max_events);
        let page_cost = events * event_cost;

        let keys_take_turns = keys.saturating_mul(page_cost) > room;
        let refill_threshold = if keys_take_turns { self.bytes / REFILL_DIVISOR } else { 0 };
        PagePlan { events, event_cost, refill_threshold }
    }
}

impl Default for LoadCapacity {
    /// The smallest capacity.
    fn default() -> Self {
        Self::for_window(0, 0)
    }
}
