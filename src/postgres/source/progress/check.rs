//! One check of the server: its stages, each with at most one query.

use std::sync::Arc;

use tokio::time::Instant;
use tracing::{debug, error, info};

use super::schedule::Schedule;
use super::{
    Closing, Effects, Permit, Query, ReopenReason, Response, StateChange, Tracker, WalSnapshot,
};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::sabotage::{self, Fault};

/// The order of a check. Each stage relies on the earlier ones having read the server first.
const STAGES: [Stage; 10] = [
    // The snapshot must see every write that the statistics count, because no later read reports it again.
    Stage::Statistics,
    Stage::Snapshot,
    // The catalog is at least as new as the snapshot, so it shows every gap that the snapshot would pass.
    Stage::Catalog,
    Stage::Gate,
    // A transaction that gets its ID after this began after the catalog was read.
    Stage::Slot,
    Stage::Coverage,
    Stage::Write,
    Stage::Barrier,
    Stage::Replan,
    Stage::Reopen,
];

/// The same for a temporary slot and for state format 0, which store nothing.
const STATELESS_STAGES: [Stage; 2] = [Stage::Coverage, Stage::Format];

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// Precedes the other stages while checks fail, because it needs no state.
    EarlyCoverage,
    Statistics,
    Snapshot,
    Catalog,
    /// Tells the reader which tables it may stream.
    Gate,
    Slot,
    Coverage,
    Write,
    /// Finds the end of the write in the WAL.
    Barrier,
    /// Applies the written state to the gate and the surveys.
    Replan,
    Reopen,
    Format,
}

/// The check in progress. Its positions were noted before its first query, so that what it reads covers them.
#[derive(Debug)]
pub(super) struct Check {
    /// The remaining stages, last first.
    stages: Vec<Stage>,
    began: Instant,
    idle: Lsn,
    reconnects: u32,
    /// `None` once a coverage gap is found: nothing is stored as settled during one.
    pub(super) settled: Option<Lsn>,
    pub(super) transactions: u64,
    pub(super) snapshot: WalSnapshot,
    has_read_catalog: bool,
    has_written: bool,
}

impl Tracker {
    /// Abandons any check in progress, whose query the driver has canceled.
    pub(super) fn begin_check(&mut self, now: Instant, effects: &mut Effects) {
        let mut stages =
            if self.permit.has_state { STAGES.to_vec() } else { STATELESS_STAGES.to_vec() };
        if sabotage::active(Fault::StatisticsAfterSnapshot) {
            stages.swap(0, 1);
        }
        stages.reverse();
        if self.permit.has_state && self.permit.is_unwritable && self.config.drain.is_none() {
            stages.push(Stage::EarlyCoverage);
        }
        self.schedule = Schedule::default();
        self.check = Some(Check {
            stages,
            began: now,
            idle: self.report.idle,
            reconnects: self.report.reconnects,
            settled: Some(self.report.settled(self.confirmed)),
            transactions: self.report.transactions,
            snapshot: WalSnapshot::default(),
            has_read_catalog: false,
            has_written: false,
        });
        self.advance(now, effects);
    }

    /// Runs stages until one needs a query.
    fn advance(&mut self, now: Instant, effects: &mut Effects) {
        let Some(mut check) = self.check.take() else { return };
        while let Some(stage) = check.stages.pop() {
            effects.query = self.run_stage(now, stage, &mut check);
            if effects.query.is_some() {
                self.check = Some(check);
                return;
            }
        }
        self.failures = 0;
        self.permit.is_unwritable = false;
        self.permit.failure = None;
        self.failing_since = None;
        self.permit.state_error = None;
        self.schedule.checked(now);
        match self.closing {
            Some(Closing::Verifying { end, stored }) if stored == self.permit.stored => {
                effects.final_position = Some(end);
            }
            Some(_) => effects.query = Some(Query::WalEnd),
            None => {}
        }
    }

    fn run_stage(&mut self, now: Instant, stage: Stage, check: &mut Check) -> Option<Query> {
        match stage {
            Stage::EarlyCoverage => Some(Query::Coverage),
            Stage::Statistics => self.checkpoints.wants_statistics(now).then(|| {
                let members = self.catalog.tables.values().flat_map(|table| &table.members);
                Query::Statistics(members.copied().collect())
            }),
            Stage::Snapshot => Some(Query::Snapshot),
            Stage::Catalog => self
                .own_transactions
                .sees_activity(&self.catalog_snapshot, &check.snapshot.progress.snapshot)
                .then(|| Query::Catalog {
                    current: Arc::clone(&self.catalog),
                    known: self.state.oids(),
                }),
            Stage::Gate => {
                check.has_read_catalog = true;
                self.compare_catalogs(check.began);
                self.catalog_snapshot = check.snapshot.progress.snapshot.clone();
                self.permit.catalog_check = Some((self.catalog_snapshot.clone(), check.began));
                self.permit.catalog = Some(Arc::clone(&self.catalog));
                self.plan()
            }
            Stage::Slot => self.slot_query(),
            Stage::Coverage => {
                let is_unchanged = self.covered_signature.as_ref() == Some(&self.catalog.signature);
                // Polling will backfill what a draining slot omits.
                if self.config.drain.is_none() && !is_unchanged {
                    return Some(Query::Coverage);
                }
                self.permit.covered = self.permit.covered.max(check.idle);
                None
            }
            Stage::Write => self.write(now, check).map(Query::Write),
            Stage::Barrier => check.has_written.then_some(Query::WalEnd),
            Stage::Replan => {
                self.has_new_catalog = false;
                self.checkpoints.release(check.settled);
                self.permit.overlap.take_if(|it| Some(it.until) <= check.settled);
                self.plan()
            }
            Stage::Reopen => {
                let reason = check.settled.and_then(|settled| self.reopen_reason(now, settled));
                self.reopen(reason);
                None
            }
            Stage::Format => self.config.source.slot.is_some().then_some(Query::Format),
        }
    }

    pub(super) fn on_response(&mut self, now: Instant, response: Response, effects: &mut Effects) {
        let Some(check) = &mut self.check else {
            if let (Some(_), Response::WalEnd(end)) = (self.closing, response) {
                self.closing = Some(Closing::AwaitingStream { end });
                self.on_tick(now, effects);
            }
            return;
        };
        match response {
            Response::Statistics(writes) => self.checkpoints.count_writes(now, writes),
            Response::Snapshot(snapshot) => check.snapshot = snapshot,
            Response::Catalog(None) => {}
            Response::Catalog(Some(catalog)) => {
                if catalog.signature != self.catalog.signature {
                    // A rewrite gives every row a new `xmin`, which the statistics do not count.
                    self.checkpoints.note_writes();
                }
                self.catalog = Arc::new(catalog);
                self.has_new_catalog = true;
            }
            Response::Surveys(outcomes) => self.pinned.set_outcomes(outcomes, &mut self.permit),
            Response::Slot(sample) => {
                let reconnects = check.reconnects;
                self.on_slot_sample(now, sample, reconnects);
            }
            Response::Coverage(gap) => {
                match gap {
                    None => self.permit.covered = self.permit.covered.max(check.idle),
                    Some(_) => check.settled = None,
                }
                let is_cached = gap.is_none() && check.has_read_catalog;
                self.covered_signature = is_cached.then(|| self.catalog.signature.clone());
                log_gap(self.permit.gap.as_ref(), gap.as_ref());
                self.permit.gap = gap;
            }
            Response::Written { state, own_transactions } => {
                self.permit.stored = state.checkpoint.position;
                self.state = state;
                self.own_transactions = own_transactions;
                check.has_written = true;
                effects.has_published = true;
            }
            Response::WalEnd(end) => {
                self.written_to = end;
                self.lower_barrier(end);
            }
            Response::Format { is_migrated } => {
                self.reopen(is_migrated.then_some(ReopenReason::Migration));
            }
        }
        self.advance(now, effects);
    }

    /// Holds the tables that await a backfill, and starts their surveys. A pin counts before it is stored.
    fn plan(&mut self) -> Option<Query> {
        let mut state = self.state.clone();
        if self.has_new_catalog {
            state.observe(&self.config.source, &self.catalog);
        }
        let tables = self.pinned.plan(&self.config, &state, &self.catalog, &mut self.permit)?;
        Some(Query::Survey { state, tables })
    }

    /// The change to store, if any. The writes of relays alone never cause another write.
    fn write(&mut self, now: Instant, check: &Check) -> Option<StateChange> {
        let Check { snapshot, settled, .. } = check;
        if self.written_to == Lsn::ZERO {
            self.written_to = snapshot.wal_end;
        }
        // The session's first write, or an interrupted one, precedes this snapshot.
        self.lower_barrier(snapshot.wal_end);
        let must_store =
            settled.is_some_and(|it| self.permit.stored < it && it < self.permit.barrier);
        let is_final = self.closing == Some(Closing::FinalCheckpoint);
        let stored = &self.state.checkpoint.progress;
        let mut change = StateChange {
            config: Arc::clone(&self.config),
            catalog: self.has_new_catalog.then(|| Arc::clone(&self.catalog)),
            pins: settled.map(|settled| self.pinned.changes(settled)).unwrap_or_default(),
            proof: self.checkpoints.proof(now, check, is_final, stored, &self.own_transactions),
            rewinds: self.report.rewinds,
            ends_overlap: *settled >= Some(self.state.checkpoint.overlap_until)
                && self.report.rewinds.is_none(),
            position: Lsn::ZERO,
        };
        let mut changed = self.state.clone();
        change.apply(&mut changed);
        if changed.registry != self.state.registry {
            self.permit.barrier = Permit::UNKNOWN_BARRIER;
        }
        change.position = settled.unwrap_or_default();
        (must_store || changed != self.state).then_some(change)
    }

    /// A drain stops reading, so its parking writes cannot wait for a later position. It confirms only stored ones.
    fn lower_barrier(&mut self, position: Lsn) {
        if self.config.drain.is_none() {
            self.permit.barrier = self.permit.barrier.min(position);
        }
    }

    fn reopen(&mut self, reason: Option<ReopenReason>) {
        if let (None, Some(reason)) = (self.permit.reopen, reason) {
            debug!(?reason, "the next step needs a new session");
            self.permit.reopen = Some(reason);
        }
    }

    fn reopen_reason(&mut self, now: Instant, settled: Lsn) -> Option<ReopenReason> {
        if self.checkpoints.is_drained() {
            return Some(ReopenReason::Drained);
        }
        let Self { config, state, catalog, pinned, .. } = self;
        pinned.report_gaps(config, state, settled);
        let (reason, ready_at) = pinned.next_session(config, state, catalog, self.written_to)?;
        // Until the reader stops, it delivers the slot's backlog, which may have rows that no table has any more.
        (ready_at <= settled || self.report.is_blocked_and_settled(now, self.confirmed))
            .then_some(reason)
    }
}

fn log_gap(before: Option<&Failure>, now: Option<&Failure>) {
    match now {
        Some(failure) if before.is_none_or(|before| before.to_string() != failure.to_string()) => {
            let fix = failure.known_fix().unwrap_or("");
            error!(%failure, fix, "the publication does not cover the configured sources");
        }
        None if before.is_some() => info!("the publication covers the configured sources again"),
        _ => {}
    }
}
