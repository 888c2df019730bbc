//! Watches, on an ordinary connection, what the replication connection cannot show.
//!
//! *Coverage*: a keepalive says that nothing was published, not that nothing was written. An idle
//! position is confirmed only after a look at the catalogue, later than the position, has shown that
//! the publication covers every configured table (guarantee 2).
//!
//! *Shutdown*: a server in fast shutdown waits for its walsenders to be confirmed up to the end, and a
//! relay that is full reads nothing and so cannot see it. An ordinary connection is ended with 57P01, and
//! a new one is refused (57P03). A smart shutdown waits for ordinary connections too, without a word to
//! them, so this one is renewed at least every minute.
//!
//! *State*: see [`keeper`](super::keeper).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, error, info, warn};

use super::Subscription;
use super::keeper::Keeper;
use super::watermarks::Watermarks;
use crate::outbox::Position;
use crate::postgres::client::{SqlSession, functions, renew_after};
use crate::postgres::replication::publication::{self, Coverage, coverage};
use crate::postgres::replication::quote::TableName;
use crate::postgres::store::{Owner, StateFormat, relays};
use crate::postgres::table::Catalog;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

/// Between two looks at the catalogue, however much the reader wants one.
const MIN_INTERVAL: Duration = Duration::from_millis(300);
/// Between two tries to connect, and after a look that failed.
const RETRY: Duration = Duration::from_millis(500);
/// A stop does not wait longer for the last checkpoint.
const FINISH_BOUND: Duration = Duration::from_secs(1);
/// Between two looks whether the server has sent a position, and the least time between two checks.
const HEARING: Duration = Duration::from_millis(5);

/// The task that watches one source.
pub(super) struct Guard {
    subscription: Arc<Subscription>,
    marks: Arc<Watermarks>,
    /// `None` for a temporary slot and under state format 0.
    keeper: Option<Keeper>,
    /// The catalog's signature when the coverage was last found complete.
    covered: Option<String>,
    /// Failures since the last complete look.
    failures: u32,
}

impl Guard {
    pub(super) fn new(
        subscription: Arc<Subscription>,
        marks: Arc<Watermarks>,
        keeper: Option<Keeper>,
    ) -> Self {
        Self { subscription, marks, keeper, covered: None, failures: 0 }
    }

    /// Works until a clean stop is requested, and answers with the last idle position.
    pub(super) async fn run(
        mut self,
        session: SqlSession,
        close: oneshot::Receiver<oneshot::Sender<Position>>,
    ) {
        let answer = tokio::select! {
            answer = close => answer,
            () = self.work(session) => return,
        };
        let (Ok(answer), Some(_)) = (answer, &self.keeper) else { return };
        match timeout(FINISH_BOUND, self.finish()).await {
            Ok(Ok(end)) => answer.send(end.into()).unwrap_or_default(),
            Ok(Err(failure)) => debug!(%failure, "cannot store the final checkpoint"),
            Err(_) => debug!("timed out storing the final checkpoint"),
        }
    }

    /// Ends only if the session is fenced.
    async fn work(&mut self, mut session: SqlSession) {
        loop {
            match self.watch(&session).await {
                Err(failure) if Owner::is_fenced(&failure) => {
                    return drop(self.marks.fenced.set(failure));
                }
                Err(failure) => self.failed(failure),
                Ok(()) => match self.subscription.connect().await {
                    Ok(renewed) => {
                        session = renewed;
                        continue;
                    }
                    // The reader depends on this session, and a full server would not provide another.
                    Err(failure) if failure.peer_code() != Some("57P03") => continue,
                    Err(_) => {}
                },
            }
            // A server in smart shutdown waits for the old one.
            drop(session);
            session = self.connect_again().await;
        }
    }

    /// Looks at the catalogue until `session` is old.
    async fn watch(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let renew_at = Instant::now() + renew_after(self.subscription.source.wal_sender_timeout);
        // The reader may be waiting for the next check.
        session.batch("setting `lock_timeout`", "SET lock_timeout = '500ms'").await?;
        while Instant::now() < renew_at {
            tokio::select! {
                failure = session.closed() => return Err(failure),
                looked = self.look(session, false) => if let Err(failure) = looked {
                    // What fails on this connection will fail on the next one too.
                    sleep(if Owner::is_fenced(&failure) { Duration::ZERO } else { RETRY }).await;
                    return Err(failure);
                },
            }
            let is_busy = self.keeper.as_ref().is_some_and(Keeper::is_busy);
            let pause = self
                .keeper
                .as_ref()
                .map_or(MIN_INTERVAL, |it| it.check_interval().max(MIN_INTERVAL));
            let next = Instant::now() + if is_busy { pause } else { self.subscription.interval };
            tokio::select! {
                failure = session.closed() => return Err(failure),
                () = sleep_until(next.min(renew_at)) => {}
                () = async { self.marks.look_wanted.notified().await; sleep(pause).await } => {}
                () = async { sleep(HEARING).await; self.marks.look_now.notified().await } => {}
            }
        }
        Ok(())
    }

    fn failed(&mut self, failure: Failure) {
        debug!(%failure, "the source health check failed");
        self.failures += 1;
        if self.failures == 2 && self.keeper.is_some() && self.marks.stopping.borrow().is_none() {
            warn!(%failure, "cannot write `pgoutbox.relay`; delivery continues, but its rows stay unpublished");
        }
        self.marks.is_unwritable.store(self.failures > 1, Ordering::Relaxed);
        self.marks.gate.send_modify(|gate| gate.delay = Some(failure));
    }

    async fn look(&mut self, session: &SqlSession, is_last: bool) -> Result<(), Failure> {
        // In this order: what was heard before the look is covered by what the look finds.
        let (idle, settled) = (self.marks.idle.get(), self.marks.settled());
        let now = match &mut self.keeper {
            Some(keeper) => Some(keeper.check(session).await?),
            None => None,
        };
        let is_complete = self.is_covered(session).await?;
        if is_complete {
            self.marks.covered.raise(idle);
        }
        if let Some((keeper, now)) = self.keeper.as_mut().zip(now) {
            keeper.keep(session, now, is_complete.then_some(settled), is_last).await?;
        } else if let Some(slot) = &self.subscription.source.slot
            && StateFormat::read(session, slot).await? != StateFormat::V0
        {
            self.marks.needs_reopen.store(true, Ordering::Relaxed);
        }
        self.failures = 0;
        self.marks.is_unwritable.store(false, Ordering::Relaxed);
        Ok(())
    }

    async fn is_covered(&mut self, session: &SqlSession) -> Result<bool, Failure> {
        let signature = self.keeper.as_ref().map(|keeper| keeper.signature().to_owned());
        // Polling will backfill what a draining slot omits.
        if self.subscription.drain.is_some() || signature.is_some() && signature == self.covered {
            return Ok(true);
        }
        let gap = covered(&self.subscription, session).await?.gaps.into_iter().next();
        let is_complete = gap.is_none();
        self.covered = signature.filter(|_| is_complete);
        self.set_gap(gap);
        Ok(is_complete)
    }

    /// Writes the last checkpoint. That write has to be confirmed too: `pg_upgrade` refuses a slot with pending changes.
    async fn finish(&mut self) -> Result<Lsn, Failure> {
        let session = self.subscription.connect().await?;
        self.look(&session, true).await?;
        loop {
            let end = functions::wal_end(&session).await?;
            while self.marks.idle.get() < end {
                if self.marks.stopped_at.lock().is_some() {
                    return Ok(Lsn::ZERO);
                }
                sleep(HEARING).await;
            }
            let stored = self.marks.stored.get();
            self.look(&session, false).await?;
            if self.marks.stored.get() == stored {
                return Ok(end);
            }
        }
    }

    fn set_gap(&self, gap: Option<Failure>) {
        let before = self.marks.set_gap(gap.clone()).map(|failure| failure.to_string());
        match gap {
            Some(failure) if before != Some(failure.to_string()) => {
                let fix = failure.known_fix().unwrap_or("");
                error!(%failure, fix, "the publication does not cover the configured sources");
            }
            None if before.is_some() => {
                info!("the publication covers the configured sources again");
            }
            _ => {}
        }
    }

    /// Connects until it succeeds; a refusal because the server shuts down is reported.
    async fn connect_again(&mut self) -> SqlSession {
        loop {
            match self.subscription.connect().await {
                Ok(session) => {
                    self.marks.stopping.send_replace(None);
                    return session;
                }
                Err(failure) => {
                    // 57P03: starting up or shutting down. The replication connection stands, so it is
                    // the latter.
                    let is_news = self.marks.stopping.borrow().is_none();
                    if is_news && failure.peer_code() == Some("57P03") {
                        warn!("the server is shutting down");
                        self.marks.stopping.send_replace(Some(Instant::now()));
                    }
                    self.failed(failure);
                    sleep(RETRY).await;
                }
            }
        }
    }
}

/// Tables come and go between two statements, so only what is missing twice is missing.
async fn covered(subscription: &Subscription, session: &SqlSession) -> Result<Coverage, Failure> {
    let found = covered_now(subscription, session).await?;
    if found.gaps.is_empty() { Ok(found) } else { covered_now(subscription, session).await }
}

async fn covered_now(
    subscription: &Subscription,
    session: &SqlSession,
) -> Result<Coverage, Failure> {
    let source = &subscription.source;
    let tables = publication::tables(session, source).await?;
    let needed = tables.iter().map(|table| subscription.needed.get(&TableName::from(table)));
    let needed: Vec<_> = needed.map(|columns| columns.cloned().unwrap_or_default()).collect();
    let filters = Catalog::shard_filters(session, source).await?;
    let mut found = coverage(session, source, &tables, &needed, &filters).await?;
    relays::explain_missing(session, &mut found).await?;
    Ok(found)
}
