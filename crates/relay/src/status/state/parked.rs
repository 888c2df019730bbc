//! Describes the held and parked events in the relay's status, and words the messages about them
//! for `status` and the alerts. Here, *the table* is `pgoutbox.parked`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pgoutbox_primitives::advice::{PARKED_SHOW, PARKED_SKIP};
use pgoutbox_primitives::metrics::FailureCount;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::counted;
use serde::{Deserialize, Serialize};

use super::ReportedFailure;

/// The events that wait, in the table or in memory, because a destination does not accept them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ParkedStatus {
    /// The number of events in the table that are still to be sent.
    pub events: u64,
    /// How many of `events` are loaded for a retry, and so are in the window too.
    pub retrying: u64,
    /// The number of [dead](crate::parked::ParkedState::Dead) events in the table, which
    /// count towards its limits too.
    #[serde(rename = "settled")]
    pub dead: u64,
    /// The total size of the events that `events` and `dead` count.
    pub bytes: u64,
    /// The number of ordering keys with events in the table. An event without a key counts as one.
    pub keys: u64,
    /// The number of events that are held in memory, because they or an earlier event of their key
    /// were rejected.
    pub waiting: u64,
    /// The most events that the table may hold. This and `max_bytes` are 0 if the limits are not
    /// known yet, or if the relay cannot park events, as with a temporary slot.
    pub max_events: u64,
    pub max_bytes: u64,
    /// Why nothing can be written to the table now.
    pub failure: Option<String>,
    /// Why parked events cannot be read or removed now, so that none of them is delivered.
    pub retry_failure: Option<String>,
    /// The estimated time until the obstacles that are [catching up](ObstacleStatus::catching_up)
    /// have no events left. It is `None` unless the number of their events has been falling
    /// for several seconds.
    pub catch_up_seconds_left: Option<u64>,
    /// The obstacles, oldest first. The length of the list is limited.
    pub obstacles: Vec<ObstacleStatus>,
    /// The number of obstacles that the list omits.
    pub more_obstacles: u64,
}

/// A destination for which events wait, together with one reason, such as a rejection or a pause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ObstacleStatus {
    /// The sink's name, which is empty for events without a route.
    pub sink: String,
    /// The topic, or the exchange with the routing key; empty if unknown.
    pub destination: String,
    /// The failure's code, as `pgoutbox parked --cause` takes it.
    pub code: String,
    pub reason: String,
    /// The instruction that removes the obstacle, if one is known.
    pub fix: Option<String>,
    /// When the destination first rejected an event for this reason.
    pub since: Timestamp,
    /// The ID of an event for which the failure was seen. It need not be the oldest.
    pub event: String,
    /// The number of affected events in memory and in the table, including those that only wait
    /// behind a rejected one.
    pub events: u64,
    /// How many of those events are in the table.
    pub parked: u64,
    /// The number of affected ordering keys.
    pub keys: u64,
    /// Whether the events hold back the confirmed position, because their route's setting
    /// `refused: halt` forbids parking them.
    pub halts: bool,
    /// Whether the destination accepts events again, and the backlog is being delivered. `reason`
    /// then describes the past.
    pub catching_up: bool,
    /// Whether the event itself is the problem, so that skipping it would help.
    pub can_skip: bool,
    /// Whether the failure would keep the events waiting even if their sink were reachable.
    pub outlasts_outage: bool,
    /// The column as `table.column`, if the events wait because of a column hold.
    pub held_column: Option<String>,
    /// The number of tables whose events all wait, as under a column hold. `reason` names only
    /// one.
    pub held_tables: u64,
    /// The first few of those tables that are under a column hold, each with its own failure. The
    /// JSON shows them under `problems`.
    #[serde(skip)]
    pub column_holds: Vec<(String, ReportedFailure)>,
    /// How many of `parked` are *incomplete*: they wait under the table-wide key of a table that
    /// had no ID or payload column.
    ///
    /// A backfill reads their rows as new events, which wait behind them. The two cannot be
    /// matched, because an incomplete event may have no ID. So reports do not add them up.
    pub incomplete: u64,
}

impl ParkedStatus {
    /// Returns `self`, or `None` if its counts for the table mean nothing, because the limits are
    /// not known yet or the relay cannot park events.
    pub fn table(&self) -> Option<&Self> {
        (self.max_events > 0).then_some(self)
    }

    /// Returns how many of `events` are [incomplete](ObstacleStatus::incomplete).
    pub fn incomplete(&self) -> u64 {
        self.obstacles.iter().map(|obstacle| obstacle.incomplete).sum()
    }

    /// Returns `events` without the incomplete ones.
    pub fn complete(&self) -> u64 {
        self.events.saturating_sub(self.incomplete())
    }

    /// Returns the obstacle to name in a summary. It finds the error code that affects the most
    /// events over all obstacles, and then the obstacle with the most events among those with
    /// that code.
    pub fn main_obstacle(&self) -> Option<&ObstacleStatus> {
        let mut events_by_code = BTreeMap::<&str, u64>::new();
        for obstacle in &self.obstacles {
            *events_by_code.entry(&obstacle.code).or_default() += obstacle.events;
        }
        // Of equal obstacles, `min_by_key` with `Reverse` chooses the first, which is the oldest.
        // `max_by_key` would choose the last.
        self.obstacles.iter().min_by_key(|obstacle| {
            let events_with_code = events_by_code.get(&*obstacle.code);
            Reverse((events_with_code, obstacle.events))
        })
    }

    /// Returns the main cause and the total, as in ``topic `a` does not exist: 27 events are
    /// parked``, or `None` if there is no obstacle. `is_lower_bound` says that further events
    /// may be unread.
    pub fn summary(&self, is_lower_bound: bool) -> Option<String> {
        let main = self.main_obstacle()?;
        // The events can be counted in two ways, and either can be too low, so the higher count is
        // used. The list of obstacles may be truncated, and `events + waiting` omits held
        // events while they are being retried.
        let listed_events: u64 = self.obstacles.iter().map(|it| it.events).sum();
        let incomplete = self.incomplete();
        let total = listed_events.max(self.events + self.waiting).saturating_sub(incomplete);

        let other_obstacles = self.obstacles.iter().filter(|it| it.reason != main.reason);
        let other_events: u64 = other_obstacles.map(ObstacleStatus::complete).sum();
        let others = match other_events {
            0 => String::new(),
            events => format!(", {events} of them for other causes"),
        };
        let are = if total == 1 { "is" } else { "are" };
        let state = if self.complete() < total { "waiting" } else { "parked" };
        let at_least = if is_lower_bound { "at least " } else { "" };
        let events = counted(total, "event");
        let complete_count = format!("{at_least}{events} {are} {state}{others}");

        let are = if incomplete == 1 { "is" } else { "are" };
        let incomplete_count = format!("{} {are} parked", counted(incomplete, "incomplete event"));
        let counts = match (incomplete, total) {
            (0, _) => complete_count,
            (_, 0) => format!("{at_least}{incomplete_count}"),
            _ => format!("{incomplete_count}, and {complete_count}"),
        };
        Some(format!("{}: {counts}", main.reason))
    }

    /// Returns the number of events that count towards `max_events`: those still to be sent, and
    /// the dead ones.
    pub fn stored(&self) -> u64 {
        self.events + self.dead
    }

    /// Returns how full the table is, from 0 to 1, by events or by bytes, whichever is higher. It
    /// is `None` without limits.
    pub fn fill_ratio(&self) -> Option<f64> {
        let ratio = |part: u64, limit: u64| (limit > 0).then(|| part as f64 / limit as f64);
        let of_events = ratio(self.stored(), self.max_events)?;
        Some(of_events.max(ratio(self.bytes, self.max_bytes)?))
    }
}

impl ObstacleStatus {
    /// Returns `events` without the incomplete ones.
    const fn complete(&self) -> u64 {
        self.events.saturating_sub(self.incomplete)
    }

    /// Whether the failed deliveries of these events add to `count`.
    pub fn is_counted_in(&self, count: &FailureCount) -> bool {
        // A failure without a code is counted by its outcome, but grouped under a generic code.
        let both_lack_code =
            self.code == "refused" && matches!(count.reason.as_str(), "rejected" | "returned");
        self.sink == count.sink && (self.code == count.reason || both_lack_code)
    }

    pub fn failure(&self) -> ReportedFailure {
        ReportedFailure::new(&self.reason, self.fix.clone())
            .with_destination(&self.sink, Some(&self.destination), &self.code)
            .with_held_column(self.held_column.as_deref())
    }

    /// Describes the waiting events, and then the reason unless the destination has recovered.
    pub fn describe(&self, now: Timestamp) -> String {
        let events = self.describe_events(now);
        if self.catching_up { events } else { format!("{events}: {}", self.reason) }
    }

    /// Describes the waiting events, as in
    /// ``43 events with 2 keys have been parked since 10:41 UTC, including event `7` ``.
    pub fn describe_events(&self, now: Timestamp) -> String {
        if self.incomplete > 0 {
            return self.describe_incomplete_events(now);
        }

        let Self { events, parked, keys, since, halts, held_tables, .. } = self;
        let mut text = counted(*events, "event");
        if *held_tables > 1 {
            text.push_str(&format!(" of {held_tables} tables"));
        } else if keys < events {
            text.push_str(&format!(" with {}", counted(*keys, "key")));
        }
        if self.catching_up {
            let are = if *events == 1 { "is" } else { "are" };
            let since = since.format_to_minute(now);
            return format!("{text} {are} left to deliver; the failure of {since} has ended");
        }

        let have = if *events == 1 { "has" } else { "have" };
        let state = match *parked {
            0 if *halts => "been waiting (`refused: halt`)".to_owned(),
            0 => "been waiting in memory".to_owned(),
            parked if parked >= *events => "been parked".to_owned(),
            parked => format!("been waiting ({parked} parked)"),
        };
        let example = match self.event.as_str() {
            "" => String::new(),
            event if *events == 1 => format!(" (event `{event}`)"),
            event => format!(", including event `{event}`"),
        };
        format!("{text} {have} {state} since {}{example}", since.format_to_minute(now))
    }

    fn describe_incomplete_events(&self, now: Timestamp) -> String {
        let mut text = counted(self.incomplete, "incomplete event");
        if self.held_tables > 1 {
            text.push_str(&format!(" of {} tables", self.held_tables));
        }
        let (have, them) = if self.incomplete == 1 { ("has", "it") } else { ("have", "them") };
        let behind = match self.complete() {
            0 => String::new(),
            events => format!(", with {} behind {them}", counted(events, "event")),
        };
        format!("{text} {have} been parked since {}{behind}", self.since.format_to_minute(now))
    }

    /// Returns what an operator should do. That is normally the obstacle's fix, after which the
    /// relay continues automatically. A fix is missing only if the event itself is invalid, and
    /// the advice is then to inspect and skip that event.
    pub fn remediation(&self) -> String {
        let Some(fix) = &self.fix else { return show_or_skip_fix(&self.event) };
        if self.can_skip && !self.event.is_empty() {
            let skip = PARKED_SKIP.with_args(["--id", self.event.as_str()]);
            return format!("{fix}; to skip the event: `{skip} --reason 'WHY'`");
        }
        fix.clone()
    }
}

/// Returns a fix with the commands that show and skip the event with this ID.
pub fn show_or_skip_fix(event: &str) -> String {
    let show = PARKED_SHOW.with_args([event]);
    let skip = PARKED_SKIP.with_args(["--id", event]);
    format!("`{show}`; to skip the event: `{skip} --reason 'WHY'`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_names_the_most_frequent_code_and_counts_unlisted_events() {
        let obstacle = |(code, events): (&str, u64)| ObstacleStatus {
            code: code.to_owned(),
            reason: format!("`{code}` is missing"),
            events,
            ..ObstacleStatus::default()
        };
        // `b` has 7 events, and the other codes have 8 together. Five more events belong to no
        // listed obstacle.
        let obstacles = [("a", 1), ("b", 3), ("c", 5), ("b", 4), ("d", 2)].map(obstacle).into();
        let parked = ParkedStatus { events: 18, waiting: 2, obstacles, ..ParkedStatus::default() };
        assert_eq!(
            parked.summary(/* is_lower_bound */ false).unwrap(),
            "`b` is missing: 20 events are waiting, 8 of them for other causes"
        );
        assert_eq!(ParkedStatus::default().summary(/* is_lower_bound */ false), None);
    }

    const MINUTE_MICROS: i64 = 60_000_000;

    /// Returns an obstacle that began at 00:00 UTC, with `events` in total, of which `parked` are
    /// in the table.
    fn obstacle(events: u64, parked: u64, keys: u64) -> ObstacleStatus {
        let reason = "writing to topic `refund` is not allowed".to_owned();
        ObstacleStatus { events, parked, keys, reason, ..ObstacleStatus::default() }
    }

    /// Asserts that the obstacle's description consists of `expected` and the reason.
    #[track_caller]
    fn assert_description(obstacle: &ObstacleStatus, expected: &str) {
        let text = obstacle.describe(Timestamp::from_micros(5 * MINUTE_MICROS));
        let (text, reason) = text.split_once(": writing").unwrap();
        assert_eq!((text, reason), (expected, " to topic `refund` is not allowed"));
    }

    #[test]
    fn a_description_counts_the_events_and_says_where_they_wait() {
        assert_description(
            &obstacle(43, 43, 2),
            "43 events with 2 keys have been parked since 00:00 UTC",
        );
        assert_description(
            &obstacle(43, 40, 1),
            "43 events with 1 key have been waiting (40 parked) since 00:00 UTC",
        );
        assert_description(
            &obstacle(2, 0, 2),
            "2 events have been waiting in memory since 00:00 UTC",
        );
        assert_description(&obstacle(1, 1, 1), "1 event has been parked since 00:00 UTC");
        let halts = ObstacleStatus { halts: true, ..obstacle(1, 0, 1) };
        assert_description(&halts, "1 event has been waiting (`refused: halt`) since 00:00 UTC");
    }

    #[test]
    fn incomplete_events_are_not_added_to_those_behind_them() {
        let tenants = ObstacleStatus { held_tables: 2, ..obstacle(9, 9, 3) };
        assert_description(&tenants, "9 events of 2 tables have been parked since 00:00 UTC");

        let tenants = ObstacleStatus { incomplete: 4, ..tenants };
        assert_description(
            &tenants,
            "4 incomplete events of 2 tables have been parked since 00:00 UTC, with 5 events \
             behind them",
        );
        let parked = ParkedStatus { events: 9, obstacles: vec![tenants], ..Default::default() };
        let summary = parked.summary(/* is_lower_bound */ false).unwrap();
        assert!(summary.ends_with(": 4 incomplete events are parked, and 5 events are parked"));
    }

    #[test]
    fn a_stored_obstacle_keeps_its_held_tables_and_an_older_one_has_none() {
        let held_column = Some("a.b.payload".to_owned());
        let held =
            ObstacleStatus { held_column, held_tables: 2, incomplete: 4, ..obstacle(9, 9, 3) };
        let stored = serde_json::to_string(&held).unwrap();
        assert_eq!(serde_json::from_str::<ObstacleStatus>(&stored).unwrap(), held);

        let older: ObstacleStatus = serde_json::from_str(r#"{"events": 9}"#).unwrap();
        assert_eq!(older, ObstacleStatus { events: 9, ..ObstacleStatus::default() });
    }

    #[test]
    fn an_obstacle_without_a_fix_suggests_skipping_its_event() {
        // The apostrophe in the ID must be quoted for the shell.
        let obstacle = ObstacleStatus { event: "it's".to_owned(), ..obstacle(2, 2, 1) };
        insta::assert_snapshot!(obstacle.remediation(), @r#"`pgoutbox parked show "$(printf 'it\047s')"`; to skip the event: `pgoutbox parked skip --id "$(printf 'it\047s')" --reason 'WHY'`"#);
        let fix = "kafka-topics.sh --create".to_owned();
        let obstacle = ObstacleStatus { fix: Some(fix.clone()), ..obstacle };
        assert_eq!(obstacle.remediation(), fix);
    }

    #[test]
    fn the_command_to_skip_an_event_does_not_depend_on_the_wording_of_its_fix() {
        for fix in ["raise the limit", "raise the limit, or skip the event"] {
            for can_skip in [false, true] {
                let fix = Some(fix.to_owned());
                let event = "7".to_owned();
                let obstacle = ObstacleStatus { fix, can_skip, event, ..obstacle(1, 1, 1) };
                assert_eq!(obstacle.remediation().contains("parked skip --id 7"), can_skip);
            }
        }
    }

    #[test]
    fn the_fill_ratio_is_the_higher_of_events_and_bytes() {
        let parked = |events, bytes, max_events| ParkedStatus {
            events,
            bytes,
            max_events,
            max_bytes: 1000,
            ..ParkedStatus::default()
        };
        assert_eq!(parked(50, 900, 100).fill_ratio(), Some(0.9));
        assert_eq!(parked(50, 100, 100).fill_ratio(), Some(0.5));
        assert_eq!(parked(0, 0, 0).fill_ratio(), None, "nothing can be parked");
        let dead = ParkedStatus { dead: 30, ..parked(50, 100, 100) };
        assert_eq!(dead.fill_ratio(), Some(0.8), "what is dead takes room as well");
    }
}
