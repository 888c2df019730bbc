//! Carries the part of a relay's status that a running session determines. The core computes a
//! snapshot on each tick, and the driver copies it into the published [`RelayStatus`].

use pgoutbox_outbox::Position;

use super::state::{
    BudgetState, BudgetStatus, Clause, OldestUnsettledEvent, ParkedStatus, PublicationGap,
    RelayStatus, SinkStatus, State, StateError,
};
use crate::pause::PausedSink;

#[derive(Debug)]
pub struct SessionSnapshot {
    /// The relay's overall state, such as streaming, blocked or halted.
    pub state: State,
    /// See [`RelayStatus::state_causes`].
    pub state_causes: Vec<Clause>,
    /// The position that was last confirmed to the source.
    pub confirmed: Position,
    /// The newest position that the source has reported.
    pub received: Position,
    /// The number of unsettled events.
    pub window_events: u64,
    /// The size of the buffers that the source read those events into, which stay in memory until
    /// the events are settled.
    pub window_bytes: u64,
    /// Whether reading has stopped, because the window is full of events that can be neither sent
    /// nor parked.
    pub window_full: bool,
    /// See [`RelayStatus::window_at_limit`].
    pub window_at_limit: bool,
    /// Whether a new event would be read and sent, even if others are blocked or halted.
    pub can_deliver: bool,
    /// The oldest unsettled event, which holds back the confirmed position.
    pub blocked_by: Option<OldestUnsettledEvent>,
    pub sinks: Vec<SinkStatus>,
    pub paused: Vec<PausedSink>,
    pub parked: ParkedStatus,
    /// The limit on the slot's lag above which waiting events are parked to free the WAL, and
    /// whether that is happening. It is `None` if there is no such limit.
    pub wal_budget: Option<BudgetStatus>,
    /// See [`RelayStatus::has_halted_events`].
    pub has_halted_events: bool,
    /// What the publication leaves out, if it does not cover every outbox table.
    pub publication_gap: Option<PublicationGap>,
    /// Why the relay's stored state cannot be read or written.
    pub state_error: Option<StateError>,
}

impl SessionSnapshot {
    /// Whether nothing waits or fails, and no part of the status ends with time alone.
    pub fn is_quiet(&self) -> bool {
        let is_sink_quiet = |sink: &SinkStatus| {
            sink.blocked.is_empty()
                && sink.throttled.is_none()
                && sink.changed_topics.is_empty()
                && sink.recreated_topics.is_empty()
                && sink.recreated_exchanges.is_empty()
        };
        let ParkedStatus { events, waiting, failure, retry_failure, .. } = &self.parked;
        self.state == State::Streaming
            && self.window_events == 0
            && self.paused.is_empty()
            && self.sinks.iter().all(is_sink_quiet)
            && (*events, *waiting) == (0, 0)
            && failure.is_none()
            && retry_failure.is_none()
            && self.wal_budget.is_none_or(|budget| budget.state == BudgetState::Idle)
    }

    pub fn apply_to(self, status: &mut RelayStatus) {
        status.oldest_unacknowledged = self.blocked_by.as_ref().map(|event| event.committed_at);
        status.set_state(self.state, self.state_causes);
        status.confirmed = self.confirmed;
        status.received = self.received;
        status.window_events = self.window_events;
        status.window_bytes = self.window_bytes;
        status.window_full = self.window_full;
        status.window_at_limit = self.window_at_limit;
        status.can_deliver = self.can_deliver;
        status.blocked_by = self.blocked_by;
        status.sinks = self.sinks;
        status.paused = self.paused;
        status.parked = self.parked;
        status.wal_budget = self.wal_budget;
        status.has_halted_events = self.has_halted_events;
        status.publication_gap = self.publication_gap;
        status.state_error = self.state_error;
    }
}
