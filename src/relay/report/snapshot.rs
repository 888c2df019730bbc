//! The part of a relay's status that a running session determines.

use super::state::{
    BudgetStatus, HaltedEvent, HoldsBack, ParkedStatus, PublicationGap, RelayStatus, SinkStatus,
    State, StateError,
};
use crate::outbox::Position;

/// The fields have the meaning of those in [`RelayStatus`].
#[derive(Debug)]
pub struct SessionSnapshot {
    pub state: State,
    pub confirmed: Position,
    pub received: Position,
    pub window_events: u64,
    pub window_bytes: u64,
    pub window_full: bool,
    pub can_deliver: bool,
    pub blocked_by: Option<HoldsBack>,
    pub sinks: Vec<SinkStatus>,
    pub parked: ParkedStatus,
    pub wal_budget: Option<BudgetStatus>,
    pub halted_events: Vec<HaltedEvent>,
    pub publication_gap: Option<PublicationGap>,
    pub state_error: Option<StateError>,
}

impl SessionSnapshot {
    pub fn apply_to(self, status: &mut RelayStatus) {
        status.oldest_unacknowledged = self.blocked_by.as_ref().map(|event| event.committed_at);
        status.state = self.state;
        status.confirmed = self.confirmed;
        status.received = self.received;
        status.window_events = self.window_events;
        status.window_bytes = self.window_bytes;
        status.window_full = self.window_full;
        status.can_deliver = self.can_deliver;
        status.blocked_by = self.blocked_by;
        status.sinks = self.sinks;
        status.parked = self.parked;
        status.wal_budget = self.wal_budget;
        status.halted_events = self.halted_events;
        status.publication_gap = self.publication_gap;
        status.state_error = self.state_error;
    }
}
