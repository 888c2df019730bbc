//! What could not be delivered, as the relay publishes it, and the sentence that `status` and the alerts make of it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::primitives::advice::{PARKED_SHOW, PARKED_SKIP};
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::counted;

/// The events that wait since a destination does not take them, in `pgoutbox.parked` and in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ParkedStatus {
    /// In the table, to be sent.
    pub events: u64,
    /// Also in the table and counted by its limits, but not to be sent: what is dead, and what was just delivered.
    pub settled: u64,
    /// Of all these.
    pub bytes: u64,
    /// Ordering keys with events in the table; an event without one counts as a key.
    pub keys: u64,
    /// In memory: refused, or behind an earlier event of their key.
    pub waiting: u64,
    /// What the table may hold; 0 while that is not known, and where nothing can be parked (a temporary slot).
    pub max_events: u64,
    pub max_bytes: u64,
    /// Why nothing can be written to the table now.
    pub failure: Option<String>,
    /// Why parked events cannot be read or removed now, so that none of them is delivered.
    pub retry_failure: Option<String>,
    /// When the events of the obstacles that are [catching up](ObstacleStatus::catching_up) should be delivered. `None`
    /// unless their number has been falling for some seconds.
    pub catch_up_seconds_left: Option<u64>,
    /// What keeps events from their destinations, the oldest first; a bounded number of it.
    pub obstacles: Vec<ObstacleStatus>,
    /// How many more there are.
    pub more_obstacles: u64,
}

/// A destination that refuses events for one reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct ObstacleStatus {
    /// Empty for events without a route.
    pub sink: String,
    /// The topic, or the exchange with the routing key; empty if unknown.
    pub destination: String,
    /// The failure's code, as `pgoutbox parked --cause` takes it.
    pub code: String,
    pub reason: String,
    /// What to type.
    pub fix: Option<String>,
    /// When it refused the first of them.
    pub since: Timestamp,
    /// The id of the oldest event.
    pub event: String,
    /// In memory and in the table, with those that only wait behind a refused one.
    pub events: u64,
    /// Of these, how many are in the table.
    pub parked: u64,
    pub keys: u64,
    /// `refused: halt`: they hold the position.
    pub halts: bool,
    /// The destination accepts events again, so these only wait for their turn. `reason` then describes the past.
    pub catching_up: bool,
}

impl ParkedStatus {
    /// `None` while the table's figures are not known.
    pub fn table(&self) -> Option<&Self> {
        (self.max_events > 0).then_some(self)
    }

    /// The largest obstacle with the most frequent error code.
    pub fn main_obstacle(&self) -> Option<&ObstacleStatus> {
        let mut by_code = BTreeMap::<&str, u64>::new();
        for obstacle in &self.obstacles {
            *by_code.entry(&obstacle.code).or_default() += obstacle.events;
        }
        self.obstacles.iter().min_by_key(|it| Reverse((by_code.get(&*it.code), it.events)))
    }

    /// The main cause, then the total: ``topic `a` does not exist: 27 events are parked, 1 for other causes``.
    pub fn summary(&self) -> Option<String> {
        let main = self.main_obstacle()?;
        // The list of obstacles is bounded, and the totals omit events that are being retried from memory.
        let total =
            self.obstacles.iter().map(|it| it.events).sum::<u64>().max(self.events + self.waiting);
        let others = match self
            .obstacles
            .iter()
            .filter(|it| it.reason != main.reason)
            .map(|it| it.events)
            .sum()
        {
            0u64 => String::new(),
            events => format!(", {events} of them for other causes"),
        };
        let are = if total == 1 { "is" } else { "are" };
        let state = if self.events < total { "waiting" } else { "parked" };
        Some(format!("{}: {} {are} {state}{others}", main.reason, counted(total, "event")))
    }

    /// What the limits count.
    pub fn stored(&self) -> u64 {
        self.events + self.settled
    }

    /// How full the table is, from 0 to 1, by the limit that is nearer; `None` if there is none.
    pub fn share(&self) -> Option<f64> {
        let share = |part: u64, limit: u64| (limit > 0).then(|| part as f64 / limit as f64);
        let of_events = share(self.stored(), self.max_events)?;
        Some(of_events.max(share(self.bytes, self.max_bytes)?))
    }
}

impl ObstacleStatus {
    /// `43 events with 2 keys have been parked since 10:41 UTC, starting with event `7`: REASON`.
    pub fn sentence(&self, now: Timestamp) -> String {
        let Self { events, parked, keys, since, reason, halts, .. } = self;
        let mut text = counted(*events, "event");
        // Where each has a key of its own, there is nothing to say of them.
        if keys < events {
            text.push_str(&format!(" with {}", counted(*keys, "key")));
        }
        if self.catching_up {
            let are = if *events == 1 { "is" } else { "are" };
            let since = since.clock(now);
            return format!("{text} {are} left to deliver; the failure of {since} has ended");
        }
        let have = if *events == 1 { "has" } else { "have" };
        let state = match *parked {
            0 if *halts => "been waiting (`refused: halt`)".to_owned(),
            0 => "been waiting in memory".to_owned(),
            parked if parked >= *events => "been parked".to_owned(),
            parked => format!("been waiting ({parked} parked)"),
        };
        let first = match self.event.as_str() {
            "" => String::new(),
            event if *events == 1 => format!(" (event `{event}`)"),
            event => format!(", starting with event `{event}`"),
        };
        format!("{text} {have} {state} since {}{first}: {reason}", since.clock(now))
    }

    /// What to type: the cause's own fix, after which the relay goes on by itself, or the commands that decide about the
    /// oldest event. Only an invalid event can be without a fix.
    pub fn way_out(&self) -> String {
        self.fix.clone().unwrap_or_else(|| decide(&self.event))
    }
}

/// How to look at one event, and how to give it up.
pub fn decide(event: &str) -> String {
    let show = PARKED_SHOW.with([event]);
    let skip = PARKED_SKIP.with(["--id", event]);
    format!("`{show}`; to skip the event: `{skip} --reason 'WHY'`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_adds_up_codes_and_counts_what_is_not_listed() {
        let obstacle = |(code, events): (&str, u64)| ObstacleStatus {
            code: code.to_owned(),
            reason: format!("`{code}` is missing"),
            events,
            ..ObstacleStatus::default()
        };
        let obstacles = [("a", 1), ("b", 3), ("c", 5), ("b", 4), ("d", 2)].map(obstacle).into();
        let parked = ParkedStatus { events: 18, waiting: 2, obstacles, ..ParkedStatus::default() };
        assert_eq!(
            parked.summary().unwrap(),
            "`b` is missing: 20 events are waiting, 8 of them for other causes"
        );
        assert_eq!(ParkedStatus::default().summary(), None);
    }

    const MINUTE: i64 = 60_000_000;

    fn obstacle(events: u64, parked: u64, keys: u64) -> ObstacleStatus {
        let reason = "writing to topic `refund` is not allowed".to_owned();
        ObstacleStatus { events, parked, keys, reason, ..ObstacleStatus::default() }
    }

    #[track_caller]
    fn says(obstacle: &ObstacleStatus, expected: &str) {
        let text = obstacle.sentence(Timestamp::from_micros(5 * MINUTE));
        let (text, reason) = text.split_once(": writing").unwrap();
        assert_eq!((text, reason), (expected, " to topic `refund` is not allowed"));
    }

    #[test]
    fn a_sentence_counts_the_events_and_says_where_they_are() {
        says(&obstacle(43, 43, 2), "43 events with 2 keys have been parked since 00:00 UTC");
        says(
            &obstacle(43, 40, 1),
            "43 events with 1 key have been waiting (40 parked) since 00:00 UTC",
        );
        says(&obstacle(2, 0, 2), "2 events have been waiting in memory since 00:00 UTC");
        says(&obstacle(1, 1, 1), "1 event has been parked since 00:00 UTC");
        let halts = ObstacleStatus { halts: true, ..obstacle(1, 0, 1) };
        says(&halts, "1 event has been waiting (`refused: halt`) since 00:00 UTC");
    }

    #[test]
    fn a_cause_without_a_fix_leads_to_its_oldest_event() {
        let obstacle = ObstacleStatus { event: "it's".to_owned(), ..obstacle(2, 2, 1) };
        insta::assert_snapshot!(obstacle.way_out(), @r#"`pgoutbox parked show "$(printf 'it\047s')"`; to skip the event: `pgoutbox parked skip --id "$(printf 'it\047s')" --reason 'WHY'`"#);
        let fix = "kafka-topics.sh --create".to_owned();
        let obstacle = ObstacleStatus { fix: Some(fix.clone()), ..obstacle };
        assert_eq!(obstacle.way_out(), fix);
    }

    #[test]
    fn the_nearer_limit_counts() {
        let parked = |events, bytes, max_events| ParkedStatus {
            events,
            bytes,
            max_events,
            max_bytes: 1000,
            ..ParkedStatus::default()
        };
        assert_eq!(parked(50, 900, 100).share(), Some(0.9));
        assert_eq!(parked(50, 100, 100).share(), Some(0.5));
        assert_eq!(parked(0, 0, 0).share(), None, "nothing can be parked");
        let dead = ParkedStatus { settled: 30, ..parked(50, 100, 100) };
        assert_eq!(dead.share(), Some(0.8), "what is dead takes room as well");
    }
}
