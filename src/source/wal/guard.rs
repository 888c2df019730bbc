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
//! *Record*: the slot's marker is kept up to date, see [`record`](super::record).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, error, info, warn};

use super::Subscription;
use super::record::Record;
use super::watermarks::Watermarks;
use crate::failure::Failure;
use crate::postgres::SqlSession;
use crate::replication::marker::{self, StateFormat};
use crate::replication::publication::{self, Coverage, coverage};
use crate::replication::quote::TableName;
use crate::source::Position;

/// Between two looks at the catalogue, however much the reader wants one.
const MIN_INTERVAL: Duration = Duration::from_millis(300);
/// A smart shutdown is noticed after this long at the latest.
const RENEW: Duration = Duration::from_secs(60);
/// Between two tries to connect, and after a look that failed.
const RETRY: Duration = Duration::from_millis(500);
/// A stop does not wait longer for the slot's last limit.
const FINISH_BOUND: Duration = Duration::from_secs(1);
/// Between two looks whether the server has sent a position.
const HEARING: Duration = Duration::from_millis(5);

/// How long an ordinary connection is kept at most: a server in smart shutdown waits for it in
/// silence. Whoever wants a dead peer to be noticed sooner, by a shorter `wal_sender_timeout` for our
/// session, wants the same for a shutdown.
pub fn renew_after(wal_sender_timeout: Option<Duration>) -> Duration {
    wal_sender_timeout.unwrap_or(RENEW).min(RENEW)
}

/// The task that watches one source.
pub(super) struct Guard {
    subscription: Arc<Subscription>,
    marks: Arc<Watermarks>,
    record: Option<Record>,
}

impl Guard {
    pub(super) fn new(
        subscription: Arc<Subscription>,
        marks: Arc<Watermarks>,
        walsender: i32,
    ) -> Self {
        let record = Record::new(&subscription, walsender);
        Self { subscription, marks, record }
    }

    pub(super) async fn run(mut self, mut session: SqlSession) {
        loop {
            if let Err(failure) = self.watch(&session).await {
                self.failed(&failure);
            }
            // A server in smart shutdown waits for the old one.
            drop(session);
            session = self.connect_again().await;
        }
    }

    /// Looks at the catalogue until `session` is old.
    async fn watch(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let renew_at = Instant::now() + renew_after(self.subscription.source.wal_sender_timeout);
        loop {
            tokio::select! {
                failure = session.closed() => return Err(failure),
                looked = self.look(session) => if let Err(failure) = looked {
                    // What fails on this connection will fail on the next one too.
                    sleep(RETRY).await;
                    return Err(failure);
                },
            }
            let next = Instant::now() + self.subscription.interval;
            tokio::select! {
                failure = session.closed() => return Err(failure),
                () = sleep_until(next.min(renew_at)) => {}
                () = self.wanted() => {}
            }
            if Instant::now() >= renew_at {
                return Ok(());
            }
        }
    }

    fn failed(&self, failure: &Failure) {
        debug!(%failure, "the source health check failed");
        self.marks.lift_limit_if_reached();
    }

    /// The reader wants a look, and the last one is not too recent.
    async fn wanted(&self) {
        self.marks.look_wanted.notified().await;
        sleep(MIN_INTERVAL).await;
    }

    async fn look(&mut self, session: &SqlSession) -> Result<(), Failure> {
        // In this order: what was heard before the look is covered by what the look finds.
        let idle = self.marks.idle.get();
        let found = covered(&self.subscription, session).await?;
        let is_complete = found.gaps.is_empty();
        self.set_gap(found.gaps.into_iter().next());
        if let Some(record) = &mut self.record {
            let places = is_complete.then_some(&found.places);
            record.keep(session, &self.marks, places).await;
        }
        if is_complete {
            self.marks.covered.raise(idle);
        }
        if self.subscription.format == StateFormat::V0
            && let Some(slot) = &self.subscription.source.slot
            && StateFormat::read(session, slot).await? != StateFormat::V0
        {
            self.marks.is_migrated.store(true, Ordering::Relaxed);
        }
        Ok(())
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
    async fn connect_again(&self) -> SqlSession {
        loop {
            match self.subscription.connect().await {
                Ok(session) => {
                    self.marks.stopping.send_replace(None);
                    return session;
                }
                Err(failure) => {
                    self.failed(&failure);
                    // 57P03: starting up or shutting down. The replication connection stands, so it is
                    // the latter.
                    let is_news = self.marks.stopping.borrow().is_none();
                    if is_news && failure.peer_code() == Some("57P03") {
                        warn!("the server is shutting down");
                        self.marks.stopping.send_replace(Some(Instant::now()));
                    }
                    sleep(RETRY).await;
                }
            }
        }
    }
}

/// Writes to the slot's marker that hardly anything more will be confirmed: a slot that is made again while
/// no relay runs is then noticed at once. Gives the end of that write, for which an idle position is on its
/// way; `None` if it could not be written, and the earlier limit holds. The guard must have ended.
pub(super) async fn finish(subscription: &Subscription, marks: &Watermarks) -> Option<Position> {
    let slot = subscription.checkpointed_slot()?;
    let written = async {
        let session = subscription.connect().await?;
        let limit = marker::set_last_limit(&session, slot).await?;
        marks.limit.set(limit);
        // The write itself has to be confirmed too: `pg_upgrade` refuses a slot with WAL that is not.
        let end = marker::wal_end(&session).await?;
        while marks.idle.get() < end {
            sleep(HEARING).await;
        }
        let idle = marks.idle.get();
        if covered(subscription, &session).await?.gaps.is_empty() {
            marks.covered.raise(idle);
        }
        Ok::<_, Failure>(Position::from(end))
    };
    match timeout(FINISH_BOUND, written).await {
        Ok(Ok(end)) => return Some(end),
        Ok(Err(failure)) => debug!(%failure, "cannot store the final slot limit"),
        Err(_) => debug!("timed out storing the final slot limit"),
    }
    if marks.written_limit().is_none() {
        marks.lift_limit();
    }
    None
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
    coverage(session, source, &tables, &needed).await
}
