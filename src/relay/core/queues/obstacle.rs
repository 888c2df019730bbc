//! What keeps events from their destinations, and when it is looked at again.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use super::queue::QueueId;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::timestamp::Timestamp;
use crate::routing::{Destination, SinkIndex};

/// What may go away by itself, or once an operator has acted.
const SOON: Pauses = Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(30) };
/// An event that is refused for good is hardly ever taken later.
const RARELY: Pauses = Pauses { first: Duration::from_secs(30), longest: Duration::from_secs(600) };
/// Of events that are to blame themselves, one says nothing about the others: so many are tried at once.
const OF_EVENTS: usize = 10;
/// After so many refusals in a row, a destination is not asked with each new event.
const SHUT_AFTER: u32 = 3;
/// More obstacles than these are not told apart by their destinations: every event can have one of its own.
const TOLD_APART: usize = 1000;

/// Why an event cannot be delivered.
#[derive(Clone, Debug)]
pub struct Cause {
    pub sink: Option<SinkIndex>,
    /// Its name, or nothing if that is unknown.
    pub destination: String,
    pub failure: Failure,
    /// The event's id.
    pub event: String,
    /// When it was refused first.
    pub since: Timestamp,
}

/// Why an event waits that was not refused itself, if nothing more is known.
pub fn behind() -> Failure {
    Failure::transient("an earlier event with the same ordering key was rejected").code("behind")
}

/// Whether the failure means that a destination accepts no events until its broker recovers.
pub fn is_unavailability(failure: &Failure) -> bool {
    failure.class() == Class::Transient
        && !failure.is_of_event()
        && !matches!(failure.peer_code(), Some("behind" | "maybe_too_large"))
}

/// One destination that does not take events for one reason, and the queues that wait for it.
#[derive(Debug)]
pub(super) struct ParkingObstacle {
    pub(super) cause: Cause,
    pub(super) queues: VecDeque<QueueId>,
    /// Events that are being tried.
    pub(super) trying: usize,
    /// The last try succeeded: all others may follow.
    pub(super) is_open: bool,
    pub(super) halts: bool,
    tries: u32,
    due: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Obstacles {
    pub(super) all: BTreeMap<u32, ParkingObstacle>,
    by_cause: HashMap<(Option<SinkIndex>, String, String), u32>,
    next: u32,
    /// How often each destination has refused in a row, the code, and the obstacle.
    in_a_row: HashMap<(SinkIndex, Destination), (u32, String, u32)>,
}

impl ParkingObstacle {
    /// When the next try is due; `None` while one is under way.
    fn due(&self) -> Option<Instant> {
        let waits = !self.queues.is_empty() && (self.is_open || self.trying == 0);
        waits.then_some(self.due)
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due().is_some_and(|due| self.is_open || due <= now)
    }

    /// Whether the events themselves are to blame, and not their destination.
    pub(super) fn is_of_events(&self) -> bool {
        self.cause.failure.is_of_event()
    }

    /// A try has failed: the next one is later.
    fn failed(&mut self, now: Instant) {
        let pauses = if self.is_of_events() { RARELY } else { SOON };
        self.is_open = false;
        self.due = now + pauses.whole(self.tries);
        self.tries = self.tries.saturating_add(1);
    }
}

impl Obstacles {
    /// The obstacle with this cause, and says so in the log if it is a new one. Its next try is a pause later from now,
    /// unless one is under way.
    pub(super) fn meet(&mut self, cause: Cause, now: Instant) -> u32 {
        if self.find(&cause).is_none() {
            let Cause { destination, failure, event, .. } = &cause;
            let fix = failure.known_fix().unwrap_or("");
            warn!(
                event, destination, reason = %failure, fix,
                "an event cannot be delivered; later events with the same ordering key will wait"
            );
        }
        self.know(cause, now)
    }

    /// The same without a word.
    pub(super) fn know(&mut self, cause: Cause, now: Instant) -> u32 {
        if let Some(id) = self.find(&cause)
            && let Some(obstacle) = self.all.get_mut(&id)
        {
            obstacle.cause.since = obstacle.cause.since.min(cause.since);
            // An event's own failure, such as its size, must stay with that event's id.
            let is_of_other = cause.failure.is_of_event()
                && obstacle.is_of_events()
                && obstacle.cause.event != cause.event;
            if obstacle.queues.is_empty() || is_of_other && obstacle.is_open {
                (obstacle.cause.event, obstacle.cause.failure) = (cause.event, cause.failure);
            } else if !is_of_other {
                obstacle.cause.failure = cause.failure;
            }
            if obstacle.is_open || obstacle.due <= now {
                obstacle.failed(now);
            }
            return id;
        }
        let id = self.next;
        self.next += 1;
        let is_told_apart = self.all.len() < TOLD_APART;
        let destination = if is_told_apart { cause.destination.clone() } else { String::new() };
        self.by_cause.insert((cause.sink, destination.clone(), code(&cause.failure)), id);
        let mut obstacle = ParkingObstacle {
            cause: Cause { destination, ..cause },
            queues: VecDeque::new(),
            trying: 0,
            is_open: false,
            halts: false,
            tries: 0,
            due: now,
        };
        obstacle.failed(now);
        self.all.insert(id, obstacle);
        id
    }

    fn find(&self, cause: &Cause) -> Option<u32> {
        let of = |name: &str| (cause.sink, name.to_owned(), code(&cause.failure));
        let known = |name: &str| self.by_cause.get(&of(name)).copied();
        let is_full = self.all.len() >= TOLD_APART;
        known(&cause.destination).or_else(|| known("").filter(|_| is_full))
    }

    /// An event was refused there, and nothing else is on its way there. After a few in a row with one code, the next
    /// ones need not be tried.
    pub(super) fn refused(&mut self, sink: SinkIndex, destination: Destination, obstacle: u32) {
        let Some(code) = self.all.get(&obstacle).map(|it| code(&it.cause.failure)) else { return };
        let refusals = self.in_a_row.entry((sink, destination)).or_default();
        let times = if refusals.1 == code { refusals.0.saturating_add(1) } else { 1 };
        *refusals = (times, code, obstacle);
    }

    /// What new events for a destination have to wait for, without being tried themselves.
    pub(super) fn shut(&self, sink: SinkIndex, destination: &Destination) -> Option<u32> {
        if self.in_a_row.is_empty() {
            return None;
        }
        let (times, _, obstacle) = self.in_a_row.get(&(sink, destination.clone()))?;
        let stands = self.all.get(obstacle).is_some_and(|it| !it.is_open);
        (*times >= SHUT_AFTER && stands).then_some(*obstacle)
    }

    /// The destination has taken an event.
    pub(super) fn took(&mut self, sink: SinkIndex, destination: &Destination) {
        if !self.in_a_row.is_empty() {
            self.in_a_row.remove(&(sink, destination.clone()));
        }
    }

    pub(super) fn has_refusals(&self) -> bool {
        !self.in_a_row.is_empty()
    }

    /// Something that was tried there has been delivered.
    pub(super) fn opened(&mut self, id: u32) {
        if let Some(obstacle) = self.all.get_mut(&id) {
            obstacle.is_open = true;
            obstacle.tries = 0;
        }
    }

    pub(super) fn add_queue(&mut self, id: u32, queue: QueueId) {
        if let Some(obstacle) = self.all.get_mut(&id) {
            obstacle.queues.push_back(queue);
        }
    }

    /// A queue that there was no room for comes before the others again.
    pub(super) fn return_queue(&mut self, id: u32, queue: QueueId) {
        if let Some(obstacle) = self.all.get_mut(&id) {
            obstacle.queues.push_front(queue);
        }
    }

    /// The oldest queue that waits for it.
    pub(super) fn next_queue(&mut self, id: u32) -> Option<QueueId> {
        self.all.get_mut(&id)?.queues.pop_front()
    }

    /// How many queues wait for it.
    pub(super) fn queues(&self, id: u32) -> usize {
        self.all.get(&id).map_or(0, |obstacle| obstacle.queues.len())
    }

    /// How many queues to try at once.
    pub(super) fn most_tries(&self, id: u32) -> usize {
        match self.all.get(&id) {
            Some(obstacle) if obstacle.is_open => usize::MAX,
            Some(obstacle) if obstacle.is_of_events() => OF_EVENTS,
            _ => 1,
        }
    }

    /// Some event there has `refused: halt`.
    pub(super) fn halts(&mut self, id: u32, halts: bool) {
        if let Some(obstacle) = self.all.get_mut(&id) {
            obstacle.halts |= halts;
        }
    }

    /// So many events are tried now.
    pub(super) fn go(&mut self, id: u32, events: usize) {
        if let Some(obstacle) = self.all.get_mut(&id) {
            obstacle.trying += events;
        }
    }

    /// What was to be tried could not be.
    pub(super) fn failed(&mut self, id: u32, now: Instant) {
        if let Some(obstacle) = self.all.get_mut(&id) {
            obstacle.failed(now);
        }
    }

    /// So many events that were on their way are no longer.
    pub(super) fn back(&mut self, id: u32, events: usize) {
        if let Some(obstacle) = self.all.get_mut(&id) {
            obstacle.trying = obstacle.trying.saturating_sub(events);
        }
    }

    /// What waits for a destination that has become free is tried at once.
    pub(super) fn hurry(&mut self, sink: SinkIndex, destination: &str, now: Instant) {
        let of_it = self.all.values_mut().filter(|it| {
            it.cause.sink == Some(sink)
                && (destination.is_empty() || it.cause.destination == destination)
        });
        of_it.for_each(|obstacle| obstacle.due = now);
    }

    pub(super) fn hurry_all(&mut self, now: Instant) {
        self.all.values_mut().for_each(|obstacle| obstacle.due = now);
    }

    /// Forgets those that nothing waits for any more.
    pub(super) fn forget(&mut self) {
        let Self { all, by_cause, in_a_row, .. } = self;
        if all.is_empty() {
            return;
        }
        all.retain(|_, obstacle| {
            let stands = obstacle.trying > 0 || !obstacle.queues.is_empty();
            if !stands {
                let Cause { destination, failure, .. } = &obstacle.cause;
                info!(destination, was = %failure, "delivery failure resolved");
            }
            stands
        });
        by_cause.retain(|_, id| all.contains_key(id));
        in_a_row.retain(|_, (.., id)| all.contains_key(id));
    }

    /// When the next try is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.all.values().filter_map(ParkingObstacle::due).min()
    }
}

pub(super) fn code(failure: &Failure) -> String {
    failure.peer_code().unwrap_or("refused").to_owned()
}
