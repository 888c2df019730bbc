//! What the tracker and its driver exchange.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::overlap::BackfillOverlap;
use super::{Goal, Outcome, Permit, SlotSample, StateChange, StreamReport, Urgency, WalSnapshot};
use crate::config::PostgresConfig;
use crate::postgres::store::OwnTransactions;
use crate::postgres::store::state::State;
use crate::postgres::table::{Catalog, Table};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;

#[derive(Clone, Debug)]
pub struct TrackerConfig {
    pub source: PostgresConfig,
    /// The relay's database role, for the fixes that it logs.
    pub role: String,
    /// The time between checks while nothing requires one.
    pub interval: Duration,
    /// Set if the relay switches to polling once it has streamed up to here.
    pub drain: Option<WalSnapshot>,
}

/// The stored state with which a session starts.
#[derive(Debug)]
pub struct OwnedState {
    pub state: State,
    pub own_transactions: OwnTransactions,
    /// The catalog that `state` reflects.
    pub catalog: Catalog,
    /// Events that a backfill has settled, and that the slot may stream again.
    pub overlap: BackfillOverlap,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "inputs are never stored")]
pub enum Input {
    Report(StreamReport),
    /// The relay has settled every event before this position.
    Confirmed(Lsn),
    CheckRequested(Urgency),
    /// [`Effects::wake_at`] may have passed.
    Tick,
    /// The driver has a new connection.
    Connected,
    /// The relay is stopping. [`Effects::final_position`] answers.
    Close,
    Response(Response),
    /// A query or a connection attempt has failed. A write may have committed nevertheless.
    Failed(Failure),
}

#[derive(Debug, Default)]
pub struct Effects {
    /// Publish this before running `query`: it may raise the barrier for a write.
    pub permit: Option<Arc<Permit>>,
    /// Answer with [`Input::Response`] or [`Input::Failed`].
    pub query: Option<Query>,
    pub wake_at: Option<Instant>,
    /// More rows may count as published.
    pub has_published: bool,
    /// The last position to confirm before a clean stop; zero if the reader will not get there.
    pub final_position: Option<Lsn>,
}

#[derive(Debug)]
pub enum Query {
    /// Count the rows inserted into or updated in these relations.
    Statistics(Vec<u32>),
    /// Fails if the session has lost its epoch or its server.
    Snapshot,
    /// Describe the configured tables and the `known` ones, unless `current` is up to date.
    Catalog {
        current: Arc<Catalog>,
        known: Vec<u32>,
    },
    /// Survey exactly these tables in the background, and return the outcomes so far.
    Survey {
        state: State,
        tables: Vec<(Arc<Table>, Goal)>,
    },
    Slot,
    /// Find out what the publication omits.
    Coverage,
    Write(StateChange),
    WalEnd,
    /// Find out whether `init` has migrated a state of format 0.
    Format,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "one value at a time, never stored")]
pub enum Response {
    Statistics(i64),
    Snapshot(WalSnapshot),
    Catalog(Option<Catalog>),
    Surveys(Vec<(Arc<Table>, Outcome)>),
    Slot(SlotSample),
    Coverage(Option<Failure>),
    Written { state: State, own_transactions: OwnTransactions },
    WalEnd(Lsn),
    Format { is_migrated: bool },
}

impl OwnedState {
    pub(super) fn none() -> Self {
        Self {
            state: State::default(),
            own_transactions: OwnTransactions::default(),
            catalog: Catalog::of([]),
            overlap: BackfillOverlap::default(),
        }
    }
}
