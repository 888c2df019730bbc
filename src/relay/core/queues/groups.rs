//! Keys that fail at one destination for one reason form a *group*. One key probes for all of them, with the group's backoff.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use super::backoff::WaitingKeys;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::{BEHIND, Failure, FailureScope};
use crate::primitives::log_limit::LogLimit;
use crate::primitives::timestamp::Timestamp;
use crate::routing::{Destination, SinkIndex};

const BACKOFF: Pauses = Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(30) };
/// An invalid event is rarely accepted later.
const INVALID_BACKOFF: Pauses =
    Pauses { first: Duration::from_secs(30), longest: Duration::from_secs(600) };
/// One invalid event says nothing about the others, so this many keys are retried together.
const INVALID_PROBES: usize = 10;
/// If keys can fail independently, each success lets this many skip their backoff, up to a limit. A recovered destination
/// then drains at a growing rate, whereas one recovered key does not retry all the others.
const EARLY_PER_SUCCESS: usize = 2;
const MAX_EARLY: usize = 200;
/// After this many consecutive rejections, new events for a destination wait without an attempt.
const MAX_REJECTIONS: u32 = 3;
/// Further groups ignore the destination, which can differ for every event.
const MAX_GROUPS: usize = 1000;
/// Beyond this many groups, new ones are logged once per interval.
const LOGGED_GROUPS: usize = 3;
const LOG_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(u32);

/// Why an event cannot be delivered.
#[derive(Clone, Debug)]
pub struct Cause {
    pub sink: Option<SinkIndex>,
    /// Empty if unknown.
    pub destination: String,
    pub failure: Failure,
    /// The event's ID.
    pub event: String,
    /// The time of the first failure.
    pub since: Timestamp,
    /// For how long this very event has failed. `None` if it was withdrawn without a failed attempt.
    pub age: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct FailureGroup {
    pub(super) cause: Cause,
    pub(super) waiting: WaitingKeys,
    /// How many keys and retries refer to the group.
    pub(super) keys: usize,
    pub(super) retries: usize,
    /// What the events of those retries take of the [capacity](super::capacity).
    pub(super) loaded_cost: usize,
    /// The value of `Queues::turns_taken` when the group last loaded a page, or 0 while it fails. The lowest is served first.
    pub(super) last_turn: u64,
    /// Consecutive failed retries. 0 after a success.
    pub(super) failures: u32,
    /// How many more keys may skip their backoff.
    pub(super) early: usize,
    pub(super) retry_at: Instant,
}

#[derive(Debug, Default)]
pub struct FailureGroups {
    pub(super) all: BTreeMap<GroupId, FailureGroup>,
    /// By sink, destination and error code.
    by_cause: HashMap<(Option<SinkIndex>, String, String), GroupId>,
    last: GroupId,
    log: Option<LogLimit>,
    /// Per destination: the consecutive rejections with one code, that code, and their group.
    rejections: HashMap<(SinkIndex, Destination), (u32, String, GroupId)>,
}

impl Cause {
    pub(super) fn pauses(&self) -> Pauses {
        if self.failure.is_of_event() { INVALID_BACKOFF } else { BACKOFF }
    }
}

impl FailureGroup {
    pub(super) fn has_recovered(&self) -> bool {
        self.failures == 0
    }

    /// Whether the group's keys only wait for their turn. The delivery of one invalid event says nothing about the others.
    pub(super) fn is_catching_up(&self) -> bool {
        self.has_recovered() && self.keys > 0 && !self.cause.failure.is_of_event()
    }

    /// How many keys may start a retry now, regardless of their own backoff.
    pub(super) fn allowance(&self, now: Instant) -> usize {
        if !self.has_recovered() {
            return if self.retries == 0 && self.retry_at <= now { self.probes() } else { 0 };
        }
        match self.cause.failure.scope() {
            FailureScope::Unknown => {
                (self.waiting.untried() + self.early).max(usize::from(self.retries == 0))
            }
            _ => self.keys,
        }
    }

    /// Whether keys also have their own retries, because a probe says nothing about the others.
    pub(super) fn retries_each_key(&self) -> bool {
        self.keys_fail_independently() && self.keys + self.retries > self.probes()
    }

    pub(super) fn keys_fail_independently(&self) -> bool {
        matches!(self.cause.failure.scope(), FailureScope::Event | FailureScope::Unknown)
    }

    pub(super) fn may_retry(&self, now: Instant) -> bool {
        !self.waiting.is_empty() && (self.allowance(now) > 0 || self.retries_each_key())
    }

    fn probes(&self) -> usize {
        if self.cause.failure.is_of_event() { INVALID_PROBES } else { 1 }
    }

    pub(super) fn on_success(&mut self) {
        (self.failures, self.early) = (0, MAX_EARLY.min(self.early + EARLY_PER_SUCCESS));
    }

    pub(super) fn back_off(&mut self, now: Instant) {
        self.retry_at = now + self.cause.pauses().whole(self.failures);
        self.failures += 1;
        self.early = 0;
        self.last_turn = 0;
    }

    pub(super) fn reset_backoff(&mut self, now: Instant) {
        self.failures = u32::from(!self.has_recovered());
        self.retry_at = now;
    }

    fn update_cause(&mut self, Cause { event, failure, since, .. }: Cause) {
        let has_recovered = self.has_recovered();
        let known = &mut self.cause;
        known.since = known.since.min(since);
        // An event's own failure, such as its size, must stay with that event's ID.
        let is_of_other =
            failure.is_of_event() && known.failure.is_of_event() && known.event != event;
        if self.waiting.is_empty() || is_of_other && has_recovered {
            known.event = event;
            known.failure = failure;
        } else if !is_of_other {
            known.failure = failure;
        }
    }
}

impl FailureGroups {
    pub(super) fn get_mut(&mut self, id: GroupId) -> &mut FailureGroup {
        self.all.get_mut(&id).expect("a group outlives its keys and retries")
    }

    pub fn cause(&self, id: GroupId) -> Option<&Cause> {
        self.all.get(&id).map(|it| &it.cause)
    }

    /// Whether the group's keys only wait for their turn, because their destination accepts events again.
    pub fn is_catching_up(&self, id: GroupId) -> bool {
        self.all.get(&id).is_some_and(FailureGroup::is_catching_up)
    }

    /// Returns the group with this cause, and logs a new one. Several failures of one retry extend the backoff once.
    pub(super) fn record_failure(&mut self, cause: Cause, now: Instant) -> GroupId {
        let Some(id) = self.find(&cause) else {
            if cause.is_schema_wait() {
                return self.insert(cause, now);
            }
            let Cause { destination, failure, event, .. } = &cause;
            let suppressed = self.log.get_or_insert(LogLimit::new(LOG_INTERVAL)).admit(now);
            if suppressed.is_some() || self.all.len() < LOGGED_GROUPS {
                warn!(
                    event, destination, reason = %failure, fix = failure.known_fix().unwrap_or(""), suppressed,
                    "an event cannot be delivered; later events with the same ordering key will wait"
                );
            }
            return self.insert(cause, now);
        };
        let group = self.get_mut(id);
        group.update_cause(cause);
        if group.has_recovered() || group.retry_at <= now {
            group.back_off(now);
        }
        id
    }

    /// Returns the group for a stored cause.
    pub(super) fn restore(&mut self, cause: Cause, now: Instant) -> GroupId {
        let Some(id) = self.find(&cause) else { return self.insert(cause, now) };
        self.get_mut(id).update_cause(cause);
        id
    }

    pub(super) fn find(&self, cause: &Cause) -> Option<GroupId> {
        let named = |name: &str| {
            self.by_cause.get(&(cause.sink, name.to_owned(), code(&cause.failure))).copied()
        };
        named(&cause.destination).or_else(|| named("").filter(|_| self.all.len() >= MAX_GROUPS))
    }

    fn insert(&mut self, mut cause: Cause, now: Instant) -> GroupId {
        if self.all.len() >= MAX_GROUPS {
            cause.destination.clear();
        }
        self.last.0 += 1;
        self.by_cause
            .insert((cause.sink, cause.destination.clone(), code(&cause.failure)), self.last);
        let waiting = WaitingKeys::default();
        let group = FailureGroup {
            cause,
            waiting,
            keys: 0,
            retries: 0,
            loaded_cost: 0,
            last_turn: 0,
            failures: 0,
            early: 0,
            retry_at: now,
        };
        self.all.entry(self.last).or_insert(group).back_off(now);
        self.last
    }

    pub(super) fn count_rejection(&mut self, destination: (SinkIndex, Destination), id: GroupId) {
        let code = code(&self.get_mut(id).cause.failure);
        let known = self.rejections.entry(destination).or_default();
        *known = (if known.1 == code { known.0 + 1 } else { 1 }, code, id);
    }

    pub fn has_rejections(&self) -> bool {
        !self.rejections.is_empty()
    }

    pub fn clear_rejections(&mut self, destination: &(SinkIndex, Destination)) {
        self.rejections.remove(destination);
    }

    /// The group that new events join if their destination rejects everything.
    pub fn blocking(&self, sink: SinkIndex, destination: &Destination) -> Option<GroupId> {
        let (count, _, id) = self.rejections.get(&(sink, destination.clone()))?;
        (*count >= MAX_REJECTIONS && !self.all.get(id)?.has_recovered()).then_some(*id)
    }

    /// The causes of a sink's groups that have not recovered, oldest first.
    pub fn failing(&self, sink: SinkIndex) -> impl Iterator<Item = &Cause> {
        let failing = self.all.values().filter(|it| !it.has_recovered()).map(|it| &it.cause);
        failing.filter(move |cause| cause.sink == Some(sink))
    }

    /// Ends the current backoff of the selected groups.
    pub fn retry_now(&mut self, now: Instant, is_selected: impl Fn(&Cause) -> bool) {
        self.all.values_mut().filter(|it| is_selected(&it.cause)).for_each(|it| it.retry_at = now);
    }

    pub fn remove_unused(&mut self) {
        let resolved: Vec<_> = self.all.extract_if(.., |_, it| it.keys + it.retries == 0).collect();
        for (_, group) in
            resolved.into_iter().filter(|(_, it)| !it.cause.is_schema_wait()).take(LOGGED_GROUPS)
        {
            let Cause { destination, failure, .. } = group.cause;
            info!(destination, was = %failure, "delivery failure resolved");
        }
        self.by_cause.retain(|_, id| self.all.contains_key(id));
        self.rejections.retain(|_, (.., id)| self.all.contains_key(id));
    }
}

/// The failure of an event that was not rejected itself.
pub fn behind() -> Failure {
    Failure::transient("an earlier event with the same ordering key was rejected").code(BEHIND)
}

pub(super) fn code(failure: &Failure) -> String {
    failure.peer_code().unwrap_or("refused").to_owned()
}
