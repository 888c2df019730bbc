//! The task that polls: it reads rounds, hands their pages over, and between its queries keeps the [`Ledger`].
//!
//! A connection that is lost costs nothing: the page is read once more on the next one. Only the lease bounds that.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::debug;

use super::handover::{Handover, OVER};
use super::held::DENIED;
use super::incarnation::{RESTARTED, restarted};
use super::ledger::{Ledger, Progress};
use super::page::{LIFE, PageLimits};
use super::places::RowPlaces;
use super::polled_table::{PolledTable, PollingWay};
use super::round::Round;
use super::snapshot::{PgSnapshot, snapshot};
use super::wakeup::Wakeup;
use super::{Heard, PollerOrder, Polling};
use crate::outbox::Position;
use crate::postgres::client::{SqlSession, connect};
use crate::postgres::replication::quote::TableName;
use crate::postgres::store::parked::OTHER_HOLDER;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::lsn::Lsn;
use crate::primitives::window::{Share, Window};
use crate::relay::source::{Batch, Change};

/// The first pause after something was found; each one is longer than the last.
pub(super) const SHORTEST: Duration = Duration::from_millis(20);
/// Most rows of a page, and most bytes.
const ROWS: usize = 5000;
const BYTES: usize = 4 << 20;
/// Between two looks whether the WAL has reached the disk.
pub(super) const FLUSHING: Duration = Duration::from_millis(5);
/// Before another connection.
const RETRY: Duration = Duration::from_millis(250);
/// Before the tables' columns are looked at again.
const LOOK: Duration = Duration::from_secs(10);
/// For the last write.
const CLOSING: Duration = Duration::from_secs(2);
/// How long nothing at all may be done.
const TURN: Duration = Duration::from_secs(1);

// The snapshot is the statement's own, and so older than the WAL's end.
const NOW: &str = "\
SELECT pg_current_snapshot()::text, now()::text, pg_current_wal_insert_lsn()::text";

#[derive(Debug)]
pub(super) struct Poller {
    pub(super) polling: Polling,
    pub(super) ledger: Ledger,
    pub(super) window: Window,
    pub(super) changes: mpsc::Sender<Batch>,
    pub(super) confirmed: watch::Receiver<Position>,
    pub(super) order: watch::Receiver<PollerOrder>,
    pub(super) rests_at: watch::Sender<Option<Position>>,
    pub(super) seen: Arc<Heard>,
    /// What holds once everything that was handed over is settled.
    pub(super) progress: Progress,
    pub(super) round: Option<Round>,
    /// Of the round, if it is a long one.
    pub(super) places: RowPlaces,
    pub(super) session: Option<Arc<SqlSession>>,
    pub(super) tables: Vec<Arc<PolledTable>>,
    /// As they were when the last round began, where there are patterns.
    pub(super) listed: Option<BTreeSet<String>>,
    /// Those that could not be read since they were looked at, by their names in SQL.
    pub(super) denied: BTreeSet<String>,
    /// Those that match a pattern but could not be described, and so are not in `tables`.
    pub(super) unreadable: Vec<(TableName, Failure)>,
    pub(super) looked_at: Option<Instant>,
    pub(super) pause: Duration,
    pub(super) wakeup: Wakeup,
    /// If the relay goes back to the WAL.
    pub(super) handover: Option<Handover>,
}

/// A snapshot, when it was taken, and where the WAL ended then.
pub(super) struct Present {
    pub(super) to: PgSnapshot,
    pub(super) to_at: String,
    pub(super) lsn: Lsn,
}

/// What came of a turn.
enum Turned {
    /// There may be more to do at once.
    On,
    Idle,
}

impl Poller {
    pub(super) async fn run(mut self) -> Result<(), Failure> {
        loop {
            let turned = match order(&self.order) {
                PollerOrder::End => return self.close().await,
                PollerOrder::Rest => self.come_to_rest().await,
                PollerOrder::Poll => match self.turn().await {
                    Ok(Turned::On) => Ok(()),
                    Ok(Turned::Idle) => self.pause().await,
                    Err(failure) => Err(failure),
                },
            };
            match turned {
                Ok(()) => {}
                Err(failure) if self.may_go_on(&failure) => {
                    debug!(%failure, "resuming polling on a new connection");
                    self.session = None;
                    // A table may have changed.
                    self.looked_at = None;
                    sleep(RETRY).await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Pauses, for longer each time that nothing is found, or until new rows are heard of.
    async fn pause(&mut self) -> Result<(), Failure> {
        let interval = self.polling.source.poll_interval;
        // What is not settled may wait for a later position.
        let is_waited_for = self.handover.is_some() || !self.ledger.is_settled();
        let is_short = is_waited_for || self.wakeup.is_deaf() || !self.progress.held().is_empty();
        let longest = if is_short { interval.min(TURN) } else { interval };
        let pause = self.pause.min(longest);
        let need_not_look = self.wakeup.is_listening() && !is_short;
        self.pause = if need_not_look { longest } else { pause * 3 / 2 };
        let heard = self.wakeup.heard();
        let paused = async {
            // However many rows are written, so much is between two looks.
            sleep(pause.min(SHORTEST)).await;
            drop(timeout(pause.saturating_sub(SHORTEST), heard).await);
        };
        self.until(paused).await.map(drop)
    }

    /// Gives a last position and waits for the end. What is in the midst of a round is left to the next session.
    async fn come_to_rest(&mut self) -> Result<(), Failure> {
        let session = self.session().await?;
        let lsn = self.now(&session).await?.lsn;
        let progress = match &self.round {
            Some(round) if round.has_events => round.half(&self.progress),
            _ => self.progress.clone(),
        };
        let position = progress.position().max(lsn.into());
        if let Ok(permit) = self.changes.reserve().await {
            permit
                .send(Batch { changes: vec![Change::Progress(position)], share: Share::default() });
            self.ledger.add_idle(position, progress);
            self.rests_at.send_replace(Some(position));
        }
        // Without the relay's end of the channel, that is the end too.
        drop(self.order.wait_for(|order| *order == PollerOrder::End).await);
        Ok(())
    }

    /// Whether another connection may help, and nobody else can have taken over.
    fn may_go_on(&self, failure: &Failure) -> bool {
        let is_final =
            [Some(RESTARTED), Some(OTHER_HOLDER), Some(OVER)].contains(&failure.peer_code());
        failure.class() == Class::Transient && !is_final && !self.ledger.has_lapsed()
    }

    async fn turn(&mut self) -> Result<Turned, Failure> {
        let session = self.session().await?;
        self.tend(&session).await?;
        self.look_at_tables(&session).await?;
        self.hold_unreadable();
        let Some(round) = self.round.clone() else { return self.begin(&session).await };
        let Some(table) = round.table(&self.tables).cloned() else {
            return Ok(self.end_round(round));
        };
        if self.denied.contains(&table.name.sql()) {
            if let Some(round) = &mut self.round {
                round.hold(&table);
            }
            return Ok(Turned::On);
        }
        self.read_page(&session, round, table).await?;
        Ok(Turned::On)
    }

    async fn session(&mut self) -> Result<Arc<SqlSession>, Failure> {
        if let Some(session) = &self.session {
            return Ok(Arc::clone(session));
        }
        let session = connect(&self.polling.settings, &self.polling.application_name).await?;
        Ok(Arc::clone(self.session.insert(Arc::new(session))))
    }

    /// What has to be done now and then, whatever is waited for.
    async fn tend(&mut self, session: &SqlSession) -> Result<(), Failure> {
        self.seen.turns.fetch_add(1, Ordering::Relaxed);
        let confirmed = *self.confirmed.borrow_and_update();
        self.ledger.keep(session, confirmed).await
    }

    /// Waits until `ready`, and keeps the lease meanwhile; `false` if the end comes first.
    async fn until(&mut self, ready: impl Future<Output = ()>) -> Result<bool, Failure> {
        let mut ready = pin!(ready);
        let (mut ordered, mut confirmed) = (self.order.clone(), self.confirmed.clone());
        loop {
            if order(&ordered) != PollerOrder::Poll {
                return Ok(false);
            }
            let next = self.ledger.next().min(Instant::now() + TURN);
            tokio::select! {
                () = &mut ready => return Ok(true),
                _ = ordered.changed() => continue,
                _ = confirmed.changed() => self.ledger.confirm(*confirmed.borrow_and_update()),
                () = sleep_until(next) => {}
            }
            let session = self.session().await?;
            self.tend(&session).await?;
        }
    }

    /// Tables may come, go and change.
    async fn look_at_tables(&mut self, session: &SqlSession) -> Result<(), Failure> {
        if self.looked_at.is_none_or(|at| at.elapsed() >= LOOK) {
            let once = self.ledger.once();
            let (tables, unreadable) =
                PolledTable::survey(session, &self.polling.source, once).await?;
            // A slot may take over only after every table has been read.
            if let Some((_, failure)) = unreadable.first().filter(|_| self.handover.is_some()) {
                return Err(failure.clone());
            }
            self.unreadable = unreadable;
            self.tables = tables.into_iter().map(Arc::new).collect();
            if self.handover.is_none() {
                self.wakeup.look(session, &self.polling).await?;
            }
            self.denied.clear();
            self.looked_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Begins the next round, if a transaction has ended since the last one.
    async fn begin(&mut self, session: &SqlSession) -> Result<Turned, Failure> {
        let now = self.now(session).await?;
        let Some(Present { to, to_at, lsn }) = self.bounded(session, now).await? else {
            self.pause = SHORTEST;
            return Ok(Turned::Idle);
        };
        let (last, from) = (self.progress.position(), snapshot(&self.progress.seen)?);
        let rows = if lsn == last.lsn() { last.next_row().ordinal } else { 0 };
        let is_over = matches!(self.handover, Some(Handover::Settling));
        let has_marks = self.tables.iter().any(|it| matches!(it.way, PollingWay::Mark(_)));
        let has_news = from.is_behind(&to) || has_marks && !is_over || self.may_try_held();
        let (reached, has_events) = Default::default();
        // Rows of a table that has just come may be in this round.
        if has_news && self.has_other_tables(session).await? {
            self.looked_at = None;
            self.look_at_tables(session).await?;
        }
        let held = self.progress.held();
        let round = Round { from, to, to_at, lsn, rows, reached, has_events, held };
        if has_news {
            self.round = Some(round);
            return Ok(Turned::On);
        }
        Ok(self.end_round(round))
    }

    async fn now(&mut self, session: &SqlSession) -> Result<Present, Failure> {
        let doing = "checking for new transactions";
        let answer = session.texts(doing, &format!("{LIFE}; {NOW}")).await?;
        let text = |row: usize, column| answer.get(row).and_then(|row| row.get(column));
        self.ledger.incarnation.check(text(0, 0).unwrap_or_default())?;
        let lsn: Lsn = text(1, 2).and_then(|lsn| lsn.parse().ok()).unwrap_or_default();
        if lsn < self.progress.position().lsn() {
            return Err(restarted("its WAL ends before the last position read"));
        }
        let to_at = text(1, 1).unwrap_or_default().to_owned();
        Ok(Present { to: snapshot(text(1, 0).unwrap_or_default())?, to_at, lsn })
    }

    /// Everything that the round's snapshot sees was handed over.
    fn end_round(&mut self, round: Round) -> Turned {
        self.round = None;
        let (last, position) = (self.progress.position(), round.position());
        self.progress = round.whole();
        match &self.handover {
            Some(Handover::Later) => {
                self.handover = Some(Handover::make(&self.polling, Instant::now()));
            }
            Some(Handover::Reading(slot)) if slot.snapshot == self.progress.seen => {
                self.handover = Some(Handover::Settling);
            }
            _ => {}
        }
        if round.has_events {
            self.ledger.add(position, self.progress.clone(), None);
            self.pause = SHORTEST;
            return Turned::Idle;
        }
        // The relay waits for positions past its own writes, even where nobody else writes anything. If it takes nothing
        // now, it gets the next one.
        if position > last
            && let Ok(permit) = self.changes.try_reserve()
        {
            self.seen.hear(position);
            permit
                .send(Batch { changes: vec![Change::Progress(position)], share: Share::default() });
        }
        self.ledger.add_idle(position, self.progress.clone());
        Turned::Idle
    }

    async fn read_page(
        &mut self,
        session: &SqlSession,
        mut round: Round,
        table: Arc<PolledTable>,
    ) -> Result<(), Failure> {
        let source = &self.polling.source;
        let bytes = BYTES.min(source.window_bytes / 4);
        let limits = PageLimits {
            rows: ROWS.min(source.window_events),
            bytes,
            event: source.max_event_size,
        };
        let window = self.window.clone();
        if !self.until(window.has_room(bytes)).await? {
            return Ok(());
        }
        let under_way = self.ledger.under_way(&table);
        let besides = (&*under_way, &mut self.places);
        let read = round.page(session, &table, besides, limits).await;
        let (page, done) = match read {
            Err(failure) if failure.peer_code() == Some(DENIED) => {
                return self.hold(round, &table, failure);
            }
            read => read?,
        };
        self.ledger.incarnation.check(&page.life)?;
        if page.rows.is_empty() {
            round.take(&table, (page, done));
            self.round = Some(round);
            return Ok(());
        }
        self.flushed(session).await?;
        let bytes = page.rows.iter().map(|row| row.event.tuple.size()).sum();
        let share = loop {
            if let Some(share) = window.try_take(bytes) {
                break share;
            }
            if !self.until(window.has_room(bytes)).await? {
                return Ok(());
            }
        };
        let (changes_to, mut permit) = (self.changes.clone(), None);
        let reserved = async { permit = changes_to.reserve_owned().await.ok() };
        if !self.until(reserved).await? {
            return Ok(());
        }
        let Some(permit) = permit else { return Ok(()) };
        if self.ledger.has_lapsed() {
            return Err(Failure::transient(
                "the polling lease in `pgoutbox.relay` could not be renewed in time",
            ));
        }
        let (changes, marked) = round.take(&table, (page, done));
        self.seen.hear(round.position());
        permit.send(Batch { changes, share });
        self.ledger.add(round.position(), round.half(&self.progress), marked);
        self.round = Some(round);
        Ok(())
    }

    /// Waits until what was read has reached the disk: after a crash, an asynchronous commit may never have been.
    async fn flushed(&self, session: &SqlSession) -> Result<(), Failure> {
        let doing = "waiting for the WAL to be flushed";
        let end = session.query_one(doing, "SELECT pg_current_wal_insert_lsn()::text", &[]).await?;
        let is_flushed = "SELECT pg_current_wal_flush_lsn() >= $1::text::pg_lsn";
        let end: String = end.get(0);
        while !session.query_one(doing, is_flushed, &[&end]).await?.get::<_, bool>(0) {
            sleep(FLUSHING).await;
        }
        Ok(())
    }

    async fn close(mut self) -> Result<(), Failure> {
        let closed = async {
            let session = self.session().await?;
            let confirmed = *self.confirmed.borrow();
            self.ledger.close(&session, confirmed).await
        };
        let late = |_| Err(Failure::transient("timed out waiting for the server"));
        timeout(CLOSING, closed).await.unwrap_or_else(late)
    }
}

/// The end, too, where the relay's end of the channel is gone.
fn order(order: &watch::Receiver<PollerOrder>) -> PollerOrder {
    if order.has_changed().is_err() { PollerOrder::End } else { *order.borrow() }
}
