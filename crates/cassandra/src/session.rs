//! Implements [`Source`] for Cassandra. The backend starts a session once this instance holds the
//! lease.
//!
//! The *reader* sends new rows, resent rows, and the late rows that its sweeps find. It queues the
//! resulting progress in the *ledger*. The *keeper* stores that progress once the relay has
//! confirmed the rows.
//!
//! ```text
//!  reader: live rows, sweeps, resend ══ batches ══▶ relay
//!     │ ledger                                        │
//!     ▼                                               │
//!  keeper: sent records, progress ◀══ confirmed ══════╛
//! ```
//!
//! An event's place is its page number and its index in the page. So late and resent
//! rows are simply later events, and the core sees one ordered stream.
//!
//! The *feed* sends the reader's pages to the relay. A *chunk* is the rows that one step of a scan
//! returns. `resender` serves `pgoutbox resend`, and uses `redirect` if the operator has named a
//! destination other than the routed one.

mod ledger;
mod feed;
mod sweeper;
mod redirect;
mod resender;
mod reader;
mod keeper;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pgoutbox_outbox::Position;
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::debug;
use pgoutbox_relay::backend::OpenContext;
use pgoutbox_relay::resend::ResendOrder;
use pgoutbox_relay::source::{Batch, Health, Source};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use self::feed::Feed;
use self::keeper::Keeper;
use self::ledger::{Ledger, SharedLedger};
use self::reader::Reader;
use self::redirect::Redirect;
use self::resender::Resender;
use super::audit;
use super::preflight::GroupConnection;
use super::store::lease::{Lease, is_retriable, sending_period};
use super::store::locks::{LockTable, OwnLocks};
use super::store::parked::AbandonedRows;
use super::store::progress::Progress;
use super::store::registry::TopicStart;
use super::store::sent::SentLog;

/// How many batches can wait in the channel to the relay.
const MAX_QUEUED_BATCHES: usize = 4;
/// The time limit for the final checkpoint and the release of the locks and the lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// The connection, lease and stored state that the backend hands to a new session.
#[derive(Debug)]
pub struct SessionResources {
    /// The outbox table and the relay's consumer group, both validated.
    pub connected: GroupConnection,
    /// The channel to the core for the events of a *redirected* resend, which go to a destination
    /// that the operator has named.
    pub orders: mpsc::Sender<ResendOrder>,
    pub lease: Arc<Mutex<Lease>>,
    /// Identifies this process's locks in the application's lock table, which keep the group's
    /// other consumers out.
    pub locks: OwnLocks,
    /// Where the group began to read each configured topic, by topic name.
    pub starts: BTreeMap<String, TopicStart>,
    /// The stored progress, from which the session resumes.
    pub progress: Progress,
    /// The rows of skipped events and dead letters, which must not be sent again.
    pub abandoned: AbandonedRows,
}

/// The relay's handle to the session's task.
#[derive(Debug)]
pub struct CassandraSource {
    ledger: SharedLedger,
    /// How long the relay may send after a renewal of the lease.
    sending_period: Duration,
    /// Passes the confirmed position to the keeper. Dropping this sender ends the session.
    confirmed: watch::Sender<Position>,
    /// Receives the failure that stops reading. It is `None` once `ended` has returned.
    failure: Option<oneshot::Receiver<Failure>>,
    /// Tells the task whether to keep the lease when the session ends.
    keeps_lease: Arc<AtomicBool>,
    task: JoinHandle<Result<(), Failure>>,
}

impl CassandraSource {
    /// Spawns the session's task, and returns its handle and the stream of batches.
    pub fn start(
        resources: SessionResources,
        context: OpenContext<'_>,
    ) -> (Self, mpsc::Receiver<Batch>) {
        let SessionResources { connected, orders, lease, locks, starts, progress, abandoned } =
            resources;
        let outbox = &connected.outbox;
        let relay_state = connected.own_state();
        let (sender, batches) = mpsc::channel(MAX_QUEUED_BATCHES);
        // `progress.position` is the number of the first unsettled page, so everything before that
        // page starts out as confirmed.
        let (confirmed, confirmations) =
            watch::channel(Position::new(progress.position, /* sequence */ 0));
        let (failed, failure) = oneshot::channel();

        let ledger = Ledger::new_shared(&progress);
        let sent_log = SentLog::new(&relay_state, &outbox.config);
        let keeper = Keeper::new(
            lease,
            sent_log.clone(),
            Arc::clone(&ledger),
            confirmations.clone(),
            outbox.config.lease,
        );

        let feed = Feed {
            outbox: Arc::clone(outbox),
            window: context.window.clone(),
            batches: sender,
            ledger: Arc::clone(&ledger),
            progress,
            abandoned,
        };
        let resender = Resender::new(Redirect::new(context.config, orders));
        let resolved_strays = audit::ResolvedStrays::new(&connected);
        let reader =
            Reader::new(feed, context, relay_state, sent_log, resolved_strays, starts, resender);

        let sending_period = sending_period(outbox.config.lease);
        let keeps_lease = Arc::new(AtomicBool::new(false));
        let session = Session {
            connected,
            locks,
            ledger: Arc::clone(&ledger),
            confirmations,
            keeps_lease: Arc::clone(&keeps_lease),
        };
        let task = tokio::spawn(session.run(reader, keeper, failed));
        let failure = Some(failure);
        (Self { ledger, sending_period, confirmed, failure, keeps_lease, task }, batches)
    }
}

impl Source for CassandraSource {
    fn confirm(&self, position: Position) {
        self.confirmed.send_if_modified(|confirmed| {
            *confirmed = position.max(*confirmed);
            // No receiver is woken, because the keeper reads the position on its own schedule.
            false
        });
    }

    fn health(&self) -> Health {
        self.ledger.lock().health()
    }

    fn owned_until(&self) -> Option<Now> {
        Some(self.ledger.lock().lease_renewed_at + self.sending_period)
    }

    /// Never returns, because this source does not watch for a server shutdown.
    async fn wait_for_server_shutdown(&self, _: Duration) -> Failure {
        std::future::pending().await
    }

    async fn ended(&mut self) -> Failure {
        let failure = match &mut self.failure {
            Some(failure) => failure.await.ok(),
            None => None,
        };
        self.failure = None;
        failure.unwrap_or_else(|| Failure::transient("reading from Cassandra stopped"))
    }

    /// Does nothing and reports no position. The task runs until `finish`, which stores the final
    /// progress.
    async fn close(&mut self) -> Option<Position> {
        None
    }

    async fn keep_for_next_session(&mut self) -> bool {
        self.keeps_lease.store(true, Ordering::SeqCst);
        true
    }

    async fn finish(self) -> Result<(), Failure> {
        drop(self.confirmed);
        self.task
            .await
            .unwrap_or_else(|error| Err(Failure::transient("the session failed").cause(error)))
    }

    async fn abort(self) {
        drop(self.finish().await);
    }
}

struct Session {
    connected: GroupConnection,
    locks: OwnLocks,
    ledger: SharedLedger,
    confirmations: watch::Receiver<Position>,
    keeps_lease: Arc<AtomicBool>,
}

impl Session {
    /// Runs the session's activities, and sends the first failure to `failed`. Once the relay has
    /// ended the session, this stores the final progress, and releases the locks and the lease.
    async fn run(
        self,
        reader: Reader,
        mut keeper: Keeper,
        failed: oneshot::Sender<Failure>,
    ) -> Result<(), Failure> {
        let lock_table = LockTable::new(&self.connected.outbox);
        let failure = tokio::select! {
            () = self.stopped() => None,
            failure = reader.run() => Some(failure),
            failure = keeper.run() => Some(failure),
            failure = self.renew_locks(&lock_table) => Some(failure),
            never = Box::pin(audit::run_periodically(&self.connected)) => match never {},
            never = self.send_heartbeats() => match never {},
        };
        if let Some(failure) = failure {
            drop(failed.send(failure));
            // Until it stops, the relay still confirms acknowledged events. Storing those avoids
            // duplicates.
            self.stopped().await;
        }

        let close = async {
            keeper.checkpoint().await?;
            let progress = self.ledger.lock().stored_progress.clone();
            // A failure is ignored, because an unreleased lock only delays the next lease holder
            // until it expires.
            drop(lock_table.release(&self.locks, &progress).await);
            if self.keeps_lease.load(Ordering::SeqCst) {
                return Ok(());
            }
            keeper.release_lease().await
        };
        timeout(CLOSE_TIMEOUT, close)
            .await
            .unwrap_or_else(|_| Err(Failure::transient("timed out waiting for Cassandra")))
    }

    /// Waits until the relay ends the session.
    async fn stopped(&self) {
        // The condition never holds, so this returns only when the sender is dropped.
        drop(self.confirmations.clone().wait_for(|_| false).await);
    }

    /// Renews the locks three times per lease period, until another consumer takes one or an error
    /// is permanent.
    async fn renew_locks(&self, table: &LockTable) -> Failure {
        let mut previous_renewal_conflicted = false;
        loop {
            sleep(self.connected.outbox.config.lease / 3).await;
            let progress = self.ledger.lock().stored_progress.clone();
            match table.renew(&self.locks, &progress).await {
                // On a conflict, `renew` returns the lock that someone else holds or has just
                // changed. Only the second conflict in a row counts, because the first may come
                // from an earlier write of this relay that took effect late.
                Ok(Some(foreign_lock)) if previous_renewal_conflicted => {
                    return Failure::transient(format!(
                        "the group was taken over by {}",
                        foreign_lock.holder()
                    ));
                }
                Ok(foreign_lock) => previous_renewal_conflicted = foreign_lock.is_some(),
                Err(failure) if is_retriable(&failure) => {
                    debug!(%failure, "cannot renew the group's locks");
                }
                Err(failure) => return failure,
            }
        }
    }

    /// Keeps raising the counter from which the liveness check sees that this task is running.
    async fn send_heartbeats(&self) -> std::convert::Infallible {
        loop {
            self.ledger.lock().heartbeats += 1;
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }
}
