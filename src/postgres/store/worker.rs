//! Reads and writes `pgoutbox.parked` and stores receipts for the relay, one job after the other, so that the relay never waits for it.
//!
//! Between jobs, it tells the relay when its writes have become [durable](super::durability).
//!
//! The connection is opened by the first job. With receipts it stays open, because a full server would not provide another.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, warn};

use super::durability::{DurabilityChecks, durable_position};
use super::parked::{self, ParkedWrite, ParkingHolder};
use super::receipts::ReceiptWriter;
use crate::config::PostgresConfig;
use crate::outbox::{Place, Position};
use crate::postgres::client::{CANCELED, Connector, RenewedSession, SqlSession};
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::sabotage::{self, Fault};
use crate::relay::control::ParkedRequest;
use crate::relay::parked::{ParkedEvent, Refusal};
use crate::relay::receipt::{Disposition, FinalOutcome};
use crate::relay::store::{ParkReceipt, Store, StoreAnswer, StoreContent, StoreJob};

/// How long the connection stays without a job, unless receipts are stored.
const IDLE: Duration = Duration::from_secs(5);
/// Before a removal is tried again.
const RETRY: Pauses =
    Pauses { first: Duration::from_millis(250), longest: Duration::from_secs(10) };
/// Most bytes of events that are read at once; one event may have more.
const BYTES: usize = 4 << 20;

/// Reads what a session needs to know at its start. `position` is where the source begins.
pub async fn content(
    session: &SqlSession,
    holder: &ParkingHolder,
    position: Lsn,
) -> Result<StoreContent, Failure> {
    let slot = &holder.slot;
    Ok(StoreContent {
        units: parked::units(session, slot).await?,
        totals: parked::totals(session, slot).await?,
        kept: parked::kept_since(session, slot, position).await?,
        barrier: Some(holder.barrier(session).await?.into()),
        ..StoreContent::default()
    })
}

/// Starts the worker for a relay that begins its session with `content`.
pub fn start(
    connector: &Connector,
    source: PostgresConfig,
    holder: ParkingHolder,
    position: Lsn,
    content: &StoreContent,
    receipts: Option<ReceiptWriter>,
) -> Store {
    let session = connector.session("parking");
    let mut durability = DurabilityChecks::new();
    if let Some(barrier) = awaited_barrier(content) {
        durability.on_barrier(barrier);
    }
    let work = Work { source, holder, position, session, receipts, durability };
    Store::spawn(|jobs, answers| work.run(jobs, answers))
}

struct Work {
    source: PostgresConfig,
    holder: ParkingHolder,
    /// Where the slot was at the session's start.
    position: Lsn,
    session: RenewedSession,
    receipts: Option<ReceiptWriter>,
    durability: DurabilityChecks,
}

/// What the worker does next.
enum Task {
    Job(StoreJob),
    CheckDurability,
}

impl Work {
    async fn run(mut self, mut jobs: mpsc::Receiver<StoreJob>, answers: mpsc::Sender<StoreAnswer>) {
        while let Some(task) = self.next_task(&mut jobs).await {
            let answer = match task {
                Task::Job(job) => self.work(job).await,
                Task::CheckDurability => self.check_durability().await,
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

    /// `None` once the session has ended.
    async fn next_task(&mut self, jobs: &mut mpsc::Receiver<StoreJob>) -> Option<Task> {
        let Some(check_at) = self.durability.due_at() else {
            return self.next_job(jobs).await.map(Task::Job);
        };
        // A check that is due goes first, because a catch-up always has another job.
        if check_at <= Instant::now() {
            return Some(Task::CheckDurability);
        }
        match timeout_at(check_at, jobs.recv()).await {
            Ok(job) => job.map(Task::Job),
            Err(_) => Some(Task::CheckDurability),
        }
    }

    /// Has an answer only if further writes are durable. Otherwise the relay keeps waiting for its stream to pass them.
    async fn check_durability(&mut self) -> Option<StoreAnswer> {
        let checked =
            async { durable_position(self.session.get().await?, &self.holder.incarnation).await };
        let found = checked.await.unwrap_or_else(|failure| {
            debug!(%failure, "cannot check whether the parked events are durable");
            None
        });
        self.durability.on_checked(found).map(StoreAnswer::Durable)
    }

    async fn next_job(&mut self, jobs: &mut mpsc::Receiver<StoreJob>) -> Option<StoreJob> {
        while let Some(renew_at) = self.session.renew_at() {
            let stays_open = self.receipts.is_some();
            match timeout_at(if stays_open { renew_at } else { Instant::now() + IDLE }, jobs.recv())
                .await
            {
                Ok(job) => return job,
                Err(_) if stays_open => drop(self.session.get().await),
                Err(_) => self.session.close(),
            }
        }
        jobs.recv().await
    }

    async fn work(&mut self, job: StoreJob) -> Option<StoreAnswer> {
        let answer = match job {
            StoreJob::Park(events) => self.park(&events).await,
            StoreJob::Load(firsts, rows) => {
                let loaded = async {
                    let slot = self.holder.slot.clone();
                    let source = self.source.clone();
                    let session = self.session.get().await?;
                    parked::load(session, &slot, &source, &firsts, rows, BYTES).await
                };
                StoreAnswer::Loaded(loaded.await)
            }
            StoreJob::Remove(places, dead) => return Some(self.remove(&places, &dead).await),
            StoreJob::Refuse(place, refusal) => {
                let holder = self.holder.clone();
                let noted = async {
                    parked::refuse(self.session.get().await?, &holder, place, &refusal).await
                };
                if let Err(failure) = noted.await {
                    debug!(%failure, "cannot record another rejection of a parked event");
                }
                return None;
            }
            StoreJob::Ask(request) => StoreAnswer::Asked(self.ask(request).await),
            StoreJob::Record(batches) => {
                if let Some(writer) = &mut self.receipts {
                    writer.write(&mut self.session, &batches).await;
                }
                StoreAnswer::Recorded
            }
        };
        let (StoreAnswer::Parked(Err(failure))
        | StoreAnswer::Loaded(Err(failure))
        | StoreAnswer::Asked(Err(failure))) = &answer
        else {
            return Some(answer);
        };
        // What fails on this connection may fail on it again.
        self.session.close();
        if is_superseded(failure) {
            return Some(StoreAnswer::Fenced(failure.clone()));
        }
        Some(answer)
    }

    /// Tries until it is certain whether they are in the table: if they were there without anybody's knowledge, a later
    /// start would send them after newer ones.
    async fn park(&mut self, events: &[ParkedEvent]) -> StoreAnswer {
        sabotage::die_at(Fault::DieBeforeParking);
        let mut tries = 0;
        loop {
            let holder = self.holder.clone();
            let parked = async { parked::park(self.session.get().await?, &holder, events).await };
            match parked.await {
                Err(failure) if !is_certain(&failure) => {
                    debug!(%failure, "the outcome of parking events is unknown; retrying");
                    self.session.close();
                    sleep(RETRY.after(tries)).await;
                    tries += 1;
                }
                // An earlier attempt may have committed. The next session reads what the table has.
                Err(failure) if tries > 0 => return StoreAnswer::Fenced(failure),
                parked => {
                    sabotage::die_at(Fault::DieAfterParking);
                    return StoreAnswer::Parked(parked.map(|ParkedWrite { position, missing }| {
                        ParkReceipt { missing, barrier: Some(position.into()) }
                    }));
                }
            }
        }
    }

    /// Tries until it succeeds: what was delivered must not be sent again before what comes later, which waits for
    /// this.
    async fn remove(&mut self, places: &[Place], dead: &[(Place, Refusal)]) -> StoreAnswer {
        let is_delivered = |place: &Place| dead.iter().all(|it| it.0 != *place);
        let delivered: Vec<_> = places.iter().copied().filter(is_delivered).collect();
        let gone = delivered.len();
        sabotage::die_at(Fault::DieBeforeReturn);
        if sabotage::active(Fault::ReturnEarly) {
            return StoreAnswer::Removed { events: gone, barrier: None };
        }
        let mut tries = 0;
        loop {
            let holder = self.holder.clone();
            let removed = async {
                let session = self.session.get().await?;
                if let Some(writer) = &self.receipts {
                    writer.before_removal(session, places).await?;
                }
                // First, or a crash would leave them in their queues without the later events.
                for (place, refusal) in dead {
                    parked::bury(session, &holder, *place, refusal).await?;
                }
                parked::remove(session, &holder, &delivered).await
            };
            match removed.await {
                Ok(position) => {
                    sabotage::die_at(Fault::DieAfterReturn);
                    self.receipts.iter_mut().for_each(ReceiptWriter::after_removal);
                    return StoreAnswer::Removed { events: gone, barrier: Some(position.into()) };
                }
                Err(failure) if is_superseded(&failure) => {
                    return StoreAnswer::Fenced(failure);
                }
                Err(failure) => {
                    if tries == 0 {
                        warn!(%failure, "cannot remove delivered events from `pgoutbox.parked`; retrying");
                    }
                    self.session.close();
                    sleep(RETRY.after(tries)).await;
                    tries += 1;
                }
            }
        }
    }

    async fn ask(&mut self, request: ParkedRequest) -> Result<(Vec<Place>, StoreContent), Failure> {
        let holder = self.holder.clone();
        let position = self.position;
        let session = self.session.get().await?;
        let places = match request {
            ParkedRequest::Refresh | ParkedRequest::Resend | ParkedRequest::Locate(_) => Vec::new(),
            ParkedRequest::Retry(filter) => parked::revive(session, &holder, &filter).await?,
            ParkedRequest::Skip { filter, reason, by } => {
                let places = parked::skip(session, &holder, &filter, &reason, &by).await?;
                if let Some(writer) = self.receipts.as_mut().filter(|_| !places.is_empty()) {
                    let skipped = Disposition::new(FinalOutcome::Skipped, Some(by), Some(reason));
                    writer.write_skipped(&mut self.session, &places, &skipped).await?;
                }
                places
            }
        };
        Ok((places, content(self.session.get().await?, &holder, position).await?))
    }
}

/// The barrier that the relay will wait for because of this answer.
fn barrier_of(answer: &StoreAnswer) -> Option<Position> {
    match answer {
        StoreAnswer::Parked(Ok(receipt)) => receipt.barrier,
        StoreAnswer::Removed { barrier, .. } => *barrier,
        StoreAnswer::Asked(Ok((_, content))) => awaited_barrier(content),
        _ => None,
    }
}

/// The content's barrier matters only for stored events that the source delivers again.
fn awaited_barrier(content: &StoreContent) -> Option<Position> {
    if content.kept.is_empty() { None } else { content.barrier }
}

/// Whether nothing was written for certain: the server has said so itself, and not since it ends the connection.
fn is_certain(failure: &Failure) -> bool {
    let ends_connection = |code: &str| code.starts_with("08") || code.starts_with("57");
    // A statement that took too long was undone, and may take too long again: somebody has to know.
    failure.peer_code().is_some_and(|code| code == CANCELED || !ends_connection(code))
}

fn is_superseded(failure: &Failure) -> bool {
    failure.peer_code() == Some(parked::OTHER_HOLDER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_answer_of_the_server_says_that_nothing_was_written() {
        let is_certain = |code| is_certain(&Failure::transient("no").code(code));
        assert!(is_certain("53100") && is_certain("25006") && is_certain(CANCELED));
        assert!(!is_certain("57P01") && !is_certain("08006"));
        assert!(!super::is_certain(&Failure::transient("the connection is gone")));
    }
}
