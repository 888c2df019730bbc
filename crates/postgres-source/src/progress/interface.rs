//! Defines the inputs, effects and queries that the tracker exchanges with its driver: the WAL
//! guard or the simulation.
//!
//! The tracker issues one [`Query`] at a time, and the driver answers with the corresponding
//! [`Response`].

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_store::OwnTransactions;
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use tokio::time::Instant;

use super::overlap::BackfillOverlap;
use super::{
    Permit, ReaderProgress, SlotSample, StateChange, SurveyGoal, SurveyOutcome, Urgency,
    WalSnapshot,
};

#[derive(Clone, Debug)]
pub struct TrackerConfig {
    pub source: PostgresConfig,
    /// The relay's database role, which the logged fixes name.
    pub role: String,
    /// The time between checks while nothing requires one.
    pub interval: Duration,
    /// The time between checks for the advance of the WAL, and between snapshots, while few or no
    /// events arrive.
    pub quiet_pause: Duration,
    /// The snapshot at which the session ends, if it finishes the slot.
    pub final_snapshot: Option<WalSnapshot>,
}

/// The stored state that a session has taken ownership of, as it is at the start.
#[derive(Debug)]
pub struct OwnedState {
    pub state: State,
    /// The transactions in which this session wrote its state. The tracker ignores them when it
    /// looks for new commits, so that one write of the state does not become the reason for
    /// the next.
    pub own_transactions: OwnTransactions,
    /// The catalog that `state` reflects.
    pub catalog: Catalog,
    pub overlap: BackfillOverlap,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "inputs are never stored")]
pub enum Input {
    /// The reader's latest positions.
    ReaderProgress(ReaderProgress),
    /// The relay has settled every event before this position.
    Confirmed(Lsn),
    /// The reader or a survey needs a check.
    CheckRequested(Urgency),
    /// [`Effects::wake_at`] may have passed.
    Tick,
    /// The driver has a new connection.
    Connected,
    /// The relay is stopping. The tracker stores its last progress, and then sets
    /// [`Effects::final_position`].
    Close,
    Response(Response),
    /// A query or a connection attempt has failed. A write may have committed nevertheless.
    Failed(Failure),
}

/// The actions that the driver must take after a step.
#[derive(Debug, Default)]
pub struct Effects {
    /// A new permit for the reader. Pass it on before running `query`: if the query is a write,
    /// the permit may limit what the reader confirms while that write is in flight.
    pub permit: Option<Arc<Permit>>,
    /// Run this query, and answer with [`Input::Response`] or [`Input::Failed`].
    pub query: Option<Query>,
    /// Send [`Input::Tick`] at this time.
    pub wake_at: Option<Instant>,
    /// The state was written, so more rows may count as processed.
    pub has_written_state: bool,
    /// The last position to confirm, which is set once a clean stop is complete.
    ///
    /// A stop normally waits for the reader to reach the end of the WAL. If the permit prevents
    /// that, the value is zero, and there is nothing to confirm.
    pub final_position: Option<Lsn>,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "one value at a time, never stored")]
pub enum Query {
    /// Count the rows inserted into or updated in the relations with these OIDs. The count reveals
    /// writes that produce no event.
    Statistics(Vec<u32>),
    /// Take a snapshot and read the end of the WAL. Fail if another session has taken over, or the
    /// server has restarted.
    Snapshot,
    /// Read a new catalog, unless `current` is up to date. It describes the configured tables, and
    /// also those whose OIDs the relay already has on record (`known`), which may have been
    /// renamed since.
    Catalog { current: Arc<Catalog>, known: Vec<u32> },
    /// Measure the unprocessed rows of these tables in the background, cancel all other surveys,
    /// and return the outcomes so far.
    Survey { state: State, tables: Vec<(Arc<Table>, SurveyGoal)> },
    /// Read the slot's positions and the server's next transaction ID.
    Slot,
    /// Find out whether the publication omits rows or columns that the relay needs.
    Coverage,
    /// Apply this change to the stored state.
    Write(StateChange),
    /// Read the current end of the WAL.
    WalEnd,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "one value at a time, never stored")]
pub enum Response {
    /// The cumulative number of inserted and updated rows.
    Statistics(i64),
    Snapshot(WalSnapshot),
    /// The new catalog, or `None` if the current one is up to date.
    Catalog(Option<Catalog>),
    Surveys(Vec<(Arc<Table>, SurveyOutcome)>),
    Slot(SlotSample),
    /// The first omission of the publication, or `None` if it covers all tables.
    Coverage(Option<Failure>),
    /// The answer to [`Query::Write`]: the state as it is now stored, and the updated
    /// [`OwnedState::own_transactions`].
    Written {
        state: State,
        own_transactions: OwnTransactions,
    },
    WalEnd(Lsn),
}

impl OwnedState {
    /// Returns the placeholder for a session that stores nothing.
    pub(super) fn empty() -> Self {
        Self {
            state: State::default(),
            own_transactions: OwnTransactions::default(),
            catalog: Catalog::of([]),
            overlap: BackfillOverlap::default(),
        }
    }
}
