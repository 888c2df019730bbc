//! Decides what a streaming session does about pinned tables, and when it ends so that their
//! backfill can run.
//!
//! The tracker carries out each table's [`TablePlan`]:
//!
//! - The reader stops at the next row of a gated table. A background [`Survey`](super::Survey)
//!   measures the extent of its backfill.
//! - The survey of a [watched](TablePlan::Watch) table takes an *inventory*: the digests of its
//!   unprocessed rows. If the stream brings them all, the table *rejoins*: it is unpinned.
//! - The events of a [held](TablePlan::Held) table are parked, and the table can rejoin in the same
//!   way. A session holds the same tables throughout, so it ends when a hold begins or ends.
//!
//! A backfill takes these steps:
//!
//! 1. [`State::reconcile`] finds a gap and pins the table.
//! 2. [`PinnedTables::plan`] holds the table, and starts a [`Survey`](super::Survey).
//! 3. [`PinnedTables::changes`] stores the survey's extent.
//! 4. [`PinnedTables::next_session`] ends the streaming session.
//! 5. [`next_session`] chooses a backfill. The poller sends the extent's rows from
//!    [`backfill_start`] on, and then [`State::complete_backfill`] removes the pin.
//! 6. [`next_session`] chooses to stream again. The reader suppresses the overlap.
//! 7. The slot may still have a row from before the gap, but lacks the later rows within the gap.
//!    If that row is sent again, its key may end on an old event. [`State::end_overlap`] then pins
//!    the table again, so that the backfill is repeated.
//!
//! During a publication gap, only [new, published](State::new_published_tables) tables take steps 3
//! to 6. The position stays frozen, so each new session streams the gap's events again.

use std::collections::BTreeSet;
use std::sync::Arc;

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_outbox::{Place, Position};
use pgoutbox_postgres_replication::publication::missing_table_failure;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_state::{
    BackfillExtent, BackfillHazard, BackfillObstacle, Repair, SessionAction, Source, State,
    TablePlan,
};
use pgoutbox_postgres_store::TableGap;
use pgoutbox_postgres_store::describe_gap;
use pgoutbox_postgres_table::{Catalog, Digests, Progress, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};

use super::overlap::GapWatch;
use super::permit::MAX_WATCHED_DIGESTS;
use super::successors::Successors;
use super::{Permit, ReaderProgress, ReopenReason, SurveyGoal, SurveyOutcome, TrackerConfig};

/// The SQLSTATE of a query that uses a column which does not exist.
const UNDEFINED_COLUMN: &str = "42703";

/// What one streaming session knows about its pinned tables and their surveys.
#[derive(Debug, Default)]
pub(super) struct PinnedTables {
    /// The OIDs of the tables that were held when the session started.
    held: BTreeSet<u32>,
    /// The latest outcome of each table's survey.
    outcomes: Vec<(Arc<Table>, SurveyOutcome)>,
    /// The problem that keeps a gated table from being surveyed, if any.
    obstacle: Option<Failure>,
    /// Whether some gated table waits for the `SELECT` privilege.
    awaits_grant: bool,
    /// The digests of the watched tables' rows that the stream has brought.
    streamed_digests: Digests,
    /// The OIDs of the watched tables whose gap needs an operator and has been logged.
    reported: BTreeSet<u32>,
    /// The end of the WAL when a new session became necessary, or `None` while none is.
    ready_at: Option<Lsn>,
    /// Whether a migration has renamed or dropped a configured column during this session.
    has_changed_columns: bool,
    /// The tables whose backfill must follow the events of a table that they have replaced.
    successors: Successors,
}

/// The change of a table's pin that follows from its survey.
#[derive(Debug)]
pub(super) enum PinChange {
    /// The backfill can start, with this extent.
    Extent(Arc<Table>, BackfillExtent),
    /// The stream has brought all rows up to this progress, so the pin is removed.
    Rejoin(Progress),
    /// The stream has not brought all unprocessed rows, or they are too many to compare.
    ConfirmGap,
    /// The backfill needs an operator, so the table is held.
    Hold(BackfillHazard),
    /// The survey has failed or is blocked, and the pin records why.
    Error(Failure),
    /// The survey has succeeded, so any earlier error is removed. The table stays pinned.
    ClearError,
}

impl PinnedTables {
    pub(super) fn new(held: BTreeSet<u32>) -> Self {
        Self { held, ..Self::default() }
    }

    /// Sets the gated and watched tables in `permit`, and returns the tables to survey. An empty
    /// list cancels the earlier surveys, and `None` means that there is nothing to start or
    /// cancel.
    pub(super) fn plan(
        &mut self,
        config: &TrackerConfig,
        state: &State,
        catalog: &Catalog,
        permit: &mut Permit,
    ) -> Option<Vec<(Arc<Table>, SurveyGoal)>> {
        let source = &config.source;
        let mut gated = BTreeSet::new();
        let mut watched = BTreeSet::new();
        let mut to_survey = Vec::new();
        let mut obstacle = None;
        let mut awaits_grant = false;

        for table in catalog.tables.values().chain(catalog.unconfigured.values()) {
            match state.plan_for(source, catalog, table) {
                TablePlan::Survey => {
                    gated.extend(&table.member_oids);
                    to_survey.push((Arc::clone(table), SurveyGoal::Extent));
                }
                TablePlan::Backfill(_) => gated.extend(&table.member_oids),
                TablePlan::Gated(_) => {
                    gated.extend(&table.member_oids);
                    obstacle =
                        obstacle.or_else(|| backfill_obstacle(config, state, catalog, table));
                    if state.awaits_grant(table) {
                        awaits_grant = true;
                    }
                }
                TablePlan::GatedRenamed { former_name } => {
                    gated.extend(&table.member_oids);
                    obstacle
                        .get_or_insert_with(|| renamed_gap_obstacle(catalog, table, former_name));
                }
                // Only the next session can park the table's events.
                TablePlan::Held(_) if !self.held.contains(&table.oid) => {
                    gated.extend(&table.member_oids);
                }
                TablePlan::Watch(_) | TablePlan::Held(BackfillObstacle::Unsafe(_)) => {
                    watched.extend(&table.member_oids);
                    to_survey.push((Arc::clone(table), SurveyGoal::Inventory));
                }
                // No inventory can be taken yet, but a later one needs the streamed rows.
                TablePlan::Held(_) => watched.extend(&table.member_oids),
                TablePlan::Current | TablePlan::StreamWithGap(_) | TablePlan::Unconfigured => {}
                // These occur only after the session has finished the slot and recorded the switch
                // to polling. It then reads no more rows.
                TablePlan::Poll | TablePlan::FinishReplaced { .. } => {}
            }
        }

        // Gate renamed tables until the next session, whose start gives their parked events the new
        // name.
        let renamed = state.renames(catalog).into_iter().filter_map(|(oid, ..)| catalog.get(oid));
        gated.extend(renamed.flat_map(|table| &table.member_oids));

        // Give the reader a `GapWatch` for each backfilled table, so that it notices when the
        // overlap rewinds a key.
        permit.closed_gaps.clear();
        if permit.overlap.is_some() {
            for table in catalog.tables.values().chain(catalog.unconfigured.values()) {
                if let Some(entry) = state.entry(table.oid)
                    && let Some(watch) = GapWatch::of(table.oid, entry)
                {
                    permit
                        .closed_gaps
                        .extend(table.member_oids.iter().map(|oid| (*oid, watch.clone())));
                }
            }
        }

        self.reported.retain(|oid| watched.contains(oid));
        if watched.is_empty() {
            self.streamed_digests = Digests::default();
        }
        self.successors.plan(source, state, catalog);
        permit.waiting_successors = self.successors.withgated_relations();
        permit.gated_relations = gated;
        permit.watched = watched;
        let held = self.held.iter().filter_map(|oid| catalog.get(*oid));
        permit.held_relations = held.flat_map(|table| &table.member_oids).copied().collect();
        self.obstacle = obstacle;
        self.awaits_grant = awaits_grant;
        permit.backfill_delay = self.backfill_delay(permit);
        (!to_survey.is_empty() || !self.outcomes.is_empty()).then_some(to_survey)
    }

    pub(super) fn set_outcomes(
        &mut self,
        outcomes: Vec<(Arc<Table>, SurveyOutcome)>,
        permit: &mut Permit,
    ) {
        self.outcomes = outcomes;
        permit.backfill_delay = self.backfill_delay(permit);
    }

    pub(super) fn note_changed_columns(&mut self) {
        self.has_changed_columns = true;
    }

    /// Remembers streamed rows of the watched tables, up to a limit.
    pub(super) fn record_streamed(&mut self, digests: Vec<u64>) {
        let room = MAX_WATCHED_DIGESTS.saturating_sub(self.streamed_digests.distinct_count());
        for digest in digests.into_iter().take(room) {
            self.streamed_digests.insert(digest);
        }
    }

    /// Whether a backfill waits for a grant, or its survey has failed on a column that may have
    /// been renamed.
    pub(super) fn awaits_catalog_change(&self) -> bool {
        let mut failures = self.outcomes.iter().filter_map(|(_, outcome)| outcome.failure());
        self.awaits_grant || failures.any(|it| it.error_code() == Some(UNDEFINED_COLUMN))
    }

    /// Whether a survey or a new session is pending, so that the tracker should check frequently.
    pub(super) fn is_busy(&self) -> bool {
        self.ready_at.is_some() || self.unreported_outcomes().next().is_some()
    }

    /// Decides which extents [`Self::changes`] omits, because their tables must wait for a table
    /// that they have replaced; see [`Successors::withhold_extents`].
    pub(super) fn withhold_extents(
        &mut self,
        reader_progress: &ReaderProgress,
        settled: Lsn,
        wal_end: Lsn,
    ) {
        self.successors.withhold_extents(&self.outcomes, reader_progress, settled, wal_end);
    }

    /// Returns the pin changes to store, with each table's OID. All events before the position
    /// `settled` are settled.
    pub(super) fn changes(&self, settled: Lsn) -> Vec<(u32, PinChange)> {
        let change = |table: &Arc<Table>, outcome: &SurveyOutcome| match outcome {
            SurveyOutcome::Running => None,
            SurveyOutcome::Extent(_) if self.successors.is_withheld(table.oid) => {
                Some(PinChange::ClearError)
            }
            SurveyOutcome::Extent(extent) => {
                Some(PinChange::Extent(Arc::clone(table), extent.clone()))
            }
            SurveyOutcome::Unsafe(hazard) => Some(PinChange::Hold(*hazard)),
            SurveyOutcome::Inventory { progress, end, digests }
                if *end <= settled && self.has_streamed(digests) =>
            {
                Some(PinChange::Rejoin(progress.clone()))
            }
            SurveyOutcome::Inventory { end, .. } if *end > settled => Some(PinChange::ClearError),
            SurveyOutcome::Inventory { .. } | SurveyOutcome::TooManyRows => {
                Some(PinChange::ConfirmGap)
            }
            SurveyOutcome::Blocked(failure) | SurveyOutcome::Failed(failure, _) => {
                Some(PinChange::Error(failure.clone()))
            }
        };
        self.unreported_outcomes()
            .filter_map(|(table, outcome)| Some((table.oid, change(table, outcome)?)))
            .collect()
    }

    /// Returns the pin changes to store during a publication gap, which concern only `new_tables`.
    pub(super) fn changes_during_gap(&self, new_tables: &BTreeSet<u32>) -> Vec<(u32, PinChange)> {
        // No table rejoins. Its streamed rows would count as processed beyond the stored position.
        let settled = Lsn::ZERO;
        let mut changes = self.changes(settled);
        changes.retain(|(oid, _)| new_tables.contains(oid));
        changes
    }

    /// Logs each watched table once if the stream has not brought all its rows, or if it has too
    /// many to compare.
    pub(super) fn report_gaps(
        &mut self,
        config: &TrackerConfig,
        state: &State,
        catalog: &Catalog,
        settled: Lsn,
    ) {
        let has_gap = |outcome: &SurveyOutcome| match outcome {
            SurveyOutcome::Inventory { end, digests, .. } => {
                *end <= settled && !self.has_streamed(digests)
            }
            outcome => matches!(outcome, SurveyOutcome::TooManyRows),
        };

        let mut reported = Vec::new();
        for (table, outcome) in self.unreported_outcomes() {
            if let Some(pin) = state.pin_of(table.oid)
                && pin.error.is_none()
                && pin.repair != Repair::Requested
                && has_gap(outcome)
            {
                let TableGap { reason, fix, .. } =
                    describe_gap(state, &config.source, catalog, table, pin, &config.role);

                warn!(table = %table.name, reason, fix, "rows may not have been delivered, and cannot be backfilled automatically");
                reported.push(table.oid);
            }
        }
        self.reported.extend(reported);
    }

    /// Returns why the session should end, and the position up to which it should stream first. It
    /// returns `None` while surveys run, so that one session backfills all their tables.
    /// `written_to` is the WAL's end after the last state write.
    pub(super) fn next_session(
        &mut self,
        config: &TrackerConfig,
        state: &State,
        catalog: &Catalog,
        written_to: Lsn,
    ) -> Option<(ReopenReason, Lsn)> {
        let reason = match state.action(&config.source, catalog) {
            SessionAction::Backfill => Some(ReopenReason::Backfill),
            _ if state.held_tables(&config.source, catalog) != self.held => {
                Some(ReopenReason::Hold)
            }
            _ if self.has_changed_columns => Some(ReopenReason::Rename),
            _ => (!state.renames(catalog).is_empty()).then_some(ReopenReason::Rename),
        };
        self.after_surveys(reason, written_to, |_| true)
    }

    /// Replaces [`Self::next_session`] during a publication gap. A new session repeats the gap's
    /// events, and some gaps prevent its start, so only a new table that is gated can ask for one.
    pub(super) fn next_session_during_gap(
        &mut self,
        config: &TrackerConfig,
        state: &State,
        catalog: &Catalog,
        written_to: Lsn,
    ) -> Option<(ReopenReason, Lsn)> {
        let new_tables = state.new_published_tables(catalog);
        let reason_of = |table: &Arc<Table>| match state.plan_for(&config.source, catalog, table) {
            TablePlan::Backfill(_) => Some(ReopenReason::Backfill),
            TablePlan::Held(_) if !self.held.contains(&table.oid) => Some(ReopenReason::Hold),
            _ => None,
        };
        let reason =
            new_tables.iter().filter_map(|oid| catalog.tables.get(oid)).find_map(reason_of);
        self.after_surveys(reason, written_to, |oid| new_tables.contains(&oid))
    }

    /// Returns `reason` with the position up to which the session should stream, once the surveys
    /// of the tables whose OID `is_awaited` have finished.
    fn after_surveys(
        &mut self,
        reason: Option<ReopenReason>,
        written_to: Lsn,
        is_awaited: impl Fn(u32) -> bool,
    ) -> Option<(ReopenReason, Lsn)> {
        if reason.is_none() {
            self.ready_at = None;
        } else if self.ready_at.is_none() {
            self.ready_at = Some(written_to);
        }

        // Do not wait for a withheld extent. It may be withheld until the replaced table has been
        // backfilled, which only the next session can do.
        let mut outcomes = self
            .outcomes
            .iter()
            .filter(|(table, _)| is_awaited(table.oid) && !self.successors.is_withheld(table.oid));
        // A survey whose outcome is an `Extent` or `Unsafe` counts as unfinished until that is
        // stored.
        let is_surveying = outcomes.any(|(_, outcome)| {
            matches!(
                outcome,
                SurveyOutcome::Running | SurveyOutcome::Extent(_) | SurveyOutcome::Unsafe(_)
            )
        });
        if is_surveying { None } else { reason.zip(self.ready_at) }
    }

    /// Returns the survey outcomes, except those of the tables that [`Self::report_gaps`] has
    /// logged and left to an operator.
    fn unreported_outcomes(&self) -> impl Iterator<Item = &(Arc<Table>, SurveyOutcome)> {
        self.outcomes.iter().filter(|(table, _)| !self.reported.contains(&table.oid))
    }

    /// Returns the problem that delays the backfill of a gated table, if any.
    fn backfill_delay(&self, permit: &Permit) -> Option<Failure> {
        let mut gated =
            self.outcomes.iter().filter(|(table, _)| permit.gated_relations.contains(&table.oid));
        gated.find_map(|(_, outcome)| outcome.failure()).or(self.obstacle.as_ref()).cloned()
    }

    /// Whether the stream has brought a row for each of `digests`. A digest that occurs twice needs
    /// two rows.
    fn has_streamed(&self, digests: &[u64]) -> bool {
        let mut unmatched = self.streamed_digests.clone();
        digests.iter().all(|digest| unmatched.remove(*digest))
    }
}

impl PinChange {
    pub(super) fn apply(&self, state: &mut State, oid: u32) {
        match self {
            Self::Extent(table, extent) => {
                if !extent.is_empty() {
                    // Remember where this backfill starts, in case it has to be repeated.
                    state.record_backfill_start(table, &extent.progress.snapshot);
                }
                state.set_backfill_extent(oid, extent);
            }
            Self::Rejoin(progress) => state.complete_backfill(oid, progress),
            Self::ConfirmGap => state.confirm_gap(oid),
            Self::Hold(hazard) => state.hold_table(oid, *hazard),
            Self::Error(failure) => state.set_read_error(oid, failure),
            Self::ClearError => state.edit_pin(oid, |pin| pin.error = None),
        }
    }
}

/// Returns what the session that starts with `state` does. If the relay is switching to polling and
/// the slot that it would finish is lost, this pins all tables in `state`, so that they are
/// backfilled.
pub fn next_session(
    source: &PostgresConfig,
    state: &mut State,
    catalog: &Catalog,
    has_usable_slot: bool,
) -> SessionAction {
    // The sabotage abandons even a usable slot, without delivering the events that remain in it.
    let is_lost = !has_usable_slot || sabotage::active(Fault::DropUndrained);
    if source.mode == SourceMode::Table && state.checkpoint.source == Source::Slot && is_lost {
        state.abandon_slot("the slot was lost before the switch to polling");
    }
    state.action(source, catalog)
}

/// Returns the place, a commit LSN and an ordinal, from which a backfill numbers its events.
///
/// Parked events are ordered by place, and backfilled events must precede those that the slot
/// streams next. The LSN is therefore one byte before `slot_position`. `last_parked` is the last
/// stored event before the slot's position. If an earlier backfill has parked it at this same LSN,
/// the ordinals continue after it.
pub fn backfill_start(slot_position: Lsn, last_parked: Option<Place>) -> Position {
    let backfill_lsn = if sabotage::active(Fault::NumberBackfillLast) {
        // The sabotage uses an LSN far beyond any real one, so that backfilled events sort after
        // the newer, streamed ones.
        u64::MAX / 2
    } else {
        slot_position.as_u64().saturating_sub(1)
    };
    let parked_at_same_lsn = last_parked.filter(|place| place.commit_lsn.as_u64() == backfill_lsn);
    let first_ordinal = parked_at_same_lsn.map_or(0, |place| u64::from(place.ordinal) + 1);
    Position::new(backfill_lsn, first_ordinal)
}

/// Explains why the stream waits at a table that has lost its configured name before its backfill.
fn renamed_gap_obstacle(catalog: &Catalog, table: &Table, former_name: &TableName) -> Failure {
    let name = &table.name;
    if catalog.tables.values().all(|it| it.name != *former_name) {
        return missing_table_failure(former_name, Some(name.clone()));
    }
    Failure::fixable(format!(
        "all tables wait, because table `{former_name}` was replaced before its backfill, and is now `{name}`"
    ))
    .fix(format!(
        "list `{name}` in `source.postgres.tables` too, with the same settings and routes, and restart the relay"
    ))
}

/// Returns what an operator must repair before the table's backfill can start.
fn backfill_obstacle(
    config: &TrackerConfig,
    state: &State,
    catalog: &Catalog,
    table: &Table,
) -> Option<Failure> {
    let pin = state.pin_of(table.oid)?;
    let gap = describe_gap(state, &config.source, catalog, table, pin, &config.role);
    let message = format!(
        "all tables wait, because table `{}` cannot be backfilled yet: {}",
        table.name, gap.reason
    );
    // A gap without a fix needs no operator, and so is no obstacle.
    let failure = Failure::fixable(message).fix(gap.fix?);
    // If a column hold is the cause, name its column, so that the status reports that hold only
    // once.
    Some(match gap.failure.as_ref().and_then(|cause| cause.origin.held_column()) {
        Some(column) => failure.with_held_column(column),
        None => failure,
    })
}
