//! Chooses which blocked keys to retry. Parking calls [`Queues::begin_retries`], and carries out
//! the resulting batch.
//!
//! A chosen key with stored events has its next page read. One that has only held events is
//! unblocked, and those are sent. The pages of one batch are read in one load, and only one load is
//! pending at a time.
//!
//! A key is retried in one of four ways:
//!
//! - It is *due*, for example at an operator's request, and skips every backoff.
//! - Its group is failing, and it probes the destination for all of the group's keys.
//! - Its group has recovered, and it takes a turn, as far as the [capacity](super::capacity)
//!   allows.
//! - Its own backoff has ended, in a group whose keys can fail independently of each other.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use pgoutbox_outbox::Place;
use pgoutbox_primitives::sabotage::{self, Fault};
use tokio::time::Instant;

use super::capacity::PagePlan;
use super::retries::{RetryKind, StoredPage};
use super::{Cause, GroupId, HeldEvent, KeyState, QueueId, Queues, RetryId};
use crate::core::retry_limit::RetryLimiter;

/// The most events of one load. The store runs one job at a time, so a larger load would delay the
/// deletion of delivered pages. A key cannot continue until its delivered page is deleted.
const MAX_EVENTS_PER_LOAD: usize = 1000;
/// One load serves up to this many keys of failing groups, and separately up to this many keys of
/// recovered groups. The latter can be more if they have too few events to fill their pages.
const MAX_KEYS_PER_LOAD: usize = 100;
/// The search of a list for keys that can be retried stops after passing over this many that
/// cannot.
const MAX_PASSED_OVER_KEYS: usize = 1000;
/// No further probes start while a sink's failing groups have this many retries running.
pub const MAX_PROBES_PER_SINK: usize = 32;
/// No key is retried by its own backoff while its group has this many retries running.
const MAX_PROBES_PER_GROUP: usize = 16;
/// Up to this many groups, probes need no token from [`KeyRetryLimiters`]. More groups suggest a
/// route that puts an ID into the destination's name, so that every key is a group of its own.
/// Probing each group then amounts to retrying each key, and needs the same rate limit.
const MAX_GROUPS_WITH_FREE_PROBES: usize = 100;

/// Limits the rate of the retries that keys get by their own backoff, because each can cost a query
/// and a write.
#[derive(Debug)]
pub(super) struct KeyRetryLimiters {
    /// The limiter for keys whose event is not known to be invalid.
    pub(super) failing_keys: RetryLimiter,
    /// The limiter for invalid events is smaller, because each rejection can force the Kafka sink
    /// to replace its producer.
    invalid_events: RetryLimiter,
}

impl Default for KeyRetryLimiters {
    fn default() -> Self {
        // The arguments are the sustained interval between retries, and the largest burst.
        Self {
            failing_keys: RetryLimiter::new(Duration::from_millis(200), 20),
            invalid_events: RetryLimiter::new(Duration::from_secs(30), 10),
        }
    }
}

/// Which keys to retry.
#[derive(Clone, Copy)]
enum Candidates {
    /// The keys of any group that skip every backoff, for example at an operator's request.
    Due,
    /// Any waiting keys of a group, preferably those that have not failed themselves.
    Any(GroupId),
    /// The keys of a group that have failed themselves, regardless of their backoff.
    Failed(GroupId),
    /// The keys of a group whose own backoff has ended by this time.
    Expired(GroupId, Instant),
}

/// The retries that one call of [`Queues::begin_retries`] has started.
#[derive(Debug, Default)]
pub struct RetryBatch {
    /// The held events to send, each with the ID of its key's retry. They are in commit order,
    /// because the caller routes them again one by one: an event that still has no route must
    /// block its key before that key's later events are sent.
    pub held: Vec<(RetryId, HeldEvent)>,
    /// The place at which each page to load starts.
    pub pages: Vec<Place>,
    /// The most events to read for each page.
    pub page_size: usize,
    /// How many of the pages belong to recovered groups.
    turns: usize,
    /// The most events that those turns are expected to load.
    turn_events: usize,
    /// How large the pages of those turns may be.
    plan: PagePlan,
    /// Whether one of the pages is known to start with a large event. A second one would probably
    /// be omitted from the answer.
    has_large_page: bool,
}

/// Whether a key's retry can start now.
enum KeyReadiness {
    Ready,
    /// The key's next page must wait for earlier events of the same key, so other keys may go
    /// first.
    AwaitsEarlierEvents,
    /// The key's next page starts with a large event, and must wait for those that are loaded.
    AwaitsLargeEvents,
    /// An operator has paused the key's sink.
    Paused,
    /// The key keeps its place in line until the store has answered, or fewer events are in flight.
    Busy,
}

impl Queues {
    /// Whether [`Self::begin_retries`] may find something to start: a due key, or a group that may
    /// retry a waiting key.
    pub fn has_due_retry(&self, now: Instant) -> bool {
        !self.due.is_empty() || self.groups.all.values().any(|it| it.may_retry(now))
    }

    /// Starts the retries of due keys and recovered groups, and of groups and keys whose backoff
    /// has ended.
    pub fn begin_retries(&mut self, now: Instant) -> RetryBatch {
        // Plan the size of a turn, by dividing the capacity among the keys of the recovered groups.
        let recovered_groups = self
            .groups
            .all
            .values()
            .filter(|group| group.has_recovered() && !self.is_paused(group.cause.sink));
        let recovered_keys = recovered_groups.map(|group| group.key_count).sum();
        let plan =
            self.capacity.plan_pages(recovered_keys, self.recent_event_size, MAX_EVENTS_PER_LOAD);
        let mut batch = RetryBatch { plan, ..RetryBatch::default() };

        self.retry_candidates(Candidates::Due, usize::MAX, &mut batch);
        // This stays true as long as no page belongs to a due key or a turn. It determines the page
        // size below.
        let mut only_probes = batch.pages.is_empty();

        let mut probes_by_sink = HashMap::<_, usize>::new();
        for group in self.groups.all.values() {
            if group.running_retries > 0 && !group.has_recovered() {
                *probes_by_sink.entry(group.cause.sink).or_default() += group.running_retries;
            }
        }

        // Sort the groups that may retry. Those that have failed repeatedly go last. Otherwise the
        // group whose last turn is longest ago goes first, then the one whose backoff ended
        // first, and then the newest, which has the highest ID.
        let ready = self
            .groups
            .all
            .iter()
            .filter(|(_, group)| group.may_retry(now) && !self.is_paused(group.cause.sink));
        let mut ready: Vec<_> = ready
            .map(|(id, group)| {
                let has_failed_repeatedly = group.consecutive_failures > 1;
                (has_failed_repeatedly, group.last_turn, group.retry_at, Reverse(*id))
            })
            .collect();
        ready.sort_unstable();

        let has_many_groups = self.groups.all.len() > MAX_GROUPS_WITH_FREE_PROBES;
        for (.., Reverse(id)) in ready {
            let group = self.groups.get_mut(id);
            let pages_before = batch.pages.len();
            // For a failing group, this is the number of probes that are due. For a recovered
            // group, it covers all untried keys, and some or all of the failed ones.
            let allowance = group.retry_allowance(now);
            let untried = group.waiting.untried_count();
            let probes_of_sink = probes_by_sink.entry(group.cause.sink).or_default();
            if group.has_recovered() {
                // Failed keys go first, because the untried keys would otherwise use up all the
                // room.
                //
                // If keys can fail independently, a failed key may fail again although its group
                // has recovered. So only a limited number of failed keys may skip their backoff.
                // The counter `early_retries` says how many, and each success of the group raises
                // it.
                let for_failed_keys = allowance.saturating_sub(untried);
                let started =
                    self.retry_candidates(Candidates::Failed(id), for_failed_keys, &mut batch);
                let early_retries = &mut self.groups.get_mut(id).early_retries;
                *early_retries = early_retries.saturating_sub(started);
                self.retry_candidates(Candidates::Any(id), untried, &mut batch);
                if batch.pages.len() != pages_before {
                    only_probes = false;
                }
            } else if *probes_of_sink < MAX_PROBES_PER_SINK {
                let needs_token = has_many_groups && group.keys_fail_independently();
                if !needs_token || self.limiters.failing_keys.has_token(now) {
                    let started = self.retry_candidates(Candidates::Any(id), allowance, &mut batch);
                    *probes_of_sink += started;
                    if needs_token && started > 0 {
                        self.limiters.failing_keys.try_take_token(now);
                    }
                }
            }
            // Also retry the keys whose own backoff has ended. They count towards the sink's limit
            // on probes.
            while *probes_of_sink < MAX_PROBES_PER_SINK
                && self.retry_expired_key(id, now, &mut batch)
            {
                *probes_of_sink += 1;
            }
        }

        // A probe is likely to fail, so one event is enough.
        batch.page_size = if only_probes { 1 } else { self.page_size(&batch) };
        // Events are numbered in commit order.
        batch.held.sort_by_key(|(_, event)| event.number);
        batch
    }

    /// Returns the most events to read for each page, so that the load takes at most half of the
    /// free capacity. The batch must have at least one page.
    fn page_size(&self, batch: &RetryBatch) -> usize {
        // A batch belongs to no single group. With a group cost of 0, `room` returns half of the
        // free capacity.
        let group_cost = 0;
        let room = self.capacity.room(group_cost, self.retries.loaded_cost);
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
        // Turns can fill every load for a long time, so probes have a limit of their own.
        if !group.has_recovered() {
            let pages_of_failing_groups = batch.pages.len() - batch.turns;
            return room > 0 && pages_of_failing_groups < MAX_KEYS_PER_LOAD;
        }
        // The first turn waits until there is room for many pages, so that one query serves many
        // keys.
        if batch.turns == 0 {
            return room > batch.plan.refill_threshold;
        }
        // A further turn must stay within the limits of one load, and needs room beyond the
        // expected cost of the earlier turns. This counts events instead of pages, because many
        // keys with one event each would otherwise need many small loads and removals.
        let max_events = MAX_EVENTS_PER_LOAD.min(MAX_KEYS_PER_LOAD * batch.plan.events);
        let fits_into_load = batch.turn_events + batch.plan.events <= max_events;
        fits_into_load && room > batch.turn_events * batch.plan.event_cost
    }

    /// Makes the waiting keys of the selected groups due, so that neither a backoff nor a limiter
    /// delays their retry.
    pub fn retry_groups(&mut self, is_selected: impl Fn(&Cause) -> bool) {
        let mut due = Vec::new();
        for (group_id, group) in &mut self.groups.all {
            if is_selected(&group.cause) {
                let waiting = std::mem::take(&mut group.waiting);
                due.extend(waiting.iter().map(|id| (*id, *group_id)));
            }
        }
        for (id, group) in due {
            self.transition(id, group, KeyState::Due);
        }
    }

    /// Makes the selected waiting keys due.
    pub(super) fn make_due(&mut self, is_selected: impl Fn(QueueId) -> bool) {
        let waiting = self
            .groups
            .all
            .iter()
            .flat_map(|(group_id, group)| group.waiting.iter().map(|id| (*id, *group_id)));
        let (ids, groups): (Vec<_>, Vec<_>) = waiting.filter(|(id, _)| is_selected(*id)).unzip();
        self.remove_from_lists(&ids);
        for (id, group) in ids.into_iter().zip(groups) {
            self.transition(id, group, KeyState::Due);
        }
    }

    /// Retries the keys that may have waited behind events without a route. `advanced` lists the
    /// queues that events have just left.
    ///
    /// An unrouted event blocks its key's later events in the queue of every sink, so those queues
    /// become due when events leave the key's queue of unrouted events.
    pub(super) fn retry_keys_waiting_behind(&mut self, advanced: &[QueueId]) {
        let unrouted: HashSet<_> = advanced.iter().filter(|id| id.sink.is_none()).collect();
        if !unrouted.is_empty() {
            self.make_due(|id| id.sink.is_some() && unrouted.contains(&id.unrouted()));
        }
    }

    /// Starts the retry of one key whose own backoff has ended, if the limiter allows. Returns
    /// whether it did.
    fn retry_expired_key(&mut self, id: GroupId, now: Instant, batch: &mut RetryBatch) -> bool {
        let group = self.groups.get_mut(id);
        let may_retry = group.retries_each_key()
            && group.running_retries < MAX_PROBES_PER_GROUP
            && !sabotage::active(Fault::ShareBackoff)
            && self.limiter(id).has_token(now);
        if !may_retry {
            return false;
        }

        let max_keys = 1;
        let started = self.retry_candidates(Candidates::Expired(id, now), max_keys, batch);
        if started == 0 {
            return false;
        }
        self.limiter(id).try_take_token(now)
    }

    fn limiter(&mut self, id: GroupId) -> &mut RetryLimiter {
        let KeyRetryLimiters { failing_keys: failing, invalid_events: invalid } =
            &mut self.limiters;
        if self.groups.get_mut(id).cause.failure.is_caused_by_event() { invalid } else { failing }
    }

    /// Starts the retries of up to `max_keys` of the candidates, and returns how many it started.
    fn retry_candidates(
        &mut self,
        candidates: Candidates,
        max_keys: usize,
        batch: &mut RetryBatch,
    ) -> usize {
        let mut started = 0;
        let mut passed_over = Vec::new();
        while started < max_keys
            && passed_over.len() < MAX_PASSED_OVER_KEYS
            && let Some(id) = self.pop_candidate(candidates)
        {
            match self.readiness(id, batch) {
                KeyReadiness::Ready => {
                    self.begin_retry(id, batch);
                    started += 1;
                }
                // Due keys belong to different groups, so a busy one does not hold up the others.
                KeyReadiness::Busy if !matches!(candidates, Candidates::Due) => {
                    self.list_of(id).push_front(id);
                    break;
                }
                KeyReadiness::Busy
                | KeyReadiness::AwaitsEarlierEvents
                | KeyReadiness::AwaitsLargeEvents
                | KeyReadiness::Paused => {
                    passed_over.push(id);
                }
            }
        }
        for id in passed_over {
            self.list_of(id).push_back(id);
        }
        started
    }

    /// Takes the next candidate off its list. The caller must start its retry or put it back.
    fn pop_candidate(&mut self, candidates: Candidates) -> Option<QueueId> {
        let due_time = |id: &QueueId| self.keys.get(id).map_or(0, |key| key.backoff.due);
        match candidates {
            Candidates::Due => self.due.pop_front(),
            Candidates::Any(id) => {
                let group = self.groups.get_mut(id);
                let is_probe = !group.has_recovered();
                group.waiting.pop(is_probe, due_time)
            }
            Candidates::Failed(id) => self.groups.get_mut(id).waiting.pop_failed(due_time),
            Candidates::Expired(id, now) => {
                let now = self.ticks(now);
                self.groups.get_mut(id).waiting.pop_due(now, due_time)
            }
        }
    }

    /// Returns the list in which a key belongs. A key that is not waiting belongs in the list of
    /// due keys.
    fn list_of(&mut self, id: QueueId) -> &mut VecDeque<QueueId> {
        match self.keys.get(&id).filter(|it| it.state == KeyState::Waiting) {
            Some(key) => self.groups.get_mut(key.group).waiting.list_for(key.backoff),
            None => &mut self.due,
        }
    }

    fn readiness(&self, id: QueueId, batch: &RetryBatch) -> KeyReadiness {
        if self.is_paused(id.sink) {
            return KeyReadiness::Paused;
        }
        let is_busy = match self.keys.get(&id).and_then(super::BlockedKey::next_page) {
            // The key has only held events, which cannot be sent while they are being written to
            // the store.
            None => self.held.get(&id).is_some_and(|it| it.writing_count > 0),
            // The page that starts at `first` must not overtake an earlier event of its key. That
            // is possible in three cases:
            // - The replay has not ended.
            // - An earlier event is held in memory, and must be stored first.
            // - The key is deferred.
            Some(first)
                if !self.replay.is_complete()
                    || self.first_held_place(id) < first
                    || self.deferred.contains(&id) =>
            {
                return KeyReadiness::AwaitsEarlierEvents;
            }
            Some(_)
                if self.large_pages.contains(&id)
                    && (batch.has_large_page
                        || !self
                            .capacity
                            .accepts_large_events(self.retries.loaded_large_bytes)) =>
            {
                return KeyReadiness::AwaitsLargeEvents;
            }
            Some(_) => {
                // `loading` has an entry for each page of this batch. Any further entries belong to
                // an unanswered load.
                let awaits_earlier_load = self.retries.loading.len() > batch.pages.len();
                awaits_earlier_load || !self.has_room_for_page(id, batch)
            }
        };
        if is_busy { KeyReadiness::Busy } else { KeyReadiness::Ready }
    }

    /// Adds the key's next page to the batch, or its held events if it has nothing stored.
    fn begin_retry(&mut self, id: QueueId, batch: &mut RetryBatch) {
        let Some(key) = self.keys.get(&id).copied() else { return };
        let Some(first) = key.next_page() else {
            batch.held.extend(self.release_held(id, key.group));
            return;
        };

        // Until the store answers, no event of the page is in flight, and its end is unknown. So
        // `last` is a placeholder, and the key has no further page to load for now.
        let page = RetryKind::Stored(StoredPage { first, last: first });
        let in_flight = 0;
        let retry = self.add_retry(id, key.group, page, in_flight);
        self.update_stored(id, |key| key.next_page_start = Place::MAX);
        self.transition(id, key.group, KeyState::Loading(retry));
        self.retries.loading.push(retry);
        batch.pages.push(first);
        batch.has_large_page |= self.large_pages.contains(&id);

        if self.groups.get_mut(key.group).has_recovered() {
            batch.turns += 1;
            batch.turn_events += batch.plan.events.min(key.stored_count as usize);
        }
    }
}

#[cfg(test)]
mod tests;
