//! The path of a backfill, in the order of this file:
//!
//! 1. [`State::observe`] finds a gap and pins the table.
//! 2. [`PinnedTables::plan`] holds the table's rows at the reader's gate, and starts a [`Survey`](super::Survey).
//! 3. [`PinnedTables::changes`] stores the survey's target.
//! 4. [`PinnedTables::next_session`] ends the streaming session.
//! 5. [`next_session`] chooses a backfill. The poller sends the target's rows from [`backfill_start`] on, and then
//!    [`State::backfilled`] removes the pin.
//! 6. [`next_session`] chooses to stream again, and [`StreamState::insert`](super::StreamState::insert) suppresses the overlap.
//! 7. [`State::end_overlap`] pins the table again if a row from before the gap was not suppressed.
//!
//! A table that cannot be backfilled automatically keeps streaming. It rejoins in step 3 if the stream has brought all
//! its unpublished rows.

use std::collections::BTreeSet;
use std::sync::Arc;

use tracing::warn;

use super::overlap::GapWatch;
use super::permit::MAX_WITNESSED;
use super::{Goal, Outcome, Permit, ReopenReason, TrackerConfig};
use crate::config::{PostgresConfig, SourceMode};
use crate::outbox::{Place, Position};
use crate::postgres::replication::publication::no_table;
use crate::postgres::store::state::{Action, Source, State, Target};
use crate::postgres::table::{Catalog, Digests, Progress, Table};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::sabotage::{self, Fault};

#[derive(Debug, Default)]
pub(super) struct PinnedTables {
    outcomes: Vec<(Arc<Table>, Outcome)>,
    /// What keeps a held table from being surveyed.
    obstacle: Option<Failure>,
    /// The streamed rows of the watched tables.
    witnessed: Digests,
    /// Tables that need an operator, which was logged.
    reported: BTreeSet<u32>,
    /// The end of the WAL when the next session became ready.
    ready_at: Option<Lsn>,
}

/// What a survey means for a table's pin.
#[derive(Debug)]
pub(super) enum PinChange {
    Target(Arc<Table>, Target),
    Rejoin(Progress),
    Error(Failure),
    ClearError,
}

impl PinnedTables {
    /// Sets the reader's gate. Returns the tables to survey, unless there are none and were none before.
    pub(super) fn plan(
        &mut self,
        config: &TrackerConfig,
        state: &State,
        catalog: &Catalog,
        permit: &mut Permit,
    ) -> Option<Vec<(Arc<Table>, Goal)>> {
        let source = &config.source;
        let mut held = BTreeSet::new();
        let mut watched = BTreeSet::new();
        let mut wanted = Vec::new();
        let mut obstacle = None;
        for table in catalog.tables.values().filter(|table| state.pin_of(table.oid).is_some()) {
            if state.backfills(source, table) {
                held.extend(&table.members);
                let needs_target = state.target(source, table).is_none();
                wanted.extend(needs_target.then(|| (Arc::clone(table), Goal::Target)));
            } else if State::awaits_backfill(source, table)
                && !sabotage::active(Fault::StreamPastBlockedGap)
            {
                held.extend(&table.members);
                obstacle = obstacle.or_else(|| backfill_obstacle(config, state, table));
            } else if table.may_select()
                && table.fingerprint.is_some()
                && table.check_shape().is_ok()
            {
                watched.extend(&table.members);
                wanted.push((Arc::clone(table), Goal::Inventory));
            }
        }
        for table in catalog.others.values().filter(|_| !sabotage::active(Fault::StreamRenamedGap))
        {
            if let Some(name) = state.renamed_with_gap(source, catalog, table) {
                held.extend(&table.members);
                obstacle.get_or_insert_with(|| no_table(name, Some(table.name.clone())));
            }
        }
        // Parked events get the new name when the next session starts.
        let renamed = state.renames(catalog).into_iter().filter_map(|(oid, ..)| catalog.get(oid));
        held.extend(renamed.flat_map(|table| &table.members));
        permit.closed_gaps.clear();
        for table in catalog
            .tables
            .values()
            .chain(catalog.others.values())
            .filter(|_| permit.overlap.is_some())
        {
            if let Some(watch) = state.entry(table.oid).and_then(|it| GapWatch::of(table.oid, it)) {
                permit.closed_gaps.extend(table.members.iter().map(|it| (*it, watch.clone())));
            }
        }
        self.reported.retain(|oid| watched.contains(oid));
        if watched.is_empty() {
            self.witnessed = Digests::default();
        }
        permit.held = held;
        permit.watched = watched;
        self.obstacle = obstacle;
        permit.delay = self.delay(permit);
        (!wanted.is_empty() || !self.outcomes.is_empty()).then_some(wanted)
    }

    pub(super) fn set_outcomes(
        &mut self,
        outcomes: Vec<(Arc<Table>, Outcome)>,
        permit: &mut Permit,
    ) {
        self.outcomes = outcomes;
        permit.delay = self.delay(permit);
    }

    pub(super) fn witness(&mut self, digests: Vec<u64>) {
        let room = MAX_WITNESSED.saturating_sub(self.witnessed.distinct());
        digests.into_iter().take(room).for_each(|digest| self.witnessed.insert(digest));
    }

    pub(super) fn is_busy(&self) -> bool {
        self.ready_at.is_some() || self.unreported().next().is_some()
    }

    /// What to store of the surveys' outcomes.
    pub(super) fn changes(&self, settled: Lsn) -> Vec<(u32, PinChange)> {
        let change = |table: &Arc<Table>, outcome: &Outcome| match outcome {
            Outcome::Running => None,
            Outcome::Target(target) => Some(PinChange::Target(Arc::clone(table), target.clone())),
            Outcome::Inventory { progress, end, digests }
                if *end <= settled && self.has_streamed(digests) =>
            {
                Some(PinChange::Rejoin(progress.clone()))
            }
            Outcome::Inventory { .. } | Outcome::TooManyRows => Some(PinChange::ClearError),
            Outcome::Blocked(failure) | Outcome::Failed(failure, _) => {
                Some(PinChange::Error(failure.clone()))
            }
        };
        self.unreported()
            .filter_map(|(table, outcome)| Some((table.oid, change(table, outcome)?)))
            .collect()
    }

    /// Logs the tables that need an operator, once.
    pub(super) fn report_gaps(&mut self, config: &TrackerConfig, state: &State, settled: Lsn) {
        let has_gap = |outcome: &Outcome| match outcome {
            Outcome::Inventory { end, digests, .. } => {
                *end <= settled && !self.has_streamed(digests)
            }
            outcome => matches!(outcome, Outcome::TooManyRows),
        };
        let mut reported = Vec::new();
        for (table, outcome) in self.unreported() {
            if let Some(pin) =
                state.pin_of(table.oid).filter(|it| it.error.is_none() && has_gap(outcome))
            {
                let (reason, fix) = state.explain(&config.source, table, pin, &config.role);

                warn!(table = %table.name, reason, fix, "rows may not have been delivered, and cannot be backfilled automatically");
                reported.push(table.oid);
            }
        }
        self.reported.extend(reported);
    }

    /// Why the session should end, and the position up to which it should stream first. It waits for running surveys,
    /// so that one session backfills all their tables.
    pub(super) fn next_session(
        &mut self,
        config: &TrackerConfig,
        state: &State,
        catalog: &Catalog,
        written_to: Lsn,
    ) -> Option<(ReopenReason, Lsn)> {
        let reason = match state.action(&config.source, catalog) {
            Action::Backfill => Some(ReopenReason::Backfill),
            _ => (!state.renames(catalog).is_empty()).then_some(ReopenReason::Rename),
        };
        self.ready_at = reason.map(|_| self.ready_at.unwrap_or(written_to));
        let mut outcomes = self.outcomes.iter();
        let is_surveying =
            outcomes.any(|(_, it)| matches!(it, Outcome::Running | Outcome::Target(_)));
        reason.zip(self.ready_at).filter(|_| !is_surveying)
    }

    fn unreported(&self) -> impl Iterator<Item = &(Arc<Table>, Outcome)> {
        self.outcomes.iter().filter(|(table, _)| !self.reported.contains(&table.oid))
    }

    fn delay(&self, permit: &Permit) -> Option<Failure> {
        let mut held = self.outcomes.iter().filter(|(table, _)| permit.held.contains(&table.oid));
        held.find_map(|(_, outcome)| outcome.failure()).or(self.obstacle.as_ref()).cloned()
    }

    fn has_streamed(&self, digests: &[u64]) -> bool {
        let mut witnessed = self.witnessed.clone();
        digests.iter().all(|digest| witnessed.remove(*digest))
    }
}

impl PinChange {
    pub(super) fn apply(&self, state: &mut State, oid: u32) {
        match self {
            Self::Target(table, target) => {
                if !target.is_empty() {
                    state.note_gap(table, &target.progress.snapshot);
                }
                state.set_target(oid, target);
            }
            Self::Rejoin(progress) => state.backfilled(oid, progress),
            Self::Error(failure) => state.set_error(oid, failure),
            Self::ClearError => state.edit_pin(oid, |pin| pin.error = None),
        }
    }
}

/// The action of the session that starts with `state`. Polling can start without a drain only if there is nothing to drain.
pub fn next_session(
    source: &PostgresConfig,
    state: &mut State,
    catalog: &Catalog,
    has_usable_slot: bool,
) -> Action {
    let is_lost = !has_usable_slot || sabotage::active(Fault::DropUndrained);
    if source.mode == SourceMode::Table && state.checkpoint.source == Source::Slot && is_lost {
        state.abandon_slot("the slot was lost before the switch to polling");
    }
    state.action(source, catalog)
}

/// The position from which a backfill numbers its events: just before the slot's next commit, and after `last_parked`,
/// the last stored event before that commit (rule 13).
pub fn backfill_start(slot_position: Lsn, last_parked: Option<Place>) -> Position {
    let before = match sabotage::active(Fault::NumberBackfillLast) {
        true => u64::MAX / 2,
        false => slot_position.as_u64().saturating_sub(1),
    };
    let earlier = last_parked.filter(|place| place.commit_lsn.as_u64() == before);
    Position::new(before, earlier.map_or(0, |place| u64::from(place.ordinal) + 1))
}

/// What an operator must repair before the table's backfill can start.
fn backfill_obstacle(config: &TrackerConfig, state: &State, table: &Table) -> Option<Failure> {
    let (reason, fix) =
        state.explain(&config.source, table, state.pin_of(table.oid)?, &config.role);
    Some(
        Failure::fixable(format!("table `{}` cannot be backfilled yet: {reason}", table.name))
            .fix(fix?),
    )
}
