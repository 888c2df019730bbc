//! Queues events between the relay and the driver task of a request sink.
//!
//! The inbox is open while the driver has a connection. Closing it reports a [`SinkUpdate::Reset`].

use std::collections::VecDeque;

use parking_lot::Mutex;
use pgoutbox_routing::RoutedEvent;
use tokio::sync::Notify;

use crate::{DeduplicationScope, DeliveryId, Mailbox, Pace, Recall, SinkUpdate};

#[derive(Debug)]
pub(super) struct RequestInbox {
    pub mailbox: Mailbox,
    /// Wakes the driver when events are queued or the sink stops.
    pub work_available: Notify,
    /// Ends the driver's reconnect backoff when an operator asks for a retry.
    pub retry_requested: Notify,
    /// The maximum number of queued events.
    pub capacity: usize,
    /// The most events in one request.
    pub batch_size: usize,
    pub deduplication_scope: Mutex<DeduplicationScope>,
    state: Mutex<InboxState>,
}

#[derive(Debug, Default)]
struct InboxState {
    queue: VecDeque<(DeliveryId, RoutedEvent)>,
    /// How many events at the back of the queue wait for [`RequestInbox::flush`]. The driver runs
    /// in parallel with the relay, and would otherwise send the first events of a batch while
    /// the relay still pushes the rest. It stays 0 without batches.
    unflushed_events: usize,
    /// The number of queued events from each flush, oldest first. The driver never combines two
    /// flushes in one request. If an event is likely to fail, the relay can thus keep it out of
    /// the other events' request by flushing it separately. It stays empty without batches.
    flush_sizes: VecDeque<usize>,
    /// Whether the driver was told to end once it is idle.
    is_finishing: bool,
}

impl InboxState {
    fn flush(&mut self) {
        if self.unflushed_events > 0 {
            self.flush_sizes.push_back(self.unflushed_events);
            self.unflushed_events = 0;
        }
    }

    /// Deducts up to `max_events` from the count of the oldest flush, and returns how many it has
    /// deducted.
    fn take_from_oldest_flush(&mut self, max_events: usize) -> usize {
        let Some(flush_size) = self.flush_sizes.pop_front() else { return 0 };
        if flush_size > max_events {
            self.flush_sizes.push_front(flush_size - max_events);
        }
        flush_size.min(max_events)
    }
}

impl RequestInbox {
    pub(super) fn new(mailbox: Mailbox, capacity: usize, batch_size: usize) -> Self {
        mailbox.close();
        Self {
            mailbox,
            work_available: Notify::new(),
            retry_requested: Notify::new(),
            capacity,
            batch_size,
            deduplication_scope: Mutex::default(),
            state: Mutex::default(),
        }
    }

    /// Queues an event. Returns `false` if the inbox is full, or the mailbox does not admit it.
    pub(super) fn push(&self, id: DeliveryId, event: &RoutedEvent) -> bool {
        let mut state = self.state.lock();
        if !self.mailbox.admit_if(state.queue.len() < self.capacity) {
            return false;
        }
        state.queue.push_back((id, event.clone()));
        if self.batch_size > 1 {
            state.unflushed_events += 1;
        }
        true
    }

    /// Lets the driver take all queued events, and wakes it.
    pub(super) fn flush(&self) {
        if self.batch_size > 1 {
            self.state.lock().flush();
        }
        self.work_available.notify_one();
    }

    /// Removes the oldest events from the queue, for the driver to send. With batches, they are all
    /// from one flush.
    pub(super) fn take(&self, max_events: usize) -> Vec<(DeliveryId, RoutedEvent)> {
        let mut state = self.state.lock();
        let count = if self.batch_size > 1 {
            state.take_from_oldest_flush(max_events)
        } else {
            max_events.min(state.queue.len())
        };
        if count > 0 {
            self.mailbox.put_all(self.mailbox.owed_room());
        }
        state.queue.drain(..count).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().queue.is_empty()
    }

    /// Tells the driver to give up the events that are queued or in flight. A closed inbox has
    /// neither.
    pub(super) fn recall(&self) {
        // The lock keeps the driver from closing in between, after which it would not see the
        // recall.
        let _state = self.state.lock();
        if !self.mailbox.is_closed() && self.mailbox.begin_recall(Recall::LostStream) {
            self.work_available.notify_one();
        }
    }

    /// Starts to accept events. `was_blocked` says that the driver has reported the sink as
    /// blocked, which this revokes.
    pub(super) fn open(&self, was_blocked: bool) {
        let unblocked = was_blocked.then_some(SinkUpdate::Unblocked { destination: None });
        self.mailbox.open(unblocked.into_iter().chain([SinkUpdate::Room]));
    }

    /// Stops accepting events, and returns every delivery to the relay. No request may be in
    /// flight.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        self.mailbox.close();
        state.unflushed_events = 0;
        state.flush_sizes.clear();
        let unsent = state.queue.drain(..).map(|(id, _)| id).collect();
        // The pace has no effect on these sinks, which always have one event in flight per lane.
        self.mailbox.put_all([SinkUpdate::Withdrawn(unsent), SinkUpdate::Reset(Pace::Normal)]);
        self.mailbox.end_recall();
    }

    /// Tells the driver to end once it is idle. Returns whether the inbox is open, in which case
    /// deliveries may be pending.
    pub(super) fn finish(&self) -> bool {
        let mut state = self.state.lock();
        state.is_finishing = true;
        state.flush();
        self.work_available.notify_one();
        !self.mailbox.is_closed()
    }

    pub(super) fn is_finishing(&self) -> bool {
        self.state.lock().is_finishing
    }
}
