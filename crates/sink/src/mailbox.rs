//! Carries a sink's updates, such as acknowledgements, from the sink's threads to the relay, in
//! order.
//!
//! The relay is woken once, however many updates accumulate before it takes them. At full speed,
//! one wake-up covers hundreds of deliveries.
//!
//! The mailbox also decides [whether the sink may accept an event](Mailbox::admit). It may not:
//!
//! - while it is [closed](Mailbox::close), for example because it has no connection;
//! - until the relay has taken the last [barrier](Mailbox::put_barrier), such as the reset with
//!   which the sink reopens. The relay would otherwise send new events ahead of those that it must
//!   send again;
//! - while a [recall](Mailbox::begin_recall) is in progress.
//!
//! A sink must admit an event and take it under one lock of its own, and close under that lock too.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{DeliveryId, Outcome, Recall, SinkUpdate};

/// The barrier of a closed mailbox, which the relay never reaches.
const CLOSED: u64 = u64::MAX;

/// A queue of updates from one sink to the relay. Clones are cheap, and share the queue.
#[derive(Clone, Debug, Default)]
pub struct Mailbox {
    contents: Arc<Contents>,
}

#[derive(Debug, Default)]
struct Contents {
    updates: Mutex<Vec<SinkUpdate>>,
    /// How many updates the relay has taken. It is written only while `updates` is locked.
    taken: AtomicU64,
    /// Wakes the relay when the queue stops being empty.
    notify: Arc<Notify>,
    is_connected: AtomicBool,
    /// The sequence number of the last update that the relay must take before it may send.
    barrier: AtomicU64,
    /// Whether the sink has declined an event because it was full, and has not reported room
    /// since.
    owes_room: AtomicBool,
    recalls: Mutex<Recalls>,
    recall_ended: Notify,
}

#[derive(Debug, Default)]
struct Recalls {
    /// The strongest recall since the sink last admitted an event.
    last: Option<Recall>,
    /// That recall, until it ends.
    pending: Option<Recall>,
}

impl Mailbox {
    /// Creates a mailbox that wakes the relay through `notify`, which several mailboxes may share.
    pub fn new(notify: Arc<Notify>) -> Self {
        Self { contents: Arc::new(Contents { notify, ..Contents::default() }) }
    }

    pub fn put(&self, update: SinkUpdate) {
        self.put_all([update]);
    }

    pub fn put_outcome(&self, id: DeliveryId, outcome: Outcome) {
        self.put(SinkUpdate::Outcome(id, outcome));
    }

    /// Appends several updates, with one lock and at most one wake-up. The iterator runs under the
    /// lock, so it must not block.
    pub fn put_all(&self, updates: impl IntoIterator<Item = SinkUpdate>) {
        self.put_all_numbered(updates, |_| {});
    }

    /// Appends the updates like [`Mailbox::put_all`], and calls `on_numbered` with the last one's
    /// sequence number, which counts from 1, before the relay can take any of them. The relay has
    /// taken them all once [`Mailbox::updates_taken`] reaches that number.
    pub fn put_all_numbered(
        &self,
        updates: impl IntoIterator<Item = SinkUpdate>,
        on_numbered: impl FnOnce(u64),
    ) {
        let must_wake_relay = {
            let mut waiting = self.contents.updates.lock();
            let was_empty = waiting.is_empty();
            waiting.extend(updates);
            on_numbered(self.updates_taken() + waiting.len() as u64);
            was_empty && !waiting.is_empty()
        };
        // The relay always takes all updates, so only the first one needs to wake it.
        if must_wake_relay {
            self.contents.notify.notify_one();
        }
    }

    /// Returns whether the sink may accept an event now. If not, it must decline the event.
    pub fn admit(&self) -> bool {
        let mut recalls = self.contents.recalls.lock();
        let barrier = self.contents.barrier.load(Ordering::Acquire);
        let admits = recalls.pending.is_none() && self.updates_taken() >= barrier;
        if admits {
            recalls.last = None;
        }
        admits
    }

    /// Like [`Mailbox::admit`], for a sink that can be full. Such a sink must pass on
    /// [`Mailbox::owed_room`] whenever it gains room.
    pub fn admit_if(&self, has_room: bool) -> bool {
        if !has_room {
            self.contents.owes_room.store(true, Ordering::Relaxed);
        }
        has_room && self.admit()
    }

    /// Returns a [`SinkUpdate::Room`] if the sink has declined an event for lack of room since the
    /// last call. Call it under the same lock as [`Mailbox::admit_if`].
    pub fn owed_room(&self) -> Option<SinkUpdate> {
        self.contents.owes_room.swap(false, Ordering::Relaxed).then_some(SinkUpdate::Room)
    }

    /// Appends updates that the relay must take before another event is admitted. They must include
    /// a [`SinkUpdate::Room`] or [`SinkUpdate::Reset`], which makes it offer its events again.
    pub fn put_barrier(&self, updates: impl IntoIterator<Item = SinkUpdate>) {
        // Taking the maximum leaves a closed mailbox closed.
        let barrier = &self.contents.barrier;
        self.put_all_numbered(updates, |number| _ = barrier.fetch_max(number, Ordering::AcqRel));
    }

    /// Admits no event until [`Mailbox::open`]. A new mailbox is open.
    pub fn close(&self) {
        self.contents.barrier.store(CLOSED, Ordering::Release);
    }

    pub fn is_closed(&self) -> bool {
        self.contents.barrier.load(Ordering::Acquire) == CLOSED
    }

    /// Admits events again, with `updates` as a [barrier](Mailbox::put_barrier).
    pub fn open(&self, updates: impl IntoIterator<Item = SinkUpdate>) {
        self.put_all_numbered(updates, |n| self.contents.barrier.store(n, Ordering::Release));
    }

    /// Begins a recall, and returns whether the sink must act on it and then call
    /// [`Mailbox::end_recall`]. It need not if an earlier recall has asked for as much, and no
    /// event was admitted since. [`Recall::Stalled`] is never tracked, because it promises
    /// nothing.
    pub fn begin_recall(&self, reason: Recall) -> bool {
        let mut recalls = self.contents.recalls.lock();
        let is_new = reason > recalls.last.unwrap_or(Recall::Stalled);
        if is_new {
            *recalls = Recalls { last: Some(reason), pending: Some(reason) };
        }
        is_new
    }

    /// Returns the recall that has begun and not ended, if there is one.
    pub fn pending_recall(&self) -> Option<Recall> {
        self.contents.recalls.lock().pending
    }

    /// Ends the pending recall, if any, because the client will transmit no recalled event again. A
    /// sink that has given up deliveries must close first, so that their reset precedes new events.
    pub fn end_recall(&self) {
        if self.contents.recalls.lock().pending.take().is_none() {
            return;
        }
        self.contents.recall_ended.notify_one();
        // An event may have been declined meanwhile. A closed sink reports room when it opens.
        if !self.is_closed() {
            self.put(SinkUpdate::Room);
        }
    }

    /// Waits until no recall is pending. This is cancel safe. Only one task may wait at a time.
    pub async fn wait_until_recalled(&self) {
        while self.pending_recall().is_some() {
            self.contents.recall_ended.notified().await;
        }
    }

    /// Records whether the sink is connected to its broker. A change adds no update, but wakes the
    /// relay.
    pub fn set_connected(&self, is_connected: bool) {
        let was_connected = self.contents.is_connected.swap(is_connected, Ordering::Relaxed);
        if was_connected != is_connected {
            self.wake_relay();
        }
    }

    /// Wakes the relay for a change that has no update, such as one in the sink's diagnostics. An
    /// idle relay would otherwise notice it only after seconds.
    pub fn wake_relay(&self) {
        self.contents.notify.notify_one();
    }

    pub fn is_connected(&self) -> bool {
        self.contents.is_connected.load(Ordering::Relaxed)
    }

    /// Calls `visit` for each waiting update in order, without removing it.
    pub fn peek(&self, visit: impl FnMut(&SinkUpdate)) {
        self.contents.updates.lock().iter().for_each(visit);
    }

    /// Returns how many updates the relay has taken, which is also the sequence number of the last
    /// of them.
    pub fn updates_taken(&self) -> u64 {
        self.contents.taken.load(Ordering::Acquire)
    }

    /// Waits until the mailbox has an update. This is cancel safe. The mailbox must not share its
    /// `Notify` with another, whose waiter could consume the wake-up.
    #[cfg(any(test, feature = "internals"))]
    pub async fn wait_for_update(&self) {
        while self.contents.updates.lock().is_empty() {
            self.contents.notify.notified().await;
        }
    }

    /// Moves all updates into the empty vector `into`, by swapping it with the queue so that its
    /// allocation is reused. The caller must handle all of them before it gives the sink
    /// another event, because the sink treats a taken update as handled.
    pub fn take(&self, into: &mut Vec<SinkUpdate>) {
        debug_assert!(into.is_empty());
        let mut updates = self.contents.updates.lock();
        mem::swap(&mut *updates, into);
        self.contents.taken.fetch_add(into.len() as u64, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    // `SinkUpdate::Room` stands for any update in these tests.

    #[tokio::test]
    async fn updates_come_out_in_the_order_they_went_in() {
        let mailbox = Mailbox::default();
        for id in 0..3 {
            mailbox.put_outcome(DeliveryId(id), Outcome::Acknowledged);
        }
        mailbox.wait_for_update().await;
        let mut updates = Vec::new();
        mailbox.take(&mut updates);
        let ids: Vec<u64> = updates
            .iter()
            .filter_map(|update| match update {
                SinkUpdate::Outcome(id, _) => Some(id.0),
                _ => None,
            })
            .collect();
        assert_eq!(ids, [0, 1, 2]);
    }

    #[test]
    fn the_taken_count_reaches_a_sequence_number_only_when_that_update_is_taken() {
        let mailbox = Mailbox::default();
        let mut number = 0;
        mailbox.put(SinkUpdate::Room);
        mailbox.take(&mut Vec::new());
        mailbox.put(SinkUpdate::Room);
        mailbox.put_all_numbered([SinkUpdate::Room, SinkUpdate::Room], |given| number = given);
        assert!(mailbox.updates_taken() < number);
        mailbox.take(&mut Vec::new());
        assert_eq!(mailbox.updates_taken(), number);
    }

    #[test]
    fn a_reopened_sink_admits_nothing_until_the_relay_has_taken_its_updates() {
        let mailbox = Mailbox::default();
        assert!(mailbox.admit());
        mailbox.close();
        // A barrier does not open a closed sink.
        mailbox.put_barrier([SinkUpdate::Room]);
        mailbox.take(&mut Vec::new());
        assert!(!mailbox.admit());

        mailbox.open([SinkUpdate::Room]);
        assert!(!mailbox.admit());
        mailbox.take(&mut Vec::new());
        assert!(mailbox.admit());
    }

    #[test]
    fn a_recall_is_repeated_only_for_a_stronger_reason_or_a_new_event() {
        let mailbox = Mailbox::default();
        assert!(!mailbox.begin_recall(Recall::Stalled));
        for reason in [Recall::Outage, Recall::LostStream] {
            assert!(mailbox.begin_recall(reason));
            assert_eq!(mailbox.pending_recall(), Some(reason));
            assert!(!mailbox.admit());
            mailbox.end_recall();
            assert!(!mailbox.begin_recall(reason));
            assert_eq!(mailbox.pending_recall(), None);
        }
        assert!(mailbox.admit());
        assert!(mailbox.begin_recall(Recall::Outage));
    }

    #[test]
    fn the_end_of_a_recall_wakes_the_relay_even_if_the_sink_is_closed() {
        let mailbox = Mailbox::default();
        // The end of an earlier recall must not count for the next one.
        mailbox.begin_recall(Recall::Outage);
        mailbox.end_recall();

        mailbox.begin_recall(Recall::LostStream);
        let mut waiting = pin!(mailbox.wait_until_recalled());
        assert!(waiting.as_mut().now_or_never().is_none());
        mailbox.close();
        mailbox.end_recall();
        assert!(waiting.now_or_never().is_some());
    }

    #[test]
    fn a_sink_owes_one_report_of_room_after_it_was_full() {
        let mailbox = Mailbox::default();
        assert!(mailbox.admit_if(/* has_room */ true));
        assert!(mailbox.owed_room().is_none());
        assert!(!mailbox.admit_if(/* has_room */ false));
        assert!(matches!(mailbox.owed_room(), Some(SinkUpdate::Room)));
        assert!(mailbox.owed_room().is_none());
    }

    #[tokio::test]
    async fn a_new_update_wakes_the_relay_after_the_mailbox_was_emptied() {
        let mailbox = Mailbox::default();
        mailbox.put(SinkUpdate::Room);
        mailbox.wait_for_update().await;
        mailbox.take(&mut Vec::new());
        let other = mailbox.clone();
        let waiter = tokio::spawn(async move { other.wait_for_update().await });
        // Let the task start to wait on the empty mailbox.
        tokio::task::yield_now().await;
        mailbox.put(SinkUpdate::Room);
        waiter.await.unwrap();
    }
}
