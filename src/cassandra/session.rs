//! One relay's time as the lease holder.
//!
//! ```text
//!  reader: live rows, sweeps, resend ══ batches ══▶ relay
//!     │ ledger                                        │
//!     ▼                                               │
//!  keeper: sent records, progress ◀══ confirmed ══════╛
//! ```
//!
//! Pages are numbered, and an event's place is its page and its index there. So late and resent rows are simply later
//! events, and the core sees one ordered stream.

mod ledger;
mod feed;
mod sweeper;
mod redirect;
mod resender;
mod reader;
mod keeper;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::debug;

use self::feed::Feed;
use self::keeper::Keeper;
use self::ledger::{Ledger, SharedLedger};
use self::reader::Reader;
use self::redirect::Redirect;
use self::resender::Resender;
use super::audit;
use super::preflight::Connected;
use super::store::lease::{Lease, is_retriable};
use super::store::locks::{LockTable, OwnLocks};
use super::store::parked::Abandoned;
use super::store::progress::Progress;
use super::store::registry::Start;
use super::store::sent::SentLog;
use crate::outbox::Position;
use crate::primitives::failure::Failure;
use crate::relay::backend::OpenContext;
use crate::relay::resend::ResendOrder;
use crate::relay::source::{Batch, Health, Source};

/// Batches on their way to the relay.
const BATCHES: usize = 4;
/// For the last writes.
const CLOSING: Duration = Duration::from_secs(5);
const HEARTBEAT: Duration = Duration::from_millis(200);

/// What the backend has acquired and read.
#[derive(Debug)]
pub struct Holder {
    pub connected: Connected,
    pub orders: mpsc::Sender<ResendOrder>,
    pub lease: Arc<Mutex<Lease>>,
    pub locks: OwnLocks,
    /// The configured topics.
    pub starts: BTreeMap<String, Start>,
    /// As it is stored.
    pub progress: Progress,
    pub abandoned: Abandoned,
}

#[derive(Debug)]
pub struct CassandraSource {
    ledger: SharedLedger,
    /// Dropping it ends the session.
    confirmed: watch::Sender<Position>,
    failure: Option<oneshot::Receiver<Failure>>,
    task: JoinHandle<Result<(), Failure>>,
}

impl CassandraSource {
    pub fn start(holder: Holder, context: OpenContext<'_>) -> (Self, mpsc::Receiver<Batch>) {
        let Holder { connected, orders, lease, locks, starts, progress, abandoned } = holder;
        let outbox = &connected.outbox;
        let rows = connected.relay();
        let (sender, batches) = mpsc::channel(BATCHES);
        let (confirmed, confirmations) = watch::channel(Position::new(progress.position, 0));
        let (failed, failure) = oneshot::channel();
        let ledger = Ledger::shared(&progress);
        let sent = SentLog::new(&rows, &outbox.config);
        let keeper = Keeper::new(
            lease,
            sent.clone(),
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
        let reader = Reader::new(feed, context, rows, sent, starts, resender);
        let session = Session { connected, locks, ledger: Arc::clone(&ledger), confirmations };
        let task = tokio::spawn(session.run(reader, keeper, failed));
        (Self { ledger, confirmed, failure: Some(failure), task }, batches)
    }
}

impl Source for CassandraSource {
    fn confirm(&self, position: Position) {
        self.confirmed.send_if_modified(|confirmed| {
            // The keeper reads it on its own schedule.
            *confirmed = position.max(*confirmed);
            false
        });
    }

    fn health(&self) -> Health {
        self.ledger.lock().health()
    }

    async fn server_stops(&self, _: Duration) -> Failure {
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

    async fn close(&mut self) -> Option<Position> {
        None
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
    connected: Connected,
    locks: OwnLocks,
    ledger: SharedLedger,
    confirmations: watch::Receiver<Position>,
}

impl Session {
    async fn run(
        self,
        reader: Reader,
        mut keeper: Keeper,
        failed: oneshot::Sender<Failure>,
    ) -> Result<(), Failure> {
        let table = LockTable::new(&self.connected.outbox);
        let failure = tokio::select! {
            () = self.stopped() => None,
            failure = reader.run() => Some(failure),
            failure = keeper.run() => Some(failure),
            failure = self.keep_locks(&table) => Some(failure),
            never = Box::pin(audit::watch(&self.connected)) => match never {},
            never = self.beat() => match never {},
        };
        if let Some(failure) = failure {
            drop(failed.send(failure));
            // The relay still takes acknowledgements, each of which avoids a duplicate.
            self.stopped().await;
        }
        let close = async {
            keeper.checkpoint().await?;
            let progress = self.ledger.lock().stored.clone();
            // A lock that stays only delays the next holder.
            drop(table.release(&self.locks, &progress).await);
            keeper.release().await
        };
        timeout(CLOSING, close)
            .await
            .unwrap_or_else(|_| Err(Failure::transient("timed out waiting for Cassandra")))
    }

    async fn stopped(&self) {
        drop(self.confirmations.clone().wait_for(|_| false).await);
    }

    async fn keep_locks(&self, table: &LockTable) -> Failure {
        let mut was_taken = false;
        loop {
            sleep(self.connected.outbox.config.lease / 3).await;
            let progress = self.ledger.lock().stored.clone();
            match table.renew(&self.locks, &progress).await {
                // Once, it may be a delayed write of this relay.
                Ok(Some(lock)) if was_taken => {
                    return Failure::transient(format!(
                        "the group was taken over by {}",
                        lock.holder()
                    ));
                }
                Ok(lock) => was_taken = lock.is_some(),
                Err(failure) if is_retriable(&failure) => {
                    debug!(%failure, "cannot renew the group's locks");
                }
                Err(failure) => return failure,
            }
        }
    }

    async fn beat(&self) -> std::convert::Infallible {
        loop {
            self.ledger.lock().turns += 1;
            sleep(HEARTBEAT).await;
        }
    }
}
