//! Writes a Cassandra session's checkpoints on a timer.
//!
//! A checkpoint takes the settled entries from the ledger. It records their rows in the sent log,
//! and then stores the progress, which also renews this instance's lease.
//!
//! That order matters. A row behind the stored cursor that is not in the sent log counts as late,
//! and would be sent again.
//!
//! The progress consists of the cursors and of `position`, which is the number of the first page
//! that is not settled.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_outbox::Position;
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep_until};

use super::ledger::{LedgerEntry, SharedLedger};
use crate::store::lease::{Lease, is_retriable, renewal_interval};
use crate::store::progress::Progress;
use crate::store::sent::{SentLog, SentRows};

/// Keeps the stored progress up to date, and the lease alive.
pub(super) struct Keeper {
    lease: Arc<Mutex<Lease>>,
    sent_log: SentLog,
    ledger: SharedLedger,
    /// The position up to which the relay has settled all events.
    confirmed: watch::Receiver<Position>,
    checkpoint_interval: Duration,
    /// The latest settled progress, with the settled rows that are not in the sent log yet.
    settled: LedgerEntry,
}

impl Keeper {
    pub(super) fn new(
        lease: Arc<Mutex<Lease>>,
        sent_log: SentLog,
        ledger: SharedLedger,
        confirmed: watch::Receiver<Position>,
        lease_duration: Duration,
    ) -> Self {
        let settled = LedgerEntry {
            progress: ledger.lock().stored_progress.clone(),
            sent: SentRows::default(),
            has_late_rows: false,
        };
        Self {
            lease,
            sent_log,
            ledger,
            confirmed,
            checkpoint_interval: renewal_interval(lease_duration),
            settled,
        }
    }

    /// Writes checkpoints until one fails permanently, or the lease is lost.
    pub(super) async fn run(&mut self) -> Failure {
        loop {
            let next = Instant::now() + self.checkpoint_interval;
            match self.checkpoint().await {
                Err(failure) if !is_retriable(&failure) => return failure,
                // Count the consecutive failures, so that they are logged if they recur. A success
                // resets the count.
                result => self.ledger.lock().write_failures.record_attempt(result.err()),
            }
            sleep_until(next).await;
        }
    }

    /// Stores everything that the relay has confirmed. This is safe to cancel, because the next
    /// call writes what remains.
    pub(super) async fn checkpoint(&mut self) -> Result<(), Failure> {
        let confirmed = *self.confirmed.borrow();
        self.ledger.lock().take_settled(confirmed, &mut self.settled);
        if self.settled.has_late_rows {
            // Before late rows enter the sent log, store the new page number, without moving the
            // cursors.
            //
            // A new session deletes every parked event whose page number is at least the stored
            // `position`, because it expects to read those rows again. But only a sweep reads a
            // late row again, and a sweep ignores the rows in the sent log. If the sent log were
            // written first, a crash could therefore lose a late row whose event was parked.
            let stored = self.ledger.lock().stored_progress.clone();
            self.save(Progress { position: self.settled.progress.position, ..stored }).await?;
        }

        // `write` removes each row from `settled.sent` once it is recorded. Even a failed write may
        // have recorded some rows.
        let rows_before = self.settled.sent.count();
        let result = self.sent_log.write(&mut self.settled.sent).await;
        let recorded_rows = rows_before - self.settled.sent.count();
        self.ledger.lock().unrecorded_rows -= recorded_rows;
        result?;
        if self.settled.has_late_rows {
            self.settled.has_late_rows = false;
            self.ledger.lock().has_unrecorded_late_rows = false;
        }

        self.save(self.settled.progress.clone()).await
    }

    pub(super) async fn release_lease(&self) -> Result<(), Failure> {
        self.lease.lock().await.release().await
    }

    /// Stores `progress`, which renews the lease, and notes the progress and the time of the
    /// renewal in the ledger.
    async fn save(&self, progress: Progress) -> Result<(), Failure> {
        let began = Now::read();
        self.lease.lock().await.save(&progress).await?;
        let mut ledger = self.ledger.lock();
        ledger.stored_progress = progress;
        ledger.lease_renewed_at = began;
        Ok(())
    }
}
