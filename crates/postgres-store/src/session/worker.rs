//! Implements the relay's store for PostgreSQL: a background task that reads and writes
//! `pgoutbox.parked` and stores receipts. It runs one job after the other, so that the relay never
//! waits for the database.
//!
//! Between jobs, it tells the relay when its writes have become [durable](super::durability), so
//! that they would survive a failover. At the start of a session, it also runs an [`OffsetScan`]
//! while no job is waiting.
//!
//! The answer `Fenced` ends the relay's session: either another session has taken the relay over,
//! or this one can no longer tell what is stored.
//!
//! The connection opens on first use. If the relay stores receipts, the connection then stays
//! open, because a server that has reached `max_connections` would not provide another.

use std::time::Duration;

use pgoutbox_config::PostgresConfig;
use pgoutbox_outbox::{Place, Position};
use pgoutbox_postgres_client::{CANCELED, Connector, RenewedSession, SqlSession};
use pgoutbox_primitives::backoff::BackoffPolicy;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{debug, warn};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_relay::control::ParkedRequest;
use pgoutbox_relay::parked::{ParkedEvent, Refusal};
use pgoutbox_relay::receipt::{Disposition, FinalOutcome};
use pgoutbox_relay::store::{ParkOutcome, Store, StoreAnswer, StoreContent, StoreJob};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use super::durability::{DurabilityChecks, durable_position};
use crate::parked;
use crate::parked::{EpochClaim, ParkedWrite};
use crate::receipts::{OffsetScan, ReceiptWriter};

/// How long the connection stays open without a job, unless receipts are stored.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The backoff between attempts to park or to remove events.
const RETRY_BACKOFF: BackoffPolicy =
    BackoffPolicy { first: Duration::from_millis(250), longest: Duration::from_secs(10) };
/// The total size of the events that one job loads. A single event may exceed it.
const MAX_LOAD_BYTES: usize = 4 << 20;

/// Reads the summary of the stored events that a session starts with. `position` is where its
/// source begins. Events may have been deleted since the last summary, so this also deletes the
/// values that they have left behind.
#[boxed]
pub async fn read_content(
    session: &SqlSession,
    claim: &EpochClaim,
    position: Lsn,
) -> Result<StoreContent, Failure> {
    // Unused values only take space, so a failure here must not stop the relay.
    if let Err(failure) = parked::delete_orphaned_values(session, claim).await {
        debug!(%failure, "cannot delete the values of removed events");
    }

    let slot = &claim.slot;
    Ok(StoreContent {
        queues: parked::queues(session, slot).await?,
        totals: parked::totals(session, slot).await?,
        // These are the stored events that the source may deliver again.
        kept: parked::settled_since(session, slot, position).await?,
        // An earlier write may not be durable yet. For a streaming relay, this barrier is the
        // current end of the WAL, which covers them all.
        barrier: Some(claim.barrier(session).await?.into()),
        ..StoreContent::default()
    })
}

/// Starts the worker for a session that begins at `position` with `content`. `receipts` is `None`
/// if the relay stores no receipts, and `offset_scan` also if it has no Kafka sink.
pub fn start(
    connector: &Connector,
    source: PostgresConfig,
    claim: EpochClaim,
    position: Lsn,
    content: &StoreContent,
    receipts: Option<ReceiptWriter>,
    offset_scan: Option<OffsetScan>,
) -> Store {
    let application_name_suffix = "parking";
    let session = connector.session(application_name_suffix);
    let mut durability = DurabilityChecks::new();
    if let Some(barrier) = awaited_barrier(content) {
        durability.on_barrier(barrier);
    }
    let worker = StoreWorker {
        source,
        claim,
        start_position: position,
        session,
        receipts,
        durability,
        offset_scan,
    };
    Store::spawn(|jobs, answers| worker.run(jobs, answers))
}

struct StoreWorker {
    source: PostgresConfig,
    claim: EpochClaim,
    /// Where the slot was at the session's start.
    start_position: Lsn,
    session: RenewedSession,
    receipts: Option<ReceiptWriter>,
    /// Schedules the checks of whether the barriers that the relay awaits have become durable.
    durability: DurabilityChecks,
    /// This is `None` once the scan has ended.
    offset_scan: Option<OffsetScan>,
}

enum Task {
    Job(Box<StoreJob>),
    CheckDurability,
    ScanOffsets,
}

impl StoreWorker {
    async fn run(mut self, mut jobs: mpsc::Receiver<StoreJob>, answers: mpsc::Sender<StoreAnswer>) {
        while let Some(task) = self.next_task(&mut jobs).await {
            let answer = match task {
                Task::Job(job) => self.run_job(*job).await,
                Task::CheckDurability => self.check_durability().await,
                Task::ScanOffsets => self.scan_offsets().await,
            };
            let Some(answer) = answer else { continue };
            if let Some(barrier) = barrier_of(&answer) {
                self.durability.on_barrier(barrier);
            }
            if answers.send(answer).await.is_err() {
                return;
            }
        }
    }

    /// Waits for the next job or other task. Returns `None` once the session has ended.
    async fn next_task(&mut self, jobs: &mut mpsc::Receiver<StoreJob>) -> Option<Task> {
        sabotage::panic_if_requested("store_worker");
        let check_at = self.durability.due_at();
        // A check that is due goes first, because another job is always waiting while the relay
        // works off a backlog.
        if check_at.is_some_and(|at| at <= Instant::now()) {
            return Some(Task::CheckDurability);
        }

        let check = check_at.map(|at| (at, Task::CheckDurability));
        let scan = self.offset_scan.as_ref().map(|scan| (scan.due_at(), Task::ScanOffsets));
        let Some((due_at, task)) = check.into_iter().chain(scan).min_by_key(|(at, _)| *at) else {
            return self.next_job(jobs).await.map(Box::new).map(Task::Job);
        };
        match timeout_at(due_at, jobs.recv()).await {
            Ok(job) => job.map(Box::new).map(Task::Job),
            Err(_) => Some(task),
        }
    }

    /// Advances the scan of the receipts, and returns an answer if it has ended.
    async fn scan_offsets(&mut self) -> Option<StoreAnswer> {
        let records = self.offset_scan.as_mut()?.advance(&mut self.session).await?;
        self.offset_scan = None;
        Some(StoreAnswer::LatestRecords(records))
    }

    /// Asks the server which writes are durable, and returns an answer if there are new ones. A
    /// failure is only logged, because the relay also learns that a write is durable when the
    /// stream passes the write's barrier.
    async fn check_durability(&mut self) -> Option<StoreAnswer> {
        let checked =
            async { durable_position(self.session.get().await?, &self.claim.server_run).await };
        let found = checked.await.unwrap_or_else(|failure| {
            debug!(%failure, "cannot check whether the parked events are durable");
            None
        });
        self.durability.on_checked(found).map(StoreAnswer::Durable)
    }

    /// Waits for the next job, and meanwhile renews or closes the idle connection. Returns `None`
    /// once the session has ended.
    async fn next_job(&mut self, jobs: &mut mpsc::Receiver<StoreJob>) -> Option<StoreJob> {
        // There is a renewal time only while the connection is open.
        while let Some(renew_at) = self.session.renew_at() {
            let stays_open = self.receipts.is_some();
            let deadline = if stays_open { renew_at } else { Instant::now() + IDLE_TIMEOUT };
            match timeout_at(deadline, jobs.recv()).await {
                Ok(job) => return job,
                // `get` renews the connection. If that fails, the next job tries again.
                Err(_) if stays_open => drop(self.session.get().await),
                Err(_) => self.session.close(),
            }
        }
        jobs.recv().await
    }

    /// Runs one job, and returns its answer if that kind of job has one.
    async fn run_job(&mut self, job: StoreJob) -> Option<StoreAnswer> {
        let answer = match job {
            StoreJob::Park(events) => self.park(&events).await,
            StoreJob::Load(page_starts, max_events_per_page) => {
                let loaded = async {
                    let slot = self.claim.slot.clone();
                    let source = self.source.clone();
                    let session = self.session.get().await?;
                    parked::load(
                        session,
                        &slot,
                        &source,
                        &self.claim.catalog,
                        &page_starts,
                        max_events_per_page,
                        MAX_LOAD_BYTES,
                    )
                    .await
                };
                StoreAnswer::Loaded(loaded.await)
            }
            StoreJob::Remove(places, dead) => return Some(self.remove(&places, &dead).await),
            StoreJob::RecordRejection(place, refusal) => {
                let claim = self.claim.clone();
                let recorded = async {
                    parked::record_rejection(self.session.get().await?, &claim, place, &refusal)
                        .await
                };
                if let Err(failure) = recorded.await {
                    debug!(%failure, "cannot record another rejection of a parked event");
                }
                return None;
            }
            StoreJob::ApplyRequest(request) => {
                StoreAnswer::RequestApplied(self.apply_request(request).await)
            }
            StoreJob::WriteReceipts(batches) => {
                if let Some(writer) = &mut self.receipts {
                    writer.write(&mut self.session, &batches).await;
                }
                StoreAnswer::ReceiptsWritten
            }
        };

        let (StoreAnswer::Parked(Err(failure))
        | StoreAnswer::Loaded(Err(failure))
        | StoreAnswer::RequestApplied(Err(failure))) = &answer
        else {
            return Some(answer);
        };
        // The connection itself may be the cause, so the next job opens a new one.
        self.session.close();
        if is_superseded(failure) {
            return Some(StoreAnswer::Fenced(failure.clone()));
        }
        Some(answer)
    }

    /// Parks `events`, and retries until it is certain whether they are stored. If they were stored
    /// without the relay knowing, a later session would send them after newer events of their
    /// keys.
    async fn park(&mut self, events: &[ParkedEvent]) -> StoreAnswer {
        sabotage::abort_if_active(Fault::DieBeforeParking);
        let mut tries = 0;
        loop {
            let claim = self.claim.clone();
            let parked = async { parked::park(self.session.get().await?, &claim, events).await };
            match parked.await {
                Err(failure) if !is_certainly_rolled_back(&failure) => {
                    debug!(%failure, "the outcome of parking events is unknown; retrying");
                    self.session.close();
                    sleep(RETRY_BACKOFF.jittered_delay(tries)).await;
                    tries += 1;
                }
                // An earlier attempt may have committed. `Fenced` ends the session, and the next
                // one reads what the table has.
                Err(failure) if tries > 0 => return StoreAnswer::Fenced(failure),
                parked => {
                    sabotage::abort_if_active(Fault::DieAfterParking);
                    return StoreAnswer::Parked(parked.map(|ParkedWrite { barrier, missing }| {
                        ParkOutcome { missing, barrier: Some(barrier.into()) }
                    }));
                }
            }
        }
    }

    /// Takes the events at `places` out of their queues: those in `dead` become dead letters, and
    /// the others, which were delivered, are deleted.
    ///
    /// It retries until it succeeds or is fenced. The later events of their keys wait for this,
    /// because an event that stayed stored would be sent again after them.
    async fn remove(&mut self, places: &[Place], dead: &[(Place, Refusal)]) -> StoreAnswer {
        let is_delivered = |place: &Place| dead.iter().all(|(dead_place, _)| dead_place != place);
        let delivered: Vec<_> = places.iter().copied().filter(is_delivered).collect();
        let delivered_count = delivered.len();
        // Removing a key's parked events returns the key to live delivery, which is what `Return`
        // means in these fault names.
        sabotage::abort_if_active(Fault::DieBeforeReturn);
        // This sabotage reports the removal without performing it, so that a key's later events are
        // sent too early.
        if sabotage::active(Fault::ReturnEarly) {
            return StoreAnswer::Removed { events: delivered_count, barrier: None };
        }

        let mut tries = 0;
        loop {
            let claim = self.claim.clone();
            let removed = async {
                let session = self.session.get().await?;
                if let Some(writer) = &self.receipts {
                    // Exempt these events from the audit if a failed write may have discarded their
                    // receipts. Until now, their rows in `pgoutbox.parked` have satisfied it.
                    writer.before_removal(session, places).await?;
                }
                // Dead letters come first. Otherwise a crash could leave them queued, to be retried
                // after later events were delivered.
                for (place, refusal) in dead {
                    parked::make_dead_letter(session, &claim, *place, refusal).await?;
                }
                parked::remove(session, &claim, &delivered).await
            };
            match removed.await {
                Ok(position) => {
                    sabotage::abort_if_active(Fault::DieAfterReturn);
                    if let Some(writer) = &mut self.receipts {
                        // Only the first few removals after a failed write can delete an event
                        // whose receipt it discarded. The writer counts them, and then stops
                        // exempting events.
                        writer.after_removal();
                    }
                    return StoreAnswer::Removed {
                        events: delivered_count,
                        barrier: Some(position.into()),
                    };
                }
                Err(failure) if is_superseded(&failure) => {
                    return StoreAnswer::Fenced(failure);
                }
                Err(failure) => {
                    if tries == 0 {
                        warn!(%failure, "cannot remove delivered events from `pgoutbox.parked`; retrying");
                    }
                    self.session.close();
                    sleep(RETRY_BACKOFF.jittered_delay(tries)).await;
                    tries += 1;
                }
            }
        }
    }

    /// Applies an operator's request. Returns the places of the skipped events or of the heads of
    /// the queues to retry, and the store's content afterwards.
    async fn apply_request(
        &mut self,
        request: ParkedRequest,
    ) -> Result<(Vec<Place>, StoreContent), Failure> {
        let claim = self.claim.clone();
        let position = self.start_position;
        let session = self.session.get().await?;
        let places = match request {
            // These requests change nothing in `pgoutbox.parked`.
            ParkedRequest::Refresh | ParkedRequest::Resend | ParkedRequest::Locate(_) => Vec::new(),
            ParkedRequest::Retry(filter) => parked::requeue(session, &claim, &filter).await?,
            ParkedRequest::Skip { filter, reason, by, erase } => {
                let places = if erase {
                    parked::erase(session, &claim, &self.source, &filter, &reason, &by).await?
                } else {
                    parked::skip(session, &claim, &filter, &reason, &by).await?
                };
                if let Some(writer) = &mut self.receipts
                    && !places.is_empty()
                {
                    // The receipts record that the events were skipped, by which operator, and why.
                    let skipped = Disposition::new(FinalOutcome::Skipped, Some(by), Some(reason));
                    writer.write_skipped(&mut self.session, &places, &skipped).await?;
                }
                places
            }
        };
        Ok((places, read_content(self.session.get().await?, &claim, position).await?))
    }
}

/// Returns the barrier that the relay will wait for because of this answer.
fn barrier_of(answer: &StoreAnswer) -> Option<Position> {
    match answer {
        StoreAnswer::Parked(Ok(outcome)) => outcome.barrier,
        StoreAnswer::Removed { barrier, .. } => *barrier,
        StoreAnswer::RequestApplied(Ok((_, content))) => awaited_barrier(content),
        _ => None,
    }
}

/// Returns the content's barrier if the relay will wait for it. It does so only for the stored
/// events that the source may deliver again, which `kept` lists.
fn awaited_barrier(content: &StoreContent) -> Option<Position> {
    if content.kept.is_empty() { None } else { content.barrier }
}

/// Whether the write certainly had no effect: the server reported an error other than the end of
/// the connection.
fn is_certainly_rolled_back(failure: &Failure) -> bool {
    // SQLSTATE class 08 is "connection exception", and 57 is "operator intervention", such as a
    // shutdown.
    let ends_connection = |code: &str| code.starts_with("08") || code.starts_with("57");
    // A statement timeout is in class 57 too, but was rolled back. A retry may time out again, so
    // it must be reported.
    failure.error_code().is_some_and(|code| code == CANCELED || !ends_connection(code))
}

/// Whether another session has taken ownership of the relay.
fn is_superseded(failure: &Failure) -> bool {
    failure.error_code() == Some(parked::EPOCH_LOST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_statement_error_proves_that_a_write_was_rolled_back() {
        let proves_rollback = |code| is_certainly_rolled_back(&Failure::transient("no").code(code));
        let disk_full = "53100";
        let read_only = "25006";
        assert!(
            proves_rollback(disk_full) && proves_rollback(read_only) && proves_rollback(CANCELED)
        );

        let admin_shutdown = "57P01";
        let connection_failure = "08006";
        assert!(!proves_rollback(admin_shutdown) && !proves_rollback(connection_failure));
        assert!(!is_certainly_rolled_back(&Failure::transient("the connection is gone")));
    }
}
