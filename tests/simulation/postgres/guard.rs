//! Plays the guard's part: drives the production tracker, and answers its queries from the model.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::parked::OTHER_HOLDER;
use pgoutbox::internals::progress::{
    Effects, Incarnation, Input, OwnTransactions, OwnedState, Permit, Protocol, Query, Response,
    SlotSample, StreamReport, Tracker, TrackerConfig, Urgency, WalSnapshot,
};
use pgoutbox::lsn::Lsn;

use super::actions::{Execution, TableId};
use super::checks::Reached;
use super::schema::signature;
use super::server::{Change, Server};
use super::surveys::Surveys;
use super::world::World;

/// What a session's writes are conditional on.
#[derive(Clone)]
pub struct Fence {
    pub epoch: u32,
    pub incarnation: Incarnation,
}

pub struct Guard {
    pub report: StreamReport,
    pub confirmed: Lsn,
    pub permit: Arc<Permit>,
    pub effects: Effects,
    tracker: Tracker,
    surveys: Surveys,
    fence: Fence,
    own_transactions: OwnTransactions,
    is_connected: bool,
    /// The guard takes requests only between checks.
    request: Option<Urgency>,
}

impl Fence {
    pub fn holds(&self, server: &Server) -> bool {
        self.epoch == server.data.epoch && self.incarnation == server.incarnation()
    }
}

pub fn snapshot(world: &World<'_>) -> WalSnapshot {
    let progress = world.server.progress();
    let wal_end = world.server.wal_end();
    // The length of the WAL serves as the server's time.
    WalSnapshot { progress, wal_end, at: Some(wal_end.to_string()) }
}

impl Guard {
    pub fn new(
        world: &World<'_>,
        fence: Fence,
        owned: OwnedState,
        drain: Option<WalSnapshot>,
    ) -> Self {
        let mut source = world.settings.config().source.postgres().unwrap().clone();
        let interval = Duration::from_secs(10);
        source.streams_large_transactions &= drain.is_none();
        let protocol = if source.streams_large_transactions { Protocol::V2 } else { Protocol::V1 };
        let config = TrackerConfig { source, role: "relay".to_owned(), interval, drain };
        let mut guard = Self {
            report: StreamReport { protocol, ..StreamReport::default() },
            confirmed: Lsn::ZERO,
            permit: Arc::default(),
            effects: Effects::default(),
            own_transactions: owned.own_transactions.clone(),
            tracker: Tracker::new(config, Some(owned)),
            surveys: Surveys::default(),
            fence,
            is_connected: false,
            request: None,
        };
        guard.step(world, Input::Tick);
        guard
    }

    pub fn request(&mut self, urgency: Option<Urgency>) {
        self.request = self.request.max(urgency);
    }

    pub fn step(&mut self, world: &World<'_>, input: Input) {
        for input in [Input::Confirmed(self.confirmed), Input::Report(self.report.take()), input] {
            self.tracker.step(world.now.instant, input, &mut self.effects);
        }
        if let Some(permit) = self.effects.permit.take() {
            self.permit = permit;
        }
    }

    /// Passes on a request for a check, unless one is in progress.
    pub fn listen(&mut self, world: &World<'_>) {
        if let Some(urgency) =
            self.request.take_if(|_| self.is_connected && self.effects.query.is_none())
        {
            self.step(world, Input::CheckRequested(urgency));
        }
    }

    /// Starts a check if one is due, and runs one query. Returns whether the check continues.
    pub fn query(&mut self, world: &mut World<'_>, execution: Execution) -> bool {
        if self.permit.fenced.is_some() {
            return false;
        }
        if !std::mem::replace(&mut self.is_connected, true) {
            self.step(world, Input::Connected);
        } else if self.effects.query.is_none() {
            self.listen(world);
            self.step(world, Input::Tick);
        }
        let is_write = self.is_writing();
        let Some(query) = self.effects.query.take() else { return false };
        world
            .coverage
            .mark_if(Reached::UncertainWrite, is_write && execution == Execution::Uncertain);
        let lost = || Failure::transient("connection lost");
        let result = match execution {
            Execution::Complete => self.execute(world, query),
            Execution::Uncertain => self.execute(world, query).and(Err(lost())),
            Execution::Failed => Err(lost()),
        };
        self.is_connected = result.is_ok();
        self.step(world, result.map_or_else(Input::Failed, Input::Response));
        world.coverage.mark_if(Reached::Gap, self.permit.gap.is_some());
        self.effects.query.is_some()
    }

    pub fn is_writing(&self) -> bool {
        matches!(self.effects.query, Some(Query::Write(_)))
    }

    pub fn survey(&mut self, world: &mut World<'_>) {
        let is_same_server = self.fence.incarnation == world.server.incarnation();
        if self.surveys.step(world, is_same_server) {
            self.request(Some(Urgency::Immediate));
        }
    }

    pub fn close(&mut self, world: &World<'_>) {
        self.is_connected = true;
        self.step(world, Input::Close);
    }

    fn execute(&mut self, world: &mut World<'_>, query: Query) -> Result<Response, Failure> {
        let server = &world.server;
        let settings = world.settings;
        Ok(match query {
            Query::Snapshot | Query::Write(_) if !self.fence.holds(server) => {
                return Err(Failure::transient("fenced").code(OTHER_HOLDER));
            }
            Query::Statistics(oids) => Response::Statistics(
                oids.iter().map(|oid| server.inserts[TableId::of(*oid) as usize]).sum(),
            ),
            Query::Snapshot => Response::Snapshot(snapshot(world)),
            Query::Catalog { current, known } => {
                let is_stale = current.signature != signature(&server.data.tables);
                Response::Catalog(is_stale.then(|| settings.catalog(&server.data.tables, &known)))
            }
            Query::Survey { state, tables } => Response::Surveys(self.surveys.sync(&state, tables)),
            Query::Coverage => {
                let gap = || Failure::fixable("the publication omits a table");
                Response::Coverage((!settings.is_covered(&server.data.tables)).then(gap))
            }
            Query::Write(change) => {
                let legacy = TableId::Legacy.oid();
                let mut state = server.data.state.clone();
                let was_pinned = state.pin_of(legacy).is_some();
                change.apply(&mut state);
                world.add_exemptions(&mut state);
                world
                    .coverage
                    .mark_if(Reached::Rejoined, was_pinned && state.pin_of(legacy).is_none());
                world.print((
                    "write",
                    world.server.wal_end(),
                    &state.checkpoint.progress,
                    state.checkpoint.position,
                ));
                let xid = world.server.execute(Change::State(state.clone(), self.fence.epoch));
                self.own_transactions.remember(xid);
                Response::Written { state, own_transactions: self.own_transactions.clone() }
            }
            Query::Slot => {
                let next_xid = server.next_xid;
                let confirmed = server.slot.last().copied();
                Response::Slot(SlotSample {
                    next_xid,
                    wal_end: server.wal_end(),
                    confirmed,
                    restart: confirmed,
                    spills: None,
                })
            }
            Query::WalEnd => Response::WalEnd(server.wal_end()),
            Query::Format => unreachable!("the session has stored state"),
        })
    }
}
