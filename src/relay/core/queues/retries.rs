//! Follows each retry to its end: `Loading`, `Sending`, `Recalling` and `Removing`.

use std::collections::HashMap;

use foldhash::fast::FixedState;
use tokio::time::Instant;

use super::{BlockedKey, Cause, GroupId, HeldEvent, KeyBackoff, KeyState, QueueId, Queues};
use crate::outbox::Place;
use crate::relay::core::unsettled::Origin;
use crate::relay::parked::{Fate, ParkedEvent, ParkedPage};

/// Delivered rows are removed without delay once one in this many retries has nothing else left to do.
const RETRIES_PER_FINISHED_PAGE: usize = 16;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RetryId(u32);

/// One attempt to deliver events of one key. It ends once each has an outcome, and the delivered ones have left the store.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyRetry {
    pub(super) queue: QueueId,
    /// The group that a success shows to have recovered.
    pub(super) group: GroupId,
    pub(super) kind: RetryKind,
    /// Events that are queued for the sink or in flight.
    pub(super) in_flight: usize,
    /// What each of them takes of the [capacity](super::capacity): the average of its page, or 0 for held events.
    pub(super) cost_per_event: usize,
    /// Delivered events of a page that are still stored.
    pub(super) unremoved: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum RetryKind {
    /// The key is unblocked meanwhile, so new events follow these in the sink's lane.
    Held {
        is_halted: bool,
    },
    Stored(StoredPage),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct StoredPage {
    pub(super) first: Place,
    pub(super) last: Place,
}

#[derive(Debug, Default)]
pub(super) struct Retries {
    pub(super) all: HashMap<RetryId, KeyRetry, FixedState>,
    last: RetryId,
    /// How many events of stored pages are queued for a sink or in flight.
    pub(super) loaded_events: usize,
    /// What those events take of the [capacity](super::capacity).
    pub(super) loaded_cost: usize,
    /// How many pages have got their last outcome since the latest removal began. Their keys idle until the next one.
    finished_pages: usize,
    /// The pending load.
    pub(super) loading: Vec<RetryId>,
    /// The rows of the next removal and of the pending one. The copy of a held event belongs to no retry.
    pub(super) delivered: Vec<(Place, Option<RetryId>)>,
    pub(super) removing: Vec<(Place, Option<RetryId>)>,
}

impl Queues {
    pub fn is_retrying(&self) -> bool {
        !self.retries.all.is_empty()
    }

    /// The rows that wait for the next removal.
    pub fn delivered(&self) -> impl ExactSizeIterator<Item = Place> {
        self.retries.delivered.iter().map(|(place, _)| *place)
    }

    /// Returns the events to send, with their queues. The store omits the pages for which its answer had no room.
    pub fn on_loaded(&mut self, pages: Vec<ParkedPage>) -> Vec<(QueueId, RetryId, ParkedEvent)> {
        let mut pages: HashMap<_, _> = pages.into_iter().map(|page| (page.first, page)).collect();
        let mut events = Vec::new();
        for retry in std::mem::take(&mut self.retries.loading) {
            let Some((id, key)) = self.owner(retry) else { continue };
            let Some(StoredPage { first, .. }) = self.page(&key) else { continue };
            let page = pages.remove(&first);
            // Its first event is gone, but there may be others.
            let is_stale = page.as_ref().is_some_and(|it| it.events.is_empty());
            // An earlier event may have been rejected meanwhile.
            let is_next = |it: &ParkedPage| {
                it.events.first().is_some_and(|it| it.place <= self.first_held(id))
            };
            if let Some(page) = page.filter(is_next) {
                events.extend(
                    self.accept_page(id, retry, page).into_iter().map(|it| (id, retry, it)),
                );
                self.transition(id, key.group, KeyState::Sending(retry));
                continue;
            }
            self.update_stored(id, |key| key.next_stored = first);
            if is_stale {
                self.transition(id, key.group, KeyState::Stale);
            }
            self.advance_retry(retry);
        }
        let bytes: usize = events.iter().map(|(.., loaded)| loaded.event.tuple.size()).sum();
        if let Some(average) = bytes.checked_div(events.len()) {
            self.recent_event_size = average;
        }
        events
    }

    /// Cuts a page before the first event that must wait for a held or unrouted one, and returns the rest.
    fn accept_page(&mut self, id: QueueId, retry: RetryId, page: ParkedPage) -> Vec<ParkedEvent> {
        let ParkedPage { first, mut events, next } = page;
        let first = events.first().map_or(first, |it| it.place);
        let limit = self.first_unrouted(id).map_or(Place::MAX, |it| it.max(first));
        let count = events.partition_point(|it| it.place <= limit.min(self.first_held(id)));
        let seen = events.len() as u32 + u32::from(next.is_some());
        self.update_stored(id, |key| {
            // The store is right if an operator has added or deleted rows.
            key.stored = if next.is_some() { key.stored.max(seen) } else { seen };
            key.next_stored = events.get(count).map(|it| it.place).or(next).unwrap_or(Place::MAX);
        });
        events.truncate(count);
        let page = StoredPage { first, last: events.last().map_or(first, |it| it.place) };
        let costs = events.iter().map(|it| self.capacity.event_cost(it.event.tuple.size()));
        let cost_per_event = costs.sum::<usize>().checked_div(count).unwrap_or(0);

        let record = self.retry_mut(retry);
        record.kind = RetryKind::Stored(page);
        record.in_flight = count;
        record.cost_per_event = cost_per_event;
        let group = record.group;

        let group = self.groups.get_mut(group);
        group.loaded_cost += count * cost_per_event;
        self.retries.loaded_events += count;
        self.retries.loaded_cost += count * cost_per_event;
        // A turn counts only now, because the store omits the pages that do not fit into its answer.
        if group.has_recovered() {
            self.turns_taken += 1;
            group.last_turn = self.turns_taken;
        }
        events
    }

    pub fn on_load_failed(&mut self, now: Instant) {
        for retry in self.retries.loading.iter().filter_map(|id| self.retries.all.get(id)) {
            self.groups.get_mut(retry.group).back_off(now);
        }
        self.on_loaded(Vec::new());
    }

    /// A retried event was delivered, dropped or dead-lettered.
    pub fn on_settled(&mut self, origin: Origin, place: Place) {
        let Some(retry) = origin.retry() else { return };
        let group = self.retry_mut(retry).group;
        self.groups.get_mut(group).on_success();
        self.budgets.failing.refill(2.0);
        if let Some((id, key @ BlockedKey { state: KeyState::Sending(_), .. })) = self.owner(retry)
            && key.backoff != KeyBackoff::default()
        {
            self.set_state(id, key.group, key.state, KeyBackoff::default());
        }
        if let Origin::Stored { .. } = origin {
            self.retry_mut(retry).unremoved += 1;
            self.retries.delivered.push((place, Some(retry)));
        }
        self.end_attempt(retry);
    }

    /// A retried event has left its sink undelivered. The caller must hold it again unless it is stored.
    pub fn on_recalled(&mut self, origin: Origin, place: Place) {
        let Some(retry) = origin.retry() else { return };
        if let Some((id, key)) = self.owner(retry) {
            self.update_stored(id, |key| key.next_stored = key.next_stored.min(place));
            self.transition(id, key.group, KeyState::Recalling(retry));
        }
        self.end_attempt(retry);
    }

    /// The first failure in a page determines what its key waits for.
    pub fn on_stored_rejected(&mut self, retry: RetryId, place: Place, cause: Cause, now: Instant) {
        let backoff = self.backoff(&cause, now);
        let group = self.groups.record_failure(cause, now);
        if let Some((id, BlockedKey { state: KeyState::Sending(_), .. })) = self.owner(retry) {
            self.set_state(id, group, KeyState::Recalling(retry), backoff);
        }
        self.on_recalled(Origin::Stored { retry }, place);
    }

    pub fn has_pending_removal(&self) -> bool {
        !(self.retries.removing.is_empty() && self.retries.delivered.is_empty())
    }

    /// Whether so many keys idle that the removal should not wait for the next sweep. A removal has the fixed cost of a commit, so
    /// one for every acknowledgement would keep the database busy throughout a catch-up.
    pub fn is_removal_urgent(&self) -> bool {
        self.retries.finished_pages * RETRIES_PER_FINISHED_PAGE >= self.retries.all.len()
    }

    /// The rows to remove, unless a removal is pending.
    pub fn begin_removal(&mut self) -> Option<Vec<Place>> {
        if !self.retries.removing.is_empty() || self.retries.delivered.is_empty() {
            return None;
        }
        let places = self.delivered().collect();
        self.retries.removing = std::mem::take(&mut self.retries.delivered);
        self.retries.finished_pages = 0;
        Some(places)
    }

    /// The store has deleted `deleted` rows, and kept the others as dead letters. Returns the held events that may follow.
    pub fn on_removed(&mut self, deleted: usize) -> Vec<(RetryId, HeldEvent)> {
        let rows = std::mem::take(&mut self.retries.removing);
        let before = self.store.events();
        self.store.dead += (rows.len() - deleted) as u64;
        let mut released = Vec::new();
        let mut advanced = Vec::new();
        for retry in rows.into_iter().filter_map(|(_, retry)| retry) {
            self.retry_mut(retry).unremoved -= 1;
            if let Some((id, _)) = self.owner(retry) {
                self.update_stored(id, |key| key.stored -= 1);
                advanced.push(id);
            }
            released.extend(self.advance_retry(retry));
        }
        self.store.bytes = self.store.bytes.checked_div(before).unwrap_or(0) * self.store.events();
        self.wake_successors(&advanced);
        released.sort_by_key(|(_, event)| event.number);
        released
    }

    /// Unblocks a key without stored events, and returns its held events as one retry.
    pub(super) fn release_held(
        &mut self,
        id: QueueId,
        group: GroupId,
    ) -> Vec<(RetryId, HeldEvent)> {
        let events = self.unblock(id);
        if events.is_empty() {
            return Vec::new();
        }
        let is_halted = events.iter().any(|it| it.fate == Fate::Halted);
        let retry = self.add_retry(id, group, RetryKind::Held { is_halted }, events.len());
        events.into_iter().map(|event| (retry, event)).collect()
    }

    pub(super) fn add_retry(
        &mut self,
        queue: QueueId,
        group: GroupId,
        kind: RetryKind,
        in_flight: usize,
    ) -> RetryId {
        let Retries { all, last, .. } = &mut self.retries;
        last.0 = last.0.wrapping_add(1);
        all.insert(
            *last,
            KeyRetry { queue, group, kind, in_flight, cost_per_event: 0, unremoved: 0 },
        );
        self.groups.get_mut(group).retries += 1;
        *last
    }

    /// The key whose state refers to this retry. There is none for held events, or once the key is stale.
    pub(super) fn owner(&self, retry: RetryId) -> Option<(QueueId, BlockedKey)> {
        let id = self.retries.all.get(&retry)?.queue;
        self.keys.get(&id).filter(|key| key.retry() == Some(retry)).map(|key| (id, *key))
    }

    pub(super) fn page(&self, key: &BlockedKey) -> Option<StoredPage> {
        let RetryKind::Stored(page) = self.retries.all.get(&key.retry()?)?.kind else {
            return None;
        };
        Some(page)
    }

    fn retry_mut(&mut self, retry: RetryId) -> &mut KeyRetry {
        self.retries.all.get_mut(&retry).expect("a retry outlives its events")
    }

    fn end_attempt(&mut self, retry: RetryId) {
        let record = self.retry_mut(retry);
        record.in_flight -= 1;
        let KeyRetry { group, cost_per_event, in_flight, unremoved, .. } = *record;
        if in_flight == 0 && unremoved > 0 {
            self.retries.finished_pages += 1;
        }
        self.groups.get_mut(group).loaded_cost -= cost_per_event;
        self.retries.loaded_cost -= cost_per_event;
        let was_loaded = cost_per_event > 0;
        if was_loaded {
            self.retries.loaded_events -= 1;
        }
        self.advance_retry(retry);
    }

    /// Makes the transition that follows the last outcome or removal. Only a removal can release held events.
    fn advance_retry(&mut self, retry: RetryId) -> Vec<(RetryId, HeldEvent)> {
        let KeyRetry { group, in_flight: 0, unremoved, .. } = *self.retry_mut(retry) else {
            return Vec::new();
        };
        let owner = self.owner(retry);
        if unremoved == 0 {
            self.retries.all.remove(&retry);
            self.groups.get_mut(group).retries -= 1;
        }
        let Some((id, key)) = owner else { return Vec::new() };
        if unremoved > 0 {
            self.transition(id, key.group, KeyState::Removing(retry));
        } else if key.next_page().is_none() {
            return self.release_held(id, key.group);
        } else if (key.state, key.backoff) == (KeyState::Removing(retry), KeyBackoff::default())
            && !self.groups.get_mut(key.group).has_recovered()
        {
            // Its page was delivered, so the failures of other keys must not delay the next.
            self.transition(id, key.group, KeyState::Due);
        } else {
            self.transition(id, key.group, KeyState::Waiting);
            // A key whose page was not loaded keeps its turn. Any other goes behind the keys that have been waiting.
            if key.state == KeyState::Loading(retry) {
                self.groups.get_mut(key.group).waiting.list(key.backoff).rotate_right(1);
            }
        }
        Vec::new()
    }
}
