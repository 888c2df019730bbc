//! Describes the held and parked events for the relay's status: how many there are, why they wait,
//! and how to fix that.
//!
//! The status shows each failure group as an *obstacle*.

use std::collections::BTreeMap;

use pgoutbox_primitives::advice::{CHECK, PARKED_LIST};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_routing::{Destination, SinkIndex};
use tokio::time::Instant;

use super::groups::FailureGroup;
use super::retries::{KeyRetry, RetryKind};
use super::table_holds::TableHold;
use super::{Cause, GroupId, HeldEvent, Queues};
use crate::parked::{ParkedState, grouping_code, may_skip, outlasts_outage};
use crate::status::state::{
    BlockedDestination, Clause, ObstacleStatus, ParkedStatus, ReportedFailure, join_fixes,
    show_or_skip_fix,
};

/// The most entries in each of the status's lists of groups and destinations.
const MAX_LISTED: usize = 100;
/// The most halted events that the relay's state names.
const MAX_NAMED_EVENTS: usize = 3;
/// The most tables of one group whose column holds are listed.
const MAX_LISTED_HOLDS: usize = 10;

/// The fix for events whose destination has recovered.
const NO_ACTION: &str = "no action is needed; the relay delivers these events automatically";

/// A summary of the keys and retries of one failure group.
#[derive(Default)]
struct GroupCounts<'a> {
    stored_events: u64,
    held_events: u64,
    /// The events that were held, and that a retry has handed to their sink.
    released_events: u64,
    keys_with_stored_events: u64,
    deferred_keys: usize,
    table_holds: Vec<&'a TableHold>,
    /// See [`ObstacleStatus::incomplete`].
    incomplete_events: u64,
    is_halted: bool,
}

struct HaltingEvent<'a> {
    /// The event's sequence number, for sorting. It is 0 if it is unknown.
    number: u64,
    id: &'a str,
    sink: Option<SinkIndex>,
    destination: &'a str,
    failure: &'a Failure,
}

/// What a held event waits for.
pub enum HeldFor<'a> {
    /// A failure, which was first seen for `event` and its `destination`.
    Failure { event: &'a str, destination: &'a str, failure: &'a Failure },
    /// Something that is no failure, such as a pause. The text describes it.
    Wait(String),
}

impl Queues {
    /// Summarizes all waiting events. `is_reachable` says whether a sink's broker is up.
    pub fn report(
        &self,
        sink_name: impl Fn(SinkIndex) -> String,
        is_reachable: impl Fn(SinkIndex) -> bool,
        now: Instant,
    ) -> ParkedStatus {
        // This says why the store cannot read or delete parked events, which prevents every retry
        // of them.
        let retry_failure =
            if self.store.parked_events > 0 { self.catch_up.store_failure(now) } else { None };

        let mut obstacles = Vec::new();
        let mut keys = 0;
        let mut held_for_schema_refresh = 0;
        for (id, counts) in self.count_by_group() {
            keys += counts.keys_with_stored_events;
            let Some(group) = self.groups.all.get(&id) else { continue };
            // A schema wait is normally too brief to report, unless it has lasted long enough for
            // events to be stored.
            if counts.stored_events == 0 && group.cause.is_schema_wait() {
                held_for_schema_refresh += counts.held_events;
                continue;
            }
            obstacles.push(describe_group(
                group,
                &counts,
                &sink_name,
                &is_reachable,
                retry_failure.is_some(),
            ));
        }
        obstacles.sort_by_key(|it| it.since);

        let catching_up = obstacles.iter().filter(|obstacle| obstacle.catching_up);
        let catch_up_events = catching_up.map(|obstacle| obstacle.events).sum();
        let unlisted_obstacles = obstacles.len().saturating_sub(MAX_LISTED);
        obstacles.truncate(MAX_LISTED);

        // If no key or destination is blocked, a store that accepts no events is not worth
        // reporting.
        let write_failure = if self.is_empty() { None } else { self.write_failure() };
        ParkedStatus {
            events: self.store.parked_events,
            retrying: self.loaded_count() as u64,
            // The stored dead letters take room in the store, but
            // are not waiting for delivery.
            dead: self.store.dead_events,
            bytes: self.store.bytes,
            keys,
            // If no key is blocked, report no waiting events. Any held events are then dead letters
            // that are about to be stored.
            waiting: if self.is_empty() {
                0
            } else {
                self.held_count as u64 - held_for_schema_refresh
            },
            max_events: self.store.limits.events,
            max_bytes: self.store.limits.bytes,
            failure: write_failure,
            retry_failure,
            catch_up_seconds_left: self.catch_up.seconds_to_deliver(catch_up_events),
            more_obstacles: unlisted_obstacles as u64,
            obstacles,
        }
    }

    fn count_by_group(&self) -> BTreeMap<GroupId, GroupCounts<'_>> {
        let mut by_group = BTreeMap::<GroupId, GroupCounts<'_>>::new();
        for (id, key) in &self.keys {
            let counts = by_group.entry(key.group).or_default();
            if key.stored_count > 0 {
                counts.stored_events += u64::from(key.stored_count);
                counts.keys_with_stored_events += 1;
            }
            if let Some(hold) = self.table_holds.get(id) {
                counts.table_holds.push(hold);
                if hold.has_incomplete_events() {
                    counts.incomplete_events += u64::from(key.stored_count);
                }
            }
            if self.deferred.contains(id) {
                counts.deferred_keys += 1;
            }
            if let Some(held) = self.held.get(id) {
                counts.held_events += held.events.len() as u64;
                if held.is_halted() {
                    counts.is_halted = true;
                }
            }
        }

        // The events of a stored page need no such count, because they remain in the store.
        for retry in self.retries.all.values() {
            if matches!(retry.kind, RetryKind::Held { .. }) {
                by_group.entry(retry.group).or_default().released_events += retry.in_flight as u64;
            }
        }

        for retry in self.probes() {
            let counts = by_group.entry(retry.group).or_default();
            // The retry has taken a halting event out of `held` to send it.
            if matches!(retry.kind, RetryKind::Held { is_halted: true }) {
                counts.is_halted = true;
            }
        }
        by_group
    }

    /// Why the store accepts no events: it is full, or the last write has failed. Returns `None` if
    /// it accepts them.
    pub fn write_failure(&self) -> Option<String> {
        let events = self.store.total_events();
        let bytes = self.store.bytes;
        if self.store.is_full() {
            return Some(format!(
                "the table of parked events is full: {events} events, {bytes} bytes (`parking.max_events`, `parking.max_bytes`)"
            ));
        }
        self.store.failure.as_ref().map(|(failure, _)| failure.to_string())
    }

    /// The destinations of a sink that reject events.
    pub fn blocked_destinations(
        &self,
        sink: SinkIndex,
    ) -> impl Iterator<Item = BlockedDestination> {
        let causes = self
            .groups
            .failing_causes(sink)
            .filter(|cause| !cause.failure.is_caused_by_event() && !cause.is_pause())
            .take(MAX_LISTED);
        causes.map(|cause| BlockedDestination::new(Some(cause.destination.clone()), &cause.failure))
    }

    /// The retries of groups that have not recovered.
    fn probes(&self) -> impl Iterator<Item = &KeyRetry> {
        let is_failing = |id| self.groups.all.get(&id).is_some_and(|group| !group.has_recovered());
        self.retries.all.values().filter(move |retry| is_failing(retry.group))
    }

    /// Lists the halting events, oldest first.
    fn halting_events(&self) -> Vec<HaltingEvent<'_>> {
        let mut halting: Vec<_> = self
            .held
            .iter()
            .flat_map(|(queue, held)| held.events.iter().map(|event| (queue.sink, event)))
            .filter(|(_, event)| event.state == ParkedState::Halted)
            .filter_map(|(sink, event)| {
                let failure = &event.rejection.as_ref()?.failure;
                Some(HaltingEvent {
                    number: event.number,
                    id: &event.id,
                    sink,
                    destination: &event.destination,
                    failure,
                })
            })
            .collect();
        halting.sort_unstable_by_key(|event| event.number);

        // A retry takes its halting event out of `held`, but the relay must stay halted meanwhile.
        // So if the list is empty, find those retries. Each belongs to a group, whose cause names
        // an event to list.
        if halting.is_empty() {
            let retried = self
                .probes()
                .filter(|retry| matches!(retry.kind, RetryKind::Held { is_halted: true }));
            let causes: BTreeMap<_, _> =
                retried.map(|retry| (retry.group, self.groups.cause(retry.group))).collect();
            for cause in causes.into_values().flatten() {
                halting.push(HaltingEvent {
                    number: 0,
                    id: &cause.event_id,
                    sink: cause.sink,
                    destination: &cause.destination,
                    failure: &cause.failure,
                });
            }
        }
        halting
    }

    pub fn has_halting_events(&self) -> bool {
        !self.halting_events().is_empty()
    }

    /// Whether any halting event needs an operator, because its failure is not transient.
    pub fn halts_for_operator(&self) -> bool {
        self.halting_events().iter().any(|event| event.failure.class() != FailureClass::Transient)
    }

    /// Names a few of the halting events with their failures, and counts the others.
    pub fn describe_halting_events(
        &self,
        sink_name: impl Fn(Option<SinkIndex>) -> String,
    ) -> Vec<Clause> {
        let mut halting = self.halting_events();
        // Move the transient failures to the end, so that they cannot hide an event that needs an
        // operator.
        halting.sort_by_key(|event| event.failure.class() == FailureClass::Transient);
        let more = halting.len().saturating_sub(MAX_NAMED_EVENTS);
        halting.truncate(MAX_NAMED_EVENTS);

        let mut clauses = Vec::new();
        let mut stated_fixes = Vec::new();
        let mut has_suggested_skip = false;
        for HaltingEvent { id, sink, destination, failure, .. } in halting {
            // The name is empty if the destination is unknown.
            let to = match Destination::label(destination) {
                "" => String::new(),
                name => format!(" to `{name}`"),
            };
            let mut fixes = Vec::new();
            if let Some(fix) = fix_for(failure)
                && !stated_fixes.contains(&fix)
            {
                stated_fixes.push(fix.clone());
                fixes.push(fix);
            }
            if may_skip(failure) && !has_suggested_skip {
                fixes.push(show_or_skip_fix(id));
                has_suggested_skip = true;
            }
            let reported = ReportedFailure {
                fix: join_fixes(fixes),
                ..ReportedFailure::of_delivery(&sink_name(sink), Some(destination), failure)
            };
            clauses.push(Clause::new(format!("event `{id}` cannot be delivered{to}"), reported));
        }
        if more > 0 {
            clauses.push(Clause::new(format!("{more} more (`{PARKED_LIST}`)"), None));
        }
        clauses
    }

    /// Finds the held event with this sequence number. Returns it, its sink if it has a route, and
    /// what it waits for.
    pub fn find_held(&self, number: u64) -> Option<(&HeldEvent, Option<SinkIndex>, HeldFor<'_>)> {
        let (id, event) = self.held.iter().find_map(|(id, held)| Some((id, held.find(number)?)))?;

        // A dead letter has no group, and waits only for room in the store.
        let cause = self.group_of(*id).and_then(|group| self.groups.cause(group));
        let own_failure = event.rejection.as_ref().map(|refusal| &refusal.failure);
        let is_catching_up = !self.deferred.contains(id)
            && self.group_of(*id).is_some_and(|group| self.groups.is_catching_up(group));
        // Show the event's own failure if the event is at fault or has no group. Otherwise, the
        // group says more about what the event is waiting for now.
        let held_for = match (own_failure, cause) {
            (Some(failure), cause) if cause.is_none() || failure.is_caused_by_event() => {
                HeldFor::Failure { event: &event.id, destination: &event.destination, failure }
            }
            _ if is_catching_up => {
                HeldFor::Wait("waiting for its key's turn in the catch-up".to_owned())
            }
            (_, Some(cause)) if cause.is_pause() => HeldFor::Wait(cause.failure.to_string()),
            (_, Some(Cause { event_id, destination, failure, .. })) => {
                HeldFor::Failure { event: event_id, destination, failure }
            }
            (_, None) => HeldFor::Wait(String::new()),
        };
        Some((event, id.sink, held_for))
    }
}

/// Says what the events of one group wait for, and what the operator should do.
fn describe_group(
    group: &FailureGroup,
    counts: &GroupCounts<'_>,
    sink_name: impl Fn(SinkIndex) -> String,
    is_reachable: impl Fn(SinkIndex) -> bool,
    is_store_failing: bool,
) -> ObstacleStatus {
    let Cause { sink, destination, failure, event_id: event, since, .. } = group.cause.clone();
    let is_held_up_by_store = counts.stored_events > 0 && is_store_failing;
    // A recovered group is shown as catching up only if nothing else keeps its events from being
    // delivered.
    let has_keys_in_line = group.is_catching_up() && counts.deferred_keys < group.key_count;
    let has_only_last_retries = group.has_recovered() && group.key_count == 0;
    let catching_up = (has_keys_in_line || has_only_last_retries)
        && sink.is_none_or(is_reachable)
        && !is_held_up_by_store
        && !counts.is_halted;
    let fix = if is_held_up_by_store {
        Some(restore_store_access_fix())
    } else if catching_up {
        Some(NO_ACTION.to_owned())
    } else {
        fix_for(&failure)
    };

    // A key leaves its group while its held events are retried, so a group without keys is
    // described by its retries.
    let key_count = if group.key_count == 0 { group.running_retries } else { group.key_count };
    ObstacleStatus {
        sink: sink.map_or_default(sink_name),
        destination,
        code: grouping_code(&failure),
        reason: failure.to_string(),
        fix,
        since,
        event,
        events: counts.stored_events + counts.held_events + counts.released_events,
        keys: key_count as u64,
        parked: counts.stored_events,
        halts: counts.is_halted,
        catching_up,
        can_skip: may_skip(&failure) && !catching_up && !is_held_up_by_store,
        outlasts_outage: outlasts_outage(&failure),
        held_column: failure.held_column().map(str::to_owned),
        held_tables: counts.table_holds.len() as u64,
        column_holds: list_column_holds(&counts.table_holds),
        incomplete: counts.incomplete_events,
    }
}

/// Returns the first few tables that are under a column hold, by name, each with its failure.
fn list_column_holds(holds: &[&TableHold]) -> Vec<(String, ReportedFailure)> {
    let mut holds: Vec<&TableHold> =
        holds.iter().copied().filter(|hold| hold.is_column_hold()).collect();
    holds.sort_unstable_by(|a, b| a.table.cmp(&b.table));
    let listed = holds.into_iter().take(MAX_LISTED_HOLDS);
    listed.map(|hold| (hold.table.clone(), ReportedFailure::of(&hold.failure))).collect()
}

/// The fix to show for a failure. Without a known fix, this returns `None` if [`may_skip`] allows
/// skipping the event, which the status then suggests.
fn fix_for(failure: &Failure) -> Option<String> {
    match failure.known_fix() {
        Some(known_fix) => Some(known_fix.to_owned()),
        None if may_skip(failure) => None,
        None => Some(restore_destination_fix()),
    }
}

/// The fix for a failing destination whose sink knows no better one.
fn restore_destination_fix() -> String {
    format!(
        "restore the destination, which `{CHECK}` tests; the relay then delivers the events automatically"
    )
}

/// The fix for parked events that cannot be read or removed.
fn restore_store_access_fix() -> String {
    format!(
        "restore the relay's access to the database, which `{CHECK}` tests; the relay logs the error, and continues automatically once access is restored"
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pgoutbox_outbox::{INCOMPLETE_ROW_CODE, MISSING_COLUMN_CODE};
    use pgoutbox_primitives::timestamp::Timestamp;
    use pgoutbox_routing::{TABLE_GAP_CODE, UNMATCHED_CODE};

    use super::*;
    use crate::core::queues::QueueId;
    use crate::core::queues::fixture::{ParkedKey, held_event};
    use crate::parked::{ParkedTotals, Refusal};

    /// Checks on the catch-up and on pending store jobs, as every tick does, and returns the status
    /// while every broker is up.
    fn status_at(queues: &mut Queues, now: Instant) -> ParkedStatus {
        queues.observe_catch_up(now);
        queues.report(|_sink| String::new(), |_sink| true, now)
    }

    /// Holds the event `number` without a route, with an error that names the table `tenant`. That
    /// number also serves as the table-wide key.
    fn hold_unrouted(queues: &mut Queues, tenant: u64, number: u64, code: &str) -> GroupId {
        let now = Instant::now();
        let event = held_event(number, now);
        let queue = QueueId::new(/* sink */ None, Some(tenant), event.place);
        let mut failure = Failure::fixable(format!("table {tenant} is held")).code(code);
        if matches!(code, INCOMPLETE_ROW_CODE | MISSING_COLUMN_CODE) {
            failure = failure.with_held_column(&format!("{tenant}.payload"));
        }
        let cause = Cause {
            sink: None,
            destination: String::new(),
            failure,
            event_id: event.id.clone(),
            since: Timestamp::from_micros(0),
            age: None,
        };
        queues.hold_rejected(queue, event, cause, now);
        queues.group_of(queue).unwrap()
    }

    /// Holds the event `number`, which has a route and has not failed itself, in `group`.
    fn hold_routed(queues: &mut Queues, number: u64, group: GroupId) {
        let event = held_event(number, Instant::now());
        let queue = QueueId::new(Some(SinkIndex(0)), Some(number), event.place);
        queues.hold_behind(queue, event, group);
    }

    fn only_obstacle(queues: &mut Queues) -> ObstacleStatus {
        let mut obstacles = status_at(queues, Instant::now()).obstacles;
        assert_eq!(obstacles.len(), 1);
        obstacles.remove(0)
    }

    #[test]
    fn the_keys_that_wait_behind_a_held_table_are_not_counted_as_tables() {
        let mut queues = Queues::default();
        let group = hold_unrouted(&mut queues, 1, 10, INCOMPLETE_ROW_CODE);
        hold_routed(&mut queues, 11, group);
        let obstacle = only_obstacle(&mut queues);
        assert_eq!((obstacle.events, obstacle.keys, obstacle.held_tables), (2, 2, 1));
    }

    #[test]
    fn an_obstacle_of_many_tables_counts_them_and_names_an_event_of_its_own_table() {
        for code in [INCOMPLETE_ROW_CODE, MISSING_COLUMN_CODE, TABLE_GAP_CODE] {
            let mut queues = Queues::default();
            for tenant in 1..=1000 {
                hold_unrouted(&mut queues, tenant, tenant, code);
            }
            // A later event of the same table does not replace the example.
            hold_unrouted(&mut queues, 1000, 1001, code);

            let obstacle = only_obstacle(&mut queues);
            assert_eq!((obstacle.events, obstacle.event.as_str()), (1001, "1000"));
            assert_eq!(obstacle.reason, format!("table 1000 is held ({code})"));
            assert_eq!(obstacle.held_tables, 1000);
        }
    }

    #[test]
    fn a_key_whose_route_misses_a_column_is_not_counted_as_a_table() {
        let now = Instant::now();
        let mut queues = Queues::default();
        let event = held_event(10, now);
        let cause = Cause {
            sink: None,
            destination: String::new(),
            failure: Failure::fixable("the row has no such column").code(MISSING_COLUMN_CODE),
            event_id: event.id.clone(),
            since: Timestamp::from_micros(0),
            age: None,
        };
        let queue = QueueId::new(/* sink */ None, Some(7), event.place);
        queues.hold_rejected(queue, event, cause, now);
        hold_unrouted(&mut queues, 1, 11, MISSING_COLUMN_CODE);

        let obstacle = only_obstacle(&mut queues);
        assert_eq!((obstacle.keys, obstacle.held_tables), (2, 1));
    }

    #[test]
    fn the_keys_of_unmatched_events_are_not_counted_as_tables() {
        let mut queues = Queues::default();
        hold_unrouted(&mut queues, 1, 10, UNMATCHED_CODE);
        hold_unrouted(&mut queues, 2, 11, UNMATCHED_CODE);
        assert_eq!(only_obstacle(&mut queues).held_tables, 0);
    }

    #[test]
    fn a_store_that_is_silent_for_ten_seconds_is_blamed_until_it_answers() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let ParkedKey { mut queues, .. } = ParkedKey::after_outage(start);
        // This starts a read of parked events, which the store does not answer.
        assert_eq!(queues.begin_retries(start).pages.len(), 1);
        assert_eq!(status_at(&mut queues, start).retry_failure, None);
        assert_eq!(status_at(&mut queues, after(9)).retry_failure, None);

        let silent = status_at(&mut queues, after(10));
        assert!(!silent.obstacles[0].catching_up);
        assert_eq!(silent.obstacles[0].fix, Some(restore_store_access_fix()));
        assert!(silent.retry_failure.unwrap().contains("has not completed a read"));

        queues.catch_up.on_store_answer();
        let answered = status_at(&mut queues, after(11));
        assert_eq!(answered.retry_failure, None);
        assert!(answered.obstacles[0].catching_up);
    }

    #[test]
    fn a_store_without_a_pending_job_is_not_blamed_for_its_silence() {
        let start = Instant::now();
        let ParkedKey { mut queues, .. } = ParkedKey::after_outage(start);
        for now in [start, start + Duration::from_secs(60)] {
            assert_eq!(status_at(&mut queues, now).retry_failure, None);
        }
    }

    #[test]
    fn a_group_of_deferred_keys_is_not_reported_as_catching_up() {
        let now = Instant::now();
        let ParkedKey { mut queues, queue, .. } = ParkedKey::after_outage(now);
        assert!(status_at(&mut queues, now).obstacles[0].catching_up);

        queues.deferred.insert(queue);
        let status = status_at(&mut queues, now);
        assert!(!status.obstacles[0].catching_up);
        assert_ne!(status.obstacles[0].fix.as_deref(), Some(NO_ACTION));
    }

    #[test]
    fn an_event_is_found_while_newer_ones_of_its_key_are_being_written() {
        let now = Instant::now();
        let ParkedKey { mut queues, queue, .. } = ParkedKey::after_outage(now);
        let held = queues.held.entry(queue).or_default();
        held.insert(held_event(2, now));
        held.insert(held_event(3, now));
        // Event 1 returns from the sink after the write of the other two has begun, so it is listed
        // behind them.
        held.writing_count = 2;
        held.insert(held_event(1, now));

        for number in 1..=3 {
            let (found, ..) = queues.find_held(number).unwrap();
            assert_eq!(found.number, number);
        }
    }

    #[test]
    fn older_transient_failures_do_not_hide_an_event_that_needs_an_operator() {
        let now = Instant::now();
        let ParkedKey { mut queues, queue, .. } = ParkedKey::after_outage(now);
        let mut failures = vec![Failure::transient("no leader"); MAX_NAMED_EVENTS];
        failures.push(Failure::new(FailureClass::Poison, "invalid record"));
        let failed_at = Timestamp::from_micros(0);
        for (number, failure) in (1..).zip(failures) {
            let mut event = held_event(number, now);
            event.state = ParkedState::Halted;
            event.rejection = Some(Refusal {
                failure,
                attempts: 1,
                own_rejections: 0,
                first_failed_at: failed_at,
                last_failed_at: failed_at,
                // The event is not waiting for a dead-letter destination.
                letter: None,
            });
            queues.held.entry(queue).or_default().insert(event);
        }

        assert!(queues.halts_for_operator());
        let first = queues.describe_halting_events(|_sink| String::new()).remove(0);
        assert_eq!(first.failure.unwrap().error, "invalid record");
    }

    #[test]
    fn only_an_invalid_event_is_left_without_a_fix() {
        assert_eq!(fix_for(&Failure::transient("no leader")), Some(restore_destination_fix()));
        assert_eq!(fix_for(&Failure::fixable("policy violation")), Some(restore_destination_fix()));
        assert_eq!(fix_for(&Failure::new(FailureClass::Poison, "invalid record")), None);
    }

    #[test]
    fn dead_events_fill_the_table_though_nothing_waits() {
        let now = Instant::now();
        let store_limits = ParkedTotals { events: 10, bytes: 10_000 };
        let load_capacity = Default::default();
        let mut queues = Queues::new(store_limits, load_capacity, now);
        let dead_events = 9;
        let bytes = 900;
        queues.store.set_usage(dead_events, bytes);
        let status = queues.report(|_| String::new(), |_| true, now);
        // The dead letters count for 9 of the 10 events that the store may hold.
        let used_fraction = status.fill_ratio();
        assert_eq!((status.events, status.dead, used_fraction), (0, 9, Some(0.9)));
    }
}
