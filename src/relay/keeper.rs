//! Reads and writes `pgoutbox.parked` for the relay, one job after the other, so that the relay never waits for it.
//!
//! The connection is opened when there is something to do, and does not stay: a server in smart shutdown waits for it.

use std::collections::HashSet;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use super::desk::ParkedRequest;
use crate::backoff::Pauses;
use crate::config::SourceConfig;
use crate::failure::Failure;
use crate::lsn::Lsn;
use crate::parked::{
    self, ParkedEvent, ParkedPage, ParkedTotals, ParkedUnit, ParkedWrite, ParkingHolder, Place,
    Refusal,
};
use crate::postgres::{self, Settings, SqlSession};
use crate::replication::marker;
use crate::sabotage::{self, Fault};
use crate::source::wal::renew_after;

/// How long the connection stays without a job.
const IDLE: Duration = Duration::from_secs(5);
/// Before a removal is tried again.
const RETRY: Pauses =
    Pauses { first: Duration::from_millis(250), longest: Duration::from_secs(10) };
/// `query_canceled`: what PostgreSQL says after `statement_timeout`.
const CANCELED: &str = "57014";
/// Most bytes of events that are read at once; one event may have more.
const BYTES: usize = 4 << 20;
/// Jobs that are not done yet: the session has a few kinds, each of them one at a time.
const JOBS: usize = 64;

#[derive(Debug)]
pub(super) enum KeeperJob {
    Park(Vec<ParkedEvent>),
    /// So many events of each queue that begins with one of these.
    Load(Vec<Place>, usize),
    /// They were delivered, except for those that were refused for good: these stay, as dead ones.
    Remove(Vec<Place>, Vec<(Place, Refusal)>),
    /// One in the table was refused again.
    Refuse(Place, Refusal),
    Ask(ParkedRequest),
}

#[derive(Debug)]
pub(super) enum KeeperAnswer {
    Parked(Result<ParkedWrite, Failure>),
    Loaded(Result<Vec<ParkedPage>, Failure>),
    /// So many are out of the table, once the server's copies have got to this position.
    Removed(usize, Lsn),
    /// The events that a request was about, and what the table has now.
    Asked(Result<(Vec<Place>, TableContent), Failure>),
    /// Another relay has the slot.
    Superseded(Failure),
}

/// What a session has to know of the table at its start.
#[derive(Clone, Debug, Default)]
pub(super) struct TableContent {
    pub(super) units: Vec<ParkedUnit>,
    pub(super) totals: ParkedTotals,
    /// Events that the WAL may bring again, and nothing is to be done about: the table has them.
    pub(super) kept: HashSet<(Place, String)>,
    /// Where the WAL ended after all of this had been written.
    pub(super) position: Lsn,
}

impl TableContent {
    /// `position` is where the slot is.
    pub(super) async fn read(
        session: &SqlSession,
        slot: &str,
        position: Lsn,
    ) -> Result<Self, Failure> {
        Ok(Self {
            units: parked::units(session, slot).await?,
            totals: parked::totals(session, slot).await?,
            kept: parked::kept_since(session, slot, position).await?,
            position: marker::wal_end(session).await?,
        })
    }
}

/// The relay's end; the task ends with it.
#[derive(Debug)]
pub(super) struct Keeper {
    jobs: mpsc::Sender<KeeperJob>,
    answers: mpsc::Receiver<KeeperAnswer>,
    /// Ends the task when it is dropped.
    #[expect(dead_code, reason = "held for what its drop does")]
    task: JoinSet<()>,
}

impl Keeper {
    pub(super) fn start(
        settings: Settings,
        relay: &str,
        source: SourceConfig,
        holder: ParkingHolder,
        position: Lsn,
    ) -> Self {
        let (jobs, jobs_to_do) = mpsc::channel(JOBS);
        let (answers_to, answers) = mpsc::channel(JOBS);
        let name = format!("pgoutbox:{relay} parking");
        let work = Work { settings, name, source, holder, position, session: None };
        let mut task = JoinSet::new();
        task.spawn(work.run(jobs_to_do, answers_to));
        Self { jobs, answers, task }
    }

    /// Waits for the next answer; `None` without a keeper. Safe to drop and call again.
    pub(super) async fn answer(keeper: &mut Option<Self>) -> Option<KeeperAnswer> {
        keeper.as_mut()?.answers.recv().await
    }

    /// Gives it what is not important, and leaves room for the rest.
    pub(super) fn note(&self, job: KeeperJob) {
        if self.jobs.capacity() > JOBS / 2 {
            self.give(job);
        }
    }

    /// `false` if it has too much to do.
    pub(super) fn give(&self, job: KeeperJob) -> bool {
        self.jobs.try_send(job).is_ok()
    }
}

struct Work {
    settings: Settings,
    name: String,
    source: SourceConfig,
    holder: ParkingHolder,
    /// Where the slot was at the session's start.
    position: Lsn,
    session: Option<(SqlSession, Instant)>,
}

impl Work {
    async fn run(
        mut self,
        mut jobs: mpsc::Receiver<KeeperJob>,
        answers: mpsc::Sender<KeeperAnswer>,
    ) {
        loop {
            let job = match timeout(IDLE, jobs.recv()).await {
                Ok(Some(job)) => job,
                Ok(None) => return,
                Err(_) => {
                    self.session = None;
                    match jobs.recv().await {
                        Some(job) => job,
                        None => return,
                    }
                }
            };
            let Some(answer) = self.work(job).await else { continue };
            if answers.send(answer).await.is_err() {
                return;
            }
        }
    }

    async fn work(&mut self, job: KeeperJob) -> Option<KeeperAnswer> {
        let answer = match job {
            KeeperJob::Park(events) => KeeperAnswer::Parked(self.park(&events).await),
            KeeperJob::Load(firsts, rows) => {
                let loaded = async {
                    let (slot, source) = (self.holder.slot.clone(), self.source.clone());
                    let session = self.session().await?;
                    parked::load(session, &slot, &source, &firsts, rows, BYTES).await
                };
                KeeperAnswer::Loaded(loaded.await)
            }
            KeeperJob::Remove(places, dead) => return Some(self.remove(&places, &dead).await),
            KeeperJob::Refuse(place, refusal) => {
                let holder = self.holder.clone();
                let noted =
                    async { parked::refuse(self.session().await?, &holder, place, &refusal).await };
                if let Err(failure) = noted.await {
                    debug!(%failure, "cannot record another rejection of a parked event");
                }
                return None;
            }
            KeeperJob::Ask(request) => KeeperAnswer::Asked(self.ask(request).await),
        };
        let (KeeperAnswer::Parked(Err(failure))
        | KeeperAnswer::Loaded(Err(failure))
        | KeeperAnswer::Asked(Err(failure))) = &answer
        else {
            return Some(answer);
        };
        // What fails on this connection may fail on it again.
        self.session = None;
        if is_superseded(failure) {
            return Some(KeeperAnswer::Superseded(failure.clone()));
        }
        Some(answer)
    }

    /// Tries until it is certain whether they are in the table: if they were there without anybody's knowledge, a later
    /// start would send them after newer ones.
    async fn park(&mut self, events: &[ParkedEvent]) -> Result<ParkedWrite, Failure> {
        sabotage::die_at(Fault::DieBeforeParking);
        let mut tries = 0;
        loop {
            let holder = self.holder.clone();
            let parked = async { parked::park(self.session().await?, &holder, events).await };
            match parked.await {
                Err(failure) if !is_certain(&failure) => {
                    debug!(%failure, "the outcome of parking events is unknown; retrying");
                    self.session = None;
                    sleep(RETRY.after(tries)).await;
                    tries += 1;
                }
                parked => {
                    sabotage::die_at(Fault::DieAfterParking);
                    return parked;
                }
            }
        }
    }

    /// Tries until it succeeds: what was delivered must not be sent again before what comes later, which waits for
    /// this.
    async fn remove(&mut self, places: &[Place], dead: &[(Place, Refusal)]) -> KeeperAnswer {
        let gone = places.len().saturating_sub(dead.len());
        sabotage::die_at(Fault::DieBeforeReturn);
        if sabotage::active(Fault::ReturnEarly) {
            return KeeperAnswer::Removed(gone, Lsn::ZERO);
        }
        let mut tries = 0;
        loop {
            let holder = self.holder.clone();
            let removed = async {
                let session = self.session().await?;
                // First, since only what is still parked is removed.
                for (place, refusal) in dead {
                    parked::bury(session, &holder, *place, refusal).await?;
                }
                parked::remove(session, &holder, places).await
            };
            match removed.await {
                Ok(position) => {
                    sabotage::die_at(Fault::DieAfterReturn);
                    return KeeperAnswer::Removed(gone, position);
                }
                Err(failure) if is_superseded(&failure) => {
                    return KeeperAnswer::Superseded(failure);
                }
                Err(failure) => {
                    if tries == 0 {
                        warn!(%failure, "cannot remove delivered events from `pgoutbox.parked`; retrying");
                    }
                    self.session = None;
                    sleep(RETRY.after(tries)).await;
                    tries += 1;
                }
            }
        }
    }

    async fn ask(&mut self, request: ParkedRequest) -> Result<(Vec<Place>, TableContent), Failure> {
        let (holder, position) = (self.holder.clone(), self.position);
        let session = self.session().await?;
        let places = match request {
            ParkedRequest::Refresh | ParkedRequest::Resend => Vec::new(),
            ParkedRequest::Retry(filter) => parked::revive(session, &holder, &filter).await?,
            ParkedRequest::Skip { filter, reason, by } => {
                parked::skip(session, &holder, &filter, &reason, &by).await?
            }
        };
        Ok((places, TableContent::read(session, &holder.slot, position).await?))
    }

    async fn session(&mut self) -> Result<&SqlSession, Failure> {
        let longest = renew_after(self.source.wal_sender_timeout);
        let young = self.session.take().filter(|(_, since)| since.elapsed() < longest);
        let session = match young {
            Some(session) => session,
            None => (postgres::connect(&self.settings, &self.name).await?, Instant::now()),
        };
        Ok(&self.session.insert(session).0)
    }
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
