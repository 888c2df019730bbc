//! Limits the memory of *loaded* events: parked events that were read from the store, and are queued for a sink or in flight.
//!
//! A *group* is the keys that wait for one destination for the same reason. It has *recovered* once that destination accepts events
//! again, and a *catch-up* then delivers its parked events. A *page* is consecutive events of one key, and a *load* is one query for pages.
//!
//! The [scheduler](super::schedule) asks how large a page may be, and whether a group has room for another. A group stops loading once its
//! own events take as much of the capacity as is still free. A single group therefore stops at half, and a slow destination cannot keep
//! one that recovers later from loading its events.

/// A store answers a load with up to 4 MiB. Even if its events are larger than planned, that must leave room for other groups.
const MIN_CAPACITY_BYTES: usize = 16 << 20;
/// The capacity allows this many small events even if the window is tiny, because each load costs a query.
const MIN_CAPACITY_EVENTS: usize = 2000;
/// An event counts as at most the capacity divided by this, so that a huge one does not stop all other groups.
const MAX_EVENT_COST_DIVISOR: usize = 8;
/// The room is divided among at most this many keys. More keys take turns, because smaller pages would cost the store too much.
const MAX_SHARING_KEYS: usize = 400;
/// Keys that take turns wait until their room exceeds the capacity divided by this, so that one query loads many of them.
const REFILL_DIVISOR: usize = 16;

/// How much may be loaded. Costs are in bytes, and a minimum cost per event also limits the number of events.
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
    /// The expected cost of a full page.
    pub(super) cost: usize,
    /// A group starts a load only if it has more room than this.
    pub(super) refill_threshold: usize,
}

impl LoadCapacity {
    /// Loaded events count toward the window's events, but not its bytes. Unless the window is small, they get half of its events,
    /// because a fuller window makes the relay park live events at once.
    pub fn for_window(window_events: usize, window_bytes: usize) -> Self {
        let events = (window_events / 2).max(MIN_CAPACITY_EVENTS);
        let bytes = window_bytes.max(MIN_CAPACITY_BYTES).max(events);
        Self { bytes, min_event_cost: bytes / events }
    }

    /// What an event of `size` bytes takes of the capacity.
    pub(super) fn event_cost(self, size: usize) -> usize {
        size.clamp(self.min_event_cost, self.bytes / MAX_EVENT_COST_DIVISOR)
    }

    /// How much more a group may load. `total_cost` is that of all loaded events, including the group's own.
    pub(super) fn room(self, group_cost: usize, total_cost: usize) -> usize {
        let free = self.bytes.saturating_sub(total_cost);
        // Each further byte both adds to the group's cost and reduces what is free.
        free.saturating_sub(group_cost) / 2
    }

    /// Divides the room of a single group among `keys`, in pages of at most `max_events`.
    ///
    /// Most sinks send a key's events one at a time, so a catch-up is as fast as its number of active keys. But a key idles between
    /// two of its pages, so a page takes the key's whole share.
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
        let cost = events * event_cost;

        let keys_take_turns = keys.saturating_mul(cost) > room;
        let refill_threshold = if keys_take_turns { self.bytes / REFILL_DIVISOR } else { 0 };
        PagePlan { events, cost, refill_threshold }
    }
}

impl Default for LoadCapacity {
    /// The smallest capacity.
    fn default() -> Self {
        Self::for_window(0, 0)
    }
}
