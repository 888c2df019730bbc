//! Follows each retry of a blocked key to its end, as parking reports the store's answers and the
//! events' outcomes.
//!
//! A retry sends either all held events of a key, or one page of its stored events. For a page, the
//! key goes through:
//!
//! ```text
//! Loading ─▶ Sending ───────────────▶ Removing ─▶ Waiting, Due (no backoff) or unblocked
//!    │          └─▶ Recalling ───────────┘ (or Waiting, if nothing was delivered)
//!    └─▶ Waiting or Due if the page was not loaded, or Stale if its rows are gone
//! ```
//!
//! Held events are released only after the key's last stored row is removed.

use std::collections::HashMap;

use foldhash::fast::FixedState;
use pgoutbox_outbox::Place;
use tokio::time::Instant;

use super::{BlockedKey, Cause, GroupId, HeldEvent, KeyBackoff, KeyState, QueueId, Queues};
use crate::core::unsettled::Origin;
use crate::parked::{ParkedEvent, ParkedPage, ParkedState};

/// A page is *finished* once all its events have an outcome, so that its key only waits for the
/// removal. Finished pages make the removal urgent in this ratio to the running retries: 160
/// retries, for example, need 10 finished pages.
const RETRIES_PER_FINISHED_PAGE: usize = 16;
/// Each event that a retry settles adds this many tokens to `limiters.failing_keys`, the token
/// bucket that limits the retries of keys that have failed. Retries thus speed up while they
/// succeed.
const RETRY_TOKENS_PER_SUCCESS: f64 = 2.0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RetryId(u32);

/// One attempt to deliver events of one key. It ends once each has an outcome, and the delivered
/// ones have left the store.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyRetry {
    pub(super) queue: QueueId,
    /// The key's group when the retry began. That group counts as recovered if the retry succeeds.
    pub(super) group: GroupId,
    pub(super) kind: RetryKind,
    /// How many of the retry's events are queued for the sink or in flight.
    pub(super) in_flight: usize,
    /// How many delivered events of the page are still in the store.
    pub(super) awaiting_removal: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum RetryKind {
    /// The retry sends the key's held events. The key is unblocked meanwhile, so new events follow
    /// them in the sink's lane.
    Held {
        /// One of the events has halted the relay, which stays halted until a retry succeeds.
        is_halted: bool,
    },
    /// The retry sends a page of stored events.
    Stored(StoredPage),
}

/// The places of a page's first and last event. They are equal until the page is loaded.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredPage {
    pub(super) first: Place,
    pub(super) last: Place,
}

/// What a loaded event takes of the two [limits on memory](super::capacity).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EventMemory {
    pub(super) cost: usize,
    pub(super) large_bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct Retries {
    pub(super) all: HashMap<RetryId, KeyRetry, FixedState>,
    last_id: RetryId,
    /// The events of stored pages that are queued for a sink or in flight.
    pub(super) loaded: HashMap<(RetryId, Place), EventMemory, FixedState>,
    /// How many bytes of the [load capacity](super::capacity) those events occupy.
    pub(super) loaded_cost: usize,
    /// The total size of the large ones among those events.
    pub(super) loaded_large_bytes: usize,
    /// How many pages have finished since the latest removal began. Their keys are idle until the
    /// next removal.
    finished_pages: usize,
    /// The retries whose pages the pending load is reading.
    pub(super) loading: Vec<RetryId>,
    /// The rows for the next removal, each with the retry that delivered it. The retry is `None`
    /// for the copy of an event that was sent from memory.
    pub(super) delivered: Vec<(Place, Option<RetryId>)>,
    /// The rows of the pending removal, in the same form.
    pub(super) removing: Vec<(Place, Option<RetryId>)>,
}

impl Queues {
    pub fn is_retrying(&self) -> bool {
        !self.retries.all.is_empty()
    }

    /// The rows that wait for the next removal.
    pub fn rows_awaiting_removal(&self) -> impl ExactSizeIterator<Item = Place> {
        self.retries.delivered.iter().map(|(place, _)| *place)
    }

    /// Takes the store's answer to a load, and returns the events to send. An answer has a size
    /// limit, so it can lack some of the requested pages, whose keys then wait again.
    pub fn on_loaded(
        &mut self,
        pages: Vec<ParkedPage>,
        now: Instant,
    ) -> Vec<(QueueId, RetryId, ParkedEvent)> {
        let has_failed = pages.is_empty();
        let mut pages: HashMap<_, _> = pages.into_iter().map(|page| (page.first, page)).collect();
        let mut events = Vec::new();
        for retry in std::mem::take(&mut self.retries.loading) {
            let Some((id, key)) = self.key_of_retry(retry) else { continue };
            let Some(StoredPage { first, .. }) = self.current_page(&key) else { continue };
            let mut page = pages.remove(&first);
            let is_omitted = page.is_none() && !has_failed;
            // The store finds a queue by its row at `first`. If that row was deleted, the page is
            // therefore empty, although the key may have other stored events.
            let is_stale = page.as_ref().is_some_and(|page| page.events.is_empty());

            if let Some(page) = &mut page {
                self.limit_large_events(page);
            }
            let is_too_large =
                !is_stale && page.as_ref().is_some_and(|page| page.events.is_empty());

            // The page must not overtake an earlier event that was rejected and held during the
            // load.
            if let Some(page) = page
                && page.events.first().is_some_and(|event| event.place <= self.first_held_place(id))
            {
                let accepted = self.accept_page(id, retry, page);
                events.extend(accepted.into_iter().map(|event| (id, retry, event)));
                self.transition(id, key.group, KeyState::Sending(retry));
                continue;
            }

            // The page is not sent, so it remains the key's next one.
            self.update_stored(id, |key| key.next_page_start = first);
            if is_stale {
                self.transition(id, key.group, KeyState::Stale);
            } else if is_too_large {
                self.postpone_large_page(id, key.group, now);
            } else if is_omitted && self.large_pages.contains(&id) {
                // The key keeps its place at the front of the line.
                self.transition(id, key.group, KeyState::Due);
                self.due.rotate_right(1);
            } else if is_omitted && !self.groups.get_mut(key.group).has_recovered() {
                // An omitted probe becomes due, so that it goes first in the next load. The key of
                // a recovered group needs no such help, because it keeps its turn.
                self.transition(id, key.group, KeyState::Due);
            }
            self.advance_retry(retry);
        }

        // The average size determines how many events the next load asks for.
        let bytes: usize = events.iter().map(|(.., loaded)| loaded.event.tuple.size()).sum();
        if let Some(average) = bytes.checked_div(events.len()) {
            self.recent_event_size = average;
        }
        events
    }

    /// Cuts a page before its first large event, unless more of those may be loaded.
    fn limit_large_events(&self, page: &mut ParkedPage) {
        if self.capacity.accepts_large_events(self.retries.loaded_large_bytes) {
            return;
        }
        let is_large = |it: &ParkedEvent| self.capacity.large_bytes(it.event.tuple.size()) > 0;
        if let Some(index) = page.events.iter().position(is_large) {
            page.next = page.events.get(index).map(|event| event.place);
            page.events.truncate(index);
        }
    }

    /// Lets a key wait among the due ones until its large event may be loaded. They are served in
    /// order, so the large events of one group cannot starve those of another.
    fn postpone_large_page(&mut self, id: QueueId, group: GroupId, now: Instant) {
        self.large_pages.insert(id);
        self.transition(id, group, KeyState::Due);

        // A failing group would otherwise choose another key for its probe at once.
        let group = self.groups.get_mut(group);
        if !group.has_recovered() && group.retry_at <= now {
            group.back_off(now);
        }
    }

    /// Records a page as loaded, and returns its events up to the first one that must wait. An
    /// event must wait for an earlier one of its key that is held or has no route.
    fn accept_page(&mut self, id: QueueId, retry: RetryId, page: ParkedPage) -> Vec<ParkedEvent> {
        let ParkedPage { first, mut events, next } = page;
        // The page starts after the requested place if the event there is still stored but no
        // longer parked, as after a skip.
        let first = events.first().map_or(first, |it| it.place);
        // Cut the page at the key's first unrouted or held event. `max(first)` keeps at least one
        // event, because only an event's outcome can end the retry. That cannot reorder the key: if
        // an unrouted event precedes the loaded one, parking blocks the key with the unrouted
        // event's failure instead of sending.
        let unrouted_limit =
            self.first_unrouted_place(id).map_or(Place::MAX, |unrouted| unrouted.max(first));
        let limit = unrouted_limit.min(self.first_held_place(id));
        let count = events.partition_point(|event| event.place <= limit);

        let page_len = events.len() as u32;
        self.update_stored(id, |key| {
            // An operator may have added or deleted rows, so correct the count. `next` is the place
            // of the first event after the page, if the store has one.
            key.stored_count =
                if next.is_some() { key.stored_count.max(page_len + 1) } else { page_len };
            let first_cut_off = events.get(count).map(|event| event.place);
            key.next_page_start = first_cut_off.or(next).unwrap_or(Place::MAX);
        });

        events.truncate(count);
        let page = StoredPage { first, last: events.last().map_or(first, |it| it.place) };

        let record = self.retry_mut(retry);
        record.kind = RetryKind::Stored(page);
        record.in_flight = count;
        let group = record.group;

        let group = self.groups.get_mut(group);
        for parked in &events {
            let cost = self.capacity.event_cost(parked.event.tuple.size());
            let large_bytes = self.capacity.large_bytes(parked.event.tuple.size());
            let memory = self.retries.loaded.entry((retry, parked.place)).or_default();
            memory.cost += cost;
            memory.large_bytes += large_bytes;
            group.loaded_cost += cost;
            self.retries.loaded_cost += cost;
            self.retries.loaded_large_bytes += large_bytes;
        }
        self.large_pages.remove(&id);

        // The group with the lowest `last_turn` loads next. It is updated here rather than when the
        // page is requested, so that a group does not lose its turn if the store's answer
        // lacks its page.
        if group.has_recovered() {
            self.turns_taken += 1;
            group.last_turn = self.turns_taken;
        }
        events
    }

    /// Ends the retries of a failed load as if the store had omitted every page, and makes their
    /// groups back off.
    pub fn on_load_failed(&mut self, now: Instant) {
        for retry in self.retries.loading.iter().filter_map(|id| self.retries.all.get(id)) {
            self.groups.get_mut(retry.group).back_off(now);
        }
        self.on_loaded(Vec::new(), now);
    }

    /// Records that an event was delivered, dropped or dead-lettered. Does nothing unless it
    /// belongs to a retry.
    pub fn on_settled(&mut self, origin: Origin, place: Place) {
        let Some(retry) = origin.retry() else { return };
        let group = self.retry_mut(retry).group;
        self.groups.get_mut(group).on_success();
        self.limiters.failing_keys.refill(RETRY_TOKENS_PER_SUCCESS);

        // A success resets the key's own backoff, unless another event of the page has failed.
        if let Some((id, key)) = self.key_of_retry(retry)
            && matches!(key.state, KeyState::Sending(_))
            && key.backoff != KeyBackoff::default()
        {
            self.set_state(id, key.group, key.state, KeyBackoff::default());
        }

        if let Origin::Stored { .. } = origin {
            self.retry_mut(retry).awaiting_removal += 1;
            self.retries.delivered.push((place, Some(retry)));
        }
        self.finish_event(retry, place);
    }

    /// Records that an event has left its sink undelivered, if it belongs to a retry. A stored
    /// event will be loaded again, but the caller must hold any other event again.
    pub fn on_recalled(&mut self, origin: Origin, place: Place) {
        let Some(retry) = origin.retry() else { return };
        if let Some((id, key)) = self.key_of_retry(retry) {
            self.update_stored(id, |key| key.next_page_start = key.next_page_start.min(place));
            self.transition(id, key.group, KeyState::Recalling(retry));
        }
        self.finish_event(retry, place);
    }

    /// Records the rejection of an event in a page. The page's first failure determines the key's
    /// new group and backoff.
    pub fn on_stored_rejected(&mut self, retry: RetryId, place: Place, cause: Cause, now: Instant) {
        let backoff = self.backoff(&cause, now);
        let failure = cause.failure.clone();
        let group = self.groups.record_failure(cause, now);
        if let Some((id, BlockedKey { state: KeyState::Sending(_), .. })) = self.key_of_retry(retry)
        {
            self.update_table_hold(id, &failure);
            self.set_state(id, group, KeyState::Recalling(retry), backoff);
        }
        self.on_recalled(Origin::Stored { retry }, place);
    }

    /// Whether any delivered rows are still in the store.
    pub fn has_pending_removal(&self) -> bool {
        !(self.retries.removing.is_empty() && self.retries.delivered.is_empty())
    }

    /// Whether so many keys wait for a removal that it should start now, instead of at the core's
    /// next periodic tick. Removals are batched because each costs a commit, and one per
    /// acknowledgement would keep the database busy.
    pub fn is_removal_urgent(&self) -> bool {
        self.retries.finished_pages * RETRIES_PER_FINISHED_PAGE >= self.retries.all.len()
    }

    /// Starts a removal and returns its rows. Returns `None` if there are none, or if a removal is
    /// already pending.
    pub fn begin_removal(&mut self) -> Option<Vec<Place>> {
        if !self.retries.removing.is_empty() || self.retries.delivered.is_empty() {
            return None;
        }
        let places = self.rows_awaiting_removal().collect();
        self.retries.removing = std::mem::take(&mut self.retries.delivered);
        self.retries.finished_pages = 0;
        Some(places)
    }

    /// Completes a removal. `deleted` counts the rows that the store has deleted. The removal's
    /// other rows are those of dead-lettered events, which leave their keys but stay in the store.
    /// Returns the held events that may now be sent, in commit order.
    pub fn on_removed(&mut self, deleted: usize) -> Vec<(RetryId, HeldEvent)> {
        let rows = std::mem::take(&mut self.retries.removing);
        let events_before = self.store.total_events();
        self.store.dead_events += (rows.len() - deleted) as u64;

        let mut released = Vec::new();
        let mut advanced_keys = Vec::new();
        for retry in rows.into_iter().filter_map(|(_, retry)| retry) {
            self.retry_mut(retry).awaiting_removal -= 1;
            if let Some((id, _)) = self.key_of_retry(retry) {
                self.update_stored(id, |key| key.stored_count -= 1);
                advanced_keys.push(id);
            }
            released.extend(self.advance_retry(retry));
        }

        // The sizes of the deleted rows are unknown, so they are assumed to be average.
        let average_row_bytes = self.store.bytes.checked_div(events_before).unwrap_or(0);
        self.store.bytes = average_row_bytes * self.store.total_events();
        // If the removed events had no route, the later, routed events of their keys may now be
        // retried.
        self.retry_keys_waiting_behind(&advanced_keys);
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
        let is_halted = events.iter().any(|it| it.state == ParkedState::Halted);
        let retry = self.add_retry(id, group, RetryKind::Held { is_halted }, events.len());
        events.into_iter().map(|event| (retry, event)).collect()
    }

    /// Registers a new retry that starts with `in_flight` events.
    pub(super) fn add_retry(
        &mut self,
        queue: QueueId,
        group: GroupId,
        kind: RetryKind,
        in_flight: usize,
    ) -> RetryId {
        let Retries { all, last_id, .. } = &mut self.retries;
        last_id.0 = last_id.0.wrapping_add(1);
        all.insert(*last_id, KeyRetry { queue, group, kind, in_flight, awaiting_removal: 0 });
        self.groups.get_mut(group).running_retries += 1;
        *last_id
    }

    /// The key whose state refers to this retry. There is none for held events, or once the key is
    /// stale.
    pub(super) fn key_of_retry(&self, retry: RetryId) -> Option<(QueueId, BlockedKey)> {
        let id = self.retries.all.get(&retry)?.queue;
        self.keys.get(&id).filter(|key| key.retry() == Some(retry)).map(|key| (id, *key))
    }

    /// The page that this key is retrying, if any.
    pub(super) fn current_page(&self, key: &BlockedKey) -> Option<StoredPage> {
        let RetryKind::Stored(page) = self.retries.all.get(&key.retry()?)?.kind else {
            return None;
        };
        Some(page)
    }

    fn retry_mut(&mut self, retry: RetryId) -> &mut KeyRetry {
        self.retries.all.get_mut(&retry).expect("a retry outlives its events")
    }

    /// Records that one event of a retry has left its sink, whatever the outcome, and frees its
    /// part of the load capacity.
    fn finish_event(&mut self, retry: RetryId, place: Place) {
        let record = self.retry_mut(retry);
        record.in_flight -= 1;
        let KeyRetry { group, in_flight, awaiting_removal, .. } = *record;
        if in_flight == 0 && awaiting_removal > 0 {
            self.retries.finished_pages += 1;
        }
        if let Some(memory) = self.retries.loaded.remove(&(retry, place)) {
            self.groups.get_mut(group).loaded_cost -= memory.cost;
            self.retries.loaded_cost -= memory.cost;
            self.retries.loaded_large_bytes -= memory.large_bytes;
        }
        self.advance_retry(retry);
    }

    /// Moves a retry and its key to their next state, once none of its events is in flight. Returns
    /// the held events that this releases, which can happen only after a removal.
    fn advance_retry(&mut self, retry: RetryId) -> Vec<(RetryId, HeldEvent)> {
        let KeyRetry { group, in_flight, awaiting_removal, .. } = *self.retry_mut(retry);
        if in_flight > 0 {
            return Vec::new();
        }
        let owner = self.key_of_retry(retry);
        if awaiting_removal == 0 {
            self.retries.all.remove(&retry);
            self.groups.get_mut(group).running_retries -= 1;
        }

        let Some((id, key)) = owner else { return Vec::new() };
        // A delivery resets the key's backoff to the default and a rejection sets it, so the
        // default means that nothing failed.
        let was_page_delivered =
            key.state == KeyState::Removing(retry) && key.backoff == KeyBackoff::default();
        if awaiting_removal > 0 {
            self.transition(id, key.group, KeyState::Removing(retry));
        } else if key.next_page().is_none() {
            return self.release_held(id, key.group);
        } else if was_page_delivered && !self.groups.get_mut(key.group).has_recovered() {
            // This key works, so it skips the backoff that other keys have caused in its failing
            // group. In a recovered group, it takes turns with the others instead.
            self.transition(id, key.group, KeyState::Due);
        } else {
            self.transition(id, key.group, KeyState::Waiting);
            // `transition` has appended the key to a waiting list of its group. `key` still has the
            // previous state: if that is `Loading`, no page was sent, so the key is
            // rotated to the front of the list and keeps its turn.
            if key.state == KeyState::Loading(retry) {
                self.groups.get_mut(key.group).waiting.list_for(key.backoff).rotate_right(1);
            }
        }
        Vec::new()
    }
}
