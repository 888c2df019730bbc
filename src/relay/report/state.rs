//! Defines the state and the status of a relay, as operators see them.
//!
//! Several conditions can hold at once, such as a blocked sink, an event that halts the relay, and a requested stop.
//! [`combine`] reduces them to one [`State`]. The relay publishes it in a [`RelayStatus`], on a watch channel, for the
//! HTTP endpoint, the slot's monitor and the alerts.
//!
//! An *obstacle* is a destination that rejects events for one reason. With the route setting `refused: halt`, a rejected
//! event stays unsettled instead of being parked, and so holds back the confirmed position.
//!
//! - `budget` describes the effect of `wal_budget`, the slot lag above which waiting events are parked to free the WAL.
//! - `parked` describes the held and parked events and their obstacles.

mod budget;
mod parked;

use serde::{Deserialize, Serialize};

use super::journal::Tone;
use crate::outbox::Position;
use crate::primitives::advice::{Advice, RESEND};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::relay::pause::PausedSink;

pub use budget::{BudgetState, BudgetStatus};
pub use parked::{ObstacleStatus, ParkedStatus, show_or_skip_fix};

/// The state of one relay.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum State {
    /// The relay is connecting, for the first time or after a lost connection.
    Starting { reason: String },
    /// The relay has passed its checks, but another instance holds the slot. `holder` describes that instance.
    Standby { holder: String },
    /// Events flow, or would if there were any. Some may be parked, or wait behind one that was rejected.
    Streaming,
    /// The relay waits for something that can clear without an operator. For example, no broker accepts events, or a
    /// `refused: halt` event holds back the confirmed position after a failure that is only transient.
    Blocked { reason: String },
    /// An operator must act; nothing past the cause is confirmed.
    Halted {
        reason: String,
        /// The instruction that resolves the halt, if one is known.
        fix: Option<String>,
    },
    /// A stop or a reload was requested, and the relay waits for the last acknowledgements.
    Stopping { reason: String },
}

impl Default for State {
    fn default() -> Self {
        Self::Starting { reason: "connecting to the database and the brokers".to_owned() }
    }
}

impl State {
    /// The names of all states, from the lowest rank to the highest. If several states apply, the highest is shown.
    pub const NAMES: [&'static str; 6] =
        ["streaming", "starting", "standby", "blocked", "halted", "stopping"];

    /// Returns the `Halted` state with the failure's message and fix.
    pub fn halted(failure: &Failure) -> Self {
        let fix = failure.known_fix().map(str::to_owned);
        Self::Halted { reason: failure.to_string(), fix }
    }

    /// Returns the name that metrics, logs and `/status` use.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Starting { .. } => "starting",
            Self::Standby { .. } => "standby",
            Self::Streaming => "streaming",
            Self::Blocked { .. } => "blocked",
            Self::Halted { .. } => "halted",
            Self::Stopping { .. } => "stopping",
        }
    }

    /// Returns the severity, which determines the colour in which the state is shown.
    pub const fn tone(&self) -> Tone {
        match self {
            Self::Streaming | Self::Standby { .. } => Tone::Good,
            Self::Halted { .. } => Tone::Bad,
            Self::Starting { .. } | Self::Blocked { .. } | Self::Stopping { .. } => Tone::Warning,
        }
    }

    /// Whether `/readyz` answers 200.
    pub const fn is_ready(&self) -> bool {
        matches!(self, Self::Streaming | Self::Standby { .. })
    }

    /// Why the relay does not stream, if there is more to say than the state's name.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Standby { holder } => Some(holder),
            Self::Starting { reason }
            | Self::Blocked { reason }
            | Self::Halted { reason, .. }
            | Self::Stopping { reason } => Some(reason),
            Self::Streaming => None,
        }
    }

    /// Returns the state's index in [`Self::NAMES`].
    fn rank(&self) -> usize {
        Self::NAMES.iter().position(|name| *name == self.name()).unwrap_or_default()
    }

    /// Returns the state with the higher rank. Two `Blocked` or two `Halted` states become one with both reasons.
    fn merge(self, other: Self) -> Self {
        match (self, other) {
            (Self::Blocked { reason: one }, Self::Blocked { reason: other }) => {
                Self::Blocked { reason: join_distinct(one, &other) }
            }
            (Self::Halted { reason: one, fix }, Self::Halted { reason: other, fix: other_fix }) => {
                let fix = match (fix, other_fix) {
                    (Some(one), Some(other)) => Some(join_distinct(one, &other)),
                    (one, other) => one.or(other),
                };
                Self::Halted { reason: join_distinct(one, &other), fix }
            }
            (one, other) if other.rank() > one.rank() => other,
            (one, _) => one,
        }
    }
}

/// Returns the highest-ranking of `states`, with all its reasons. Without any state, the relay is streaming.
pub fn combine(states: impl IntoIterator<Item = State>) -> State {
    states.into_iter().fold(State::Streaming, State::merge)
}

/// Appends `other` to a list that is separated by semicolons, unless the list already has it.
fn join_distinct(mut list: String, other: &str) -> String {
    // Two destinations can be blocked by one cause; it is named once.
    if !list.split("; ").any(|reason| reason == other) {
        list.push_str("; ");
        list.push_str(other);
    }
    list
}

/// What a relay reports about itself. It is serialized directly into the JSON of `/status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct RelayStatus {
    #[serde(flatten)]
    pub state: State,
    pub state_since: Timestamp,
    /// The slot's name. It is `None` without a slot, and until a temporary slot has been named.
    pub slot: Option<String>,
    /// Cassandra's counterpart of `slot`: the name under which instances share their progress, as in a Kafka consumer group.
    /// The active instance holds the group's *lease*, a lock that expires. It is `None` for PostgreSQL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The position last confirmed to the server.
    pub confirmed: Position,
    /// The end of the server's WAL, as last heard from it.
    pub received: Position,
    /// The number of unsettled events.
    pub window_events: u64,
    /// The size of the buffers that the source read the unsettled events into.
    pub window_bytes: u64,
    /// Whether the window is full of events that cannot be delivered, so that nothing is read until `blocked_by` is
    /// settled. It is false if the window is full while events flow.
    pub window_full: bool,
    /// Whether a new event would be read and sent, even if others are blocked or halted.
    #[serde(skip)]
    pub can_deliver: bool,
    /// Commit time of the oldest unsettled event.
    pub oldest_unacknowledged: Option<Timestamp>,
    /// The event that holds back the confirmed position; `None` if nothing is unsettled.
    pub blocked_by: Option<OldestUnsettledEvent>,
    /// The sinks, in the order of the configuration.
    pub sinks: Vec<SinkStatus>,
    /// The sinks that an operator has paused. A pause does not count as blocked in `sinks`. The events that wait for it appear in
    /// `parked`, under obstacles with the code `paused`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paused: Vec<PausedSink>,
    /// What could not be delivered, and why.
    pub parked: ParkedStatus,
    /// Whether events are being parked to free the WAL. It is set only if the relay has a budget and streams from a slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wal_budget: Option<BudgetStatus>,
    /// The oldest events that halt the relay. Deprecated in favour of `parked.obstacles`.
    pub halted_events: Vec<HaltedEvent>,
    /// What the publication leaves out, if it does not cover every outbox table. A relay normally also confirms WAL in which the stream
    /// has found no events. While this is set, it does not, because that WAL may have events that the publication has left out.
    pub publication_gap: Option<PublicationGap>,
    /// Why the stored state cannot be read or written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_error: Option<StateError>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stale_schemas: Option<StaleSchemas>,
    /// The most recent failure, which stays here after it is resolved.
    pub last_error: Option<LastError>,
    /// When the relay started with its current configuration.
    pub started_at: Timestamp,
    /// How often the relay has reconnected to its source.
    pub reconnects: u64,
}

/// Describes the schema registry subjects whose last refresh has failed.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StaleSchemas {
    /// The number of such subjects.
    pub subjects: u64,
    /// The first of them, to which `reason` and `fix` refer.
    pub subject: String,
    pub reason: String,
    pub fix: String,
}

impl RelayStatus {
    /// WAL bytes that the slot still keeps for this relay, as far as it has heard from the server.
    pub const fn confirmed_lag_bytes(&self) -> u64 {
        self.received.distance_from(self.confirmed)
    }

    /// Events that were read and are still to be delivered: in memory or parked.
    pub const fn undelivered(&self) -> u64 {
        self.window_events + self.parked.events
    }

    /// Returns why the relay does not stream, or an empty string if it does. A standby names the active instance.
    pub fn reason(&self) -> String {
        match &self.state {
            State::Standby { holder } => format!("{} is held by {holder}", self.stream_name()),
            state => state.reason().unwrap_or_default().to_owned(),
        }
    }

    /// What the relay reads, for messages.
    pub fn stream_name(&self) -> String {
        match (&self.group, &self.slot) {
            (Some(group), _) => format!("group `{group}`"),
            (None, Some(slot)) => format!("slot `{slot}`"),
            (None, None) => "the slot".to_owned(),
        }
    }

    /// Returns why the sink with this name accepts no events at all, if that is so.
    pub fn outage_of(&self, sink: &str) -> Option<&BlockedDestination> {
        self.sinks.iter().find(|it| it.name == sink)?.outage()
    }

    /// Whether an operator has paused the sink with this name.
    pub fn is_paused(&self, sink: &str) -> bool {
        self.paused.iter().any(|paused| paused.sink == sink)
    }

    pub fn is_every_sink_paused(&self) -> bool {
        !self.paused.is_empty() && self.sinks.iter().all(|sink| self.is_paused(&sink.name))
    }

    /// Replaces the paused sinks while no session is running. Each keeps the `events` that the last session reported, except in a
    /// standby, which has no events.
    pub fn set_pauses_between_sessions(&mut self, mut pauses: Vec<PausedSink>) {
        for pause in &mut pauses {
            if !matches!(self.state, State::Standby { .. })
                && let Some(known) = self.paused.iter().find(|known| known.sink == pause.sink)
            {
                pause.events = known.events;
            }
        }
        self.paused = pauses;
    }

    pub fn recreated_topics(&self) -> impl Iterator<Item = &String> {
        self.sinks.iter().flat_map(|sink| &sink.recreated_topics)
    }

    /// Returns a warning and its fix if Kafka topics were recently recreated or truncated, which removed delivered events.
    pub fn topic_loss(&self) -> Option<Advice> {
        let mut topics = self.recreated_topics();
        let subject = match (topics.next()?, topics.count()) {
            (first, 0) => format!("topic `{first}` was"),
            (first, more) => format!("topic `{first}` and {more} more were"),
        };
        let fix = format!(
            "if consumers need those events, resend them before retention deletes their rows: `{RESEND} --all`; to spare \
             other topics, replace `--all` with a filter such as `--aggregate-type`"
        );
        let cause = format!("{subject} recreated or truncated, which removed delivered events");
        Some(Advice { cause, fix })
    }

    /// Resets the fields that would be misleading after a session has ended, because only a running session updates them.
    pub fn clear_session(&mut self) {
        self.window_full = false;
        self.state_error = None;
        self.wal_budget = None;
        self.can_deliver = false;
        self.parked.catch_up_seconds_left = None;
        self.parked.retry_failure = None;
        if let Some(event) = &mut self.blocked_by {
            event.reason = Some("the relay is not reading".to_owned());
        }

        // A standby reports no waiting events, because the active instance delivers them.
        if matches!(self.state, State::Standby { .. }) {
            self.window_events = 0;
            self.window_bytes = 0;
            self.oldest_unacknowledged = None;
            self.blocked_by = None;
            self.parked = ParkedStatus::default();
            self.halted_events = Vec::new();
            self.publication_gap = None;
        }
    }

    /// Returns the term that messages use for the lock that makes one instance the active one.
    pub fn lock_name(&self) -> &'static str {
        if self.group.is_some() { "the lease" } else { "the slot" }
    }

    /// Whether the sink reports itself or a destination as blocked, or has [`Self::blocking_obstacles`].
    pub fn is_blocked(&self, sink: &SinkStatus) -> bool {
        !sink.blocked.is_empty() || self.blocking_obstacles(sink).next().is_some()
    }

    /// Returns the obstacles by which this sink blocks the relay: those whose `refused: halt` events hold back the confirmed
    /// position. It returns none unless the relay's state is `Blocked`. If such events need an operator, the state is
    /// `Halted` instead.
    pub fn blocking_obstacles(&self, sink: &SinkStatus) -> impl Iterator<Item = &ObstacleStatus> {
        let is_blocked = matches!(self.state, State::Blocked { .. });
        let name = &sink.name;
        let obstacles = self.parked.obstacles.iter();
        obstacles.filter(move |obstacle| is_blocked && obstacle.halts && obstacle.sink == *name)
    }
}

/// The oldest event that is not settled: nothing past it is confirmed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct OldestUnsettledEvent {
    /// The row's id as text.
    pub event: String,
    /// The name of the event's sink, which is empty if the event has none.
    pub sink: String,
    pub destination: String,
    pub committed_at: Timestamp,
    /// Why the event is not settled, or `None` if it is simply queued or in flight.
    pub reason: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct LastError {
    pub at: Timestamp,
    pub reason: String,
}

/// One sink as `/status` shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct SinkStatus {
    pub name: String,
    /// Whether its broker is connected.
    pub connected: bool,
    /// The blocked destinations. The length of the list is limited.
    pub blocked: Vec<BlockedDestination>,
    /// The number of events that the sink has delivered since the relay started.
    pub delivered: u64,
    /// Topics whose number of partitions changed within the last ten minutes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changed_topics: Vec<String>,
    /// Topics that were recreated or truncated within the last hour.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub recreated_topics: Vec<String>,
    /// The open circuit breakers. The length of the list is limited.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open_breakers: Vec<BlockedDestination>,
    /// Why the sink delivers at a reduced rate, for example because of a broker's quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub throttled: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct BlockedDestination {
    /// This is `None` if the whole sink is blocked.
    pub destination: Option<String>,
    pub reason: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

impl BlockedDestination {
    pub fn new(destination: Option<String>, failure: &Failure) -> Self {
        Self {
            destination,
            reason: failure.to_string(),
            fix: failure.known_fix().map(str::to_owned),
        }
    }
}

impl SinkStatus {
    /// Why the sink as a whole accepts nothing.
    pub fn outage(&self) -> Option<&BlockedDestination> {
        self.blocked.iter().find(|it| it.destination.is_none())
    }
}

/// A publication that does not publish every event.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct PublicationGap {
    /// What the publication leaves out.
    pub reason: String,
    /// The instruction that closes the gap, if one is known.
    pub fix: Option<String>,
    /// Deprecated alias of `fix`.
    pub hint: Option<String>,
}

impl PublicationGap {
    pub fn new(reason: String, fix: Option<String>) -> Self {
        Self { reason, hint: fix.clone(), fix }
    }
}

/// A lasting failure to read or write the relay's stored state.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StateError {
    pub reason: String,
    pub fix: Option<String>,
    /// Whether the source reads no events until the error is resolved.
    pub stops_delivery: bool,
}

/// An undeliverable event that holds back the confirmed position.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct HaltedEvent {
    pub id: String,
    pub destination: String,
    pub reason: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocked(reason: &str) -> State {
        State::Blocked { reason: reason.to_owned() }
    }

    fn halted(reason: &str, fix: Option<&str>) -> State {
        State::Halted { reason: reason.to_owned(), fix: fix.map(str::to_owned) }
    }

    fn stopping() -> State {
        State::Stopping { reason: "1 event".to_owned() }
    }

    fn standby() -> State {
        State::Standby { holder: "pid 7".to_owned() }
    }

    #[test]
    fn the_highest_ranking_state_wins_in_any_order() {
        let by_rank = [
            State::Streaming,
            State::default(),
            standby(),
            blocked("topic `a`"),
            halted("event `1`", None),
            stopping(),
        ];
        for (index, higher) in by_rank.iter().enumerate() {
            for lower in &by_rank[..index] {
                assert_eq!(&combine([lower.clone(), higher.clone()]), higher);
                assert_eq!(&combine([higher.clone(), lower.clone()]), higher);
            }
        }
    }

    #[test]
    fn nothing_to_report_is_streaming() {
        assert_eq!(combine([]), State::Streaming);
    }

    #[test]
    fn a_combined_state_lists_each_reason_once() {
        let states = [blocked("topic `a`"), blocked("topic `b`"), blocked("topic `a`")];
        assert_eq!(combine(states), blocked("topic `a`; topic `b`"));
        let states = [halted("event `1`", None), halted("no grant", Some("GRANT …"))];
        assert_eq!(combine(states), halted("event `1`; no grant", Some("GRANT …")));
    }

    #[test]
    fn only_streaming_and_standby_are_ready() {
        assert!(State::Streaming.is_ready() && standby().is_ready());
        for state in [State::default(), blocked("x"), halted("x", None), stopping()] {
            assert!(!state.is_ready(), "{}", state.name());
        }
    }

    #[test]
    fn status_shows_positions_and_times_as_text() {
        let status = RelayStatus {
            state: halted("event `1` is too large", Some("parked skip --id 1")),
            // This is an LSN. The sequence counts polled rows, and is 0 when streaming.
            confirmed: Position::new(0x16_B374_D848, /* sequence */ 0),
            started_at: Timestamp::from_micros(1_767_323_045_000_000),
            ..RelayStatus::default()
        };
        let json = serde_json::to_value(status).unwrap();
        assert_eq!(json["state"], "halted");
        assert_eq!(json["reason"], "event `1` is too large");
        assert_eq!(json["fix"], "parked skip --id 1");
        assert_eq!(json["confirmed"], "16/B374D848");
        assert_eq!(json["started_at"], "2026-01-02T03:04:05.000000Z");
    }
}
