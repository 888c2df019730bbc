//! Chooses the keys to retry: `Waiting` or `Due` to `Loading`, or to unblocked if all their events are held.

use std::collections::{HashSet, VecDeque};

use tokio::time::Instant;

use super::retries::{RetryKind, StoredPage};
use super::{GroupId, HeldEvent, KeyState, QueueId, Queues, RetryId};
use crate::outbox::Place;

/// The most stored events that are with the sinks.
const MAX_LOADED: usize = 1000;
const MAX_KEYS_PER_LOAD: usize = 100;
/// The most keys of one list that a step passes over.
const MAX_DEFERRED: usize = 1000;

#[derive(Debug, Default)]
pub struct RetryBatch {
    /// In commit order, so that an unrouted event is back in its queue before later events of its key look for it.
    pub held: Vec<(RetryId, HeldEvent)>,
    /// Where each page to load starts, and the most events of each.
    pub pages: Vec<Place>,
    pub page_size: usize,
}

enum KeyReadiness {
    Ready,
    /// Other keys may go first.
    Deferred,
    /// It keeps its turn until the store has answered, or fewer events are in flight.
    Busy,
}

impl Queues {
    pub fn has_due_retry(&self, now: Instant) -> bool {
        !self.due.is_empty() || self.groups.all.values().any(|it| it.allowance(now) > 0)
    }

    /// Starts the retries of due keys and recovered groups, and the probes of groups whose backoff has ended.
    pub fn begin_retries(&mut self, now: Instant) -> RetryBatch {
        let mut batch = RetryBatch::default();
        self.begin_listed(None, usize::MAX, &mut batch);
        let mut only_probes = batch.pages.is_empty();
        let groups =
            self.groups.all.iter().map(|(id, it)| (*id, it.allowance(now), it.has_recovered()));
        for (id, allowance, has_recovered) in groups.filter(|it| it.1 > 0).collect::<Vec<_>>() {
            let before = batch.pages.len();
            self.begin_listed(Some(id), allowance, &mut batch);
            only_probes &= !has_recovered || batch.pages.len() == before;
        }
        batch.page_size =
            if only_probes { 1 } else { (MAX_LOADED - self.retries.loaded) / batch.pages.len() };
        batch.held.sort_by_key(|(_, event)| event.number);
        batch
    }

    /// Makes the selected waiting keys due.
    pub(super) fn make_due(&mut self, is_selected: impl Fn(QueueId) -> bool) {
        let waiting = self
            .groups
            .all
            .iter()
            .flat_map(|(group, it)| it.waiting.iter().map(|id| (*id, *group)));
        let (ids, groups): (Vec<_>, Vec<_>) = waiting.filter(|(id, _)| is_selected(*id)).unzip();
        self.unlist(&ids);
        ids.into_iter()
            .zip(groups)
            .for_each(|(id, group)| self.transition(id, group, KeyState::Due));
    }

    /// Retries the keys that may have waited for unrouted events of the `advanced` queues.
    pub(super) fn wake_successors(&mut self, advanced: &[QueueId]) {
        let unrouted: HashSet<_> = advanced.iter().filter(|id| id.sink.is_none()).collect();
        if !unrouted.is_empty() {
            self.make_due(|id| id.sink.is_some() && unrouted.contains(&id.unrouted()));
        }
    }

    /// Starts up to `allowance` waiting keys of a group, or else of the due keys.
    fn begin_listed(&mut self, group: Option<GroupId>, allowance: usize, batch: &mut RetryBatch) {
        let (mut started, mut deferred) = (0, Vec::new());
        while started < allowance
            && deferred.len() < MAX_DEFERRED
            && let Some(id) = self.list(group).pop_front()
        {
            match self.readiness(id, batch) {
                KeyReadiness::Ready => {
                    self.begin_retry(id, batch);
                    started += 1;
                }
                KeyReadiness::Busy if group.is_some() => {
                    self.list(group).push_front(id);
                    break;
                }
                KeyReadiness::Busy | KeyReadiness::Deferred => deferred.push(id),
            }
        }
        self.list(group).extend(deferred);
    }

    fn list(&mut self, group: Option<GroupId>) -> &mut VecDeque<QueueId> {
        group.map_or(&mut self.due, |id| &mut self.groups.get_mut(id).waiting)
    }

    fn readiness(&self, id: QueueId, batch: &RetryBatch) -> KeyReadiness {
        let is_busy = match self.keys.get(&id).and_then(super::BlockedKey::next_page) {
            None => self.held.get(&id).is_some_and(|it| it.writing > 0),
            // An earlier event may still arrive, or must be stored first.
            Some(first) if !self.replay.is_complete() || self.first_held(id) < first => {
                return KeyReadiness::Deferred;
            }
            Some(_) => {
                self.retries.loading.len() > batch.pages.len()
                    || batch.pages.len() >= MAX_KEYS_PER_LOAD
                    || self.retries.loaded >= MAX_LOADED / 2
            }
        };
        if is_busy { KeyReadiness::Busy } else { KeyReadiness::Ready }
    }

    fn begin_retry(&mut self, id: QueueId, batch: &mut RetryBatch) {
        let Some(key) = self.keys.get(&id).copied() else { return };
        let Some(first) = key.next_page() else {
            return batch.held.extend(self.release_held(id, key.group));
        };
        let page = RetryKind::Stored(StoredPage { first, last: first });
        let retry = self.add_retry(id, key.group, page, 0);
        self.update_stored(id, |key| key.next_stored = Place::MAX);
        self.transition(id, key.group, KeyState::Loading(retry));
        self.retries.loading.push(retry);
        batch.pages.push(first);
    }
}
