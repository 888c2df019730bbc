//! The queue between the relay and the driver.

use std::collections::VecDeque;
use std::mem;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::outbox::Shape;
use crate::routing::RoutedEvent;
use crate::sink::{DeliveryId, Mailbox, Pace, Recoveries, Report};

#[derive(Debug)]
pub(super) struct RequestInbox {
    pub mailbox: Mailbox,
    pub filled: Notify,
    pub hurried: Notify,
    pub capacity: usize,
    pub recoveries: Mutex<Recoveries>,
    state: Mutex<InboxState>,
}

#[derive(Debug, Default)]
struct InboxState {
    queue: VecDeque<(DeliveryId, RoutedEvent)>,
    /// The relay must have taken this many reports, or it would still send its new events again after an earlier reset.
    open_after: Option<u64>,
    owes_room: bool,
    is_finishing: bool,
}

impl RequestInbox {
    pub(super) fn new(mailbox: Mailbox, capacity: usize) -> Self {
        let (filled, hurried, recoveries, state) = Default::default();
        Self { mailbox, filled, hurried, capacity, recoveries, state }
    }

    pub(super) fn push(&self, id: DeliveryId, event: &RoutedEvent) -> bool {
        let mut state = self.state.lock();
        let has_room = state.queue.len() < self.capacity
            && state.open_after.is_some_and(|it| it <= self.mailbox.taken());
        if has_room {
            state.queue.push_back((id, event.clone()));
        }
        state.owes_room |= !has_room;
        has_room
    }

    pub(super) fn recoveries_of(&self, shape: &Shape) -> Option<u32> {
        self.recoveries.lock().get(&shape.schema)?.get(&shape.table).copied()
    }

    pub(super) fn take(&self, most: usize) -> Vec<(DeliveryId, RoutedEvent)> {
        let mut state = self.state.lock();
        let count = most.min(state.queue.len());
        if count > 0 && mem::take(&mut state.owes_room) {
            self.mailbox.put(Report::Room);
        }
        state.queue.drain(..count).collect()
    }

    pub(super) fn open(&self, was_blocked: bool) {
        let mut state = self.state.lock();
        let reports = was_blocked
            .then_some(Report::Unblocked { destination: None })
            .into_iter()
            .chain([Report::Room]);
        self.mailbox.put_all_numbered(reports, |number| state.open_after = Some(number));
    }

    /// Returns every delivery to the relay. No request may be in flight.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.open_after = None;
        let unsent = state.queue.drain(..).map(|(id, _)| id).collect();
        self.mailbox.put_all([Report::Withdrawn(unsent), Report::Reset(Pace::SlowStart)]);
    }

    /// Tells the driver to end once it is idle. Returns whether it may have deliveries.
    pub(super) fn finish(&self) -> bool {
        let mut state = self.state.lock();
        state.is_finishing = true;
        self.filled.notify_one();
        state.open_after.is_some()
    }

    pub(super) fn is_finishing(&self) -> bool {
        self.state.lock().is_finishing
    }
}
