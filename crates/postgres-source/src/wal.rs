//! Reads a replication slot as a source of changes. The backend starts a [`Wal`], its handle to the
//! reader and the guard.
//!
//! ```text
//!  reader (OS thread; owns the replication socket) ══ batches ══▶ relay
//!     ▲     ▲                                                       │
//!     │     └═══════════ watch of the confirmed position ═══════════┘
//!     └── progress ▶, ◀ permit ── guard (task; ordinary connection; drives `progress::Tracker`)
//! ```
//!
//! The reader and the guard share a [`Subscription`], which has the session's inputs, and a
//! `Link`, which carries their messages. The reader keeps sending status updates while it waits
//! for the relay, so a broker's outage does not make the replication connection time out.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `feedback` | Decides when to send a status update, and when the connection has timed out |
//! | `contact` | Tracks when the server was last heard from, so that the relay stops sending if it may have lost the slot |
//! | `standbys` | Takes the snapshots that show which commits the synchronous standbys have |
//! | `link` | Holds the state that the reader, the guard and the relay share |
//! | `queries` | Runs the guard's SQL. Its `read_snapshot` returns the current snapshot with the end of the WAL |
//! | `guard` | Verifies the catalog, stores the progress, and gives the reader its permits |
//! | `relation` | Decides from pgoutput's Relation messages which rows are events |
//! | `start` | Opens the replication connection, and starts to stream |
//! | `reader` | Decodes the stream into batches |

mod feedback;
mod contact;
mod standbys;
mod link;
mod queries;
mod guard;
mod relation;
mod start;
mod reader;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::PostgresConfig;
use pgoutbox_outbox::Position;
use pgoutbox_postgres_client::{Settings, SqlSession, connect};
use pgoutbox_postgres_replication::Identity;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_state::StreamPosition;
use pgoutbox_postgres_store::parked::EpochClaim;
use pgoutbox_postgres_store::receipts::CopiedRows;
use pgoutbox_postgres_store::{StateOwner, lease};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::metrics::Metrics;
use pgoutbox_primitives::sabotage;
use pgoutbox_primitives::window::Window;
use pgoutbox_relay::source::{Batch, Health};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use self::feedback::TimeoutHistory;
use self::guard::Guard;
use self::link::Link;
pub use self::queries::read_snapshot;
use self::reader::{Channels, Reader};
use crate::budget::SlotBudget;
use crate::progress::{BackfillOverlap, Permit, Protocol, StreamState, WalSnapshot};

/// How many batches may wait for the relay. The window already bounds their size, and more would
/// only let the reader run ahead of a busy relay.
const BATCH_CHANNEL_CAPACITY: usize = 32;

/// If the reader's thread has not run for this long, for example because the process was suspended,
/// another instance may have taken the slot. No event is then sent until the reader has found its
/// connection still open.
const MAX_READER_PAUSE: Duration = Duration::from_secs(2);

/// How long a closing session tries to take the lease.
const TAKE_LEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The inputs of a streaming session: the server, the slot and the tables to read.
#[derive(Clone, Debug)]
pub struct Subscription {
    pub settings: Settings,
    /// The name of the replication connection, `pgoutbox:<relay>`.
    pub application_name: String,
    /// If this names no slot, a temporary one is created.
    pub source: PostgresConfig,
    /// The slot at whose position a temporary slot begins. With `None`, it begins at the end of
    /// the WAL.
    pub slot_to_copy: Option<String>,
    /// The columns that must stay published, for each table that existed at the start. A missing
    /// column of a newer table is noticed when its rows arrive.
    pub required_columns: HashMap<TableName, Vec<String>>,
    /// Maps each partition of a configured table to that table.
    pub partitions: HashMap<TableName, TableName>,
    /// The names of the configured tables at the start, by OID, against which a rename is
    /// detected. It is empty if the session stores no progress.
    pub table_names: HashMap<u32, TableName>,
    /// The OIDs of the tables that the stored state has under a configured name, including those
    /// that were renamed aside.
    pub outbox_oids: BTreeSet<u32>,
    /// The descriptions of the tables at the start. The reader looks up any table that is missing.
    pub catalog: Arc<Catalog>,
    /// Collects the rows that may have moved between partitions, for the audit.
    pub copied_rows: CopiedRows,
    /// How often the guard checks the catalog while nothing else requires a check.
    pub check_interval: Duration,
    /// Determines the slot lag beyond which waiting events are parked, so that PostgreSQL can free
    /// the WAL.
    pub budget: SlotBudget,
    /// If this is set, the session streams only up to this snapshot, and the relay then switches
    /// to polling.
    pub final_snapshot: Option<WalSnapshot>,
    /// How often the preceding sessions timed out waiting for the walsender, which extends this
    /// session's timeout.
    pub timeouts: TimeoutHistory,
    /// The pgoutput protocol version of the session's first connection. The reader may later
    /// reconnect with the other version.
    pub protocol: Protocol,
    /// Whether a transaction's events wait until its commit is visible, while the server has
    /// synchronous standbys.
    pub waits_for_standbys: bool,
}

impl Subscription {
    /// Opens an ordinary SQL connection. Its `application_name` has a suffix, which distinguishes
    /// it from the replication connection.
    async fn connect(&self) -> Result<SqlSession, Failure> {
        connect(&self.settings, &format!("{} guard", self.application_name)).await
    }
}

/// The way in which the reader is asked to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReaderStop {
    /// Report the confirmed position for the last time, end the stream, and close.
    Finish,
    /// Drop the connection without a last status update.
    Abandon,
}

/// The facts about an ended session that the next one needs, for example to explain a failure.
#[derive(Clone, Debug, Default)]
pub struct EndedSession {
    /// The server that it read from.
    pub server: Identity,
    /// Its epoch, or `None` if it stored no state.
    pub epoch: Option<i64>,
    /// The newest position that it received from the server.
    pub received: Lsn,
    /// The end of the newest transaction with events that it read.
    pub last_event_end: Lsn,
    /// If the session ended at a row that the server cannot send, such as one above 1 GB, this is
    /// the row's commit LSN.
    pub unsendable: Option<Lsn>,
    /// How many consecutive sessions, up to this one, timed out waiting for the walsender.
    pub timeouts: TimeoutHistory,
    /// Whether it was using pgoutput protocol 1, or was about to fall back to that from protocol
    /// 2, which streams large transactions.
    pub has_fallen_back: bool,
}

/// The handle to a slot that is being read. The changes arrive on the channel that [`Wal::start`]
/// returns.
#[derive(Debug)]
pub struct Wal {
    /// The position that was requested at the start. Zero stands for the slot's own position.
    pub start: Position,
    subscription: Arc<Subscription>,
    server: Identity,
    link: Arc<Link>,
    /// Remembers which of the guard's permits [`Wal::health`] has last reported.
    permit: Mutex<watch::Receiver<Arc<Permit>>>,
    /// The guard and the background tasks. The set is empty before [`Wal::start_guard`] and after
    /// [`Wal::close`].
    tasks: JoinSet<()>,
    /// The task that takes snapshots for the reader. It is separate from `tasks`, because the
    /// reader still runs after [`Wal::close`].
    _snapshot_task: JoinSet<()>,
    /// Asks the guard for a clean stop, and passes it the channel on which it returns the final
    /// position.
    close_request: Option<oneshot::Sender<oneshot::Sender<Position>>>,
    /// The session's claim on the stored state, if it owns any.
    claim: Option<EpochClaim>,
    confirmed: watch::Sender<Position>,
    stop_request: watch::Sender<Option<ReaderStop>>,
    /// Receives the reader's result. It is `None` once that was received.
    ended: Option<oneshot::Receiver<Result<(), Failure>>>,
}

impl Wal {
    /// Connects and starts streaming from `resume`, or from the slot's own position if that is
    /// later or `resume` is from another server. A failure with SQLSTATE 55006 means that
    /// another client holds the slot.
    pub async fn start(
        subscription: Subscription,
        resume: Option<StreamPosition>,
        window: Window,
        metrics: Arc<Metrics>,
    ) -> Result<(Self, mpsc::Receiver<Batch>), Failure> {
        let subscription = Arc::new(subscription);
        let (changes_sender, changes) = mpsc::channel(BATCH_CHANNEL_CAPACITY);
        let (confirmed, confirmed_receiver) = watch::channel(Position::default());
        let (stop_sender, stop_receiver) = watch::channel(None);
        let (started_sender, started) = oneshot::channel();
        let (ended_sender, ended) = oneshot::channel();
        let stream_until = subscription.final_snapshot.as_ref().map(|snapshot| snapshot.wal_end);
        let has_stored_state = subscription.source.slot.is_some();
        let link = Arc::new(Link::new(Permit::new(has_stored_state, stream_until)));
        let channels = Channels {
            changes: changes_sender,
            confirmed: confirmed_receiver,
            stop_request: stop_receiver,
            permit: link.permit.subscribe(),
            link: Arc::clone(&link),
            runtime: tokio::runtime::Handle::current(),
        };

        let reader_subscription = Arc::clone(&subscription);
        let run_reader = move || {
            let start::Started { server, start, slot_start, standby_setting, stream } =
                match start::start(
                    &reader_subscription,
                    resume.as_ref(),
                    &window,
                    &channels.runtime,
                ) {
                    Ok(started) => started,
                    Err(failure) => {
                        drop(started_sender.send(Err(failure)));
                        return;
                    }
                };
            if let Some(setting) = standby_setting {
                channels.link.standbys.follow(setting);
            }
            let mut progress = StreamState::new(
                start.lsn(),
                slot_start,
                reader_subscription.protocol,
                Arc::clone(&channels.permit.borrow()),
            );
            // Give the guard the reader's initial positions.
            channels.link.share_progress(&mut progress);
            // The send fails if the caller has stopped waiting, and then nobody needs the changes.
            if started_sender.send(Ok((server.clone(), start))).is_ok() {
                let reader = Reader::new(
                    stream,
                    progress,
                    reader_subscription,
                    server,
                    window,
                    metrics,
                    channels,
                );
                drop(ended_sender.send(reader.run()));
            }
        };
        let thread = thread::Builder::new().name("replication".to_owned()).spawn(run_reader);
        thread.map_err(|error| Failure::transient("cannot start a thread").cause(error))?;

        let stopped = |_| Failure::transient("the replication thread stopped");
        let (server, start) = started.await.map_err(stopped)??;
        confirmed.send_replace(start);

        let mut snapshot_task = JoinSet::new();
        let task_subscription = Arc::clone(&subscription);
        let task_link = Arc::clone(&link);
        snapshot_task.spawn(async move {
            standbys::take_snapshots(&task_subscription, &task_link.standbys).await;
        });
        let source = Self {
            start,
            subscription,
            server,
            permit: Mutex::new(link.permit.subscribe()),
            link,
            tasks: JoinSet::new(),
            _snapshot_task: snapshot_task,
            close_request: None,
            claim: None,
            confirmed,
            stop_request: stop_sender,
            ended: Some(ended),
        };
        Ok((source, changes))
    }

    /// Starts the guard on `session`. Until then, the reader of a session with stored state passes
    /// on no row.
    ///
    /// `owned` is `None` if the session stores no state. Otherwise it consists of:
    ///
    /// - the handle through which this session writes the stored state;
    /// - the description of the outbox tables from which that state was derived;
    /// - the events that an earlier backfill has settled, and that the slot may stream again.
    pub fn start_guard(
        &mut self,
        session: SqlSession,
        owned: Option<(StateOwner, Catalog, BackfillOverlap)>,
    ) {
        self.claim = owned.as_ref().map(|(owner, ..)| owner.claim.clone());
        if let Some((owner, ..)) = &owned {
            // Tell the reader about receipts that could not be stored. While there are any, its
            // tagged positions are 2 bytes short instead of 1. The next session sees that in the
            // slot, and exempts the affected rows from the audit.
            self.link.discarded_receipts.get_or_init(|| owner.discarded_receipts.clone());
        }

        let subscription = Arc::clone(&self.subscription);
        let link = Arc::clone(&self.link);
        let guard = Guard::new(subscription, link, self.confirmed.subscribe(), owned);
        let (close, closing) = oneshot::channel();
        self.close_request = Some(close);
        self.tasks.spawn(guard.run(session, closing));
    }

    /// Runs a task for as long as the slot is read, and notifies it whenever more rows may have
    /// become processed.
    pub fn spawn_background_task<T>(&mut self, task: impl FnOnce(Arc<Notify>) -> T)
    where
        T: Future<Output = ()> + Send + 'static,
    {
        self.tasks.spawn(task(Arc::clone(&self.link.rows_processed)));
    }

    /// Returns the server that the slot is read from.
    pub fn server(&self) -> &Identity {
        &self.server
    }

    /// Tells the reader and the guard that all events up to `position` are settled. The position
    /// never moves backwards.
    pub fn confirm(&self, position: Position) {
        self.confirmed.send_if_modified(|confirmed| {
            let has_advanced = *confirmed < position;
            *confirmed = position.max(*confirmed);
            has_advanced
        });
    }

    /// Returns the source's status for the core, from the guard's latest permit and the reader's
    /// latest progress.
    pub fn health(&self) -> Health {
        let permit = Arc::clone(&self.permit.lock().borrow_and_update());
        let is_server_silent =
            self.contact_deadline().is_some_and(|deadline| Instant::now() >= deadline);
        let silence = is_server_silent.then(|| {
            let cause = permit.failure.as_ref().map_or_default(|failure| format!(": {failure}"));
            Failure::transient(format!("sending is paused until a query succeeds, because a standby may have taken the slot{cause}"))
        });

        let invisible_commit = self.link.standbys.stall();
        let reader_progress = self.link.reader_progress.lock();
        Health {
            server_position: reader_progress.received.into(),
            // `Health::log` has the end of the WAL and the WAL budget, by which the core decides to
            // park events. It is withheld while the publication omits a table, because the slot
            // then stands still, and parking would free no WAL.
            log: if permit.coverage_gap.is_none() { *self.link.retained_wal.lock() } else { None },
            coverage_gap: permit.coverage_gap.clone(),
            // A stall is a problem that has kept the reader blocked for a while, or else the
            // server's silence.
            stall: permit.stall(Instant::now(), &reader_progress).or(invisible_commit).or(silence),
            state_error: permit.state_error.clone(),
            needs_reopen: permit.reopen.is_some(),
            is_exhausted: permit.is_exhausted(&reader_progress),
            reader_iterations: self.link.reader_iterations.load(Ordering::Relaxed),
        }
    }

    /// Waits until [`Wal::health`] may have changed: the guard has issued a permit, or the reader
    /// is awake. The reader wakes before the server's silence can count as a stall.
    pub async fn wait_for_health_change(&self) {
        let mut permit = self.permit.lock().clone();
        let mut is_reader_asleep = self.link.is_reader_asleep.subscribe();
        if !*is_reader_asleep.borrow_and_update() {
            return;
        }
        // Neither wait can fail, because `link` holds the senders.
        tokio::select! {
            _ = permit.changed() => {}
            _ = is_reader_asleep.changed() => {}
        }
    }

    /// Returns the time from which the core must stop sending, because another instance may hold
    /// the slot by then. Returns `None` until the reader has first checked its connection.
    pub fn owned_until(&self) -> Option<Now> {
        let last_known_to_hold_slot = (*self.link.alive_at.lock())?;
        let until = last_known_to_hold_slot + MAX_READER_PAUSE;
        // A `Now` is a point in time on both the monotonic and the wall clock. The contact deadline
        // limits only the monotonic one.
        let instant =
            self.contact_deadline().map_or(until.instant, |deadline| deadline.min(until.instant));
        Some(Now { instant, ..until })
    }

    /// Returns when the server will have been silent for so long that it may give the slot to a
    /// standby instance.
    fn contact_deadline(&self) -> Option<Instant> {
        let deadlines = self.link.contact.lock().deadlines(self.server.wal_sender_timeout)?;
        Some(deadlines.stop_sending_at)
    }

    /// Waits until the server has been shutting down for `grace`.
    pub async fn wait_for_server_shutdown(&self, grace: Duration) {
        self.link.wait_for_server_shutdown(grace).await;
    }

    /// Waits until the reader exits, and returns the reason.
    pub async fn ended(&mut self) -> Failure {
        match self.wait_for_reader().await {
            Err(failure) => failure,
            Ok(()) => Failure::transient("the replication stream ended"),
        }
    }

    /// Has the guard store its final progress, and stops the tasks. Returns the last position to
    /// confirm, if there is one.
    #[boxed]
    pub async fn close(&mut self) -> Option<Position> {
        let (reply_sender, final_position) = oneshot::channel();
        self.close_request.take()?.send(reply_sender).ok()?;
        let final_position = final_position.await.ok();
        self.tasks.shutdown().await;
        final_position
    }

    /// Takes the lease. It keeps standby instances waiting after the slot is released, so that this
    /// instance can start the next session. Call this after [`Wal::close`], because every write of
    /// the guard releases the lease. Returns whether the lease was taken.
    #[boxed]
    pub async fn take_lease(&self) -> bool {
        let Some(claim) = &self.claim else { return false };
        let take = async {
            let session = self.subscription.connect().await?;
            lease::take(&session, claim).await
        };
        let timed_out = |_| Err(Failure::transient("timed out waiting for the server"));
        let limit = sabotage::reopen_limit(TAKE_LEASE_TIMEOUT);
        let taken = timeout(limit, Box::pin(take)).await.unwrap_or_else(timed_out);
        if let Err(failure) = &taken {
            warn!(%failure, "cannot keep the slot for the next session; a standby may take it");
        }
        taken.is_ok()
    }

    /// Has the reader report the confirmed position and end the stream, and waits for its result.
    pub async fn finish(mut self) -> Result<(), Failure> {
        self.stop_request.send_replace(Some(ReaderStop::Finish));
        self.wait_for_reader().await
    }

    /// Stops the reader without a last status update, and returns what the next session needs to
    /// know.
    pub async fn abandon(mut self) -> EndedSession {
        self.stop_request.send_replace(Some(ReaderStop::Abandon));
        // The session is abandoned, so the reader's result does not matter.
        drop(self.wait_for_reader().await);

        let reader_progress = self.link.reader_progress.lock().take();
        let received = reader_progress.received;
        let last_event_end = reader_progress.last_event_end;
        EndedSession {
            server: self.server,
            epoch: self.claim.as_ref().map(|claim| claim.epoch),
            received,
            last_event_end,
            timeouts: self
                .subscription
                .timeouts
                .after_session(received, self.link.has_timed_out.load(Ordering::Relaxed)),
            has_fallen_back: reader_progress.protocol == Protocol::V1,
            unsendable: self.link.unsendable_commit.get().copied(),
        }
    }

    /// Waits for the reader's result. Returns `Ok` if that was already received, or if the thread
    /// has ended without one.
    async fn wait_for_reader(&mut self) -> Result<(), Failure> {
        let Some(ended) = &mut self.ended else { return Ok(()) };
        let outcome = ended.await.unwrap_or(Ok(()));
        self.ended = None;
        outcome
    }
}
