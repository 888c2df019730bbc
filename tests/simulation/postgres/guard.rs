//! Replaces the WAL guard in the PostgreSQL simulation: drives the production tracker, and answers
//! its queries from the model.
//!
//! The queries of a check run one at a time, so that a fault can occur between any two.
//! `world.coverage` counts situations, and is unrelated to a publication's coverage.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_postgres_source::progress::{
    Effects, Input, OwnedState, Permit, Protocol, Query, ReaderProgress, Response, SlotSample,
    Tracker, TrackerConfig, Urgency, WalSnapshot,
};
use pgoutbox_postgres_store::OwnTransactions;
use pgoutbox_postgres_store::parked::EPOCH_LOST;
use pgoutbox_postgres_table::ServerRun;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;

use super::actions::{Execution, TableId};
use super::checks::Reached;
use super::schema::catalog_signature;
use super::server::{Change, Server};
use super::surveys::Surveys;
use super::world::World;

/// The conditions under which a session may write: no other session has taken over, and the server
/// has not restarted.
#[derive(Clone)]
pub struct Fence {
    /// The fencing epoch, which every takeover of the stored state increments.
    pub epoch: u32,
    /// Identifies one run of the server, between two restarts.
    pub server_run: ServerRun,
}

pub struct Guard {
    /// What the reader has reported. The tracker gets it with every step.
    pub reader_progress: ReaderProgress,
    /// The position that the core has confirmed.
    pub confirmed: Lsn,
    pub permit: Arc<Permit>,
    pub effects: Effects,
    tracker: Tracker,
    surveys: Surveys,
    fence: Fence,
    /// The transactions in which this session wrote its state.
    own_transactions: OwnTransactions,
    is_connected: bool,
    /// The reader's or a survey's request for a check, which waits until the current check has
    /// ended.
    requested_check: Option<Urgency>,
}

impl Fence {
    pub fn permits_writes(&self, server: &Server) -> bool {
        self.epoch == server.data.epoch && self.server_run == server.server_run()
    }
}

/// Returns the server's current snapshot, together with the end of its WAL.
pub fn snapshot(world: &World<'_>) -> WalSnapshot {
    let progress = world.server.current_progress();
    let wal_end = world.server.wal_end();
    // `at` is the time of the snapshot. Modeled commits have no time, so the end of the WAL stands
    // in for it.
    WalSnapshot { progress, wal_end, at: Some(wal_end.to_string()), server_time: world.now.wall }
}

impl Guard {
    /// Creates the guard of a session, which has taken over the stored state in `owned`. If the
    /// relay is switching to polling, `final_snapshot` is the snapshot up to which the session must
    /// still stream.
    pub fn new(
        world: &World<'_>,
        fence: Fence,
        owned: OwnedState,
        final_snapshot: Option<WalSnapshot>,
    ) -> Self {
        let mut source = world.settings.config().source.postgres().unwrap().clone();
        let interval = Duration::from_secs(10);
        // As in production, a session that only finishes the slot uses pgoutput protocol 1, which
        // does not stream large transactions.
        if final_snapshot.is_some() {
            source.streams_large_transactions = false;
        }
        let protocol = if source.streams_large_transactions { Protocol::V2 } else { Protocol::V1 };
        let config = TrackerConfig {
            source,
            role: "relay".to_owned(),
            interval,
            quiet_pause: world.quiet_pause,
            final_snapshot,
        };

        let mut guard = Self {
            reader_progress: ReaderProgress { protocol, ..ReaderProgress::default() },
            confirmed: Lsn::ZERO,
            permit: Arc::default(),
            effects: Effects::default(),
            own_transactions: owned.own_transactions.clone(),
            tracker: Tracker::new(config, Some(owned)),
            surveys: Surveys::default(),
            fence,
            is_connected: false,
            requested_check: None,
        };
        guard.step(world, Input::Tick);
        guard
    }

    /// Requests a check, unless `urgency` is `None`. Of several requests, the most urgent one
    /// counts.
    pub fn request_check(&mut self, urgency: Option<Urgency>) {
        if let Some(urgency) = urgency {
            self.requested_check =
                Some(self.requested_check.map_or(urgency, |earlier| earlier.max(urgency)));
        }
    }

    /// Gives the tracker the confirmed position, the reader's progress and `input`, and keeps any
    /// new permit.
    pub fn step(&mut self, world: &World<'_>, input: Input) {
        for input in [
            Input::Confirmed(self.confirmed),
            Input::ReaderProgress(self.reader_progress.take()),
            input,
        ] {
            self.tracker.step(world.now.instant, input, &mut self.effects);
        }
        if let Some(permit) = self.effects.permit.take() {
            self.permit = permit;
        }
    }

    /// Passes a requested check on to the tracker, unless the guard is disconnected or a check is
    /// in progress.
    pub fn forward_check_request(&mut self, world: &World<'_>) {
        if self.is_connected
            && self.effects.query.is_none()
            && let Some(urgency) = self.requested_check.take()
        {
            self.step(world, Input::CheckRequested(urgency));
        }
    }

    /// Starts a check if one is due, and runs one query with the outcome `execution`. Returns
    /// whether the check continues.
    pub fn run_next_query(&mut self, world: &mut World<'_>, execution: Execution) -> bool {
        // The tracker has found that the `Fence` no longer permits writes, so it runs no more
        // checks.
        if self.permit.fenced.is_some() {
            return false;
        }
        if !self.is_connected {
            self.is_connected = true;
            self.step(world, Input::Connected);
        } else if self.effects.query.is_none() {
            self.forward_check_request(world);
            self.step(world, Input::Tick);
        }

        let is_write = self.is_writing();
        let Some(query) = self.effects.query.take() else { return false };
        world
            .coverage
            .record_if(Reached::UncertainWrite, is_write && execution == Execution::Uncertain);
        let lost = || Failure::transient("connection lost");
        let result = match execution {
            Execution::Complete => self.execute(world, query),
            // The query takes effect, but its result is lost.
            Execution::Uncertain => self.execute(world, query).and(Err(lost())),
            Execution::Failed => Err(lost()),
        };

        self.is_connected = result.is_ok();
        self.step(world, result.map_or_else(Input::Failed, Input::Response));
        // `coverage_gap` is set while the publication omits a table.
        world.coverage.record_if(Reached::Gap, self.permit.coverage_gap.is_some());
        self.effects.query.is_some()
    }

    /// Returns whether the next query writes the stored state.
    pub fn is_writing(&self) -> bool {
        matches!(self.effects.query, Some(Query::Write(_)))
    }

    /// Advances each running survey by a step, and requests a check to collect the outcomes.
    pub fn step_surveys(&mut self, world: &mut World<'_>) {
        let is_same_server = self.fence.server_run == world.server.server_run();
        let was_any_running = self.surveys.step(world, is_same_server);
        if was_any_running {
            self.request_check(Some(Urgency::Immediate));
        }
    }

    /// Makes the tracker begin its final check, at the end of a session.
    pub fn close(&mut self, world: &World<'_>) {
        // The production guard opens a new connection for this check.
        self.is_connected = true;
        self.step(world, Input::Close);
    }

    fn execute(&mut self, world: &mut World<'_>, query: Query) -> Result<Response, Failure> {
        let server = &world.server;
        let settings = world.settings;
        Ok(match query {
            Query::Snapshot | Query::Write(_) if !self.fence.permits_writes(server) => {
                return Err(Failure::transient("fenced").code(EPOCH_LOST));
            }
            // This is the total number of rows that were inserted into these tables.
            Query::Statistics(oids) => Response::Statistics(
                oids.iter().map(|oid| server.inserts[TableId::from_oid(*oid) as usize]).sum(),
            ),
            Query::Snapshot => Response::Snapshot(snapshot(world)),
            // `current` is the tracker's description of the tables, and its signature changes with
            // their DDL. If it is outdated, the response describes the configured
            // tables again, and also those with the `known` OIDs.
            Query::Catalog { current, known } => {
                let is_stale = current.signature != catalog_signature(&server.data.tables);
                Response::Catalog(is_stale.then(|| settings.catalog(&server.data.tables, &known)))
            }
            // This starts the surveys of `tables`, cancels all others, and returns the outcomes so
            // far.
            Query::Survey { state, tables } => Response::Surveys(self.surveys.sync(&state, tables)),
            Query::Coverage => {
                let gap = || Failure::fixable("the publication omits a table");
                Response::Coverage((!settings.is_covered(&server.data.tables)).then(gap))
            }
            Query::Write(change) => {
                // The table `Legacy` has no order column, so it is not always backfilled
                // automatically. It can still be unpinned if the slot turns out to
                // have delivered all its rows. `Reached::Rejoined` records that a run has reached
                // this case.
                let legacy = TableId::Legacy.oid();
                let mut state = server.data.state.clone();
                let was_pinned = state.pin_of(legacy).is_some();
                change.apply(&mut state);
                let stored = &server.data.state.checkpoint;
                assert!(
                    self.permit.coverage_gap.is_none()
                        || (state.checkpoint.position, &state.checkpoint.progress)
                            == (stored.position, &stored.progress),
                    "the checkpoint advances during a publication gap"
                );
                // If some receipts could not be stored, this write exempts their rows from the
                // audit, as in production.
                world.add_exemptions(&mut state);
                world
                    .coverage
                    .record_if(Reached::Rejoined, was_pinned && state.pin_of(legacy).is_none());
                world.print((
                    "write",
                    world.server.wal_end(),
                    &state.checkpoint.progress,
                    state.checkpoint.position,
                ));

                // Remember the transaction that commits the state, so that the tracker does not
                // mistake it for an application's write.
                let xid = world.server.execute(Change::State(state.clone(), self.fence.epoch));
                self.own_transactions.remember(xid);
                Response::Written { state, own_transactions: self.own_transactions.clone() }
            }
            Query::Slot => {
                let next_xid = server.next_xid;
                // `slot_positions` is the history of the slot's confirmed position. The model has
                // no separate `restart_lsn`, and no count of the transactions that
                // decoding has spilled to disk.
                let confirmed = server.slot_positions.last().copied();
                Response::Slot(SlotSample {
                    next_xid,
                    wal_end: server.wal_end(),
                    confirmed,
                    restart: confirmed,
                    spills: None,
                })
            }
            Query::WalEnd => Response::WalEnd(server.wal_end()),
        })
    }
}
