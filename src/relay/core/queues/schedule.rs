//! Chooses the keys to retry: `Waiting` or `Due` to `Loading`, or to unblocked if all their events are held.
//!
//! A key of a failing group *probes* its destination. Once the group has recovered, each of its keys takes a *turn* of one page, as far as
//! the [capacity](super::capacity) allows. The pages of one step are read in one load, and only one load is pending at a time.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::capacity::PagePlan;
use super::retries::{RetryKind, StoredPage};
use super::{Cause, GroupId, HeldEvent, KeyState, QueueId, Queues, RetryId};
use crate::outbox::Place;
use crate::primitives::sabotage::{self, Fault};
use crate::relay::core::budget::RetryBudget;

/// The most events of one load. The store runs one job at a time, so a larger load would delay the removals that other keys wait for.
const MAX_EVENTS_PER_LOAD: usize = 1000;
/// One load serves up to this many keys of recovered groups, and separately up to this many keys of failing groups.
const MAX_KEYS_PER_LOAD: usize = 100;
/// The most keys of one list that a step passes over.
const MAX_DEFERRED: usize = 1000;
/// The most retries in flight of a sink's groups that have not recovered, and of one such group.
pub const MAX_PROBES: usize = 32;
const MAX_PROBES_PER_GROUP: usize = 16;
/// With more groups, destinations probably contain IDs, so that their probes are retries of single keys too.
const MANY_GROUPS: usize = 100;

/// For the retries that keys get by their own backoff. Each can cost a query and a write.
#[derive(Debug)]
pub(super) struct Budgets {
    pub(super) failing: RetryBudget,
    /// A rejection can also cost Kafka's producer.
    invalid: RetryBudget,
}

impl Default for Budgets {
    fn default() -> Self {
        Self {
            failing: RetryBudget::new(Duration::from_millis(200), 20),
            invalid: RetryBudget::new(Duration::from_secs(30), 10),
        }
    }
}

/// Which keys to retry.
#[derive(Clone, Copy)]
enum Candidates {
    Due,
    /// Any waiting keys of a group.
    Any(GroupId),
    /// Those that have failed themselves, regardless of their backoff.
    Failed(GroupId),
    /// Those whose own backoff has ended.
    Expired(GroupId, Instant),
}

#[derive(Debug, Default)]
pub struct RetryBatch {
    /// In commit order, so that an unrouted event is back in its queue before later events of its key look for it.
    pub held: Vec<(RetryId, HeldEvent)>,
    /// Where each page to load starts, and the most events of each.
    pub pages: Vec<Place>,
    pub page_size: usize,
    /// How many of the pages belong to recovered groups.
    turns: usize,
    plan: PagePlan,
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
        !self.due.is_empty() || self.groups.all.values().any(|it| it.may_retry(now))
    }

    /// Starts the retries of due keys and recovered groups, and of groups and keys whose backoff has ended.
    pub fn begin_retries(&mut self, now: Instant) -> RetryBatch {
        let recovered_groups = self.groups.all.values().filter(|group| group.has_recovered());
        let recovered_keys = recovered_groups.map(|group| group.keys).sum();
        let plan =
            self.capacity.plan_pages(recovered_keys, self.recent_event_size, MAX_EVENTS_PER_LOAD);
        let mut batch = RetryBatch { plan, ..RetryBatch::default() };
        self.begin_listed(Candidates::Due, usize::MAX, &mut batch);
        let mut only_probes = batch.pages.is_empty();
        let mut probes = HashMap::<_, usize>::new();
        for group in self.groups.all.values().filter(|it| it.retries > 0 && !it.has_recovered()) {
            *probes.entry(group.cause.sink).or_default() += group.retries;
        }
        let ready = self.groups.all.iter().filter(|(_, it)| it.may_retry(now));
        let mut ready: Vec<_> = ready
            .map(|(id, it)| (it.failures > 1, it.last_turn, it.retry_at, Reverse(*id)))
            .collect();
        ready.sort_unstable();
        let has_many_groups = self.groups.all.len() > MANY_GROUPS;
        for (.., Reverse(id)) in ready {
            let group = self.groups.get_mut(id);
            let before = batch.pages.len();
            let allowance = group.allowance(now);
            let untried = group.waiting.untried();
            let probes = probes.entry(group.cause.sink).or_default();
            if group.has_recovered() {
                // Keys that have failed go first. While the others take turns, there would never be room behind them.
                let for_failed_keys = allowance.saturating_sub(untried);
                let started =
                    self.begin_listed(Candidates::Failed(id), for_failed_keys, &mut batch);
                let early = &mut self.groups.get_mut(id).early;
                *early = early.saturating_sub(started);
                self.begin_listed(Candidates::Any(id), untried, &mut batch);
                only_probes &= batch.pages.len() == before;
            } else if *probes < MAX_PROBES {
                let needs_token = has_many_groups && group.keys_fail_independently();
                if !needs_token || self.budgets.failing.has_token(now) {
                    let started = self.begin_listed(Candidates::Any(id), allowance, &mut batch);
                    *probes += started;
                    if needs_token && started > 0 {
                        self.budgets.failing.take(now);
                    }
                }
            }
            while *probes < MAX_PROBES && self.begin_expired(id, now, &mut batch) {
                *probes += 1;
            }
        }
        batch.page_size = if only_probes { 1 } else { self.page_size(&batch) };
        batch.held.sort_by_key(|(_, event)| event.number);
        batch
    }

    /// The most events of each page in this batch, which must have a page. A load takes at most half of the free capacity.
    fn page_size(&self, batch: &RetryBatch) -> usize {
        let room = self.capacity.room(0, self.retries.loaded_cost);
        let events_that_fit = room / self.capacity.event_cost(self.recent_event_size);
        let events_per_page = events_that_fit.min(MAX_EVENTS_PER_LOAD) / batch.pages.len();
        events_per_page.clamp(1, batch.plan.events)
    }

    /// Whether this key may add a page to the batch.
    fn has_room_for_page(&self, id: QueueId, batch: &RetryBatch) -> bool {
        let Some(group) = self.group_of(id).and_then(|group| self.groups.all.get(&group)) else {
            return false;
        };
        let room = self.capacity.room(group.loaded_cost, self.retries.loaded_cost);
        // Turns can fill every load of a long catch-up, so probes do not compete with them.
        if !group.has_recovered() {
            let pages_of_failing_groups = batch.pages.len() - batch.turns;
            return room > 0 && pages_of_failing_groups < MAX_KEYS_PER_LOAD;
        }
        if batch.turns == 0 {
            return room > batch.plan.refill_threshold;
        }
        let max_turns = MAX_KEYS_PER_LOAD.min(MAX_EVENTS_PER_LOAD / batch.plan.events);
        batch.turns < max_turns && room > batch.turns * batch.plan.cost
    }

    /// Makes the waiting keys of the selected groups due, which no budget limits.
    pub fn retry_groups(&mut self, is_selected: impl Fn(&Cause) -> bool) {
        let mut due = Vec::new();
        for (id, group) in self.groups.all.iter_mut().filter(|(_, it)| is_selected(&it.cause)) {
            due.extend(std::mem::take(&mut group.waiting).iter().map(|key| (*key, *id)));
        }
        due.into_iter().for_each(|(id, group)| self.transition(id, group, KeyState::Due));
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

    /// Starts one key whose own backoff has ended, within the budget.
    fn begin_expired(&mut self, id: GroupId, now: Instant, batch: &mut RetryBatch) -> bool {
        let group = self.groups.get_mut(id);
        group.retries_each_key()
            && group.retries < MAX_PROBES_PER_GROUP
            && !sabotage::active(Fault::ShareBackoff)
            && self.budget(id).has_token(now)
            && self.begin_listed(Candidates::Expired(id, now), 1, batch) > 0
            && self.budget(id).take(now)
    }

    fn budget(&mut self, id: GroupId) -> &mut RetryBudget {
        let Budgets { failing, invalid } = &mut self.budgets;
        if self.groups.get_mut(id).cause.failure.is_of_event() { invalid } else { failing }
    }

    /// Starts up to `allowance` keys, and returns their number.
    fn begin_listed(
        &mut self,
        from: Candidates,
        allowance: usize,
        batch: &mut RetryBatch,
    ) -> usize {
        let mut started = 0;
        let mut deferred = Vec::new();
        while started < allowance
            && deferred.len() < MAX_DEFERRED
            && let Some(id) = self.pop(from)
        {
            match self.readiness(id, batch) {
                KeyReadiness::Ready => {
                    self.begin_retry(id, batch);
                    started += 1;
                }
                KeyReadiness::Busy if !matches!(from, Candidates::Due) => {
                    self.list_of(id).push_front(id);
                    break;
                }
                KeyReadiness::Busy | KeyReadiness::Deferred => deferred.push(id),
            }
        }
        deferred.into_iter().for_each(|id| self.list_of(id).push_back(id));
        started
    }

    fn pop(&mut self, from: Candidates) -> Option<QueueId> {
        let due = |id: &QueueId| self.keys.get(id).map_or(0, |it| it.backoff.due);
        match from {
            Candidates::Due => self.due.pop_front(),
            Candidates::Any(id) => {
                let group = self.groups.get_mut(id);
                group.waiting.pop(!group.has_recovered(), due)
            }
            Candidates::Failed(id) => self.groups.get_mut(id).waiting.pop_failed(due),
            Candidates::Expired(id, now) => {
                let now = self.ticks(now);
                self.groups.get_mut(id).waiting.pop_due(now, due)
            }
        }
    }

    /// The list of a key that is waiting or due.
    fn list_of(&mut self, id: QueueId) -> &mut VecDeque<QueueId> {
        match self.keys.get(&id).filter(|it| it.state == KeyState::Waiting) {
            Some(key) => self.groups.get_mut(key.group).waiting.list(key.backoff),
            None => &mut self.due,
        }
    }

    fn readiness(&self, id: QueueId, batch: &RetryBatch) -> KeyReadiness {
        let is_busy = match self.keys.get(&id).and_then(super::BlockedKey::next_page) {
            None => self.held.get(&id).is_some_and(|it| it.writing > 0),
            // An earlier event may still arrive, or must be stored first.
            Some(first)
                if !self.replay.is_complete()
                    || self.first_held(id) < first
                    || self.deferred.contains(&id) =>
            {
                return KeyReadiness::Deferred;
            }
            Some(_) => {
                let awaits_earlier_load = self.retries.loading.len() > batch.pages.len();
                awaits_earlier_load || !self.has_room_for_page(id, batch)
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

        if self.groups.get_mut(key.group).has_recovered() {
            batch.turns += 1;
        }
    }
}

#[cfg(test)]
mod tests;
