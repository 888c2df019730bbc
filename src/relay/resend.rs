//! The contract between the relay and a backend's resender, which finds delivered events and has the core send them again.

mod attempts;

use std::collections::HashSet;
use std::sync::Arc;

use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::warn;

pub use self::attempts::{Attempts, FEW_FAILURES};
use crate::outbox::{OutboxEvent, Transaction};
use crate::primitives::failure::Failure;
use crate::routing::ResendTarget;

/// Capacity of the order queue.
const ORDERS: usize = 4;

/// The capacity of a report queue, which allocates on demand. A watched key or an event in flight causes at most 17 reports
/// before the next order, so the queue never fills.
pub const MAX_REPORTS: usize = 1 << 20;

pub type ReportSender = mpsc::Sender<ResendReport>;

/// Identifies one attempt to resend an event. It grows within a session.
pub type ResendTicket = u64;

/// What the resender asks of the session. A session that is ending drops it.
#[derive(Debug)]
pub enum ResendOrder {
    Watch(WatchRequest),
    Send(ResendPage),
}

/// Replaces the previous request, and withdraws the resent events that are still queued.
#[derive(Debug)]
pub struct WatchRequest {
    /// The ordering keys whose live events are noted.
    pub keys: Vec<u64>,
    /// Further keys, each with the destination whose next live acknowledgement is reported.
    pub incomplete: Vec<(u64, String)>,
    pub reports: ReportSender,
    pub reply: oneshot::Sender<WatchedKeys>,
}

#[derive(Debug)]
pub struct WatchedKeys {
    /// Streamed transactions whose events were sent, and which a query may not see yet.
    pub recent: Vec<u32>,
    /// Keys with events that wait for something other than an outage or its catch-up.
    pub parked: HashSet<u64>,
}

#[derive(Debug, Default)]
pub struct ResendPage {
    pub asked_at: String,
    pub to: Option<ResendTarget>,
    /// Keys to unpause before the events are sent.
    pub resumed: Vec<u64>,
    pub events: Vec<ResentEvent>,
    /// Keys whose known rows have all been sent. Each gets a [`ResendReport::Noted`].
    pub ended: Vec<u64>,
    /// Keys whose live events need no longer be noted.
    pub finished: Vec<u64>,
}

#[derive(Clone, Debug)]
pub struct ResentEvent {
    pub ticket: ResendTicket,
    pub event: OutboxEvent,
    pub transaction: Transaction,
    /// It is only routed, and reported as rejected.
    pub is_omitted: bool,
}

/// In the order in which the core has seen them.
#[derive(Debug)]
pub enum ResendReport {
    Outcome(ResendTicket, ResendOutcome),
    /// A key's live events since the last such report; `None` if there were too many. If they are few, the core briefly holds
    /// back further ones.
    Noted(u64, Option<Vec<NotedEvent>>),
    /// A destination has acknowledged a live event of the key.
    LiveAck(u64, String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotedEvent {
    pub id: String,
    /// The transaction that a query must see to find the row. `None` if the event was read from its table.
    pub xid: Option<u32>,
}

#[derive(Clone, Debug)]
pub struct ResendOutcome {
    pub result: ResendResult,
    /// `None` without a route.
    pub destination: Option<String>,
    /// The destination has or may have received the event.
    pub may_have_arrived: bool,
    /// The key's later events are withheld until it is resumed. A rejection does so if a receiver may deduplicate them.
    pub pauses_key: bool,
}

#[derive(Clone, Debug)]
pub enum ResendResult {
    /// `concurrency` is how many keys the destination currently takes in parallel, if that is limited.
    Acknowledged {
        concurrency: Option<usize>,
    },
    /// A retry would not help.
    Rejected(ResendRejection, Failure),
    Failed(FailedAttempt),
    /// Its key is paused.
    Withheld,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResendRejection {
    /// The configuration drops or dead-letters such an event.
    Discarded,
    SchemaViolation,
    Other,
}

#[derive(Clone, Debug)]
pub struct FailedAttempt {
    pub failure: Failure,
    /// When the destination was last known to work.
    pub healthy_at: Option<Instant>,
    /// The event was not sent, because its key has parked events.
    pub is_blocked: bool,
}

/// Logs that an event is not resent, and returns the line for the operator.
pub fn log_not_sent(event: &str, reason: &Failure) -> String {
    warn!(event, %reason, "cannot resend an event");
    format!("`{event}`: {}", with_fix(reason))
}

pub fn with_fix(failure: &Failure) -> String {
    failure.known_fix().map_or_else(|| failure.to_string(), |fix| format!("{failure}; {fix}"))
}

/// The relay's handle to a resender task, which ends when the handle is dropped.
#[derive(Debug)]
pub struct Resender {
    orders: mpsc::Receiver<ResendOrder>,
    wake: Arc<Notify>,
    worker: JoinSet<()>,
}

impl Resender {
    pub fn spawn<F>(worker: impl FnOnce(mpsc::Sender<ResendOrder>, Arc<Notify>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (mut this, orders) = Self::channel();
        this.worker.spawn(worker(orders, Arc::clone(&this.wake)));
        this
    }

    /// For a resender that is part of another task.
    pub fn channel() -> (Self, mpsc::Sender<ResendOrder>) {
        let (sender, orders) = mpsc::channel(ORDERS);
        (Self { orders, wake: Arc::default(), worker: JoinSet::new() }, sender)
    }

    /// Makes the task look for an open job.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Waits for the next order. Safe to cancel.
    pub async fn order(&mut self) -> Option<ResendOrder> {
        self.orders.recv().await
    }
}
