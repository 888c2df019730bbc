//! Reads events directly from the outbox tables, in polling mode and during every backfill.
//!
//! The backend starts a [`TableSource`], which is its handle to the *poller* task. Only the
//! instance that holds the *lease*, a time-limited right in the stored state, may poll.
//!
//! ```text
//!  poller (task; ordinary connection, or a pooler's) ══ batches ══▶ relay
//!     │  ▲                                                            │
//!     │  └═════════════ watch of the confirmed position ══════════════┘
//!     └── ledger: writes the progress, the lease and the status columns to PostgreSQL
//! ```
//!
//! A pooler may run each transaction on a different connection. The statements of a round are
//! prepared only if the SQL session is dedicated.
//!
//! The submodules share the following terms.
//!
//! - A *round* is one pass of the poller through all tables. A *read* goes through one table in
//!   *pages* of rows, for a round or a backfill. Its *cursor* says where it continues.
//! - The poller's *feed* contains the channels to the relay and the *ledger*. The ledger has the
//!   relay's state in memory: `ledger.record` changes `ledger.state` immediately, and the stored
//!   state once all events sent so far are settled.
//! - `ledger.owner` is this session's right to write the stored state, and has that state as last
//!   written. Its `claim` identifies the session, so that its writes fail after a takeover.
//! - A *copy* is an event that is already stored as parked, dead or skipped, so that a read must
//!   omit its row. The two are matched by their digest.
//! - A row's *identity* is the text by which it is found again for marking, such as its primary
//!   key.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `poller` | Runs the main loop |
//! | `round`, `round_start`, `reading` | Hold the state of a round, take its snapshot, and run it |
//! | `places` | Reads the rows of one table that are new in a round |
//! | `backfill` | Reads the pages of a backfill |
//! | `key_list`, `locations` | List the next rows in advance, so that the server need not scan the table for every page |
//! | `by_time` | Reads rows in the order of their creation time, for a round or a backfill |
//! | `nonempty`, `prefilter` | Test many tables with few statements, and so skip those without new rows |
//! | `feed` | Sends pages to the relay. Its `changes_of_page` converts a page of rows into the changes of a batch |
//! | `ledger` | Writes each change of the stored state once the events before it are settled |
//! | `marks` | Sets the status column of settled rows |
//! | `adoption` | Marks the rows that must not be sent when the relay starts to poll a table by its status column |
//! | `polled_table`, `tables` | Hold each table's cursor and failures, and keep its description current |
//! | `replaced` | Reads the remaining rows of a renamed table before those of the new table that has taken its name |
//! | `partitions` | Records which partitions a round has read, in case one is detached later |
//! | `audit` | Searches for rows that polling by transaction ID cannot find. It is unrelated to the audit of receipts |
//! | `unseen_rows` | Notices that rows are deleted before they can be polled |
//! | `wakeup` | Wakes the poller on a `NOTIFY`. A `WakeupTrigger` names the triggers that send it |
//! | `shutdown` | Notices a smart shutdown of the server |
//! | `new_slot` | Creates the slot for a relay in WAL mode that has none |
//! | `backlog` | Counts the unsent rows, for the monitor |
//! | `row_marker` | Sets the status column in the background while the relay reads the WAL |

mod marks;
mod ledger;
mod feed;
mod key_list;
mod locations;
mod by_time;
mod places;
mod round;
mod round_start;
mod polled_table;
mod nonempty;
mod prefilter;
mod wakeup;
mod shutdown;
mod poller;
mod replaced;
mod tables;
mod adoption;
mod partitions;
mod audit;
mod unseen_rows;
mod reading;
mod backfill;
mod new_slot;
mod backlog;
mod row_marker;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use pgoutbox_config::PostgresConfig;
use pgoutbox_outbox::Position;
use pgoutbox_postgres_client::{Settings, SqlSession};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_store::StateOwner;
use pgoutbox_postgres_store::parked::CopyFilter;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::window::Window;
use pgoutbox_relay::source::{Batch, Health};
use pgoutbox_routing::Router;
use tokio::sync::{mpsc, oneshot, watch};

pub use self::backlog::{Backlog, BacklogCounter};
use self::feed::Feed;
pub(super) use self::feed::changes_of_page;
use self::ledger::Ledger;
use self::poller::Poller;
pub use self::row_marker::RowMarker;
pub use self::wakeup::WakeupTrigger;
use crate::wal::EndedSession;

/// How many batches may wait in the channel to the relay.
const BATCH_CHANNEL_CAPACITY: usize = 4;

/// The inputs of a session that reads the tables.
#[derive(Clone, Debug)]
pub struct PollingSetup {
    pub settings: Settings,
    pub application_name: String,
    pub source: PostgresConfig,
    /// The poller appends the digests of its settled events here, so that a later session can
    /// suppress those events if the slot streams them again. It is `None` if no slot will do
    /// so.
    pub overlap: Option<Arc<Mutex<VecDeque<u64>>>>,
    /// At its start, a session compares each table's rows with the parked events, so that it does
    /// not send those rows again. This lists the tables for which that comparison failed, each
    /// with the failure. The session must not read them.
    pub uncompared: HashMap<TableName, Failure>,
    /// The result of that comparison, by table OID: a filter that recognizes the rows whose events
    /// are already parked.
    pub parked_digests: HashMap<u32, CopyFilter>,
}

/// The handle to a running poller. The events arrive separately, on the channel that
/// [`Self::start`] returns.
#[derive(Debug)]
pub struct TableSource {
    health: Arc<Mutex<Health>>,
    /// Follows the time until which the lease allows sending. `None` if the session has no lease.
    owned_until: Option<watch::Receiver<Now>>,
    /// Sends the confirmed position to the poller. Dropping the sender stops the poller.
    confirmed: Option<watch::Sender<Position>>,
    /// Tells the poller whether its last write keeps the lease.
    keeps_lease: Arc<AtomicBool>,
    /// Receives the poller's result. `None` once that has been received.
    ended: Option<oneshot::Receiver<Result<(), Failure>>>,
    /// Whether the poller failed at an *unsendable* row: one that the server cannot return, for
    /// example because of its encoding or size.
    failed_at_unsendable_row: bool,
}

impl TableSource {
    /// Spawns the poller, and returns its handle and its batches. The events get positions from
    /// `start` on.
    pub fn start(
        polling: PollingSetup,
        session: SqlSession,
        owner: StateOwner,
        catalog: Catalog,
        start: Position,
        window: Window,
        router: Router,
    ) -> (Self, mpsc::Receiver<Batch>) {
        let (batch_sender, batches) = mpsc::channel(BATCH_CHANNEL_CAPACITY);
        let (confirmed, confirmed_receiver) = watch::channel(start);
        let (result_sender, ended) = oneshot::channel();
        let health = Arc::new(Mutex::new(Health { server_position: start, ..Health::default() }));
        let owned_until = owner.owned_until();

        let ledger = Ledger::new(owner, start, polling.overlap.clone());
        let feed = Feed {
            ledger,
            window,
            router,
            batches: batch_sender,
            confirmed: confirmed_receiver,
            health: Arc::clone(&health),
        };
        let poller = Poller::new(polling, feed, catalog);
        let keeps_lease = Arc::clone(&poller.keeps_lease);
        tokio::spawn(async move {
            let result = Box::pin(poller.run(session)).await;
            drop(result_sender.send(result));
        });

        let source = Self {
            health,
            owned_until,
            confirmed: Some(confirmed),
            keeps_lease,
            ended: Some(ended),
            failed_at_unsendable_row: false,
        };
        (source, batches)
    }

    /// Tells the poller that all events up to `position` are settled. The confirmed position never
    /// moves backwards.
    pub fn confirm(&self, position: Position) {
        let Some(sender) = &self.confirmed else { return };
        sender.send_if_modified(|confirmed| {
            let has_advanced = *confirmed < position;
            *confirmed = position.max(*confirmed);
            has_advanced
        });
    }

    /// Returns the poller's health, which shows a stall while the renewal of the lease is overdue.
    pub fn health(&self) -> Health {
        let mut health = self.health.lock().clone();
        // `has_changed` fails once the sender, which renews the lease, has been dropped.
        let is_renewing =
            self.owned_until.as_ref().is_some_and(|receiver| receiver.has_changed().is_ok());
        if is_renewing
            && self.owned_until().is_some_and(|deadline| Now::read().has_reached(deadline))
        {
            health.stall.get_or_insert_with(|| {
                Failure::transient("sending is paused until the polling lease is renewed")
            });
        }
        health
    }

    /// Returns the time from which another instance may hold the lease, so that the core must stop
    /// sending.
    pub fn owned_until(&self) -> Option<Now> {
        self.owned_until.as_ref().map(|it| *it.borrow())
    }

    /// Waits until the poller exits, and returns the reason.
    pub async fn ended(&mut self) -> Failure {
        let failure =
            self.join_poller().await.err().unwrap_or_else(|| Failure::transient("polling stopped"));
        self.failed_at_unsendable_row = is_unsendable(&failure);
        failure
    }

    /// Makes [`Self::finish`] renew the lease instead of releasing it.
    pub fn keep_lease(&self) {
        self.keeps_lease.store(true, Ordering::SeqCst);
    }

    /// Stops the poller, and waits for its result.
    pub async fn finish(mut self) -> Result<(), Failure> {
        self.confirmed = None;
        self.join_poller().await
    }

    /// Stops the poller and ignores its result. The next session resumes from the stored state, so
    /// the return value only tells it whether an unsendable row ended this one.
    pub async fn abandon(self) -> EndedSession {
        // `EndedSession::unsendable` holds the row's commit LSN. A polled row has none, so zero
        // stands in for it.
        let unsendable = self.failed_at_unsendable_row.then_some(Lsn::ZERO);
        drop(self.finish().await);
        EndedSession { unsendable, ..EndedSession::default() }
    }

    async fn join_poller(&mut self) -> Result<(), Failure> {
        let Some(ended) = &mut self.ended else { return Ok(()) };
        let outcome = ended.await.unwrap_or(Ok(()));
        self.ended = None;
        outcome
    }
}

/// Whether the server failed to send a value because of its encoding (SQLSTATE class 22), its size
/// (54) or an internal error (XX).
fn is_unsendable(failure: &Failure) -> bool {
    let Some(code) = failure.error_code() else { return false };
    ["22", "54", "XX"].iter().any(|class| code.starts_with(class))
}

/// Whether a statement failed because of its table, so that the connection and other tables are
/// unaffected.
pub fn is_table_specific(failure: &Failure) -> bool {
    // Class 08 is a connection error, and 57P a shutdown or termination.
    let ends_session = |code: &str| code.starts_with("08") || code.starts_with("57P");
    !StateOwner::is_fenced(failure) && failure.error_code().is_some_and(|code| !ends_session(code))
}
