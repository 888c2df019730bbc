//! Tracks each blocked key, whose events wait because the first of them cannot be delivered yet.
//!
//! A key's queue has stored events and held ones. No held event is sent until the stored ones are
//! delivered and removed: a crash would otherwise send an old event after a newer one. A held event
//! can be older than the stored ones, and is then stored too before they are retried.
//!
//! This folder adds these terms to [those of the core](crate::core):
//!
//! - A *load* is the store job that reads pages, and a *removal* is the one that deletes delivered
//!   rows. Loaded events share a memory limit, the *capacity*, of which each takes its *cost* in
//!   bytes.
//! - While a group is *failing*, it retries only one or a few keys after each backoff. Each is a
//!   *group probe*, here simply called a probe, and tests the destination for all keys. Once a
//!   retry succeeds, the group has *recovered*, and its keys take *turns* of one page each.
//! - A key is *untried* if it has had no failed attempt since its last delivery. Only a key that
//!   has failed itself has a backoff of its own.
//! - An *unrouted* event is one for which routing has failed. It waits in a separate queue of its
//!   key, which has no sink.
//! - In a *schema wait*, an event that matches no loaded schema waits for newer ones from the
//!   registry.
//!
//! Each blocked key has one of these states. Unless it is being retried, it is also on a list,
//! where it waits for its next step:
//!
//! | [`KeyState`] | The key | Its list |
//! |---|---|---|
//! | `Waiting` | Waits for a backoff or for its turn | Its group's `waiting` |
//! | `Due` | Is retried as soon as possible | `due` |
//! | `Loading`, `Sending`, `Removing` | Has a page that is being read, then sent, then deleted | None |
//! | `Recalling` | Has had a failure, so the rest of its page is taken back from the sink | None |
//! | `Stale` | No longer matches the store, which must be read again | `stale` |
//!
//! docs/internals/design.md lists every transition. Wherever a place is expected, `Place::MAX`
//! means that there is no such event.
//!
//! This module is pure. [`parking`](super::parking) routes and sends events, and submits the
//! store's jobs.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `backoff` | Computes each key's retry delay, and orders the waiting keys of a group |
//! | `capacity` | Limits the memory of loaded events |
//! | `key` | Defines the identity and the state of a key |
//! | `held` | Keeps a key's held events in commit order |
//! | `copies` | Tracks the held events that also have a row in the store |
//! | `groups` | Groups the keys by cause, and keeps each group's backoff |
//! | `table_holds` | Remembers why each held table waits, for the status |
//! | `replay` | Recognizes stored events that the source delivers again after a restart |
//! | `precedence` | Decides which earlier events an event must wait for |
//! | `writes` | Chooses the held events to store, and tracks how full the store is |
//! | `schedule` | Chooses the keys to retry |
//! | `retries` | Follows each retry to its end |
//! | `pause` | Tracks the paused sinks, whose keys are not retried |
//! | `reconcile` | Updates the keys to match what the store contains |
//! | `schema_wait` | Releases the keys that wait for schemas to be reloaded from the registry |
//! | `catch_up` | Measures a catch-up |
//! | `catch_up_limit` | Limits how far newer events may fill the store during a catch-up |
//! | `status` | Describes the waiting events for the status |
//! | `next_retry` | Estimates when a key is retried, for operators |
//! | `invariants` | Checks the counters and lists for the simulation |
//! | `fixture` | Builds queues for unit tests |

mod backoff;
mod capacity;
mod key;
mod held;
mod copies;
mod groups;
mod table_holds;
mod replay;
mod precedence;
mod writes;
mod schedule;
mod retries;
mod pause;
mod reconcile;
mod schema_wait;
mod catch_up;
mod catch_up_limit;
mod status;
mod next_retry;
#[cfg(feature = "internals")]
mod invariants;
#[cfg(test)]
pub mod fixture;

use std::collections::{HashMap, HashSet, VecDeque};

use foldhash::fast::FixedState;
use pgoutbox_outbox::Place;
use pgoutbox_routing::{Destination, SinkIndex};
use tokio::time::Instant;

use self::backoff::{KeyBackoff, ticks};
pub use self::capacity::LoadCapacity;
use self::catch_up::CatchUpObserver;
use self::copies::StoredCopy;
use self::groups::FailureGroups;
pub use self::groups::{Cause, GroupId, waiting_behind_failure};
pub use self::held::HeldEvent;
use self::held::HeldEvents;
pub use self::key::QueueId;
use self::key::{BlockedKey, KeyState};
pub use self::reconcile::StoredQueue;
use self::replay::Replay;
use self::retries::Retries;
pub use self::retries::RetryId;
use self::schedule::KeyRetryLimiters;
pub use self::schedule::MAX_PROBES_PER_SINK;
pub use self::schema_wait::SCHEMA_REFRESH;
pub use self::status::HeldFor;
use self::table_holds::TableHold;
pub use self::writes::Flush;
use self::writes::StoreWrites;
use crate::parked::ParkedTotals;

#[derive(Debug, Default)]
pub struct Queues {
    keys: HashMap<QueueId, BlockedKey, FixedState>,
    /// The held events of each queue that has any. A dead letter waits here for its write without
    /// an entry in `keys`, because it blocks nothing.
    held: HashMap<QueueId, HeldEvents, FixedState>,
    held_count: usize,
    /// The blocked keys that stand for a whole table.
    table_holds: HashMap<QueueId, TableHold, FixedState>,
    /// The stored copies of the events that are also in memory, by each event's sequence number.
    copies: HashMap<u64, StoredCopy, FixedState>,
    /// The keys in [`KeyState::Due`], in the order in which to retry them.
    due: VecDeque<QueueId>,
    /// The keys in [`KeyState::Stale`].
    stale: Vec<QueueId>,
    /// Whether an operator's request to retry or skip events has failed, and may or may not have
    /// changed the store. The store must then be read again and compared with `keys`. A key that
    /// is being retried becomes `Stale`, so that it is compared after its page is finished.
    /// Until then, only its `stored_count` could be compared, which may match although the
    /// events differ.
    pub has_uncertain_change: bool,
    retries: Retries,
    limiters: KeyRetryLimiters,
    capacity: LoadCapacity,
    /// The keys whose next page is known to start with a [large](capacity) event.
    large_pages: HashSet<QueueId, FixedState>,
    /// A counter by which the groups whose destination has recovered take turns. Whenever such a
    /// group loads a page, the counter increases, and the group remembers its value. The group
    /// with the lowest value has waited longest, and loads next.
    turns_taken: u64,
    /// The average size in bytes of the events of the latest load, which is used to estimate the
    /// memory that the next load needs.
    recent_event_size: usize,
    /// The start of the session. It is `None` only in a default value.
    started_at: Option<Instant>,
    paused_sinks: Vec<SinkIndex>,
    pub groups: FailureGroups,
    /// Tracks how full the store is, and which write is pending.
    pub store: StoreWrites,
    pub replay: Replay,
    pub catch_up: CatchUpObserver,
    pub deferred: HashSet<QueueId, FixedState>,
}

impl Queues {
    pub fn new(store_limits: ParkedTotals, capacity: LoadCapacity, now: Instant) -> Self {
        let store = StoreWrites { limits: store_limits, ..StoreWrites::default() };
        Self { store, capacity, started_at: Some(now), ..Self::default() }
    }

    /// Whether no key or destination is blocked.
    pub fn is_empty(&self) -> bool {
        self.groups.all.is_empty()
    }

    pub fn held_count(&self) -> usize {
        self.held_count
    }

    /// How many events from the store are queued for a sink or in flight.
    pub fn loaded_count(&self) -> usize {
        self.retries.loaded.len()
    }

    /// Whether a key's large event cannot be loaded until other large events have left their sinks.
    pub fn awaits_large_events(&self) -> bool {
        !self.large_pages.is_empty()
            && !self.capacity.accepts_large_events(self.retries.loaded_large_bytes)
    }

    /// All held events, in no particular order.
    pub fn held_events(&self) -> impl Iterator<Item = &HeldEvent> {
        self.held.values().flat_map(|it| &it.events)
    }

    /// The queue of each blocked key, with its group.
    pub fn blocked_keys(&self) -> impl Iterator<Item = (QueueId, GroupId)> {
        self.keys.iter().map(|(id, key)| (*id, key.group))
    }

    /// Whether a write, load or removal awaits the store's answer.
    pub fn has_store_job(&self) -> bool {
        !self.store.writing.is_empty()
            || !self.retries.loading.is_empty()
            || !self.retries.removing.is_empty()
    }

    /// Holds an event that was not attempted. If its key is not blocked yet, the key joins `group`.
    pub fn hold_behind(&mut self, id: QueueId, event: HeldEvent, group: GroupId) {
        if !self.keys.contains_key(&id) {
            self.transition(id, group, KeyState::Waiting);
        }
        self.push_held(id, event);
    }

    /// Holds an event that was rejected or cannot be routed, which blocks its key.
    pub fn hold_rejected(&mut self, id: QueueId, event: HeldEvent, cause: Cause, now: Instant) {
        let backoff = self.backoff(&cause, now);
        self.record_table_hold(id, &event.event.shape, &cause.failure);
        let group = self.groups.record_failure(cause, now);
        if let Some(key) = self.keys.get(&id).copied() {
            // Rejections arrive in any order, so this event can be older than all that already wait
            // for its key.
            let is_first = key.stored_count == 0
                && self.first_place(id).is_some_and(|first_place| event.place < first_place);
            match key.state {
                // A key belongs to the group of its first event's failure, so it moves to the new
                // group.
                KeyState::Waiting if is_first => {
                    self.groups.get_mut(key.group).waiting.retain(|it| *it != id);
                    self.set_state(id, group, KeyState::Waiting, backoff);
                }
                // The page that is being sent has newer events than the rejected one. Take them
                // back from the sink, so that they do not overtake it.
                KeyState::Sending(retry) if self.precedes_page(id, event.place) => {
                    self.transition(id, key.group, KeyState::Recalling(retry));
                }
                _ => {}
            }
        } else {
            self.set_state(id, group, KeyState::Waiting, backoff);
        }
        self.push_held(id, event);
    }

    /// Holds a dead letter until it is stored. Its key continues.
    pub fn hold_dead_letter(&mut self, id: QueueId, event: HeldEvent) {
        // Leaving out the ordering key gives the dead letter a queue of its own, so that no other
        // event waits behind it.
        let own_queue = QueueId::new(id.sink, /* ordering key */ None, event.place);
        self.push_held(own_queue, event);
    }

    /// Counts a rejection of this key's event against its destination. Several in a row block the
    /// whole destination.
    pub fn count_rejection(&mut self, id: QueueId, destination: Destination) {
        if let Some(key) = self.keys.get(&id)
            && let Some(sink) = id.sink
        {
            self.groups.count_rejection((sink, destination), key.group);
        }
    }

    fn push_held(&mut self, id: QueueId, event: HeldEvent) {
        self.held_count += 1;
        self.held.entry(id).or_default().insert(event);
    }

    /// Converts a time to the tenths of a second since the session began, as each key's backoff
    /// stores it.
    fn ticks(&self, now: Instant) -> backoff::Deciseconds {
        ticks(now - self.started_at.unwrap_or(now))
    }

    /// The backoff of a key that has just failed. It grows with `cause.age`, the time since the
    /// event's first failure.
    fn backoff(&self, cause: &Cause, now: Instant) -> KeyBackoff {
        KeyBackoff::new(cause.age, cause.backoff_policy(), self.ticks(now))
    }

    /// Calls [`Self::set_state`] with the key's current backoff.
    fn transition(&mut self, id: QueueId, group: GroupId, state: KeyState) {
        let backoff = self.keys.get(&id).map_or_default(|it| it.backoff);
        self.set_state(id, group, state, backoff);
    }

    /// Sets a key's state, group and backoff, and adds it to the list of that state. A key that is
    /// not blocked becomes so. Every change of state or group goes through here. The caller
    /// must have taken the key off its previous list.
    fn set_state(&mut self, id: QueueId, group: GroupId, state: KeyState, backoff: KeyBackoff) {
        if let Some(key) = self.keys.get_mut(&id) {
            self.groups.get_mut(key.group).key_count -= 1;
            key.group = group;
            key.state = state;
            key.backoff = backoff;
        } else {
            self.keys.insert(
                id,
                BlockedKey { state, group, backoff, stored_count: 0, next_page_start: Place::MAX },
            );
        }

        let group = self.groups.get_mut(group);
        group.key_count += 1;
        match state {
            // A group has a waiting list for each length of delay, so appending keeps each list
            // ordered by due time.
            KeyState::Waiting => group.waiting.list_for(backoff).push_back(id),
            KeyState::Due => self.due.push_back(id),
            KeyState::Stale => self.stale.push(id),
            _ => {}
        }
    }

    fn remove_from_lists(&mut self, ids: &[QueueId]) {
        if ids.is_empty() {
            return;
        }
        let ids: HashSet<_> = ids.iter().collect();
        for group in self.groups.all.values_mut() {
            group.waiting.retain(|id| !ids.contains(id));
        }
        self.due.retain(|id| !ids.contains(id));
        self.stale.retain(|id| !ids.contains(id));
    }

    /// Removes a key that is on no list and has no stored events, and returns its held events.
    fn unblock(&mut self, id: QueueId) -> VecDeque<HeldEvent> {
        if let Some(key) = self.keys.remove(&id) {
            self.groups.get_mut(key.group).key_count -= 1;
        }
        self.large_pages.remove(&id);
        self.table_holds.remove(&id);
        let events = self.held.remove(&id).unwrap_or_default().events;
        self.held_count -= events.len();
        events
    }

    /// Applies `change` to a key's record of its stored events, and adjusts the total of parked
    /// events to match.
    fn update_stored(&mut self, id: QueueId, change: impl FnOnce(&mut BlockedKey)) {
        let Some(key) = self.keys.get_mut(&id) else { return };
        self.store.parked_events -= u64::from(key.stored_count);
        change(key);
        self.store.parked_events += u64::from(key.stored_count);
    }
}
