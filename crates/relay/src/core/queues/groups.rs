//! Assigns the blocked keys to failure groups by sink, destination and error code, so that an
//! outage costs a few retries rather than one per key.
//!
//! ```text
//! new ─▶ failing ── a retry succeeds ─▶ recovered ── no key or retry is left ─▶ (removed)
//!           ▲                               │
//!           └──────── an event fails ───────┘
//! ```
//!
//! If the failure may be specific to an event, a group probe says little about the other keys, so
//! each key also has its own backoff.
//!
//! The groups of a schema wait and of an operator's pause are routine, so they are not logged.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::failure::{BEHIND_EARLIER_EVENT, Failure, FailureScope};
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::log_limit::LogLimit;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::{Destination, SinkIndex, TABLE_GAP_CODE};
use tokio::time::Instant;

use super::backoff::WaitingKeys;
use crate::parked::grouping_code;

const BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(1), longest: Duration::from_secs(30) };
/// The backoff for invalid events is longer, because they are rarely accepted later.
const INVALID_EVENT_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_secs(30), longest: Duration::from_secs(600) };
/// One invalid event says nothing about the others, so this many keys are retried together.
const INVALID_EVENT_PROBES: usize = 10;
/// After a failure of unknown scope, each success grants this many *early retries*, in which a key
/// skips its own backoff. If the whole destination has recovered, the number of retries then grows
/// exponentially. If only that one key has recovered, only these retries are wasted.
const EARLY_RETRIES_PER_SUCCESS: usize = 2;
const MAX_EARLY_RETRIES: usize = 200;
/// After this many consecutive rejections, new events for a destination wait without an attempt.
const MAX_REJECTIONS: u32 = 3;
/// Beyond this many groups, keys are grouped by sink and error code only. A destination template
/// can give every event a different destination, so the number of groups would otherwise be
/// unbounded.
const MAX_GROUPS: usize = 1000;
/// Every new group is logged until this many groups exist. From then on, at most one is logged per
/// [`LOG_INTERVAL`]. This is also the most groups that one call of [`FailureGroups::remove_unused`]
/// logs as resolved.
const MAX_LOGGED_GROUPS: usize = 3;
const LOG_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(u32);

/// Why an event cannot be delivered.
#[derive(Clone, Debug)]
pub struct Cause {
    /// The event's sink, or `None` if it has no route.
    pub sink: Option<SinkIndex>,
    /// The destination's name, which is empty if it is unknown.
    pub destination: String,
    pub failure: Failure,
    pub event_id: String,
    /// The time of the first failure.
    pub since: Timestamp,
    /// For how long this very event has been failing. `None` if it was taken back from its sink
    /// without being attempted.
    pub age: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct FailureGroup {
    /// The failure that represents the group in the status and the log.
    pub(super) cause: Cause,
    /// The keys that wait for a retry.
    pub(super) waiting: WaitingKeys,
    /// How many blocked keys belong to the group.
    pub(super) key_count: usize,
    /// How many of its retries are running.
    pub(super) running_retries: usize,
    /// How many bytes those retries have read from the store and still keep in memory, which [is
    /// limited](super::capacity).
    pub(super) loaded_cost: usize,
    /// When one of the group's keys last had a turn, as a sequence number that all groups share.
    /// It is 0 while the group is failing. The group with the lowest number goes next.
    pub(super) last_turn: u64,
    /// How often the group has backed off since its last success. It is 0 exactly if the group has
    /// recovered.
    pub(super) consecutive_failures: u32,
    /// How many more keys may skip their backoff.
    pub(super) early_retries: usize,
    /// When a failing group may send its next probe.
    pub(super) retry_at: Instant,
}

#[derive(Debug, Default)]
pub struct FailureGroups {
    pub(super) all: BTreeMap<GroupId, FailureGroup>,
    /// Indexes the groups by sink, destination and error code.
    by_cause: HashMap<(Option<SinkIndex>, String, String), GroupId>,
    last_id: GroupId,
    /// Limits the warnings about new groups. It is created with the first of them.
    log_limit: Option<LogLimit>,
    rejections: HashMap<(SinkIndex, Destination), RejectionStreak>,
}

/// The consecutive rejections by one destination that have the same error code.
#[derive(Debug, Default)]
struct RejectionStreak {
    count: u32,
    code: String,
    /// The group of the key that was rejected last.
    group: GroupId,
}

impl Cause {
    pub(super) fn backoff_policy(&self) -> BackoffPolicy {
        if self.failure.is_caused_by_event() { INVALID_EVENT_BACKOFF } else { BACKOFF }
    }
}

impl FailureGroup {
    pub(super) fn has_recovered(&self) -> bool {
        self.consecutive_failures == 0
    }

    /// Whether the group has recovered, so that its keys only wait for their turn. This is never
    /// true of a group of invalid events, because the delivery of one says nothing about the
    /// others.
    pub(super) fn is_catching_up(&self) -> bool {
        self.has_recovered() && self.key_count > 0 && !self.cause.failure.is_caused_by_event()
    }

    /// How many keys may start a retry now, regardless of their own backoff.
    pub(super) fn retry_allowance(&self, now: Instant) -> usize {
        if !self.has_recovered() {
            let is_probe_due = self.running_retries == 0 && self.retry_at <= now;
            return if is_probe_due { self.probes_per_backoff() } else { 0 };
        }
        match self.cause.failure.scope() {
            // All untried keys may be retried. A key that has failed may itself be at fault, so it
            // needs an early retry.
            FailureScope::Unknown => {
                let allowed = self.waiting.untried_count() + self.early_retries;
                // An idle group always retries one key, so that it keeps making progress.
                if self.running_retries == 0 { allowed.max(1) } else { allowed }
            }
            _ => self.key_count,
        }
    }

    /// Whether each key is also retried when its own backoff ends. That is needed if keys fail
    /// independently, and there are more of them than the probes that the group sends after one
    /// backoff.
    pub(super) fn retries_each_key(&self) -> bool {
        self.keys_fail_independently()
            // The running retries count as keys, because a key without stored events leaves the
            // group while it is retried.
            && self.key_count + self.running_retries > self.probes_per_backoff()
    }

    pub(super) fn keys_fail_independently(&self) -> bool {
        matches!(self.cause.failure.scope(), FailureScope::Event | FailureScope::Unknown)
    }

    pub(super) fn may_retry(&self, now: Instant) -> bool {
        !self.waiting.is_empty() && (self.retry_allowance(now) > 0 || self.retries_each_key())
    }

    fn probes_per_backoff(&self) -> usize {
        if self.cause.failure.is_caused_by_event() { INVALID_EVENT_PROBES } else { 1 }
    }

    /// Records that a retry has settled an event, which makes the group recovered.
    pub(super) fn on_success(&mut self) {
        self.consecutive_failures = 0;
        self.early_retries = MAX_EARLY_RETRIES.min(self.early_retries + EARLY_RETRIES_PER_SUCCESS);
    }

    /// Makes the group failing, and schedules its next probe.
    pub(super) fn back_off(&mut self, now: Instant) {
        self.retry_at = now + self.cause.backoff_policy().delay(self.consecutive_failures);
        self.consecutive_failures += 1;
        self.early_retries = 0;
        self.last_turn = 0;
    }

    /// Makes the next probe due now, and restarts the backoff from its beginning. A failing group
    /// stays failing.
    pub(super) fn reset_backoff(&mut self, now: Instant) {
        self.consecutive_failures = if self.has_recovered() { 0 } else { 1 };
        self.retry_at = now;
    }

    /// Merges a new failure into the group's cause.
    ///
    /// The cause names one event as an example, and keeps it so that the status is stable. The
    /// example is replaced only if it has probably been delivered: no key is waiting, or the
    /// group has recovered and another invalid event now fails. It also follows an error that names
    /// another table.
    fn update_cause(&mut self, Cause { event_id, failure, since, .. }: Cause) {
        let has_recovered = self.has_recovered();
        let known = &mut self.cause;
        known.since = known.since.min(since);
        // An error such as "too large" describes one event, so it must never be shown with the ID
        // of another.
        let is_other_invalid_event = failure.is_caused_by_event()
            && known.failure.is_caused_by_event()
            && known.event_id != event_id;
        if self.waiting.is_empty() || (is_other_invalid_event && has_recovered) {
            known.event_id = event_id;
            known.failure = failure;
        } else if !is_other_invalid_event {
            if holds_whole_table(&failure) && failure.to_string() != known.failure.to_string() {
                known.event_id = event_id;
            }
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

    /// Whether the group's keys only wait for their turn, because their destination accepts events
    /// again.
    pub fn is_catching_up(&self, id: GroupId) -> bool {
        self.all.get(&id).is_some_and(FailureGroup::is_catching_up)
    }

    /// Records a failure, and returns its group, which is created and logged if it is new. The
    /// backoff grows only if it has expired, so that several failures of one retry count once.
    pub(super) fn record_failure(&mut self, cause: Cause, now: Instant) -> GroupId {
        let Some(id) = self.find(&cause) else {
            if cause.is_schema_wait() || cause.is_pause() {
                return self.insert(cause, now);
            }
            let Cause { destination, failure, event_id: event, .. } = &cause;
            let suppressed = self.log_limit.get_or_insert(LogLimit::new(LOG_INTERVAL)).admit(now);
            let is_within_log_limit = suppressed.is_some();
            if is_within_log_limit || self.all.len() < MAX_LOGGED_GROUPS {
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

    /// Finds or creates the group for a cause that was read from the store, without logging it or
    /// extending a backoff.
    pub(super) fn restore(&mut self, cause: Cause, now: Instant) -> GroupId {
        let Some(id) = self.find(&cause) else { return self.insert(cause, now) };
        self.get_mut(id).update_cause(cause);
        id
    }

    pub(super) fn find(&self, cause: &Cause) -> Option<GroupId> {
        let find_by_destination = |name: &str| {
            self.by_cause
                .get(&(cause.sink, name.to_owned(), grouping_code(&cause.failure)))
                .copied()
        };
        match find_by_destination(&cause.destination) {
            // The groups beyond the limit have no destination.
            None if self.all.len() >= MAX_GROUPS => find_by_destination(""),
            found => found,
        }
    }

    /// Creates a failing group, and starts its first backoff.
    fn insert(&mut self, mut cause: Cause, now: Instant) -> GroupId {
        if self.all.len() >= MAX_GROUPS {
            cause.destination.clear();
        }
        self.last_id.0 += 1;
        self.by_cause.insert(
            (cause.sink, cause.destination.clone(), grouping_code(&cause.failure)),
            self.last_id,
        );

        let waiting = WaitingKeys::default();
        let group = FailureGroup {
            cause,
            waiting,
            key_count: 0,
            running_retries: 0,
            loaded_cost: 0,
            last_turn: 0,
            consecutive_failures: 0,
            early_retries: 0,
            retry_at: now,
        };
        self.all.entry(self.last_id).or_insert(group).back_off(now);
        self.last_id
    }

    /// Counts a rejection by a destination towards [`MAX_REJECTIONS`]. `id` is the group of the
    /// rejected key.
    pub(super) fn count_rejection(&mut self, destination: (SinkIndex, Destination), id: GroupId) {
        let code = grouping_code(&self.get_mut(id).cause.failure);
        let streak = self.rejections.entry(destination).or_default();
        let count = if streak.code == code { streak.count + 1 } else { 1 };
        *streak = RejectionStreak { count, code, group: id };
    }

    /// Whether any destination has a streak of rejections.
    pub fn has_rejections(&self) -> bool {
        !self.rejections.is_empty()
    }

    /// Ends a destination's streak of rejections, because it has accepted an event.
    pub fn clear_rejections(&mut self, destination: &(SinkIndex, Destination)) {
        self.rejections.remove(destination);
    }

    /// The group that new events join if their destination rejects everything.
    pub fn group_blocking_destination(
        &self,
        sink: SinkIndex,
        destination: &Destination,
    ) -> Option<GroupId> {
        let streak = self.rejections.get(&(sink, destination.clone()))?;
        let is_blocked =
            streak.count >= MAX_REJECTIONS && !self.all.get(&streak.group)?.has_recovered();
        is_blocked.then_some(streak.group)
    }

    /// The causes of a sink's groups that have not recovered, oldest first.
    pub fn failing_causes(&self, sink: SinkIndex) -> impl Iterator<Item = &Cause> {
        let failing = self.all.values().filter(|it| !it.has_recovered()).map(|it| &it.cause);
        failing.filter(move |cause| cause.sink == Some(sink))
    }

    /// Ends the current backoff of the selected groups.
    pub fn retry_now(&mut self, now: Instant, is_selected: impl Fn(&Cause) -> bool) {
        for group in self.all.values_mut() {
            if is_selected(&group.cause) {
                group.retry_at = now;
            }
        }
    }

    /// Removes the groups that have neither keys nor retries, and logs their failures as resolved.
    pub fn remove_unused(&mut self) {
        let resolved: Vec<_> = self
            .all
            .extract_if(.., |_, group| group.key_count + group.running_retries == 0)
            .collect();
        let reportable = resolved
            .into_iter()
            .filter(|(_, group)| !group.cause.is_schema_wait() && !group.cause.is_pause());
        for (_, group) in reportable.take(MAX_LOGGED_GROUPS) {
            let Cause { destination, failure, .. } = group.cause;
            info!(destination, %failure, "delivery failure resolved");
        }
        self.by_cause.retain(|_, id| self.all.contains_key(id));
        self.rejections.retain(|_, streak| self.all.contains_key(&streak.group));
    }
}

/// Whether `failure` names one table, and makes its events wait under the table-wide key.
pub(super) fn holds_whole_table(failure: &Failure) -> bool {
    failure.held_column().is_some() || failure.error_code() == Some(TABLE_GAP_CODE)
}

/// The failure that is shown for an event which was not rejected itself, because it was parked
/// before any attempt to send it.
pub fn waiting_behind_failure() -> Failure {
    Failure::transient(
        "parked without an attempt, as in an outage or behind an earlier event of the same key",
    )
    .code(BEHIND_EARLIER_EVENT)
}
