//! The outbox tables as a source: for polling, and for backfills in either mode.
//!
//! ```text
//!  poller (task; ordinary connection, or a pooler's) ══ batches ══▶ relay
//!     │  ▲                                                            │
//!     │  └═════════════ watch of the confirmed position ══════════════┘
//!     └── ledger: progress, lease and marks, written to PostgreSQL
//! ```
//!
//! Each statement stands by itself: no session holds anything, so a pooler may run each on another one.

mod marks;
mod ledger;
mod feed;
mod key_list;
mod locations;
mod places;
mod round;
mod polled_table;
mod probe;
mod prefilter;
mod wakeup;
mod shutdown;
mod poller;
mod tables;
mod adoption;
mod partitions;
mod audit;
mod reading;
mod backfill;
mod new_slot;
mod backlog;
mod row_marker;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

pub use self::backlog::{Backlog, BacklogCounter};
use self::feed::Feed;
pub(super) use self::feed::changes_of_page;
use self::ledger::Ledger;
use self::poller::Poller;
pub use self::row_marker::RowMarker;
pub use self::wakeup::WakeupTrigger;
use crate::config::PostgresConfig;
use crate::outbox::Position;
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::replication::quote::TableName;
use crate::postgres::source::wal::Remains;
use crate::postgres::store::Owner;
use crate::postgres::store::parked::CopyFilter;
use crate::postgres::table::Catalog;
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::window::Window;
use crate::relay::source::{Batch, Health};
use crate::routing::Router;

/// Batches on their way to the relay.
const BATCHES: usize = 4;

/// What is read, and where.
#[derive(Clone, Debug)]
pub struct Polling {
    pub settings: Settings,
    pub application_name: String,
    pub source: PostgresConfig,
    /// Receives the digests of the latest settled events, if a slot may stream them again.
    pub overlap: Option<Arc<Mutex<VecDeque<u64>>>>,
    /// The tables that this session must not read, each with the reason.
    pub uncompared: HashMap<TableName, Failure>,
    /// By OID, the digests of the rows that were parked when the session started, if they were read then.
    pub kept_copies: HashMap<u32, CopyFilter>,
}

/// Tables that are being read. Their changes come through a channel of their own.
#[derive(Debug)]
pub struct TableSource {
    health: Arc<Mutex<Health>>,
    owned_until: Option<watch::Receiver<Now>>,
    /// Dropping it ends the poller.
    confirmed: Option<watch::Sender<Position>>,
    /// `None` once the outcome was taken.
    ended: Option<oneshot::Receiver<Result<(), Failure>>>,
    /// It has ended at a row that the server cannot send.
    is_unsendable: bool,
}

impl TableSource {
    /// Numbers its events from `start` on.
    pub fn start(
        polling: Polling,
        session: SqlSession,
        owner: Owner,
        catalog: Catalog,
        start: Position,
        window: Window,
        router: Router,
    ) -> (Self, mpsc::Receiver<Batch>) {
        let (batches_to, batches) = mpsc::channel(BATCHES);
        let (confirmed, confirmed_seen) = watch::channel(start);
        let (ended_to, ended) = oneshot::channel();
        let health = Arc::new(Mutex::new(Health { heard: start, ..Health::default() }));
        let owned_until = owner.owned_until();
        let ledger = Ledger::new(owner, start, polling.overlap.clone());
        let feed = Feed {
            ledger,
            window,
            router,
            batches: batches_to,
            confirmed: confirmed_seen,
            health: Arc::clone(&health),
        };
        let poller = Poller::new(polling, feed, catalog);
        tokio::spawn(async move { drop(ended_to.send(Box::pin(poller.run(session)).await)) });
        (
            Self {
                health,
                owned_until,
                confirmed: Some(confirmed),
                ended: Some(ended),
                is_unsendable: false,
            },
            batches,
        )
    }

    pub fn confirm(&self, position: Position) {
        let Some(sender) = &self.confirmed else { return };
        sender.send_if_modified(|confirmed| {
            let is_news = *confirmed < position;
            *confirmed = position.max(*confirmed);
            is_news
        });
    }

    pub fn health(&self) -> Health {
        let mut health = self.health.lock().clone();
        let is_open = self.owned_until.as_ref().is_some_and(|it| it.has_changed().is_ok());
        if is_open && self.owned_until().is_some_and(|it| Now::read().has_reached(it)) {
            health.stall.get_or_insert_with(|| {
                Failure::transient("sending is paused until the polling lease is renewed")
            });
        }
        health
    }

    pub fn owned_until(&self) -> Option<Now> {
        self.owned_until.as_ref().map(|it| *it.borrow())
    }

    pub async fn ended(&mut self) -> Failure {
        let failure =
            self.outcome().await.err().unwrap_or_else(|| Failure::transient("polling stopped"));
        self.is_unsendable = is_unsendable(&failure);
        failure
    }

    pub async fn finish(mut self) -> Result<(), Failure> {
        self.confirmed = None;
        self.outcome().await
    }

    /// The next session resumes from the stored state.
    pub async fn abandon(self) -> Remains {
        let unsendable = self.is_unsendable.then_some(Lsn::ZERO);
        drop(self.finish().await);
        Remains { unsendable, ..Remains::default() }
    }

    async fn outcome(&mut self) -> Result<(), Failure> {
        let Some(ended) = &mut self.ended else { return Ok(()) };
        let outcome = ended.await.unwrap_or(Ok(()));
        self.ended = None;
        outcome
    }
}

/// Whether the SQLSTATE is that of a value that cannot be sent: its encoding, its size, or an internal error.
fn is_unsendable(failure: &Failure) -> bool {
    failure
        .peer_code()
        .is_some_and(|code| ["22", "54", "XX"].iter().any(|class| code.starts_with(class)))
}

/// Whether a statement failed because of its table, so that the connection and other tables are unaffected.
pub(in crate::postgres) fn is_of_table(failure: &Failure) -> bool {
    let ends_session = |code: &str| code.starts_with("08") || code.starts_with("57P");
    !Owner::is_fenced(failure) && failure.peer_code().is_some_and(|code| !ends_session(code))
}
