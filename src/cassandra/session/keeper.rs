//! Records settled rows, then stores the progress, which also renews the lease.
//!
//! That order matters: a cursor ahead of the records would make its rows look late.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep_until};

use super::ledger::{Entry, SharedLedger};
use crate::cassandra::store::lease::{Lease, is_retriable, renewal_interval};
use crate::cassandra::store::progress::Progress;
use crate::cassandra::store::sent::{SentLog, SentRows};
use crate::outbox::Position;
use crate::primitives::failure::Failure;

pub(super) struct Keeper {
    lease: Arc<Mutex<Lease>>,
    sent: SentLog,
    ledger: SharedLedger,
    confirmed: watch::Receiver<Position>,
    interval: Duration,
    /// Settled, but not completely written.
    settled: Entry,
}

impl Keeper {
    pub(super) fn new(
        lease: Arc<Mutex<Lease>>,
        sent: SentLog,
        ledger: SharedLedger,
        confirmed: watch::Receiver<Position>,
        duration: Duration,
    ) -> Self {
        let settled = Entry {
            progress: ledger.lock().stored.clone(),
            sent: SentRows::default(),
            has_late: false,
        };
        Self { lease, sent, ledger, confirmed, interval: renewal_interval(duration), settled }
    }

    pub(super) async fn run(&mut self) -> Failure {
        loop {
            let next = Instant::now() + self.interval;
            match self.checkpoint().await {
                Err(failure) if !is_retriable(&failure) => return failure,
                result => self.ledger.lock().writes.note(result.err()),
            }
            sleep_until(next).await;
        }
    }

    /// Safe to cancel.
    pub(super) async fn checkpoint(&mut self) -> Result<(), Failure> {
        let confirmed = *self.confirmed.borrow();
        self.ledger.lock().take_settled(confirmed, &mut self.settled);
        if self.settled.has_late {
            // The next session removes what was parked beyond the stored position. Once recorded, a late row is never
            // read again, so its parked copy must be safe first.
            let stored = self.ledger.lock().stored.clone();
            self.save(Progress { position: self.settled.progress.position, ..stored }).await?;
        }
        let before = self.settled.sent.count();
        let written = self.sent.write(&mut self.settled.sent).await;
        self.ledger.lock().unrecorded -= before - self.settled.sent.count();
        written?;
        if std::mem::take(&mut self.settled.has_late) {
            self.ledger.lock().has_late = false;
        }
        self.save(self.settled.progress.clone()).await
    }

    pub(super) async fn release(&self) -> Result<(), Failure> {
        self.lease.lock().await.release().await
    }

    async fn save(&self, progress: Progress) -> Result<(), Failure> {
        let began = Instant::now();
        self.lease.lock().await.save(&progress).await?;
        let mut ledger = self.ledger.lock();
        ledger.stored = progress;
        ledger.renewed_at = began;
        Ok(())
    }
}
