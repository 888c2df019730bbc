//! Applies the store's content at the start of a session and after an operator's request. Only the keys that differ change.

use std::collections::{HashSet, VecDeque};

use tokio::time::Instant;

use super::retries::RetryKind;
use super::{Cause, GroupId, HeldEvent, KeyState, QueueId, Queues};
use crate::outbox::Place;

#[derive(Debug)]
pub struct StoredQueue {
    pub id: QueueId,
    pub first: Place,
    pub events: u32,
    pub cause: Cause,
}

impl Queues {
    /// Whether reading the store again would resolve an uncertain change or a stale key.
    pub fn needs_reconciliation(&self) -> bool {
        self.has_uncertain_change
            || !self.stale.is_empty() && {
                let retrying = self.keys_with_page();
                self.stale.iter().any(|id| !retrying.contains(id))
            }
    }

    /// `stored` are all stored queues, oldest first. Removes and returns the held events that are skipped or stored by
    /// now. No store job may be pending.
    pub fn reconcile(
        &mut self,
        mut stored: Vec<StoredQueue>,
        is_skipped: impl Fn(&HeldEvent) -> bool,
        now: Instant,
    ) -> Vec<HeldEvent> {
        let (settled, mut changed) = self.extract_held(is_skipped);
        changed.extend(self.differing_keys(&stored));
        self.has_uncertain_change = false;
        changed.sort_unstable();
        changed.dedup();
        self.unlist(&changed);
        let groups: HashSet<_> = changed.iter().filter_map(|id| self.group_of(*id)).collect();
        groups.iter().for_each(|id| self.groups.get_mut(*id).reset_backoff(now));
        self.refresh_causes(groups, &stored);
        let retrying = self.keys_with_page();
        let is_replaced =
            |id: &QueueId| changed.binary_search(id).is_ok() && !retrying.contains(id);
        stored.retain(|it| is_replaced(&it.id) || !self.keys.contains_key(&it.id));
        let restored: HashSet<_> = stored.iter().map(|it| it.id).filter(is_replaced).collect();
        for &id in &changed {
            let Some((group, head)) = self.group_of(id).zip(self.head(id)) else { continue };
            if retrying.contains(&id) {
                // Which rows remain is known only once the page has its outcomes.
                self.update_stored(id, |key| key.next_stored = head);
                self.transition(id, group, KeyState::Stale);
                continue;
            }
            self.update_stored(id, |key| (key.stored, key.next_stored) = (0, Place::MAX));
            if !self.held.contains_key(&id) {
                self.unblock(id);
            } else if !restored.contains(&id) {
                self.transition(id, group, KeyState::Due);
            }
        }
        stored.into_iter().for_each(|queue| self.restore(queue, now));
        self.wake_successors(&changed);
        self.groups.remove_unused();
        settled
    }

    /// An operator retries the queues that start at `firsts`. The store cannot select events that are only held, so their
    /// groups are probed too.
    pub fn retry_now(&mut self, firsts: &HashSet<Place>, now: Instant) {
        let is_selected = |id: &QueueId| self.head(*id).is_some_and(|it| firsts.contains(&it));
        let selected: HashSet<_> = self.keys.keys().copied().filter(is_selected).collect();
        let unstored =
            self.held.iter().filter(|(_, held)| !self.is_copied(held)).map(|(id, _)| *id);
        let unstored: Vec<QueueId> = unstored.collect();
        for key in selected.iter().chain(&unstored).filter_map(|id| self.keys.get(id)) {
            self.groups.get_mut(key.group).reset_backoff(now);
        }
        self.make_due(|id| selected.contains(&id));
    }

    fn restore(&mut self, StoredQueue { id, first, events, cause }: StoredQueue, now: Instant) {
        let mut backoff = self.backoff(&cause, now);
        backoff.due = 0;
        let predecessor = self.predecessor(id, id, None, first);
        let group = predecessor.unwrap_or_else(|| self.groups.restore(cause, now));
        // The cause may have been fixed since it was stored.
        self.groups.get_mut(group).reset_backoff(now);
        if self.keys.get(&id).is_none_or(|key| key.stored == 0) {
            self.set_state(id, group, KeyState::Waiting, backoff);
            self.update_stored(id, |key| (key.stored, key.next_stored) = (events, first));
        }
    }

    /// The blocked keys whose stored events are not those in `stored`.
    fn differing_keys(&self, stored: &[StoredQueue]) -> Vec<QueueId> {
        let mut agreeing = HashSet::new();
        let mut differing = self.stale.clone();
        for (queue, key) in stored.iter().filter_map(|it| Some((it, self.keys.get(&it.id)?))) {
            let has_first = match key.retry() {
                Some(_) => !self.has_uncertain_change,
                None => key.next_stored == queue.first,
            };
            if has_first && key.stored == queue.events {
                agreeing.insert(queue.id);
            } else {
                differing.push(queue.id);
            }
        }
        let others = self.keys.iter().filter(|(id, key)| key.stored > 0 && !agreeing.contains(id));
        differing.into_iter().chain(others.map(|(id, _)| *id)).collect()
    }

    /// Also returns the keys that have lost events.
    fn extract_held(
        &mut self,
        is_skipped: impl Fn(&HeldEvent) -> bool,
    ) -> (Vec<HeldEvent>, Vec<QueueId>) {
        let mut events = Vec::new();
        let mut ids = Vec::new();
        let is_settled = |it: &HeldEvent| {
            is_skipped(it) || self.replay.barrier_of(it.place, it.id.as_bytes()).is_some()
        };
        for (id, held) in self.held.iter_mut().filter(|(id, _)| self.keys.contains_key(id)) {
            let taken: VecDeque<_>;
            (taken, held.events) = held.events.drain(..).partition(is_settled);
            ids.extend((!taken.is_empty()).then_some(*id));
            events.extend(taken);
        }
        self.held.retain(|_, held| !held.events.is_empty());
        self.held_count -= events.len();
        (events, ids)
    }

    /// These groups may name a skipped event, so each takes the cause of its oldest stored queue.
    fn refresh_causes(&mut self, mut groups: HashSet<GroupId>, stored: &[StoredQueue]) {
        for StoredQueue { cause, .. } in stored {
            if let Some(id) = self.groups.find(cause).filter(|id| groups.remove(id)) {
                let known = &mut self.groups.get_mut(id).cause;
                *known = Cause { destination: known.destination.clone(), ..cause.clone() };
            }
        }
    }

    fn keys_with_page(&self) -> HashSet<QueueId> {
        let pages = self.retries.all.values().filter(|it| matches!(it.kind, RetryKind::Stored(_)));
        pages.map(|it| it.queue).collect()
    }
}
