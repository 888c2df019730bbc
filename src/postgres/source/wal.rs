//! The WAL source: a replication slot as a source of changes.
//!
//! ```text
//!  reader (OS thread; owns the replication socket) ══ batches ══▶ relay
//!     ▲     ▲                                                       │
//!     │     └═══════════ watch of the confirmed position ═══════════┘
//!     └── report ▶, ◀ permit ── guard (task; ordinary connection; drives `progress::Tracker`)
//! ```
//!
//! The reader never waits for the relay without its timer running: a broker's outage does not cost
//! the replication connection.

mod feedback;
mod contact;
mod link;
mod queries;
mod guard;
mod relation;
mod start;
mod reader;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::feedback::Timeouts;
use self::guard::Guard;
use self::link::Link;
pub use self::queries::read_snapshot;
use self::reader::{Channels, Reader};
use crate::config::PostgresConfig;
use crate::outbox::Position;
use crate::postgres::client::{Settings, SqlSession, connect};
use crate::postgres::replication::Identity;
use crate::postgres::replication::quote::TableName;
use crate::postgres::source::progress::{
    BackfillOverlap, Permit, Protocol, StreamState, WalSnapshot,
};
use crate::postgres::store::budget::SlotBudget;
use crate::postgres::store::{Owner, StateFormat};
use crate::postgres::table::Catalog;
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::metrics::Metrics;
use crate::primitives::window::Window;
use crate::relay::source::{Batch, Health};

/// Batches on their way to the relay. A few, since the window bounds what they hold; more would only
/// let the reader run ahead of a relay that is busy.
const BATCHES: usize = 32;

/// If the reader has not run for this long, nothing is sent until it has checked its connection.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// What is read, and where.
#[derive(Clone, Debug)]
pub struct Subscription {
    pub settings: Settings,
    /// `pgoutbox:<relay>`.
    pub application_name: String,
    /// Without a slot, a temporary one is made.
    pub source: PostgresConfig,
    /// The slot whose position the temporary one begins at; without it, that is the end of the WAL.
    pub copied: Option<String>,
    /// The columns that must stay published of each table that there was at the start. A later one shows by its rows
    /// what it lacks.
    pub needed: HashMap<TableName, Vec<String>>,
    /// Partitions of the configured tables, with their table.
    pub partitions: HashMap<TableName, TableName>,
    /// The current names of the configured tables, by OID. Empty unless a rename ends the session.
    pub names: HashMap<u32, TableName>,
    /// How often the catalogue is looked at while nothing requires it.
    pub interval: Duration,
    pub format: StateFormat,
    pub budget: SlotBudget,
    /// Set if the relay switches to polling once it has streamed up to here.
    pub drain: Option<WalSnapshot>,
    /// The reply timeouts of the preceding sessions.
    pub timeouts: Timeouts,
    /// The protocol of the session's first connection.
    pub protocol: Protocol,
}

impl Subscription {
    /// The slot, if its progress is stored in `pgoutbox.relay`.
    fn checkpointed_slot(&self) -> Option<&str> {
        self.source.slot.as_deref().filter(|_| self.format != StateFormat::V0)
    }

    /// Opens an ordinary connection. Its name must differ from that of the one that holds the slot.
    async fn connect(&self) -> Result<SqlSession, Failure> {
        connect(&self.settings, &format!("{} guard", self.application_name)).await
    }
}

/// How the reader ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    /// Report the confirmed position for the last time, end the stream, and close.
    Finish,
    /// Let the connection go as it is.
    Abandon,
}

/// What a session leaves to the next one.
#[derive(Clone, Debug, Default)]
pub struct Remains {
    /// The server that it read from.
    pub server: Identity,
    /// Its epoch, and the last position that it stored.
    pub written: Option<(i64, Lsn)>,
    /// The newest position that it had heard of.
    pub heard: Lsn,
    /// End of the newest transaction with events that it read.
    pub eventful: Lsn,
    /// Commit of the transaction with a row that the server cannot send, if that ended it.
    pub unsendable: Option<Lsn>,
    pub timeouts: Timeouts,
    /// It had fallen back to protocol 1, or was about to.
    pub has_fallen_back: bool,
}

/// A slot that is being read. Its changes come through a channel of their own.
#[derive(Debug)]
pub struct Wal {
    /// Where the stream began.
    pub start: Position,
    subscription: Arc<Subscription>,
    server: Identity,
    link: Arc<Link>,
    /// And what accompanies it. Empty before [`Wal::watch`], and once that has ended.
    guard: JoinSet<()>,
    close: Option<oneshot::Sender<oneshot::Sender<Position>>>,
    epoch: Option<i64>,
    confirmed: watch::Sender<Position>,
    ending: watch::Sender<Option<Ending>>,
    /// `None` once the outcome was taken.
    ended: Option<oneshot::Receiver<Result<(), Failure>>>,
}

impl Wal {
    /// Connects and starts streaming from `resume`, or from the slot's own position if that is later or
    /// `resume` is of another server. A failure with 55006 means that another client holds the slot.
    pub async fn start(
        subscription: Subscription,
        resume: Option<(Identity, Position)>,
        window: Window,
        metrics: Arc<Metrics>,
    ) -> Result<(Self, mpsc::Receiver<Batch>), Failure> {
        let subscription = Arc::new(subscription);
        let (changes_to, changes) = mpsc::channel(BATCHES);
        let (confirmed, confirmed_seen) = watch::channel(Position::default());
        let (ending, ending_seen) = watch::channel(None);
        let (started_to, started) = oneshot::channel();
        let (ended_to, ended) = oneshot::channel();
        let drain_end = subscription.drain.as_ref().map(|drain| drain.wal_end);
        let link =
            Arc::new(Link::new(Permit::new(subscription.checkpointed_slot().is_some(), drain_end)));
        let channels = Channels {
            changes: changes_to,
            confirmed: confirmed_seen,
            ending: ending_seen,
            permit: link.permit.subscribe(),
            link: Arc::clone(&link),
            runtime: tokio::runtime::Handle::current(),
        };
        let ours = Arc::clone(&subscription);
        let read = move || {
            let (server, start, stream) =
                match start::start(&ours, resume, &window, &channels.runtime) {
                    Ok(started) => started,
                    Err(failure) => return drop(started_to.send(Err(failure))),
                };
            let mut progress =
                StreamState::new(start.lsn(), ours.protocol, Arc::clone(&channels.permit.borrow()));
            channels.link.publish_report(&mut progress);
            // If the start was given up, there is nothing to read for.
            if started_to.send(Ok((server.clone(), start))).is_ok() {
                let reader = Reader::new(stream, progress, ours, server, window, metrics, channels);
                drop(ended_to.send(reader.run()));
            }
        };
        let thread = thread::Builder::new().name("replication".to_owned()).spawn(read);
        thread.map_err(|error| Failure::transient("cannot start a thread").cause(error))?;
        let stopped = |_| Failure::transient("the replication thread stopped");
        let (server, start) = started.await.map_err(stopped)??;
        confirmed.send_replace(start);
        let source = Self {
            start,
            subscription,
            server,
            link,
            guard: JoinSet::new(),
            close: None,
            epoch: None,
            confirmed,
            ending,
            ended: Some(ended),
        };
        Ok((source, changes))
    }

    /// Watches the publication and the server on `session`, and keeps the state of `owner`. Until then, a session with
    /// stored state passes on no row.
    pub fn watch(&mut self, session: SqlSession, owned: Option<(Owner, Catalog, BackfillOverlap)>) {
        self.epoch = owned.as_ref().map(|(owner, ..)| owner.holder.epoch);
        if let Some((owner, ..)) = &owned {
            self.link.discarded.get_or_init(|| owner.discarded.clone());
        }
        let subscription = Arc::clone(&self.subscription);
        let link = Arc::clone(&self.link);
        let guard = Guard::new(subscription, link, self.confirmed.subscribe(), owned);
        let (close, closing) = oneshot::channel();
        self.close = Some(close);
        self.guard.spawn(guard.run(session, closing));
    }

    /// Runs a task for as long as the slot is read, and tells it whenever more rows are known to be published.
    pub fn accompany<T>(&mut self, task: impl FnOnce(Arc<Notify>) -> T)
    where
        T: Future<Output = ()> + Send + 'static,
    {
        self.guard.spawn(task(Arc::clone(&self.link.published)));
    }

    /// The server that it reads from.
    pub fn server(&self) -> &Identity {
        &self.server
    }

    pub fn confirm(&self, position: Position) {
        self.confirmed.send_if_modified(|confirmed| {
            let is_news = *confirmed < position;
            *confirmed = position.max(*confirmed);
            is_news
        });
    }

    pub fn health(&self) -> Health {
        let permit = Arc::clone(&self.link.permit.borrow());
        let silence = self.contact_deadline().filter(|it| Instant::now() >= *it).map(|_| {
            let cause = permit.failure.as_ref().map(|it| format!(": {it}")).unwrap_or_default();
            Failure::transient(format!("sending is paused until a query succeeds, because a standby may have taken the slot{cause}"))
        });
        let report = self.link.report.lock();
        Health {
            heard: report.received.into(),
            // No position is reported during a gap, so parking would release nothing.
            log: self.link.log.lock().filter(|_| permit.gap.is_none()),
            gap: permit.gap.clone(),
            stall: permit.stall(Instant::now(), &report).or(silence),
            state_error: permit.state_error.clone(),
            needs_reopen: permit.reopen.is_some(),
            is_exhausted: permit.is_exhausted(&report),
            turns: self.link.turns.load(Ordering::Relaxed),
        }
    }

    pub fn owned_until(&self) -> Option<Now> {
        let until = (*self.link.alive_at.lock())? + MAX_PAUSE;
        let instant = self.contact_deadline().map_or(until.instant, |it| it.min(until.instant));
        Some(Now { instant, ..until })
    }

    fn contact_deadline(&self) -> Option<Instant> {
        self.link.contact.lock().deadlines(self.server.wal_sender_timeout).map(|[_, stop]| stop)
    }

    pub async fn server_stops(&self, grace: Duration) {
        self.link.server_stops(grace).await;
    }

    pub async fn ended(&mut self) -> Failure {
        match self.outcome().await {
            Err(failure) => failure,
            Ok(()) => Failure::transient("the replication stream ended"),
        }
    }

    pub async fn close(&mut self) -> Option<Position> {
        let (answer, last) = oneshot::channel();
        self.close.take()?.send(answer).ok()?;
        let last = last.await.ok();
        self.guard.shutdown().await;
        last
    }

    pub async fn finish(mut self) -> Result<(), Failure> {
        self.ending.send_replace(Some(Ending::Finish));
        self.outcome().await
    }

    pub async fn abandon(mut self) -> Remains {
        self.ending.send_replace(Some(Ending::Abandon));
        // It was given up: how it ended changes nothing.
        drop(self.outcome().await);
        let written = self.epoch.zip(Some(self.link.permit.borrow().stored));
        let report = self.link.report.lock().take();
        let heard = report.received;
        let eventful = report.last_event_end;
        Remains {
            server: self.server,
            written,
            heard,
            eventful,
            timeouts: self
                .subscription
                .timeouts
                .after(heard, self.link.has_timed_out.load(Ordering::Relaxed)),
            has_fallen_back: report.protocol == Protocol::V1,
            unsendable: self.link.unsendable.get().copied(),
        }
    }

    async fn outcome(&mut self) -> Result<(), Failure> {
        let Some(ended) = &mut self.ended else { return Ok(()) };
        let outcome = ended.await.unwrap_or(Ok(()));
        self.ended = None;
        outcome
    }
}
