//! Defines the state and the status of a relay, as operators see them.
//!
//! Several conditions can hold at once, such as a blocked sink, an event that halts the relay, and
//! a requested stop. The core reduces them to one [`State`]. The relay publishes it in a
//! [`RelayStatus`], on a watch channel, for the HTTP endpoint, the slot's monitor and the alerts.
//!
//! - `budget` describes the effect of `wal_budget`, the slot lag above which waiting events are
//!   parked to free the WAL.
//! - `failure` identifies the failures, which several parts of the status can share.
//! - `parked` describes the held and parked events by [obstacle](ObstacleStatus): a destination
//!   together with one reason why events wait for it.
//! - `merged` combines the obstacles that a report states as one.

mod budget;
mod failure;
mod parked;
mod merged;

pub use budget::{BudgetState, BudgetStatus};
pub use failure::{Clause, ReportedFailure, ReportedOrigin, StatedFailures, join_fixes};
pub use merged::{MergedObstacle, describe_unbound_keys, list_routing_keys};
pub use parked::{ObstacleStatus, ParkedStatus, show_or_skip_fix};
use pgoutbox_outbox::Position;
use pgoutbox_primitives::advice::{Advice, RESEND, VERIFY};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use super::journal::Tone;
use crate::ownership::Ownership;
use crate::parked::{grouping_code, outlasts_outage};
use crate::pause::{PAUSED_CODE, PausedSink};

/// How long before an exchange was created again the suggested resend begins. A resend selects
/// events by when they were written, which is before they were sent.
const RESEND_MARGIN_MICROS: i64 = 5 * 60 * 1_000_000;

/// The state of one relay.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum State {
    /// The relay is connecting, for the first time or after a lost connection.
    Starting { reason: String },
    /// The relay has passed its checks, but another instance holds the slot. `holder` describes
    /// that instance.
    Standby { holder: String },
    /// Events flow, or would if there were any. Some may be parked, or wait behind one that was
    /// rejected.
    Streaming,
    /// The relay waits for something that can clear without an operator, such as a broker outage. A
    /// transient failure counts as such even on a route with `refused: halt`, where its event holds
    /// back the confirmed position.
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
    /// The names of all states.
    pub const NAMES: [&'static str; 6] =
        ["streaming", "starting", "standby", "blocked", "halted", "stopping"];

    /// Returns the `Halted` state with the failure's message and fix.
    pub fn halted(failure: &Failure) -> Self {
        let fix = failure.known_fix().map(str::to_owned);
        Self::Halted { reason: failure.to_string(), fix }
    }

    /// Returns the `Halted` state whose reason and fix state each failure of `causes` once.
    pub fn halted_by(causes: &[Clause]) -> Self {
        let mut stated = StatedFailures::default();
        let reason = stated.describe(causes).join("; ");
        let fix = join_fixes(stated.as_slice().iter().filter_map(|failure| failure.fix.clone()));
        Self::Halted { reason, fix }
    }

    /// Returns the `Blocked` state whose reason states each failure of `causes` once.
    pub fn blocked_by(causes: &[Clause]) -> Self {
        Self::Blocked { reason: StatedFailures::default().describe(causes).join("; ") }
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
}

/// What a relay reports about itself. It is serialized directly into the JSON of `/status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct RelayStatus {
    #[serde(flatten)]
    pub state: State,
    /// The parts of the state's reason. It is empty if that reason has no known parts.
    #[serde(skip)]
    pub state_causes: Vec<Clause>,
    /// Who has the stream. Decisions depend on this, because `state` is only for display.
    #[serde(skip)]
    pub ownership: Ownership,
    pub state_since: Timestamp,
    /// The slot's name. It is `None` without a slot, and until a temporary slot has been named.
    pub slot: Option<String>,
    /// The consumer group of a Cassandra relay, which is its counterpart of `slot`. It is `None`
    /// for PostgreSQL.
    #[serde(rename = "group", skip_serializing_if = "Option::is_none")]
    pub consumer_group: Option<String>,
    /// The position last confirmed to the server.
    pub confirmed: Position,
    /// The end of the server's WAL, as last heard from it.
    pub received: Position,
    /// The number of unsettled events.
    pub window_events: u64,
    /// The size of the buffers that the source read the unsettled events into.
    pub window_bytes: u64,
    /// Whether the window is full of events that cannot be delivered, so that nothing is read
    /// until `blocked_by` is settled. It is false if the window is full while events flow.
    pub window_full: bool,
    /// Whether the window has no room, for any reason. Unread events may then wait in the source,
    /// so [`Self::undelivered`] is only a lower bound.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub window_at_limit: bool,
    /// Whether the last session would read and send a new event, even if others are blocked or
    /// halted. Use [`Self::is_delivering`], which also requires that it still runs.
    #[serde(skip)]
    pub can_deliver: bool,
    /// Commit time of the oldest unsettled event.
    pub oldest_unacknowledged: Option<Timestamp>,
    /// The event that holds back the confirmed position; `None` if nothing is unsettled.
    pub blocked_by: Option<OldestUnsettledEvent>,
    /// The sinks, in the order of the configuration.
    pub sinks: Vec<SinkStatus>,
    /// The sinks that an operator has paused. A pause does not count as blocked in `sinks`. The
    /// events that wait for it appear in `parked`, under obstacles with the code `paused`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paused: Vec<PausedSink>,
    /// What could not be delivered, and why.
    pub parked: ParkedStatus,
    /// Whether events are being parked to free the WAL. It is set only if the relay has a budget
    /// and streams from a slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wal_budget: Option<BudgetStatus>,
    /// Whether an undeliverable event halts the relay until an operator acts.
    #[serde(skip)]
    pub has_halted_events: bool,
    /// What the publication leaves out, if it does not cover every outbox table. During such a
    /// gap, the relay stops confirming WAL that appears to have no events, because the
    /// publication may have left some out.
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
    /// How often the relay has reconnected to its source since the process started.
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
    /// Sets the state together with the [parts of its reason](Self::state_causes).
    pub fn set_state(&mut self, state: State, causes: Vec<Clause>) {
        self.state = state;
        self.state_causes = causes;
    }

    /// Whether a session has failed, and the relay has not opened another yet.
    pub fn has_lost_session(&self) -> bool {
        // A relay has the default state just after a reload, whatever has happened before that.
        self.reconnects > 0
            && self.state != State::default()
            && matches!(self.state, State::Starting { .. } | State::Halted { .. })
    }

    /// Names the state for a person. Programs get [`State::name`], in which `starting` includes
    /// reconnecting.
    pub fn state_label(&self) -> &'static str {
        match self.state {
            State::Starting { .. } if self.has_lost_session() => "reconnecting",
            _ => self.state.name(),
        }
    }

    /// Whether a new event would be read and sent now.
    pub const fn is_delivering(&self) -> bool {
        self.ownership.is_owner() && self.can_deliver
    }

    /// WAL bytes that the slot still keeps for this relay, as far as it has heard from the server.
    pub const fn confirmed_lag_bytes(&self) -> u64 {
        self.received.distance_from(self.confirmed)
    }

    /// Events that were read and are still to be delivered: in memory or parked. Every total of
    /// waiting events comes from here.
    pub const fn undelivered(&self) -> u64 {
        self.only_in_memory() + self.parked.events
    }

    /// The undelivered events for a report, which counts the
    /// [incomplete](ObstacleStatus::incomplete) ones separately.
    pub fn undelivered_without_incomplete(&self) -> u64 {
        self.undelivered().saturating_sub(self.parked.incomplete())
    }

    /// The events in the window, without the parked ones that are loaded for a retry.
    pub const fn only_in_memory(&self) -> u64 {
        self.window_events.saturating_sub(self.parked.retrying)
    }

    /// Returns why the relay does not stream, or an empty string if it does. A standby names the
    /// active instance.
    pub fn reason(&self) -> String {
        match &self.state {
            State::Standby { holder } => format!("{} is held by {holder}", self.stream_name()),
            state => state.reason().unwrap_or_default().to_owned(),
        }
    }

    /// What the relay reads, for messages.
    pub fn stream_name(&self) -> String {
        match (&self.consumer_group, &self.slot) {
            (Some(consumer_group), _) => format!("group `{consumer_group}`"),
            (None, Some(slot)) => format!("slot `{slot}`"),
            (None, None) => "the slot".to_owned(),
        }
    }

    /// Returns why the sink with this name accepts no events at all, if that is so.
    pub fn outage_of(&self, sink: &str) -> Option<&BlockedDestination> {
        self.sinks.iter().find(|it| it.name == sink)?.outage()
    }

    pub fn is_paused(&self, sink: &str) -> bool {
        self.paused.iter().any(|paused| paused.sink == sink)
    }

    /// Whether the obstacle's events wait only for the pause or the outage of their whole sink.
    pub fn waits_for_stopped_sink(&self, obstacle: &ObstacleStatus) -> bool {
        let waits_for_pause = obstacle.code == PAUSED_CODE && self.is_paused(&obstacle.sink);
        waits_for_pause || (!obstacle.outlasts_outage && self.outage_of(&obstacle.sink).is_some())
    }

    /// Returns the obstacles that have a persisting failure of their own, oldest first.
    pub fn failing_obstacles(&self) -> impl Iterator<Item = &ObstacleStatus> {
        let obstacles = self.parked.obstacles.iter();
        obstacles.filter(|it| !it.catching_up && !self.waits_for_stopped_sink(it))
    }

    /// Whether `error` is still the reason of the state, of an obstacle or of a blocked
    /// destination.
    pub fn is_current_error(&self, error: &str) -> bool {
        let mut blocked = self.sinks.iter().flat_map(|sink| &sink.blocked);
        self.state.reason() == Some(error)
            || self.failing_obstacles().any(|obstacle| obstacle.reason == error)
            || blocked.any(|destination| destination.reason == error)
    }

    pub fn is_every_sink_paused(&self) -> bool {
        !self.paused.is_empty() && self.sinks.iter().all(|sink| self.is_paused(&sink.name))
    }

    /// Replaces the paused sinks while no session is running. Each keeps the count of waiting
    /// events that the last session reported, except in a standby, which has no events.
    pub fn set_pauses_between_sessions(&mut self, mut pauses: Vec<PausedSink>) {
        for pause in &mut pauses {
            if !self.ownership.is_standby()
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

    pub fn recreated_exchanges(&self) -> impl Iterator<Item = &String> {
        self.sinks.iter().flat_map(|sink| &sink.recreated_exchanges)
    }

    /// Returns a warning and its fix if RabbitMQ exchanges were recently deleted while in use,
    /// which removed their bindings.
    pub fn exchange_loss(&self) -> Option<Advice> {
        let mut exchanges = self.recreated_exchanges();
        let subject = match (exchanges.next()?, exchanges.count()) {
            (first, 0) => format!("exchange `{first}` was"),
            (first, more) => format!("exchange `{first}` and {more} more were"),
        };
        let cause = format!("{subject} deleted, and the relay restores only its own bindings");
        let recreated_at = self.sinks.iter().filter_map(|sink| sink.exchanges_recreated_at).min();
        let since = recreated_at.unwrap_or_else(Timestamp::now).plus_micros(-RESEND_MARGIN_MICROS);
        let resend = RESEND.with_args(["--since", since.format_with_date().as_str()]);
        let fix = format!(
            "bind the queues that `create.queues` does not list again, and resend the events that they missed before \
             retention deletes their rows: `{resend}`, or from an earlier time if the relay had a backlog; every \
             sink gets those events again, unless you add a filter such as `--aggregate-type`"
        );
        Some(Advice { cause, fix })
    }

    /// Returns a warning and its fix if Kafka topics were recently recreated or truncated, which
    /// removed delivered events.
    pub fn topic_loss(&self) -> Option<Advice> {
        let mut topics = self.recreated_topics();
        let (subject, verify) = match (topics.next()?, topics.count()) {
            (first, 0) => (format!("topic `{first}` was"), VERIFY.with_args(["--topic", first])),
            (first, more) => (format!("topic `{first}` and {more} more were"), VERIFY.to_string()),
        };
        // Only a Cassandra relay has a group, and `verify` is not available there.
        let fix = if self.consumer_group.is_some() {
            format!(
                "if consumers need those events, resend them before retention deletes their rows: `{RESEND} --all`; to spare \
                 other topics, replace `--all` with a filter such as `--aggregate-type`"
            )
        } else {
            format!(
                "if consumers need those events, run `{verify}` before retention deletes their rows; it counts them, and \
                 prints the command that resends them"
            )
        };
        let cause = format!("{subject} recreated or truncated, which removed delivered events");
        Some(Advice { cause, fix })
    }

    /// Resets the fields that would be misleading after a session has ended, because only a running
    /// session updates them.
    pub fn clear_session(&mut self) {
        self.window_full = false;
        self.window_at_limit = false;
        self.state_error = None;
        self.wal_budget = None;
        self.can_deliver = false;
        self.parked.catch_up_seconds_left = None;
        self.parked.retry_failure = None;
        if let Some(event) = &mut self.blocked_by {
            event.reason = Some("the relay is not reading".to_owned());
            event.failed_event = None;
            event.failure = None;
        }

        // A standby reports no waiting events, because the active instance delivers them.
        if self.ownership.is_standby() {
            self.window_events = 0;
            self.window_bytes = 0;
            self.oldest_unacknowledged = None;
            self.blocked_by = None;
            self.parked = ParkedStatus::default();
            self.has_halted_events = false;
            self.publication_gap = None;
        }
    }

    /// Returns the term that messages use for the lock that makes one instance the active one.
    pub fn lock_name(&self) -> &'static str {
        if self.consumer_group.is_some() { "the lease" } else { "the slot" }
    }

    /// Whether the sink reports itself or a destination as blocked, or has
    /// [`Self::blocking_obstacles`].
    pub fn is_blocked(&self, sink: &SinkStatus) -> bool {
        !sink.blocked.is_empty() || self.blocking_obstacles(sink).next().is_some()
    }

    /// Returns the obstacles by which this sink blocks the relay: those whose `refused: halt`
    /// events hold back the confirmed position. It returns none unless the relay's state is
    /// `Blocked`. If such events need an operator, the state is `Halted` instead.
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
    /// If `reason` quotes a failure, this is the ID of the event for which that was first seen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_event: Option<String>,
    /// The failure that `reason` quotes.
    #[serde(skip)]
    pub failure: Option<ReportedFailure>,
}

impl OldestUnsettledEvent {
    /// Makes `failure`, which was first seen for `failed_event`, the reason why this event waits.
    #[must_use]
    pub fn with_failure(mut self, failed_event: &str, failure: ReportedFailure) -> Self {
        self.failed_event = Some(failed_event.to_owned());
        self.reason = Some(match self.describe_other_failed_event() {
            Some(wait) => format!("{wait}: {}", failure.error),
            None => failure.error.clone(),
        });
        Self { failure: Some(failure), ..self }
    }

    /// Returns a text that names `failed_event`, if that is a different event than this one.
    pub fn describe_other_failed_event(&self) -> Option<String> {
        let other = self.failed_event.as_ref().filter(|failed| **failed != self.event)?;
        Some(format!("waiting on the failure first seen for event `{other}`"))
    }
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
    /// The number of events that the sink has delivered since the process started.
    pub delivered: u64,
    /// The number of further events that were not sent in that time, because the broker had them.
    pub found: u64,
    /// Topics whose number of partitions changed within the last ten minutes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changed_topics: Vec<String>,
    /// Topics that were recreated or truncated within the last hour.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub recreated_topics: Vec<String>,
    /// Exchanges that were in use, and had to be created again within the last hour.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub recreated_exchanges: Vec<String>,
    /// When the first of those exchanges was created again.
    #[serde(skip)]
    pub exchanges_recreated_at: Option<Timestamp>,
    /// The open circuit breakers. The length of the list is limited.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open_breakers: Vec<BlockedDestination>,
    /// Why the sink delivers at a reduced rate, for example because of a broker's quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub throttled: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct BlockedDestination {
    /// This is `None` if the whole sink is blocked.
    pub destination: Option<String>,
    pub reason: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// See [`ObstacleStatus::code`].
    #[serde(skip)]
    pub code: String,
    /// See [`ObstacleStatus::outlasts_outage`].
    #[serde(skip)]
    pub outlasts_outage: bool,
}

impl BlockedDestination {
    pub fn new(destination: Option<String>, failure: &Failure) -> Self {
        Self {
            destination,
            reason: failure.to_string(),
            fix: failure.known_fix().map(str::to_owned),
            code: grouping_code(failure),
            outlasts_outage: outlasts_outage(failure),
        }
    }

    /// Returns the failure of this entry, which belongs to `sink`.
    pub fn failure(&self, sink: &str) -> ReportedFailure {
        let failure = ReportedFailure::new(&self.reason, self.fix.clone());
        failure.with_destination(sink, self.destination.as_deref(), &self.code)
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
}

/// A lasting failure to read or write the relay's stored state.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct StateError {
    pub reason: String,
    pub fix: Option<String>,
    /// Whether the source reads no events until the error is resolved.
    pub stops_delivery: bool,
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
    fn a_state_names_each_failure_once() {
        let cause = |event: &str, topic, error: &str| {
            let failure = Failure::fixable(error).fix(format!("create `{topic}`"));
            Clause::new(event, ReportedFailure::of_delivery("events", Some(topic), &failure))
        };
        let causes =
            [cause("1", "a", "no `a`"), cause("2", "b", "no `b`"), cause("3", "a", "still no `a`")];
        // Event 3 has the same destination and error code as event 1, so its failure is omitted.
        let reason = "1: no `a`; 2: no `b`; 3";
        assert_eq!(State::blocked_by(&causes), blocked(reason));
        assert_eq!(State::halted_by(&causes), halted(reason, Some("create `a`; create `b`")));
    }

    #[test]
    fn a_relay_that_has_streamed_is_called_reconnecting() {
        let label = |state: &State, reconnects| {
            RelayStatus { state: state.clone(), reconnects, ..RelayStatus::default() }.state_label()
        };
        let disk_full = State::Starting { reason: "No space left on device".to_owned() };
        assert_eq!(label(&disk_full, 0), "starting");
        assert_eq!(label(&disk_full, 1), "reconnecting");
        assert_eq!(label(&State::default(), 1), "starting");
        assert_eq!(label(&halted("x", None), 1), "halted");
    }

    #[test]
    fn a_parked_event_that_is_being_retried_counts_once() {
        let parked = ParkedStatus { events: 1600, retrying: 1000, ..ParkedStatus::default() };
        let status = RelayStatus { window_events: 1018, parked, ..RelayStatus::default() };
        assert_eq!((status.only_in_memory(), status.undelivered()), (18, 1618));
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
