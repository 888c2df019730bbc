//! What the reader's thread, the guard and the relay share. It carries messages and decides nothing.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Duration, Instant, timeout_at};

use super::contact::ServerContact;
use crate::postgres::source::progress::{Permit, StreamReport, StreamState, Urgency};
use crate::postgres::store::receipts::DiscardedReceipts;
use crate::primitives::clock::Now;
use crate::primitives::lsn::Lsn;
use crate::relay::source::RetainedLog;

#[derive(Debug, Default)]
pub(super) struct Link {
    /// From the reader.
    pub(super) report: Mutex<StreamReport>,
    pub(super) routine_check: Notify,
    pub(super) immediate_check: Arc<Notify>,
    /// How often the reader's loop has turned.
    pub(super) turns: AtomicU64,
    /// When the reader last knew that it holds the slot.
    pub(super) alive_at: Mutex<Option<Now>>,
    /// Commit of the transaction with a row that the server cannot send, if that ended the stream.
    pub(super) unsendable: OnceLock<Lsn>,
    /// The walsender's process ID while it owes a reply.
    pub(super) silent_walsender: Mutex<Option<i32>>,
    /// The reader gave up waiting for a reply.
    pub(super) has_timed_out: AtomicBool,
    /// From the guard.
    pub(super) permit: watch::Sender<Arc<Permit>>,
    pub(super) log: Mutex<Option<RetainedLog>>,
    /// When the silent walsender was last seen at work.
    pub(super) busy_at: Mutex<Option<Instant>>,
    /// `synchronous_standby_names` matches the walsender, so any confirmation could release a commit.
    pub(super) is_synchronous: AtomicBool,
    /// Since when the server has been shutting down, if it is.
    pub(super) stopping: watch::Sender<Option<Instant>>,
    /// More rows may count as published.
    pub(super) published: Arc<Notify>,
    /// From both.
    pub(super) contact: Mutex<ServerContact>,
    /// From the store, once the session owns the state.
    pub(super) discarded: OnceLock<DiscardedReceipts>,
}

impl Link {
    pub(super) fn new(permit: Permit) -> Self {
        Self { permit: watch::Sender::new(Arc::new(permit)), ..Self::default() }
    }

    pub(super) fn publish_report(&self, stream: &mut StreamState) {
        let request = stream.publish(&mut self.report.lock());
        match request {
            Some(Urgency::Routine) => self.routine_check.notify_one(),
            Some(Urgency::Immediate) => self.immediate_check.notify_one(),
            None => {}
        }
    }

    /// Waits until the server has been shutting down for `grace`. Safe to cancel.
    pub(super) async fn server_stops(&self, grace: Duration) {
        let mut stopping = self.stopping.subscribe();
        loop {
            let since = *stopping.borrow_and_update();
            // That fails only without a sender, and there is one here.
            let changed = async { drop(stopping.changed().await) };
            match since {
                None => changed.await,
                // It may turn out that only the guard's connection was ended.
                Some(since) if timeout_at(since + grace, changed).await.is_err() => return,
                Some(_) => {}
            }
        }
    }
}
