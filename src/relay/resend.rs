//! The contract between the relay and a backend's resender, which finds delivered events and has the core send them again.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;

use crate::outbox::{OutboxEvent, Transaction};
use crate::primitives::failure::Failure;
use crate::routing::ResendTarget;

/// Capacity of the order queue.
const ORDERS: usize = 4;

/// Takes the core's answer to an order. Sending never waits; dropping it tells the resender that the session is ending.
pub type Reply<T> = oneshot::Sender<T>;

/// Tells what came of a page.
pub type PageDone = oneshot::Receiver<Result<PageOutcome, Failure>>;

/// What the resender asks of the session.
#[derive(Debug)]
pub enum ResendOrder {
    /// Notes live events of these keys from now on, and of no others.
    Watch(Vec<u64>, Reply<WatchedKeys>),
    Send(ResendPage),
    /// A page has failed, and the next one starts no later than that did.
    Restart,
}

#[derive(Debug)]
pub struct WatchedKeys {
    /// Transactions whose events were sent, and which a query may not see yet.
    pub recent: Vec<u32>,
    /// Keys with events that wait for something.
    pub parked: HashSet<u64>,
}

#[derive(Debug)]
pub struct ResendPage {
    pub events: Vec<ResentEvent>,
    pub asked_at: String,
    pub to: Option<ResendTarget>,
    /// Keys of which nothing else is to come.
    pub ended: Vec<u64>,
    /// Those of them that have got live events since they were watched. The others are forgotten. `None` if there were too many
    /// to be noted: then the page's keys have to be watched and found again.
    pub noted: Reply<Option<Vec<NotedKey>>>,
    /// Told once every event has an outcome.
    pub done: Reply<Result<PageOutcome, Failure>>,
}

#[derive(Clone, Debug)]
pub struct ResentEvent {
    pub event: OutboxEvent,
    pub transaction: Transaction,
}

#[derive(Debug)]
pub struct NotedKey {
    pub ordering_key: u64,
    /// In their order.
    pub events: Vec<NotedEvent>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotedEvent {
    pub id: String,
    pub xid: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageOutcome {
    pub sent: u64,
    /// For each event that was not: which, and why.
    pub not_sent: Vec<String>,
    /// Keys that were stopped after repeated failures, or have an event that the schema does not accept.
    pub stopped: u64,
    /// From handing the page over to its last acknowledgement: live events may have waited behind it for so long.
    pub took: Duration,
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
