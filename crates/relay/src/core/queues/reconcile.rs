//! Updates the blocked keys to match the store, at the start of a session and after an operator's
//! request.
//!
//! Only the keys that differ from the store change their state:
//!
//! | The key has | It becomes |
//! |---|---|
//! | A page that is being retried | `Stale`, and is reconciled again after that retry |
//! | Stored events, but no such page | `Waiting` for its turn to be retried |
//! | Only held events | `Due` for an immediate retry |
//! | No events | Unblocked |
//!
//! A change is *uncertain* if an operator's request has failed, but may have been applied.
//!
//! Of its stored events, a key remembers only their number and the place at which its next page
//! starts.

use std::collections::{HashSet, VecDeque};

use pgoutbox_outbox::Place;
use tokio::time::Instant;

use super::retries::RetryKind;
use super::{Cause, GroupId, HeldEvent, KeyState, QueueId, Queues};

/// The store's summary of the parked events of one key.
#[derive(Debug)]
pub struct StoredQueue {
    pub id: QueueId,
    /// The place of the first event.
    pub first: Place,
    pub event_count: u32,
    /// Why the first event is parked.
    pub cause: Cause,
    /// The table's name, if the queue has that table's table-wide key.
    pub whole_table: Option<String>,
}

impl Queues {
    /// Whether reading the store again would resolve an uncertain change or a stale key.
    pub fn needs_reconciliation(&self) -> bool {
        if self.has_uncertain_change {
            return true;
        }
        if self.stale.is_empty() {
            return false;
        }
        let retrying = self.keys_retrying_a_page();
        self.stale.iter().any(|id| !retrying.contains(id))
    }

    /// Makes the keys match `stored`, which lists all stored queues, oldest first. Removes and
    /// returns the held events that were skipped, or that the store now has. No store job may
    /// be pending.
    pub fn reconcile(
        &mut self,
        mut stored: Vec<StoredQueue>,
        is_skipped: impl Fn(&HeldEvent) -> bool,
        now: Instant,
    ) -> Vec<HeldEvent> {
        let (settled, mut changed) = self.take_settled_held_events(is_skipped);
        changed.extend(self.differing_keys(&stored));
        self.has_uncertain_change = false;
        changed.sort_unstable();
        changed.dedup();
        // Waiting, due and stale keys are each on a list, which they must leave before they get a
        // new state.
        self.remove_from_lists(&changed);

        // A changed key may have lost the event that was failing, so its group may retry at once.
        let groups: HashSet<_> = changed.iter().filter_map(|id| self.group_of(*id)).collect();
        for id in &groups {
            self.groups.get_mut(*id).reset_backoff(now);
        }
        self.refresh_causes(groups, &stored);

        // Select the stored queues to *restore*, that is, to rebuild from the store's summary:
        // those of new keys, and those of changed keys that are not being retried.
        let retrying = self.keys_retrying_a_page();
        let is_replaced =
            |id: &QueueId| changed.binary_search(id).is_ok() && !retrying.contains(id);
        stored.retain(|queue| is_replaced(&queue.id) || !self.keys.contains_key(&queue.id));
        let restored: HashSet<_> =
            stored.iter().map(|queue| queue.id).filter(is_replaced).collect();

        // Forget what was known about the stored events of the changed keys.
        for &id in &changed {
            let Some(group) = self.group_of(id) else { continue };
            let Some(first_place) = self.first_place(id) else { continue };
            if retrying.contains(&id) {
                // Which rows remain is known only once the page's events are delivered or rejected.
                // A stale key forgets its page, so record where that began, or
                // other events could overtake it meanwhile.
                self.update_stored(id, |key| key.next_page_start = first_place);
                self.transition(id, group, KeyState::Stale);
                continue;
            }
            self.update_stored(id, |key| {
                key.stored_count = 0;
                key.next_page_start = Place::MAX; // There is no next page.
            });
            if !self.held.contains_key(&id) {
                self.unblock(id);
            } else if !restored.contains(&id) {
                self.transition(id, group, KeyState::Due);
            }
        }

        for queue in stored {
            self.restore(queue, now);
        }
        // If events without a route have gone, the later events of their keys may be able to
        // continue.
        self.retry_keys_waiting_behind(&changed);
        self.groups.remove_unused();
        settled
    }

    /// Retries the queues that start at `first_places`, which the store has selected for an
    /// operator's request.
    ///
    /// The operator may also have meant events that exist only in memory, which the store cannot
    /// select. The backoff of every group with such events is therefore reset too.
    pub fn retry_now(&mut self, first_places: &HashSet<Place>, now: Instant) {
        let is_selected =
            |id: &QueueId| self.first_place(*id).is_some_and(|first| first_places.contains(&first));
        let selected: HashSet<_> = self.keys.keys().copied().filter(is_selected).collect();
        let unstored =
            self.held.iter().filter(|(_, held)| !self.is_copied(held)).map(|(id, _)| *id);
        let unstored: Vec<QueueId> = unstored.collect();
        for key in selected.iter().chain(&unstored).filter_map(|id| self.keys.get(id)) {
            self.groups.get_mut(key.group).reset_backoff(now);
        }
        self.make_due(|id| selected.contains(&id));
    }

    /// Blocks the key of a stored queue, and lets it be retried at once.
    fn restore(
        &mut self,
        StoredQueue { id, first, event_count: events, cause, whole_table }: StoredQueue,
        now: Instant,
    ) {
        self.restore_table_hold(id, whole_table, &cause.failure);
        let mut backoff = self.backoff(&cause, now);
        backoff.due = 0; // `due` counts from the start of the session, so the backoff has already ended.

        // If the key has earlier events without a route, this queue waits for them, and joins their
        // group.
        //
        // The queue must also wait for earlier events under its table's table-wide key.
        // `StoredQueue` does not say which key that is, so only the first retry checks for those
        // events.
        let table_wide_key = None;
        // The stored events already follow the present routes, so `id` is passed as both their
        // current queue and their next queue.
        let predecessor = self.predecessor_group(id, id, table_wide_key, first);
        let group = predecessor.unwrap_or_else(|| self.groups.restore(cause, now));
        // The cause may have been fixed since it was stored.
        self.groups.get_mut(group).reset_backoff(now);
        // If two stored queues share an ID, as when their keys have the same hash, the older one
        // must not be overwritten. `reconcile` has set `stored_count` to 0, so a nonzero count
        // shows that the older queue was already restored.
        if self.keys.get(&id).is_none_or(|key| key.stored_count == 0) {
            self.set_state(id, group, KeyState::Waiting, backoff);
            self.update_stored(id, |key| {
                key.stored_count = events;
                key.next_page_start = first;
            });
        }
    }

    /// The blocked keys that are stale, or whose stored events differ from `stored`. The result can
    /// have duplicates.
    fn differing_keys(&self, stored: &[StoredQueue]) -> Vec<QueueId> {
        let mut agreeing = HashSet::new();
        let mut differing = self.stale.clone();
        for queue in stored {
            let Some(key) = self.keys.get(&queue.id) else { continue };
            let starts_at_same_event = match key.retry() {
                // During a retry, `next_page_start` has moved past the key's first stored row, so
                // the two cannot be compared. They are assumed to match, unless a
                // failed request may have changed the rows.
                Some(_) => !self.has_uncertain_change,
                None => key.next_page_start == queue.first,
            };
            if starts_at_same_event && key.stored_count == queue.event_count {
                agreeing.insert(queue.id);
            } else {
                differing.push(queue.id);
            }
        }

        // This also finds the keys whose stored events have all disappeared.
        let unmatched =
            self.keys.iter().filter(|(id, key)| key.stored_count > 0 && !agreeing.contains(id));
        differing.into_iter().chain(unmatched.map(|(id, _)| *id)).collect()
    }

    /// Removes the held events that were skipped, or that the store now has. Returns them, and the
    /// keys that they belonged to.
    fn take_settled_held_events(
        &mut self,
        is_skipped: impl Fn(&HeldEvent) -> bool,
    ) -> (Vec<HeldEvent>, Vec<QueueId>) {
        let mut events = Vec::new();
        let mut ids = Vec::new();
        // `barrier_if_stored` returns `Some` if the store has the event.
        let is_settled = |event: &HeldEvent| {
            is_skipped(event)
                || self.replay.barrier_if_stored(event.place, event.id.as_bytes()).is_some()
        };
        // The filter leaves out dead letters, which are held without blocking a key.
        for (id, held) in self.held.iter_mut().filter(|(id, _)| self.keys.contains_key(id)) {
            let (taken, kept): (VecDeque<_>, VecDeque<_>) =
                held.events.drain(..).partition(is_settled);
            held.events = kept;
            if !taken.is_empty() {
                ids.push(*id);
            }
            events.extend(taken);
        }
        self.held.retain(|_, held| !held.events.is_empty());
        self.held_count -= events.len();
        (events, ids)
    }

    /// Gives each of these groups the cause of its oldest stored queue, because its present cause
    /// may name a skipped event.
    fn refresh_causes(&mut self, mut groups: HashSet<GroupId>, stored: &[StoredQueue]) {
        for StoredQueue { cause, .. } in stored {
            // Only the first queue of each group is used.
            if let Some(id) = self.groups.find(cause)
                && groups.remove(&id)
            {
                let known = &mut self.groups.get_mut(id).cause;
                // Keep the group's destination, which is empty if the group stands for several.
                *known = Cause { destination: known.destination.clone(), ..cause.clone() };
            }
        }
    }

    fn keys_retrying_a_page(&self) -> HashSet<QueueId> {
        let pages = self.retries.all.values().filter(|it| matches!(it.kind, RetryKind::Stored(_)));
        pages.map(|it| it.queue).collect()
    }
}
