//! Events that cannot go where they should, and those that must not overtake them.
//!
//! ```text
//!                    refused, or its destination takes nothing
//!  a sink's order ────────────────────────────────────────────▶ queue: memory ── after a while ──▶ the table
//!    ▲                                                            │                                  │
//!    └──────────── tried again, and all others once one arrives ──┴──────────────────────────────────┘
//! ```
//!
//! A [queue](queue) has the events of one ordering key on their way to one sink. First come those in the table, then
//! those in memory, and none of the latter is sent before the former are delivered *and* out of the table: otherwise a
//! crash would send an old event after a new one. An [obstacle](obstacle) is what a queue waits for.
//!
//! Pure: the time is an argument; the session routes and sends, and the keeper reads and writes.

mod obstacle;
mod queue;
mod precedence;
mod report;
mod tries;
mod writes;

use std::collections::{HashMap, HashSet};

use foldhash::fast::FixedState;
use tokio::time::Instant;

use self::obstacle::Obstacles;
pub use self::obstacle::{Cause, behind, is_unavailability};
use self::queue::{Awake, ParkingQueue};
pub use self::queue::{HeldEvent, QueueId, Tried};
pub use self::writes::Ripe;
use crate::outbox::{Place, Position};
use crate::primitives::failure::Failure;
use crate::relay::parked::{Fate, ParkedTotals};
use crate::routing::{Destination, SinkIndex};

#[derive(Debug, Default)]
pub struct Parking {
    queues: HashMap<QueueId, ParkingQueue, FixedState>,
    /// Those with events in memory or on their way.
    awake: HashMap<QueueId, Awake, FixedState>,
    obstacles: Obstacles,
    /// Events in memory.
    waiting: usize,
    /// What the table has, and what it may have.
    totals: ParkedTotals,
    limits: ParkedTotals,
    /// Queues that are being written, with the number of their events.
    writing: Vec<(QueueId, usize)>,
    /// Why nothing could be written, and when to try again.
    failure: Option<(Failure, Instant)>,
    /// Queues that are being read from the table.
    loading: Vec<QueueId>,
    /// Which reading was the last one.
    page: u32,
    era: u32,
    /// Events from the table that are on their way.
    sending: usize,
    /// Delivered events that are still in the table, and queues that wait until those are out.
    delivered: (Vec<Place>, Vec<QueueId>),
    /// The queues of the removal that is under way, if one is.
    removing: Option<Vec<QueueId>>,
    /// Queues to be tried at once.
    urgent: Vec<QueueId>,
    /// Events that the table has and the WAL may bring again, the last of them, and where the WAL ended when they were
    /// in the table.
    kept: HashSet<(Place, String)>,
    last_kept: Place,
    kept_at: Position,
    /// The last event that the stream has brought.
    last_read: Place,
    /// All that the WAL brings again has come.
    is_abreast: bool,
    /// A queue was not where the table should have it: what the table has is to be read anew.
    is_unsure: bool,
}

/// Where a new event has to wait.
#[derive(Clone, Copy, Debug)]
pub enum Waits {
    In(QueueId),
    /// In a new queue, since its destination refuses everything or another queue precedes it.
    For(u32, QueueId),
}

/// A queue in the table.
#[derive(Clone, Debug)]
pub struct StoredQueue {
    pub id: QueueId,
    pub first: Place,
    pub events: u64,
    pub cause: Cause,
}

impl Parking {
    /// With what the table has at the start of a session. `kept` are the events in it that the WAL may bring again, and
    /// where the WAL ended then.
    pub fn new(
        limits: ParkedTotals,
        totals: ParkedTotals,
        stored: Vec<StoredQueue>,
        (kept, kept_at): (HashSet<(Place, String)>, Position),
        now: Instant,
    ) -> Self {
        let last_kept = kept.iter().map(|(place, _)| *place).max().unwrap_or_default();
        let mut parking = Self { limits, totals, last_kept, kept_at, ..Self::default() };
        parking.is_abreast = kept.is_empty();
        parking.kept = kept;
        stored.into_iter().for_each(|queue| parking.add_stored(queue, now));
        // Whatever was wrong may have been mended while no relay ran.
        parking.obstacles.hurry_all(now);
        parking
    }

    fn add_stored(&mut self, StoredQueue { id, first, events, cause }: StoredQueue, now: Instant) {
        let predecessor = self.predecessor(id, id, None, first).and_then(|it| self.queues.get(&it));
        let obstacle =
            predecessor.map_or_else(|| self.obstacles.know(cause, now), |it| it.obstacle);
        let stored = u32::try_from(events).unwrap_or(u32::MAX);
        self.queues.insert(id, ParkingQueue { obstacle, stored, first });
        self.obstacles.add_queue(obstacle, id);
    }

    /// Begins anew as `fresh`, and gives what was in memory, in commit order, with what it waited for.
    pub fn replace(&mut self, fresh: Self) -> Vec<(QueueId, Cause, HeldEvent)> {
        let (page, era, last_read) = (self.page, self.era.wrapping_add(1), self.last_read);
        // After a takeover, the store may have events that only the successor has read.
        let is_abreast = self.is_abreast && fresh.last_kept <= self.last_kept.max(last_read);
        // These rows are still in the store.
        let delivered = (std::mem::take(&mut self.delivered.0), Vec::new());
        let Self { queues, awake, obstacles, .. } =
            std::mem::replace(self, Self { page, era, last_read, is_abreast, delivered, ..fresh });
        let mut events = Vec::new();
        for (id, awake) in awake {
            // A queue is not loaded again until its retries in flight have an outcome.
            if awake.out > 0 {
                let Awake { out, from, .. } = awake;
                self.awake.insert(id, Awake { out, from, ..Awake::default() });
                self.sending += out;
            }
            let obstacle = queues.get(&id).and_then(|queue| obstacles.all.get(&queue.obstacle));
            let Some(cause) = obstacle.map(|obstacle| obstacle.cause.clone()) else {
                // Dead ones, which only have to be written.
                awake.waiting.into_iter().for_each(|event| self.join(Waits::In(id), event));
                continue;
            };
            events.extend(awake.waiting.into_iter().map(|event| (id, cause.clone(), event)));
        }
        events.sort_by_key(|(.., event)| event.number);
        events
    }

    /// What the table has, counted anew: somebody may have deleted what was dead.
    pub fn recount(&mut self, totals: ParkedTotals) {
        self.totals = totals;
    }

    /// Everything is tried as soon as there is room.
    pub fn hurry_all(&mut self, now: Instant) {
        self.obstacles.hurry_all(now);
    }

    /// Nothing waits anywhere.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.obstacles.all.is_empty() && self.delivered.0.is_empty()
    }

    /// Whether the stream has passed every stored event.
    pub fn is_abreast(&self) -> bool {
        self.is_abreast
    }

    /// The oldest failure of an unavailable destination of this sink that events are waiting for.
    pub fn unavailability(&self, sink: SinkIndex) -> Option<&Failure> {
        let standing = self.obstacles.all.values().filter(|it| !it.is_open);
        let causes = standing.map(|it| &it.cause).filter(|cause| cause.sink == Some(sink));
        causes.map(|cause| &cause.failure).find(|failure| is_unavailability(failure))
    }

    /// Events that wait in memory.
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// The events that wait in memory, in no particular order.
    pub fn held(&self) -> impl Iterator<Item = &HeldEvent> {
        self.awake.values().flat_map(|awake| &awake.waiting)
    }

    /// The WAL has been read up to `position`. Before it has got past what it repeats, nothing of the table is sent: an
    /// event that was delivered and removed comes again, and must come before those that are still there.
    pub fn got_to(&mut self, position: Position) {
        self.is_abreast |= position > Position::of_commit(self.last_kept);
    }

    /// Whether the WAL brings an event that the table has: waiting, given up, or delivered since. Gives the position
    /// from which on a copy of the server has it as well.
    pub fn kept(&mut self, place: Place, id: &[u8]) -> Option<Position> {
        self.last_read = self.last_read.max(place);
        let same = || (place, String::from_utf8_lossy(id).into_owned());
        let is_kept = place <= self.last_kept && self.kept.contains(&same());
        // The rest of its transaction may not fit into the window.
        self.is_abreast |= is_kept && place == self.last_kept;
        is_kept.then_some(self.kept_at)
    }

    /// Where an event of the queue `own` has to wait, if it must not be sent now. `table` is the key of a queue that all
    /// events of its table wait for. One that is tried may go to a destination that refuses everything.
    pub fn waits(
        &self,
        own: QueueId,
        place: Place,
        destination: &Destination,
        table: Option<u64>,
        is_tried: bool,
    ) -> Option<Waits> {
        if self.is_empty() {
            return None;
        }
        if self.queues.contains_key(&own) {
            return Some(Waits::In(own));
        }
        if let Some(queue) =
            self.predecessor(own, own, table, place).and_then(|id| self.queues.get(&id))
        {
            return Some(Waits::For(queue.obstacle, own));
        }
        if is_tried {
            return None;
        }
        let obstacle = self.obstacles.shut(own.sink?, destination)?;
        Some(Waits::For(obstacle, own))
    }

    /// Ordering keys of which events wait.
    pub fn keys(&self) -> HashSet<u64> {
        self.queues.keys().map(|id| id.key).collect()
    }

    /// An event that comes while others before it wait.
    pub fn join(&mut self, waits: Waits, event: HeldEvent) {
        let id = match waits {
            Waits::In(id) => id,
            Waits::For(obstacle, id) => {
                self.queues.insert(id, ParkingQueue { obstacle, stored: 0, first: event.place });
                self.obstacles.add_queue(obstacle, id);
                id
            }
        };
        self.waiting += 1;
        self.awake.entry(id).or_default().join(event);
    }

    /// An event that was refused, or cannot be routed: it waits from now on, and whatever comes later of its queue.
    pub fn hold(&mut self, id: QueueId, event: HeldEvent, cause: Cause, now: Instant) {
        let obstacle = self.obstacles.meet(cause, now);
        self.obstacles.halts(obstacle, event.fate == Fate::Halted);
        let known = self.queues.get(&id);
        // What stands first decides what the queue waits for.
        if known.is_none_or(|known| known.stored == 0 && event.place < known.first) {
            self.queues.insert(id, ParkingQueue { obstacle, stored: 0, first: event.place });
            self.obstacles.add_queue(obstacle, id);
        }
        self.call_back_after(id, event.place);
        self.join(Waits::In(id), event);
    }

    /// A destination has refused an event, and nothing else is on its way there.
    pub fn refuses(&mut self, id: QueueId, destination: Destination) {
        if let (Some(queue), Some(sink)) = (self.queues.get(&id), id.sink) {
            self.obstacles.refused(sink, destination, queue.obstacle);
        }
    }
}
