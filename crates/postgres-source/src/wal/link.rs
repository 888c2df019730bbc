//! Holds the state that the WAL reader's thread, the guard and the relay share. It only carries
//! messages between them.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use pgoutbox_postgres_replication::walsender::WalsenderActivity;
use pgoutbox_postgres_store::receipts::DiscardedReceipts;
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::source::RetainedLog;
use tokio::sync::{Notify, watch};
use tokio::time::{Duration, Instant, timeout_at};

use super::contact::ServerContact;
use super::standbys::Standbys;
use crate::progress::{Permit, ReaderProgress, StreamState, Urgency};

#[derive(Debug, Default)]
pub(super) struct Link {
    // The reader writes the following fields.
    /// The reader's latest positions.
    pub(super) reader_progress: Mutex<ReaderProgress>,
    /// Asks the guard for a check because the WAL has advanced, which can wait.
    pub(super) deferred_check: Notify,
    /// Asks the guard to check the catalog and store the progress soon.
    pub(super) routine_check: Notify,
    /// Asks the guard to do so without delay. A survey also notifies this when it finishes, so
    /// that the guard takes its result.
    pub(super) immediate_check: Arc<Notify>,
    /// The iteration count of the reader's loop, for the liveness probe.
    pub(super) reader_iterations: AtomicU64,
    /// Whether the reader sleeps, because the stream is silent and nothing is due. Its progress
    /// does not change meanwhile.
    pub(super) is_reader_asleep: watch::Sender<bool>,
    /// When the reader last knew that it holds the slot.
    pub(super) alive_at: Mutex<Option<Now>>,
    /// If the stream ended at a row that the server cannot send, such as one above 1 GB, this is
    /// the row's commit LSN.
    pub(super) unsendable_commit: OnceLock<Lsn>,
    /// The process ID of the walsender that the guard's next check should observe. The guard takes
    /// it, so each request is served once.
    pub(super) walsender_to_observe: Mutex<Option<i32>>,
    /// Whether the reader timed out waiting for a reply.
    pub(super) has_timed_out: AtomicBool,

    // The guard writes the following fields.
    pub(super) permit: watch::Sender<Arc<Permit>>,
    /// The end of the WAL, and the [WAL budget](pgoutbox_relay::core). This is `None` if there is
    /// no budget, or if the guard has not queried the WAL's end yet.
    pub(super) retained_wal: Mutex<Option<RetainedLog>>,
    /// The answer to `walsender_to_observe`, until the reader takes it.
    pub(super) observation: Mutex<Option<WalsenderObservation>>,
    /// Since when the server has been shutting down, if it is.
    pub(super) shutting_down_since: watch::Sender<Option<Instant>>,
    /// Wakes the task that sets the status column, when more rows may count as processed.
    pub(super) rows_processed: Arc<Notify>,

    /// What is known about the server's synchronous standbys.
    pub(super) standbys: Standbys,
    /// When the server was last reachable. Both the reader and the guard update it.
    pub(super) contact: Mutex<ServerContact>,
    /// The receipts that could not be written, and whose loss the stored state does not record
    /// yet. While there are any, the reader's tagged positions are 2 bytes short instead of 1,
    /// so that the next process can learn of the loss from the slot. The guard sets this field
    /// when it starts, if the session stores state.
    pub(super) discarded_receipts: OnceLock<DiscardedReceipts>,
}

/// What a walsender was doing when the guard looked.
#[derive(Clone, Copy, Debug)]
pub(super) struct WalsenderObservation {
    pub(super) pid: i32,
    pub(super) activity: WalsenderActivity,
    /// When the query was sent.
    pub(super) at: Instant,
}

impl Link {
    pub(super) fn new(permit: Permit) -> Self {
        Self { permit: watch::Sender::new(Arc::new(permit)), ..Self::default() }
    }

    /// Updates `reader_progress` from the reader's state, and wakes the guard if the reader has
    /// requested a check.
    pub(super) fn share_progress(&self, stream: &mut StreamState) {
        let request = stream.share_progress(&mut self.reader_progress.lock());
        match request {
            Some(Urgency::Deferred) => self.deferred_check.notify_one(),
            Some(Urgency::Routine) => self.routine_check.notify_one(),
            Some(Urgency::Immediate) => self.immediate_check.notify_one(),
            None => {}
        }
    }

    /// Waits until the server has been shutting down for `grace`. Safe to cancel.
    pub(super) async fn wait_for_server_shutdown(&self, grace: Duration) {
        let mut stopping = self.shutting_down_since.subscribe();
        loop {
            let since = *stopping.borrow_and_update();
            // `changed` fails only without a sender, and `self` holds the sender.
            let changed = async { drop(stopping.changed().await) };
            match since {
                None => changed.await,
                Some(since) => {
                    // The guard resets `shutting_down_since` if it can connect again, and the wait
                    // then starts over.
                    let has_grace_expired = timeout_at(since + grace, changed).await.is_err();
                    if has_grace_expired {
                        return;
                    }
                }
            }
        }
    }
}
