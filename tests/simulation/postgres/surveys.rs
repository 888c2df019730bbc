//! Runs the production `Survey` state machine against the PostgreSQL model, in place of its
//! background task and SQL.
//!
//! A survey examines a pinned table once its open writers have finished. It either *measures* the
//! range of rows to backfill, or takes an *inventory* of the unprocessed rows, to see whether the
//! stream has delivered them all. In the model, a row's ID is also the value of its order column,
//! or its creation time.

use std::sync::Arc;

use pgoutbox_postgres_source::progress::{
    Survey, SurveyGoal, SurveyOutcome, SurveyRequest, SurveyStep,
};
use pgoutbox_postgres_state::{BackfillExtent, BackfillHazard, State};
use pgoutbox_postgres_table::{Progress, Table, digest};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;

use super::actions::{RowKind, TableId};
use super::checks::Reached;
use super::server::Server;
use super::world::World;

#[derive(Default)]
pub struct Surveys(Vec<Job>);

/// The survey of one table.
struct Job {
    request: SurveyRequest,
    /// The table's progress when the survey began. The model finds the unprocessed rows with it,
    /// because it cannot run the request's SQL.
    progress: Progress,
    survey: Survey,
    outcome: SurveyOutcome,
}

impl Surveys {
    /// Starts the `wanted` surveys that are missing, cancels all others, and returns the current
    /// outcome of each. A failed survey reports its failure once, and starts again.
    pub fn sync(
        &mut self,
        state: &State,
        wanted: Vec<(Arc<Table>, SurveyGoal)>,
    ) -> Vec<(Arc<Table>, SurveyOutcome)> {
        let mut earlier = std::mem::take(&mut self.0);
        let mut outcomes = Vec::new();
        for (table, goal) in wanted {
            let progress = state.progress(table.oid);
            let request = SurveyRequest::new(state, table, goal);
            let known = earlier.extract_if(.., |job| job.request.is_equivalent_to(&request)).next();
            let outcome = known.as_ref().map_or(SurveyOutcome::Running, |job| job.outcome.clone());
            outcomes.push((Arc::clone(&request.table), outcome));
            let known = known.filter(|job| !matches!(job.outcome, SurveyOutcome::Failed(..)));
            self.0.push(known.unwrap_or(Job {
                request,
                progress,
                survey: Survey::default(),
                outcome: SurveyOutcome::Running,
            }));
        }
        outcomes
    }

    /// Advances each unfinished survey by a step, and returns whether there was any.
    /// `is_same_server` is false if the server has restarted or failed over during the session,
    /// which fails the surveys.
    pub fn step(&mut self, world: &mut World<'_>, is_same_server: bool) -> bool {
        let mut was_running = false;
        for job in self.0.iter_mut().filter(|job| !job.outcome.is_final()) {
            let table = &job.request.table;
            let now = world.now.instant;
            let id = TableId::from_oid(table.oid);
            // This is the table as the catalog has it now. A rename or a revoked grant would make
            // the survey's real queries fail.
            let current = id.describe(world.server.data.tables[id as usize]);
            job.outcome = if is_same_server && current.name == table.name && current.may_select() {
                job.step(world)
            } else {
                SurveyOutcome::Failed(
                    Failure::transient("the table or the server has changed"),
                    now,
                )
            };
            world.coverage.record_if(
                Reached::BlockedSurvey,
                matches!(job.outcome, SurveyOutcome::Blocked(_)),
            );
            world.print(("survey", job.request.table.oid, &job.outcome));
            was_running = true;
        }
        was_running
    }
}

impl Job {
    /// Returns why the table's backfill needs an operator, which production decides in SQL.
    fn find_hazard(&self, server: &Server, has_history: bool) -> Option<BackfillHazard> {
        let table = TableId::from_oid(self.request.table.oid);
        if !server.has_order(table) {
            return Some(BackfillHazard::NoOrder);
        }
        let mut unprocessed =
            server.visible(table).filter(|row| !server.is_processed(&self.progress, *row));
        let is_rewritten = unprocessed.any(|(id, xmin)| xmin != server.rows[id].writer_xid);
        (has_history && is_rewritten).then_some(BackfillHazard::HistoryLooksNew)
    }

    fn step(&mut self, world: &World<'_>) -> SurveyOutcome {
        let server = &world.server;
        let table = &self.request.table;
        let id = TableId::from_oid(table.oid);
        let rows = server.unprocessed_rows(id, &self.progress);
        let progress = server.current_progress();
        match self.survey.step(world.now.instant, &self.request, &server.writers()) {
            SurveyStep::Wait(outcome) => outcome,
            SurveyStep::Measure => {
                // A row whose `xid` column is NULL is judged by its `xmin`, so a table rewrite
                // makes it look unprocessed even if it was delivered long ago. If
                // it is sent again, the later rows of its key must follow, or consumers would be
                // left with an old event. The range then extends to the table's
                // last row.
                let repeats_keys = self.request.may_repeat_keys()
                    && rows.iter().any(|it| {
                        !id.has_order_column() || server.rows[*it].kind == RowKind::WithoutXid
                    });
                let last = if repeats_keys {
                    server.visible(id).map(|(row, _)| row).max()
                } else {
                    rows.last().copied()
                };
                let range =
                    rows.first().zip(last).map(|(first, last)| (*first as i64, last as i64));
                let outcome = self.survey.on_measured(BackfillExtent {
                    range: if server.has_order(id) { range } else { None },
                    // Without any order, no range can describe the rows, so this flag says
                    // that there are some to send.
                    has_unordered: !server.has_order(id) && !rows.is_empty(),
                    // Every transaction that can have inserted a row within the range precedes this
                    // ID.
                    writers_before: progress.snapshot.xmax,
                    progress,
                    repeats_keys,
                    // The field `rows` is only a count for progress reports. The field `leftovers`
                    // applies only to a status column, which is not modeled.
                    rows: None,
                    leftovers: None,
                });
                let Some(check) = self.request.due_hazard_check(&outcome) else { return outcome };
                let has_history = !check.members_with_history.is_empty();
                self.find_hazard(server, has_history).map_or(outcome, SurveyOutcome::Unsafe)
            }
            // The digests are hashes by which the rows are recognized in the stream. The relay can
            // compare them once the stream has reached `end`, a position after the
            // commits of all these rows. Without rows, it need not wait, so `end` is zero.
            SurveyStep::Inventory => SurveyOutcome::Inventory {
                progress,
                end: if rows.is_empty() { Lsn::ZERO } else { server.wal_end() },
                digests: rows.iter().map(|row| digest(&server.event(*row, table))).collect(),
            },
        }
    }
}
