//! Sends events again, as `pgoutbox resend` has asked for, while live ones flow.
//!
//! ```text
//!  for some thousand keys at a time:
//!    watch them ─▶ find their rows ─▶ page by page: read, and hand over ─▶ note how far it is
//!        │                                               │
//!        └── the session notes live events of the keys ──┘ those that came meanwhile follow at a key's end
//! ```
//!
//! The last record of a key must be its newest event. So a key ends with the live events that it has got since its rows were
//! found, and only while the last few of those are read do others have to wait. The table is read by this task, on a connection of
//! its own; the session sends, and reports.

mod progress;

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use self::progress::Progressing;
use super::delivered::until_delivered;
use crate::config::{Config, PostgresConfig};
use crate::outbox::Transaction;
use crate::postgres::client::{self, Settings, SqlSession, renew_after};
use crate::postgres::resend::{self, ResendJob, ResendKey, ResendRow, ResendTable};
use crate::postgres::store::parked::{OTHER_HOLDER, ParkingHolder};
use crate::postgres::table::{ChosenRow, read_chosen, until_seen};
use crate::primitives::advice::PARKED_LIST;
use crate::primitives::backoff::Pauses;
use crate::primitives::failure::Failure;
use crate::relay::resend::{
    NotedEvent, NotedKey, ResendOrder, ResendPage, Resender, ResentEvent, WatchedKeys,
};
use crate::report::resend::ResendCursor;
use crate::routing::Router;

/// After a failure, and while parked events are waited for.
const RETRY: Pauses = Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(30) };

const CANCELED_TRIES: u32 = 3;

/// Most events and bytes of a page. Live events of other keys may have to wait for two of them at their partition.
const EVENTS: usize = 500;
const BYTES: usize = 1 << 20;

/// Pages that are on their way at once.
const PAGES: usize = 2;

/// Starts the resender. It resumes the stored job if that `is_open`.
pub fn start(
    settings: Settings,
    config: &Config<PostgresConfig>,
    holder: ParkingHolder,
    is_open: bool,
) -> Resender {
    let (router, config) = (Router::new(config), config.clone());
    let resender = Resender::spawn(|orders, wake| {
        ResendWork { settings, router, config, holder, orders, session: None }.run(wake)
    });
    if is_open {
        resender.wake();
    }
    resender
}

struct ResendWork {
    settings: Settings,
    config: Config<PostgresConfig>,
    router: Router,
    holder: ParkingHolder,
    orders: mpsc::Sender<ResendOrder>,
    /// Held by nobody else for longer than a page takes, so that a new one can take its place.
    session: Option<(Arc<SqlSession>, Instant)>,
}

impl ResendWork {
    async fn run(mut self, wake: Arc<Notify>) {
        loop {
            self.session = None;
            wake.notified().await;
            let mut tries = 0;
            while let Err(failure) = self.turn(&mut tries).await {
                self.session = None;
                if failure.peer_code() == Some(OTHER_HOLDER) {
                    return;
                }
                if tries == 0 {
                    warn!(%failure, "cannot resend events; retrying");
                }
                // Nothing waits for this meanwhile.
                drop(self.watch(Vec::new()).await);
                sleep(RETRY.after(tries)).await;
                tries += 1;
            }
        }
    }

    /// Goes on with what is asked for, to its end. `tries` begins anew with each page that gets through.
    async fn turn(&mut self, tries: &mut u32) -> Result<(), Failure> {
        let job = resend::read(&*self.session().await?, &self.holder.slot).await?;
        let Some(job) = job.filter(ResendJob::is_open) else { return Ok(()) };
        info!(
            events = job.events,
            sent = job.progress.sent,
            "resending events at an operator's request"
        );
        let mut run = Progressing::new(job, self.config.max_rate);
        self.order(ResendOrder::Restart).await?;
        let done = self.resend(&mut run).await;
        *tries = if run.has_moved { 0 } else { *tries };
        let session = self.session().await?;
        match done {
            // An operator must be able to end a resend whose destination stays unavailable.
            Err(failure)
                if run.job.is_canceled && run.has_failed_page && *tries >= CANCELED_TRIES =>
            {
                warn!(%failure, "cannot complete the keys of a canceled resend; they may end with old events");
                run.job.progress.waits = Some(failure.to_string());
                run.end(&session, &self.holder).await
            }
            Ok(()) => run.end(&session, &self.holder).await,
            Err(failure) => {
                run.waits(&session, &self.holder, &failure).await?;
                run.discard_pages().await;
                Err(failure)
            }
        }
    }

    async fn resend(&mut self, run: &mut Progressing) -> Result<(), Failure> {
        let session = self.session().await?;
        let ResendJob { filter, only, .. } = &run.job;
        let tables =
            ResendTable::all(&session, &self.config, &mut self.router, filter, *only).await?;
        drop(session);
        for table in tables {
            let name = table.table.name.sql();
            if run.reached().is_some_and(|reached| reached.table > name) {
                continue;
            }
            loop {
                let session = self.session().await?;
                let cursor = run.reached().filter(|reached| reached.table == name);
                let mut keys = table.keys(&session, &mut self.router, cursor).await?;
                if !(keys.is_empty() || run.job.is_canceled || run.job.only) {
                    until_delivered(&session, &self.holder.slot, &table.table).await?;
                }
                drop(session);
                if run.job.is_canceled {
                    keys.retain(|key| run.must_complete(&name, key.key));
                }
                keys.truncate(run.keys());
                let Some(last) = keys.last().copied() else { break };
                let is_all = self.send_keys(&table, keys, run).await?;
                if is_all {
                    run.reaches(ResendCursor {
                        table: name.clone(),
                        key: last.key,
                        place: i64::MAX,
                    });
                }
            }
        }
        let session = self.session().await?;
        run.settle(&session, &self.holder, 0).await?;
        self.watch(Vec::new()).await.map(drop)
    }

    /// Sends the events of these keys, or the first of them; `false` if there may be more.
    async fn send_keys(
        &mut self,
        table: &ResendTable,
        mut keys: Vec<ResendKey>,
        run: &mut Progressing,
    ) -> Result<bool, Failure> {
        let watched = self.watch(keys.iter().filter_map(|key| key.ordering_key).collect()).await?;
        let is_parked =
            |key: &ResendKey| key.ordering_key.is_some_and(|it| watched.parked.contains(&it));
        let is_canceled = run.job.is_canceled;
        if keys.iter().any(|key| is_parked(key) && run.has_begun(key.key) && !is_canceled) {
            let message =
                "an ordering key being resent has parked events, which must be delivered first";
            return Err(Failure::transient(message).fix(format!("list them: `{PARKED_LIST}`")));
        }
        let before = keys.len();
        keys.retain(|key| !is_parked(key));
        run.left_out(before - keys.len());
        if keys.is_empty() {
            return Ok(true);
        }
        if run.job.only {
            self.watch(Vec::new()).await?;
        }
        // The events that were sent before the keys were watched have to be among the rows.
        let session = self.session().await?;
        until_seen(&session, &watched.recent).await?;
        let (rows, is_all) = table.rows(&session, &keys).await?;
        if run.job.only && !is_canceled {
            until_delivered(&session, &self.holder.slot, &table.table).await?;
        }
        drop(session);
        let chunk = Chunk { table, keys: &keys, rows: &rows, is_all, known: OnceLock::new() };
        let mut next = 0;
        while let Some(row) = rows.get(next) {
            if run.job.is_canceled {
                if !run.must_complete(&table.table.name.sql(), row.key) {
                    return Ok(false);
                }
            } else {
                sleep_until(run.due()).await;
            }
            let session = self.session().await?;
            run.settle(&session, &self.holder, PAGES - 1).await?;
            let wanted = chunk.ids(next, run.rows(self.config.source.limits.window_events));
            let (page, done) = self.read(&session, table, &wanted).await?;
            run.has_read(done, wanted.len());
            let ended = match run.job.only {
                true => Vec::new(),
                false => chunk.keys_ended(next, next + done),
            };
            next += done;
            let noted = self.give(page, ended, run).await?;
            if !self.catch_up(&chunk, noted, run).await? {
                run.takes_fewer_keys();
                return Ok(false);
            }
            run.reaches(chunk.cursor(next));
        }
        Ok(is_all)
    }

    /// Ends keys with the live events that they have got meanwhile; `false` if these are not known.
    async fn catch_up(
        &mut self,
        chunk: &Chunk<'_>,
        noted: Option<Vec<NotedKey>>,
        run: &mut Progressing,
    ) -> Result<bool, Failure> {
        let Some(mut noted) = noted else { return Ok(false) };
        if noted.is_empty() {
            return Ok(true);
        }
        while !noted.is_empty() {
            let session = self.session().await?;
            let keys = noted.iter().map(|key| key.ordering_key).collect();
            let events = noted.iter().flat_map(|key| chunk.new_events(key));
            let (ids, xids): (Vec<_>, Vec<_>) =
                events.map(|(key, it)| ((key, it.id.clone()), it.xid)).unzip();
            until_seen(&session, &xids).await?;
            let mut rest = &ids[..];
            loop {
                let some = rest.get(..EVENTS).unwrap_or(rest);
                let (page, done) = self.read(&session, chunk.table, some).await?;
                rest = rest.get(done..).unwrap_or_default();
                if rest.is_empty() {
                    let Some(more) = self.give(page, keys, run).await? else { return Ok(false) };
                    noted = more;
                    break;
                }
                self.give(page, Vec::new(), run).await?;
                run.settle(&session, &self.holder, PAGES).await?;
            }
        }
        Ok(true)
    }

    async fn read(
        &self,
        session: &SqlSession,
        table: &ResendTable,
        ids: &[(i64, String)],
    ) -> Result<(Vec<ChosenRow>, usize), Failure> {
        let source = &self.config.source;
        read_chosen(session, &table.table, &table.key, ids, BYTES, source.limits.max_event_size)
            .await
    }

    /// Has the session send a page. `ended` are keys of which nothing else is to come; gives those that have got live events
    /// since, which the session holds back if they are few.
    async fn give(
        &self,
        rows: Vec<ChosenRow>,
        ended: Vec<u64>,
        run: &mut Progressing,
    ) -> Result<Option<Vec<NotedKey>>, Failure> {
        let ResendJob { asked_at, lsn, to, .. } = &run.job;
        let event = |ChosenRow { xid, event, .. }| {
            // The commit time is only in the WAL.
            let time = event.created_at_micros().unwrap_or(asked_at.as_micros());
            let transaction = Transaction { xid, commit_lsn: *lsn, commit_time_micros: time };
            ResentEvent { event, transaction }
        };
        let (noted_to, noted) = oneshot::channel();
        let (done_to, done) = oneshot::channel();
        let page = ResendPage {
            events: rows.into_iter().map(event).collect(),
            asked_at: asked_at.to_string(),
            to: to.clone(),
            ended,
            noted: noted_to,
            done: done_to,
        };
        self.order(ResendOrder::Send(page)).await?;
        let noted = noted.await.map_err(|_| over())?;
        run.sent(done);
        Ok(noted)
    }

    async fn watch(&self, keys: Vec<u64>) -> Result<WatchedKeys, Failure> {
        let (answer, watched) = oneshot::channel();
        self.order(ResendOrder::Watch(keys, answer)).await?;
        watched.await.map_err(|_| over())
    }

    async fn order(&self, order: ResendOrder) -> Result<(), Failure> {
        self.orders.send(order).await.map_err(|_| over())
    }

    async fn session(&mut self) -> Result<Arc<SqlSession>, Failure> {
        let longest = renew_after(self.config.source.wal_sender_timeout);
        let young = self.session.take().filter(|(_, since)| since.elapsed() < longest);
        let session = match young {
            Some(session) => session,
            None => {
                let name = format!("pgoutbox:{} resend", self.config.name);
                (Arc::new(client::connect(&self.settings, &name).await?), Instant::now())
            }
        };
        Ok(Arc::clone(&self.session.insert(session).0))
    }
}

fn over() -> Failure {
    Failure::transient("the relay session has ended")
}

/// Rows that were found at once, key by key.
struct Chunk<'a> {
    table: &'a ResendTable,
    keys: &'a [ResendKey],
    rows: &'a [ResendRow],
    /// The last key is whole as well.
    is_all: bool,
    /// Their keys and IDs, computed on first use.
    known: OnceLock<HashSet<(i64, &'a str)>>,
}

impl Chunk<'_> {
    fn ids(&self, from: usize, most: usize) -> Vec<(i64, String)> {
        self.rows.iter().skip(from).take(most).map(|row| (row.key, row.id.clone())).collect()
    }

    /// The live events that were written after the rows were found, each with its key's number.
    fn new_events<'n>(&self, noted: &'n NotedKey) -> Vec<(i64, &'n NotedEvent)> {
        let known =
            self.known.get_or_init(|| self.rows.iter().map(|row| (row.key, &*row.id)).collect());
        let keys = self.keys.iter().filter(|it| it.ordering_key == Some(noted.ordering_key));
        let events = keys.flat_map(|key| noted.events.iter().map(move |event| (key.key, event)));
        events.filter(|(key, event)| !known.contains(&(*key, &*event.id))).collect()
    }

    /// Whether a key begins with this row, or nothing is left.
    fn ends_before(&self, index: usize) -> bool {
        let key = |index: usize| self.rows.get(index).map(|row| row.key);
        index.checked_sub(1).is_none_or(|last| key(last) != key(index))
    }

    /// The keys whose last rows are in this part.
    fn keys_ended(&self, from: usize, to: usize) -> Vec<u64> {
        let is_last = |index: &usize| {
            self.ends_before(index + 1) && (self.is_all || index + 1 < self.rows.len())
        };
        let ordering_key = |index: usize| {
            let key = self.rows.get(index)?.key;
            let place = self.keys.binary_search_by_key(&key, |it| it.key).ok()?;
            self.keys.get(place)?.ordering_key
        };
        (from..to).filter(is_last).filter_map(ordering_key).collect()
    }

    /// Where it is before the row with this index.
    fn cursor(&self, index: usize) -> ResendCursor {
        let last = index.checked_sub(1).and_then(|last| self.rows.get(last));
        let (key, place) = last.map_or((i64::MIN, i64::MAX), |last| (last.key, last.place));
        let is_whole = self.ends_before(index) && (self.is_all || index < self.rows.len());
        // What shares its place may not have been sent yet.
        let next = self.rows.get(index).filter(|next| next.key == key && next.place == place);
        let place = if is_whole { i64::MAX } else { place - i64::from(next.is_some()) };
        ResendCursor { table: self.table.table.name.sql(), key, place }
    }
}
