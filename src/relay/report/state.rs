//! What a relay is doing, in the words that operators see.
//!
//! Several things can be reported at once: a sink that is blocked, an event that halts the relay, a stop
//! that was asked for. [`combine`] makes one state of them. [`RelayStatus`] is what the relay publishes (by
//! `tokio::sync::watch`) for the HTTP endpoint, the slot's monitor and the alerts.

mod budget;
mod parked;

use serde::{Deserialize, Serialize};

use super::journal::Tone;
use crate::outbox::Position;
use crate::primitives::advice::{Advice, RESEND};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

pub use budget::{BudgetState, BudgetStatus};
pub use parked::{ObstacleStatus, ParkedStatus, decide};

/// The state of one relay.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum State {
    /// Not streaming yet, or not again since a connection was lost.
    Starting { reason: String },
    /// Everything but the slot was checked; another relay holds it, as PostgreSQL shows it.
    Standby { holder: String },
    /// Events flow, or would if there were any. Some may be parked, or wait behind one that was refused.
    Streaming,
    /// Nothing flows until a broker takes events again, or the position waits for an event with `refused: halt` that it
    /// may still take.
    Blocked { reason: String },
    /// An operator must act; nothing past the cause is confirmed.
    Halted {
        reason: String,
        /// What to type.
        fix: Option<String>,
    },
    /// A stop was asked for, or a reload; acknowledgements are waited for.
    Stopping { reason: String },
}

impl Default for State {
    fn default() -> Self {
        Self::Starting { reason: "connecting to the database and the brokers".to_owned() }
    }
}

impl State {
    /// The names of all states, in rising rank: see [`combine`].
    pub const NAMES: [&'static str; 6] =
        ["streaming", "starting", "standby", "blocked", "halted", "stopping"];

    /// An operator must act on this.
    pub fn halted(failure: &Failure) -> Self {
        let fix = failure.known_fix().map(str::to_owned);
        Self::Halted { reason: failure.to_string(), fix }
    }

    /// As in metrics, logs and `/status`.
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

    /// The higher rank is shown.
    fn rank(&self) -> Option<usize> {
        Self::NAMES.iter().position(|name| *name == self.name())
    }

    /// One state for two: the higher rank; of one rank, both reasons.
    fn merge(self, other: Self) -> Self {
        match (self, other) {
            (Self::Blocked { reason: one }, Self::Blocked { reason: other }) => {
                Self::Blocked { reason: join(one, &other) }
            }
            (Self::Halted { reason: one, fix }, Self::Halted { reason: other, fix: next }) => {
                let fix = match (fix, next) {
                    (Some(one), Some(other)) => Some(join(one, &other)),
                    (one, other) => one.or(other),
                };
                Self::Halted { reason: join(one, &other), fix }
            }
            (one, other) if other.rank() > one.rank() => other,
            (one, _) => one,
        }
    }
}

/// One state for everything that the parts of a relay report: the one of the highest rank, with all its
/// reasons. If there is nothing to report, the relay is streaming.
pub fn combine(states: impl IntoIterator<Item = State>) -> State {
    states.into_iter().fold(State::Streaming, State::merge)
}

fn join(mut one: String, other: &str) -> String {
    // Two destinations can be blocked by one cause; it is named once.
    if !one.split("; ").any(|reason| reason == other) {
        one.push_str("; ");
        one.push_str(other);
    }
    one
}

/// What a relay reports about itself; the JSON of `/status` shows it as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct RelayStatus {
    #[serde(flatten)]
    pub state: State,
    pub state_since: Timestamp,
    /// The slot; `None` before a temporary one has its name.
    pub slot: Option<String>,
    /// The consumer group of a source that has a lease instead of a slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The position last confirmed to the server.
    pub confirmed: Position,
    /// The end of the server's WAL, as last heard from it.
    pub received: Position,
    /// Unsettled events.
    pub window_events: u64,
    /// Bytes of source buffers that unsettled events hold.
    pub window_bytes: u64,
    /// The window is full of events that cannot be delivered: until `blocked_by` is settled or parked, nothing more is
    /// read. A window that is full while events flow is none of this.
    pub window_full: bool,
    /// A new event would be read and sent, even if others are blocked or halted.
    #[serde(skip)]
    pub can_deliver: bool,
    /// Commit time of the oldest unsettled event.
    pub oldest_unacknowledged: Option<Timestamp>,
    /// The event that holds back the confirmed position; `None` if nothing is unsettled.
    pub blocked_by: Option<HoldsBack>,
    /// In the configuration's order.
    pub sinks: Vec<SinkStatus>,
    /// What could not be delivered, and why.
    pub parked: ParkedStatus,
    /// `None` without a budget, and unless this relay streams from the slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wal_budget: Option<BudgetStatus>,
    /// The oldest events that halt the relay. Deprecated in favour of `parked.obstacles`.
    pub halted_events: Vec<HaltedEvent>,
    /// What the publication leaves out: while it does, idle positions are not confirmed.
    pub publication_gap: Option<PublicationGap>,
    /// Why the stored state cannot be read or written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_error: Option<StateError>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stale_schemas: Option<StaleSchemas>,
    /// What last went wrong; it stays when that is over.
    pub last_error: Option<LastError>,
    /// When it began with the configuration in force.
    pub started_at: Timestamp,
    /// How often the replication connection was made again.
    pub reconnects: u64,
}

/// The subjects whose last refresh has failed, with the first of them.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StaleSchemas {
    pub subjects: u64,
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

    /// Why the relay does not stream; of one in standby, who does.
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

    /// [`SinkStatus::outage`] of the sink with this name.
    pub fn outage_of(&self, sink: &str) -> Option<&BlockedDestination> {
        self.sinks.iter().find(|it| it.name == sink)?.outage()
    }

    pub fn recreated_topics(&self) -> impl Iterator<Item = &String> {
        self.sinks.iter().flat_map(|sink| &sink.recreated_topics)
    }

    /// The cause and the fix, if topics have lost their records.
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

    /// Removes what only a running session keeps current.
    pub fn clear_session(&mut self) {
        self.window_full = false;
        self.state_error = None;
        self.wal_budget = None;
        self.can_deliver = false;
        self.parked.catch_up_seconds_left = None;
        self.parked.retry_failure = None;
        self.blocked_by
            .iter_mut()
            .for_each(|it| it.reason = Some("the relay is not reading".to_owned()));
        // Another relay delivers these events.
        if matches!(self.state, State::Standby { .. }) {
            (self.window_events, self.window_bytes, self.oldest_unacknowledged, self.blocked_by) =
                Default::default();
            (self.parked, self.halted_events, self.publication_gap) = Default::default();
        }
    }

    /// What the active relay holds, for messages.
    pub fn lock_name(&self) -> &'static str {
        if self.group.is_some() { "the lease" } else { "the slot" }
    }

    /// Whether this sink, or a destination of it, takes nothing: as it reports itself, or since a refused event holds the
    /// position that the broker may still take.
    pub fn is_blocked(&self, sink: &SinkStatus) -> bool {
        !sink.blocked.is_empty() || self.holding(sink).next().is_some()
    }

    /// What keeps events with `refused: halt` from this sink, while that may go away by itself.
    pub fn holding(&self, sink: &SinkStatus) -> impl Iterator<Item = &ObstacleStatus> {
        let is_blocked = matches!(self.state, State::Blocked { .. });
        let name = &sink.name;
        let obstacles = self.parked.obstacles.iter();
        obstacles.filter(move |obstacle| is_blocked && obstacle.halts && obstacle.sink == *name)
    }
}

/// The oldest event that is not settled: nothing past it is confirmed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct HoldsBack {
    /// The row's id as text.
    pub event: String,
    /// The sink it goes to; empty if it has none.
    pub sink: String,
    /// Within the sink.
    pub destination: String,
    pub committed_at: Timestamp,
    /// Why it is not settled, if there is more to say than that it is under way.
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
    /// What is blocked; a bounded number of it.
    pub blocked: Vec<BlockedDestination>,
    /// Events that it acknowledged since the relay began.
    pub delivered: u64,
    /// Topics whose number of partitions changed within the last ten minutes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changed_topics: Vec<String>,
    /// Topics that were recreated or truncated within the last hour.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub recreated_topics: Vec<String>,
    /// A bounded number of its open circuit breakers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open_breakers: Vec<BlockedDestination>,
    /// Why it limits the rate of delivery, although it works.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub throttled: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct BlockedDestination {
    /// `None` is the whole sink.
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
    /// What it leaves out.
    pub reason: String,
    /// What to type.
    pub fix: Option<String>,
    /// Deprecated alias of `fix`.
    pub hint: Option<String>,
}

impl PublicationGap {
    pub fn new(reason: String, fix: Option<String>) -> Self {
        Self { reason, hint: fix.clone(), fix }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StateError {
    pub reason: String,
    pub fix: Option<String>,
    /// The source reads no events until it is resolved.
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
    fn the_weightiest_state_wins_whatever_the_order() {
        let by_weight = [
            State::Streaming,
            State::default(),
            standby(),
            blocked("topic `a`"),
            halted("event `1`", None),
            stopping(),
        ];
        for (index, heavier) in by_weight.iter().enumerate() {
            for lighter in &by_weight[..index] {
                assert_eq!(&combine([lighter.clone(), heavier.clone()]), heavier);
                assert_eq!(&combine([heavier.clone(), lighter.clone()]), heavier);
            }
        }
    }

    #[test]
    fn nothing_to_report_is_streaming() {
        assert_eq!(combine([]), State::Streaming);
    }

    #[test]
    fn every_reason_of_the_state_in_force_is_named_once() {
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
            confirmed: Position::new(0x16_B374_D848, 0),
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
