//! Defines the contract between the core and a backend's *resender*, which finds delivered events
//! and has the core send them again. The resender gives [`ResendOrder`]s, and receives
//! [`ResendUpdate`]s. Both identify an ordering key by its `u64` hash.
//!
//! 1. The resender has the core *watch* some keys. Their [live](super::core) events are delivered
//!    as usual, but also *noted*: the core keeps their IDs.
//! 2. It submits the keys' old events in pages, and gets an outcome for each. After a failure, the
//!    core withholds the key, that is, its later resent events, until the resender resumes it.
//! 3. It *ends* a key to get its noted events, and resends those too, so that the key's newest
//!    event arrives last.
//!
//! A resender that lists rows before it watches their keys first starts the core's *log* of all
//! live events. A watched key's logged events count as noted.
//!
//! The submodule `attempts` decides when the resender stops retrying a failing event. As long as at
//! most `MAX_ISOLATED_FAILING_KEYS` keys fail, the failures are blamed on those keys, rather than
//! on an outage.

mod attempts;

use std::collections::HashSet;
use std::sync::Arc;

use pgoutbox_outbox::{OutboxEvent, Transaction};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_routing::ResendRedirect;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::attempts::{Attempts, MAX_ISOLATED_FAILING_KEYS};

const ORDER_QUEUE_CAPACITY: usize = 4;

/// The capacity of the channel for [`ResendUpdate`]s. The core cannot wait for room, so the channel
/// must never fill, and unused capacity takes no memory.
///
/// Between two orders, each watched key or event in flight causes at most 17 updates: one `Noted`
/// or `Outcome`, and up to 16 `LiveAck`s, which is the core's limit per key. The capacity therefore
/// suffices for about 60,000 such keys and events.
pub const MAX_RESEND_UPDATES: usize = 1 << 20;

pub type ResendUpdateSender = mpsc::Sender<ResendUpdate>;

/// Identifies one attempt to resend an event. Tickets increase within a session.
pub type ResendTicket = u64;

/// An instruction from the resender to the core. A session that is ending ignores it.
#[derive(Debug)]
pub enum ResendOrder {
    /// Starts the log of live events anew. The reply has the IDs of recently streamed transactions,
    /// whose events were sent although a query may not see their rows yet. The resender waits until
    /// they are visible, so that it does not miss a key's newest event.
    StartLog(oneshot::Sender<Vec<u32>>),
    StopLog,
    Watch(WatchRequest),
    Send(ResendPage),
}

/// Sets the watched keys. This replaces the previous watch, and recalls the resent events that
/// are still queued.
#[derive(Debug)]
pub struct WatchRequest {
    /// The ordering keys whose live events are noted.
    pub keys: Vec<u64>,
    /// The incomplete keys, each with a destination that lacks its newest event. The core reports
    /// when that destination next acknowledges a live event of the key, because the key is
    /// then up to date there.
    pub incomplete: Vec<(u64, String)>,
    pub updates: ResendUpdateSender,
    pub reply: oneshot::Sender<WatchedKeys>,
}

/// The core's reply to a [`WatchRequest`].
#[derive(Debug)]
pub struct WatchedKeys {
    /// Whether the keys' noted events reach back to the start of the log. That is not so if the
    /// log has overflowed, or was never started.
    pub has_logged_events: bool,
    /// The watched keys that the resend must leave out, because they have held or parked events.
    /// Events that are only delayed by an outage do not count, because the resend can wait for
    /// their delivery.
    pub parked: HashSet<u64>,
}

/// The next events to resend, with the changes to their keys. The core applies the lists in the
/// order of the fields.
#[derive(Debug, Default)]
pub struct ResendPage {
    /// The time at which the operator requested the resend. Each event carries it in a header.
    pub requested_at: String,
    /// The destination that replaces the one from each event's route, if the operator named one.
    pub redirect_to: Option<ResendRedirect>,
    /// The latest [`ResendUpdate::SkipCount`] that the resender had before it read the events. If
    /// the count has risen, one of them may have been skipped since, so the core withholds them
    /// all. It is `None` if the resender cannot read withheld events again.
    pub skip_count: Option<u64>,
    /// Withheld keys to resume before the events are sent.
    pub resumed: Vec<u64>,
    pub events: Vec<ResentEvent>,
    /// Keys whose known rows have all been sent. Each gets a [`ResendUpdate::Noted`], and stays
    /// watched.
    pub ended: Vec<u64>,
    /// Keys that the resend is done with, which the core stops watching.
    pub finished: Vec<u64>,
}

#[derive(Clone, Debug)]
pub struct ResentEvent {
    pub ticket: ResendTicket,
    pub event: OutboxEvent,
    pub transaction: Transaction,
    /// Whether the resender has given up on this event or its key. The core then only routes the
    /// event to learn its destination, and reports it as rejected.
    pub is_omitted: bool,
}

/// A message from the core to the resender. Updates arrive in the order in which the core observed
/// their causes.
#[derive(Debug)]
pub enum ResendUpdate {
    Outcome(ResendTicket, ResendOutcome),
    /// Answers one key of [`ResendPage::ended`] with the events that were noted since its last such
    /// update, or with `None` if there were too many to note. If they are few, the core briefly
    /// delays the key's further live events, so that the resender can catch up.
    Noted(u64, Option<Vec<NotedEvent>>),
    /// Gives a key and the name of a destination that has acknowledged a live event of that key.
    /// The destination thus has a newer event than those resent so far.
    LiveAck(u64, String),
    /// Follows the outcomes of a page whose [`ResendPage::skip_count`] was outdated, and gives the
    /// current count.
    SkipCount(u64),
}

/// A live event of a watched key, whose row the resender must look up and send again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotedEvent {
    pub id: String,
    /// The transaction that must be visible before a query can find the row. It is `None` for a
    /// polled or backfilled event, whose row is visible already.
    pub xid: Option<u32>,
}

#[derive(Clone, Debug)]
pub struct ResendOutcome {
    pub result: ResendResult,
    /// The destination's name, or `None` if the event has no route.
    pub destination: Option<String>,
    /// The destination has or may have received the event.
    pub may_have_arrived: bool,
    /// Whether the event's key is now withheld.
    ///
    /// A failed attempt withholds the key. A permanent rejection does so only if a receiver may
    /// discard duplicates. That lets the resender store the rejection before the
    /// key's later events are sent. Without that record, a restarted resend could send the
    /// rejected event again, this time successfully. The receiver would discard the later events
    /// as duplicates, so the last event that it keeps for the key would be an old one.
    pub withholds_key: bool,
}

#[derive(Clone, Debug)]
pub enum ResendResult {
    /// `concurrency` is how many keys the destination currently takes in parallel, if that is
    /// limited.
    Acknowledged { concurrency: Option<usize> },
    /// The event is permanently rejected, so a retry would not help.
    Rejected(ResendRejection, Failure),
    /// This attempt has failed, but a retry may succeed.
    Failed(FailedAttempt),
    /// The event was not sent, because its key is withheld or a new watch has begun.
    Withheld,
}

/// Why a resent event is permanently rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResendRejection {
    /// The configuration drops or dead-letters such an event.
    Discarded,
    /// The event does not match its current schema, although an earlier version may have accepted
    /// it.
    SchemaViolation,
    Other,
}

#[derive(Clone, Debug)]
pub struct FailedAttempt {
    pub failure: Failure,
    /// When the destination was last known to work, if that is known. The resender uses it to tell
    /// a failing key from an outage.
    pub healthy_at: Option<Instant>,
    /// Whether the event was not sent at all, because its key or its destination has held or
    /// parked events.
    pub is_blocked: bool,
}

/// Logs that the event with this ID is not resent, and returns a line that says so in the resend's
/// report.
pub fn log_not_sent(event: &str, reason: &Failure) -> String {
    warn!(event, %reason, "cannot resend an event");
    format!("`{event}`: {}", message_with_fix(reason))
}

/// Returns the failure's message, followed by its fix if it has one.
pub fn message_with_fix(failure: &Failure) -> String {
    failure.known_fix().map_or_else(|| failure.to_string(), |fix| format!("{failure}; {fix}"))
}

/// The relay's handle to a resender task, which ends when the handle is dropped.
#[derive(Debug)]
pub struct Resender {
    orders: mpsc::Receiver<ResendOrder>,
    wake: Arc<Notify>,
    /// Aborts the task when dropped.
    worker: JoinSet<()>,
}

impl Resender {
    /// Starts the task. `worker` receives the sender for its orders, and the signal that
    /// [`Self::wake`] notifies.
    pub fn spawn<F>(worker: impl FnOnce(mpsc::Sender<ResendOrder>, Arc<Notify>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (mut this, orders) = Self::channel();
        this.worker.spawn(worker(orders, Arc::clone(&this.wake)));
        this
    }

    /// Creates a handle and the sender for its orders without a task, for a resender that runs
    /// within another task.
    pub fn channel() -> (Self, mpsc::Sender<ResendOrder>) {
        let (sender, orders) = mpsc::channel(ORDER_QUEUE_CAPACITY);
        (Self { orders, wake: Arc::default(), worker: JoinSet::new() }, sender)
    }

    /// Makes the task check for a resend that an operator has requested.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Waits for the next order. Safe to cancel.
    pub async fn next_order(&mut self) -> Option<ResendOrder> {
        self.orders.recv().await
    }
}
