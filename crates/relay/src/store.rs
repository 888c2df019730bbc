//! Defines the contract between the relay and a backend's store of parked events and receipts.
//!
//! A store runs jobs one at a time, in order, and answers each except
//! [`StoreJob::RecordRejection`]. It retries [`StoreJob::Park`] and [`StoreJob::Remove`] until
//! their outcome is certain. Once another process has opened the stream, those two jobs and an
//! operator's request that writes get [`StoreAnswer::Fenced`] as their answer.
//!
//! The routes may have changed since an event was parked, so before each session the store assigns
//! its events to [queues](super::parked) again, with a [`Rerouter`](super::parked::Rerouter).
//!
//! A failover could lose a recent write to the store, so the relay must not confirm the events of a
//! write until it is *durable*: it survives any failover that the stream survives. A write's
//! *barrier* is a position of the source, and the write is durable once the stream has reached that
//! position. The barrier is `None` if the write is durable already. A stream with a backlog reaches
//! the barrier long after the write has become durable. To avoid that wait, a store that
//! has barriers also sends [`StoreAnswer::Durable`] as soon as it knows.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use pgoutbox_outbox::{Place, Position};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::{DeduplicationScope, ReceiptedRecord};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::control::ParkedRequest;
use super::parked::{ParkedEvent, ParkedPage, ParkedQueueSummary, ParkedTotals, Refusal};
use super::receipt::ReceiptBatch;

/// The capacity of the job queue and the answer queue. It is ample, because the core awaits the
/// answers of at most two writes of receipts, and of one job of each other kind.
const QUEUE_CAPACITY: usize = 64;

#[derive(Debug)]
pub enum StoreJob {
    /// Stores events. An event that is already stored keeps its row, which is updated with the
    /// newer failure.
    Park(Vec<ParkedEvent>),
    /// Reads the oldest events of some queues, up to the given number per queue. The list
    /// identifies each queue by the place of its first event. The store limits the answer to a few
    /// megabytes and one further event, so it may shorten pages and omit the later ones.
    Load(Vec<Place>, usize),
    /// Takes the events in the first list out of their queues. They are deleted as delivered,
    /// unless they are also in the second list.
    ///
    /// The second list has the permanently rejected events, each with the history of its failed
    /// deliveries. They stay stored as dead letters. An event that must still go to a dead-letter
    /// destination stays parked instead. It loses its ordering key, so that the key's later events
    /// do not wait for it.
    Remove(Vec<Place>, Vec<(Place, Refusal)>),
    /// Records another rejection of a stored event. Best effort.
    RecordRejection(Place, Refusal),
    /// Applies an operator's request, for example to retry or skip some parked events.
    ApplyRequest(ParkedRequest),
    /// Stores receipts. The core submits this only if [`StoreContent::takes_receipts`] is set.
    WriteReceipts(Arc<[ReceiptBatch]>),
}

#[derive(Debug)]
pub enum StoreAnswer {
    /// Answers [`StoreJob::Park`]. After an error, nothing was written.
    Parked(Result<ParkOutcome, Failure>),
    /// Answers [`StoreJob::Load`] with one page of events per queue.
    Loaded(Result<Vec<ParkedPage>, Failure>),
    /// Answers [`StoreJob::Remove`] with the number of delivered events that were deleted.
    Removed { events: usize, barrier: Option<Position> },
    /// Answers [`StoreJob::ApplyRequest`] with the places of the affected events, and the store's
    /// content afterwards. After an error, the request may or may not have been applied.
    RequestApplied(Result<(Vec<Place>, StoreContent), Failure>),
    /// Answers [`StoreJob::WriteReceipts`]. The receipts are stored, or else their events are
    /// exempt from the audit.
    ReceiptsWritten,
    /// Every write with a barrier up to this position is durable, even if its answer comes later.
    /// This answers no job, and a store need not send it.
    Durable(Position),
    /// The latest record of each Kafka partition, from the receipts that were stored before the
    /// session began. This answers no job, and a store need not send it.
    LatestRecords(Vec<ReceiptedRecord>),
    /// The session must end: another process owns the stream, or the outcome of a write cannot be
    /// determined.
    Fenced(Failure),
}

#[derive(Clone, Debug, Default)]
pub struct ParkOutcome {
    /// The events that could not be stored, and so remain unsettled. For example, the store
    /// copies an oversized value from the event's outbox row, which may be gone.
    pub missing: Vec<Place>,
    pub barrier: Option<Position>,
}

/// A summary of what is stored.
#[derive(Clone, Debug, Default)]
pub struct StoreContent {
    pub queues: Vec<ParkedQueueSummary>,
    /// The number and size of the parked and dead events.
    pub totals: ParkedTotals,
    /// The place and ID of each stored event that the source may deliver again. The core
    /// recognizes those events by this list, so that it does not send or store them twice.
    pub kept: HashSet<(Place, String)>,
    /// The barrier after which all of this content is durable.
    pub barrier: Option<Position>,
    /// Whether the store accepts receipts. The core reads this only at the start of a session.
    pub takes_receipts: bool,
    pub start: Box<SessionStart>,
}

/// What a backend tells the core once per session.
///
/// After a backfill, the stream can *overlap* with it: the stream delivers events that the backfill
/// has already sent. The core normally omits these duplicates. But suppose that the backfill has
/// sent a key's second event, and the stream then delivers its first and second. Omitting the
/// second would leave consumers with the first as the key's latest event. Such a key is therefore
/// *repeated*: its duplicates are sent too.
#[derive(Clone, Debug, Default)]
pub struct SessionStart {
    /// Whether the previous session's overlap continues, so that the core must remember which keys
    /// are repeated.
    pub continues_overlap: bool,
    /// The hashes of the keys that are already repeated when the session starts. Their last parked
    /// event came from the stream, so its delivery may follow newer events that the backfill has
    /// sent.
    pub repeated_keys: HashSet<u64>,
    /// The tables, by schema and name, whose parked events are not retried in this session. Such a
    /// table may have unread rows that are older than its parked events, and a retry would
    /// overtake those rows.
    pub deferred_tables: HashSet<(String, String)>,
    /// What the sinks include in their deduplication IDs.
    pub deduplication: DeduplicationScope,
    /// The commits whose events a sink may [find](pgoutbox_sink::SinkClient::find) instead of
    /// sending them. An earlier session may have read them from the stream, and no overlap
    /// repeats them on purpose. The range is empty for a session that reads the tables.
    pub candidate_commits: Range<Position>,
}

impl StoreContent {
    /// Returns the number of dead letters, which count in the totals but belong to no queue.
    pub fn dead_events(&self) -> u64 {
        // The queues can add up to more than the totals, which are read later: an operator may
        // delete rows in between.
        self.totals.events.saturating_sub(self.queues.iter().map(|it| it.events).sum())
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
    /// Runs `worker` as a task, with the channels for its jobs and answers.
    pub fn spawn<F>(
        worker: impl FnOnce(mpsc::Receiver<StoreJob>, mpsc::Sender<StoreAnswer>) -> F,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (jobs, pending) = mpsc::channel(QUEUE_CAPACITY);
        let (answered, answers) = mpsc::channel(QUEUE_CAPACITY);
        let mut task = JoinSet::new();
        task.spawn(worker(pending, answered));
        Self { jobs, answers, _worker: task }
    }

    /// Queues a job without waiting. Fails only if the worker is gone or stuck.
    pub fn submit(&self, job: StoreJob) -> Result<(), Failure> {
        // A best-effort job is dropped once the queue is half full, to leave room for the jobs that
        // the core waits for.
        if matches!(job, StoreJob::RecordRejection(..))
            && self.jobs.capacity() <= QUEUE_CAPACITY / 2
        {
            return Ok(());
        }
        self.jobs
            .try_send(job)
            .map_err(|_| Failure::transient("the store of parked events does not accept jobs"))
    }

    /// Waits for the next answer. Safe to cancel.
    pub async fn next_answer(&mut self) -> Option<StoreAnswer> {
        self.answers.recv().await
    }
}
