//! The outbox tables as a source: polled where the WAL is out of reach.
//!
//! ```text
//!  poller (task; ordinary connection, or a pooler's) ══ batches ══▶ relay
//!     │  ▲                                                            │
//!     │  └═════════════ watch of the confirmed position ══════════════┘
//!     └── ledger: progress, lease and marks, written to PostgreSQL
//! ```
//!
//! Each statement stands by itself: no session holds anything, so a pooler may run each on another one.

mod snapshot;
mod statements;
mod column;
mod status_column;
mod polled_table;
mod places;
mod page;
mod incarnation;
mod lease;
mod ledger;
mod round;
mod takeover;
mod recovery;
mod handover;
mod wakeup;
mod held;
mod poller;
mod backlog;
mod chosen;
mod row_marker;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use self::handover::Handover;
use self::ledger::Ledger;
use self::places::RowPlaces;
use self::poller::{Poller, SHORTEST};
use self::round::Round;
pub use self::statements::{create_index_sql, mark_grant_sql};
use self::wakeup::Wakeup;
use super::store::parked::ParkingHolder;
use super::wal::{Remains, Written};
use crate::config::{SourceConfig, SourceMode};
use crate::outbox::Position;
use crate::postgres::client::{Settings, SqlSession};
use crate::postgres::replication::Identity;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::window::Window;
use crate::relay::source::{Batch, Health};

pub use backlog::Backlog;
pub use chosen::{ChosenRow, read_chosen, until_seen};
pub use incarnation::Incarnation;
pub use lease::take as take_lease;
pub use ledger::Progress;
pub use page::PINNED as READING;
pub use polled_table::{PolledTable, PollingWay};
pub use recovery::Recovery;
pub use row_marker::{RowMarker, marked_tables};
pub use takeover::Takeover;
pub use wakeup::WakeupTrigger;

/// Classes of SQLSTATEs for values that cannot be sent: their encoding, their size, and what the server itself did not expect.
const IN_A_ROW: [&str; 3] = ["22", "54", "XX"];

/// Batches on their way to the relay.
const BATCHES: usize = 4;

/// What is polled, and where. If the source's mode is the WAL, the tables are only read up to the slot, which is made.
#[derive(Clone, Debug)]
pub struct Polling {
    pub settings: Settings,
    pub application_name: String,
    pub source: SourceConfig,
}

/// What the relay wants of the poller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PollerOrder {
    Poll,
    /// Read nothing more, and say where that is.
    Rest,
    End,
}

/// How long that may take.
const RESTING: Duration = Duration::from_millis(500);

/// What the poller has come by.
#[derive(Debug, Default)]
struct Heard {
    position: Mutex<Position>,
    turns: AtomicU64,
}

impl Heard {
    fn hear(&self, position: Position) {
        *self.position.lock() = position;
    }
}

/// Tables that are being polled. Their changes come through a channel of their own.
#[derive(Debug)]
pub struct TableSource {
    seen: Arc<Heard>,
    confirmed: watch::Sender<Position>,
    order: watch::Sender<PollerOrder>,
    /// Where the poller rests.
    rested: watch::Receiver<Option<Position>>,
    /// `None` once the outcome was taken.
    ended: Option<oneshot::Receiver<Result<(), Failure>>>,
    /// Where it has ended at a row that the server cannot send.
    unsendable: Option<Lsn>,
}

impl TableSource {
    /// Goes on from `progress`. First comes the lease, then `holder`, and only then can that be known.
    pub fn start(
        polling: Polling,
        session: SqlSession,
        holder: ParkingHolder,
        incarnation: Incarnation,
        progress: Progress,
        window: Window,
    ) -> Result<(Self, mpsc::Receiver<Batch>), Failure> {
        let (changes_to, changes) = mpsc::channel(BATCHES);
        let start = progress.position();
        let (confirmed, confirmed_seen) = watch::channel(start);
        let (order, order_seen) = watch::channel(PollerOrder::Poll);
        let (rests_at, rested) = watch::channel(None);
        let (ended_to, ended) = oneshot::channel();
        let seen = Arc::new(Heard::default());
        seen.hear(start);
        let slot = progress.slot().cloned();
        let poller = Poller {
            ledger: Ledger::new(holder, incarnation, progress.clone(), &polling.source),
            window,
            changes: changes_to,
            confirmed: confirmed_seen,
            order: order_seen,
            rests_at,
            seen: Arc::clone(&seen),
            round: Round::resume(&progress)?,
            places: RowPlaces::default(),
            progress,
            session: Some(Arc::new(session)),
            tables: Vec::new(),
            listed: None,
            denied: BTreeSet::new(),
            unreadable: Vec::new(),
            looked_at: None,
            pause: SHORTEST,
            wakeup: Wakeup::default(),
            handover: (polling.source.mode == SourceMode::Wal).then(|| Handover::new(slot)),
            polling,
        };
        tokio::spawn(async move { drop(ended_to.send(Box::pin(poller.run()).await)) });
        Ok((Self { seen, confirmed, order, rested, ended: Some(ended), unsendable: None }, changes))
    }

    pub fn confirm(&self, position: Position) {
        self.confirmed.send_if_modified(|confirmed| {
            let is_news = *confirmed < position;
            *confirmed = position.max(*confirmed);
            is_news
        });
    }

    pub fn health(&self) -> Health {
        let heard = *self.seen.position.lock();
        Health {
            heard,
            gap: None,
            needs_reopen: false,
            turns: self.seen.turns.load(Ordering::Relaxed),
        }
    }

    pub async fn ended(&mut self) -> Failure {
        match self.outcome().await {
            Err(failure) => {
                let heard = self.seen.position.lock().lsn();
                let code = failure.peer_code().unwrap_or_default();
                let is_row = IN_A_ROW.iter().any(|class| code.starts_with(class));
                self.unsendable = Some(heard).filter(|_| is_row);
                failure
            }
            Ok(()) => Failure::transient("polling stopped"),
        }
    }

    /// What depends on a later position than the last event's needs one more.
    pub async fn close(&mut self) -> Option<Position> {
        self.order.send_replace(PollerOrder::Rest);
        let rested = self.rested.wait_for(Option::is_some);
        timeout(RESTING, rested).await.ok()?.ok().and_then(|position| *position)
    }

    pub async fn finish(mut self) -> Result<(), Failure> {
        self.order.send_replace(PollerOrder::End);
        self.outcome().await
    }

    /// What matters is in `pgoutbox.relay`.
    pub async fn abandon(self) -> Remains {
        let (heard, unsendable) = (self.seen.position.lock().lsn(), self.unsendable);
        drop(self.finish().await);
        let (server, written) = (Identity::default(), Written::default());
        Remains { server, written, heard, eventful: Lsn::ZERO, unsendable }
    }

    async fn outcome(&mut self) -> Result<(), Failure> {
        let Some(ended) = &mut self.ended else { return Ok(()) };
        let outcome = ended.await.unwrap_or(Ok(()));
        self.ended = None;
        outcome
    }
}
