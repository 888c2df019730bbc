//! The contract between the relay and the store of its parked events.
//!
//! A store runs jobs one at a time, in order, and answers each except [`StoreJob::Refuse`]. It retries
//! [`StoreJob::Park`] and [`StoreJob::Remove`] until their outcome is certain. Once another process has opened the stream,
//! every write is answered with [`StoreAnswer::Fenced`].
//!
//! Before a session, the store assigns its events to queues with a [`Rerouter`](super::parked::Rerouter).
//!
//! A *barrier* is a position of the source from which on a write is as durable as the stream itself (guarantee 3). It is
//! `None` if the write already is. Behind a backlog, the stream reaches a barrier only much later, so a store that has
//! barriers also sends [`StoreAnswer::Durable`] as soon as it knows.

use std::collections::HashSet;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::control::ParkedRequest;
use super::parked::{ParkedEvent, ParkedPage, ParkedTotals, ParkedUnit, Refusal};
use super::receipt::ReceiptBatch;
use crate::outbox::{Place, Position};
use crate::primitives::failure::Failure;
use crate::sink::Recoveries;

/// Capacity of the job queue. The core has at most one job of each answered kind pending, or two of [`StoreJob::Record`].
const JOBS: usize = 64;

#[derive(Debug)]
pub enum StoreJob {
    /// Stores events. An event that is already stored keeps its row and takes the newer refusal.
    Park(Vec<ParkedEvent>),
    /// Reads up to this many events from each queue that starts at one of the places.
    Load(Vec<Place>, usize),
    /// Removes delivered events. Those in the second list were permanently rejected, and stay: as `dead`, or, if the refusal has a
    /// letter, parked without a key.
    Remove(Vec<Place>, Vec<(Place, Refusal)>),
    /// Records another rejection of a stored event. Best effort.
    Refuse(Place, Refusal),
    /// Applies an operator's request.
    Ask(ParkedRequest),
    /// Stores receipts. Only if [`StoreContent::takes_receipts`].
    Record(Arc<[ReceiptBatch]>),
}

#[derive(Debug)]
pub enum StoreAnswer {
    /// After an error, nothing was written.
    Parked(Result<ParkReceipt, Failure>),
    Loaded(Result<Vec<ParkedPage>, Failure>),
    Removed {
        events: usize,
        barrier: Option<Position>,
    },
    /// The events that the request affected, and the store's content afterwards. After an error, the request may or may
    /// not have been applied.
    Asked(Result<(Vec<Place>, StoreContent), Failure>),
    /// The receipts are stored, or the store has discarded them and exempts their events.
    Recorded,
    /// Every barrier up to this position has been met, also in later answers. This answers no job, and may never come.
    Durable(Position),
    /// The session must end: another process owns the stream, or the outcome of a write cannot be determined.
    Fenced(Failure),
}

#[derive(Clone, Debug, Default)]
pub struct ParkReceipt {
    /// Events that the store could not take. They remain unsettled.
    pub missing: Vec<Place>,
    pub barrier: Option<Position>,
}

/// A summary of what is stored.
#[derive(Clone, Debug, Default)]
pub struct StoreContent {
    pub units: Vec<ParkedUnit>,
    pub totals: ParkedTotals,
    /// Place and ID of the stored events that the source may redeliver.
    pub kept: HashSet<(Place, String)>,
    /// Covers all of the content.
    pub barrier: Option<Position>,
    /// Read only at the start of a session.
    pub takes_receipts: bool,
    pub start: Box<SessionStart>,
}

/// What a backend tells the core once per session. Tables are named by schema and name.
#[derive(Clone, Debug, Default)]
pub struct SessionStart {
    /// The source still flags the events that it flagged as backfilled in the previous session.
    pub continues_overlap: bool,
    /// Keys whose last parked event came from the stream, and so may be older than a backfilled one.
    pub repeated_keys: HashSet<u64>,
    /// Their parked events are not retried in this session, because unread rows may precede them.
    pub deferred_tables: HashSet<(String, String)>,
    pub recoveries: Recoveries,
}

impl StoreContent {
    pub fn dead_events(&self) -> u64 {
        // The totals are read later than the units, and an operator may delete rows in between.
        self.totals.events.saturating_sub(self.units.iter().map(|it| it.events).sum())
    }
}

/// The relay's handle to a store's worker task, which ends when the handle is dropped.
#[derive(Debug)]
pub struct Store {
    jobs: mpsc::Sender<StoreJob>,
    answers: mpsc::Receiver<StoreAnswer>,
    _worker: JoinSet<()>,
}

impl Store {
    pub fn spawn<F>(
        worker: impl FnOnce(mpsc::Receiver<StoreJob>, mpsc::Sender<StoreAnswer>) -> F,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (jobs, pending) = mpsc::channel(JOBS);
        let (answered, answers) = mpsc::channel(JOBS);
        let mut task = JoinSet::new();
        task.spawn(worker(pending, answered));
        Self { jobs, answers, _worker: task }
    }

    /// Queues a job without waiting. Fails only if the worker is gone or stuck.
    pub fn submit(&self, job: StoreJob) -> Result<(), Failure> {
        // Half of the queue is reserved for jobs that the core waits for.
        if matches!(job, StoreJob::Refuse(..)) && self.jobs.capacity() <= JOBS / 2 {
            return Ok(());
        }
        self.jobs
            .try_send(job)
            .map_err(|_| Failure::transient("the store of parked events does not accept jobs"))
    }

    /// Waits for the next answer. Safe to cancel.
    pub async fn answer(&mut self) -> Option<StoreAnswer> {
        self.answers.recv().await
    }
}
