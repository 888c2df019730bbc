//! What a streaming session does about pinned tables.
//!
//! The reader stops at the first row of a table that will be backfilled. Any other pinned table keeps streaming, and
//! rejoins if the stream turns out to have brought all its unpublished rows.

use std::collections::HashSet;
use std::sync::Arc;

use tracing::warn;

use super::Subscription;
use super::watermarks::Watermarks;
use crate::postgres::replication::publication::no_table;
use crate::postgres::store::state::{Action, State};
use crate::postgres::survey::{Goal, Outcome, Surveys};
use crate::postgres::table::{Catalog, Incarnation, Table};
use crate::primitives::failure::{Failure, with_file};
use crate::primitives::lsn::Lsn;

#[derive(Debug)]
pub(super) struct Repairs {
    subscription: Arc<Subscription>,
    marks: Arc<Watermarks>,
    surveys: Surveys,
    outcomes: Vec<(Arc<Table>, Outcome)>,
    /// Tables that need an operator, which was logged.
    reported: HashSet<u32>,
    /// The end of the WAL when a backfill became ready.
    ready_at: Option<Lsn>,
}

impl Repairs {
    pub(super) fn new(
        subscription: &Arc<Subscription>,
        marks: &Arc<Watermarks>,
        incarnation: &Incarnation,
    ) -> Self {
        let Subscription { settings, application_name, .. } = &**subscription;
        let surveys =
            Surveys::new(settings, application_name, incarnation, Arc::clone(&marks.look_now));
        let (subscription, marks) = (Arc::clone(subscription), Arc::clone(marks));
        Self {
            subscription,
            marks,
            surveys,
            outcomes: Vec::new(),
            reported: HashSet::new(),
            ready_at: None,
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.ready_at.is_some()
            || self.outcomes.iter().any(|(table, _)| !self.reported.contains(&table.oid))
    }

    /// Starts the surveys that `state` calls for, and updates the reader's gate.
    pub(super) fn plan(&mut self, state: &State, catalog: &Catalog) {
        let source = &self.subscription.source;
        let (mut held, mut watched, mut wanted) = (HashSet::new(), HashSet::new(), Vec::new());
        let mut obstacle = None;
        for table in catalog.tables.values().filter(|table| state.pin_of(table.oid).is_some()) {
            if state.backfills(source, table) {
                held.extend(&table.members);
                wanted.extend(
                    state
                        .target(source, table)
                        .is_none()
                        .then(|| (Arc::clone(table), Goal::Target)),
                );
            } else if State::awaits_backfill(source, table) {
                held.extend(&table.members);
                obstacle = obstacle.or_else(|| {
                    let (reason, fix) = state.explain(
                        source,
                        table,
                        state.pin_of(table.oid)?,
                        &self.subscription.settings.user,
                    );
                    Some(
                        Failure::fixable(format!(
                            "table `{}` cannot be backfilled yet: {reason}",
                            table.name
                        ))
                        .fix(fix?),
                    )
                });
            } else if table.may_select()
                && table.fingerprint.is_some()
                && table.check_shape().is_ok()
            {
                watched.extend(&table.members);
                wanted.push((Arc::clone(table), Goal::Inventory));
            }
        }
        for table in catalog.others.values() {
            if let Some(name) = state.renamed_with_gap(source, table) {
                held.extend(&table.members);
                obstacle.get_or_insert_with(|| no_table(name, Some(table.name.clone())));
            }
        }
        self.outcomes = self.surveys.sync(state, wanted);
        self.reported.retain(|oid| watched.contains(oid));
        let mut delayed = self.outcomes.iter().filter(|(table, _)| held.contains(&table.oid));
        let delay = delayed.find_map(|(_, outcome)| outcome.failure().cloned()).or(obstacle);
        // Parked events get the new name when the next session starts.
        let renamed = state.renames(catalog).into_iter().filter_map(|(oid, ..)| catalog.get(oid));
        held.extend(renamed.flat_map(|table| &table.members));
        if watched.is_empty() {
            *self.marks.streamed.lock() = Default::default();
        }
        self.marks
            .gate
            .send_modify(|gate| (gate.held, gate.watched, gate.delay) = (held, watched, delay));
    }

    /// Stores the outcomes of the last [`Repairs::plan`].
    pub(super) fn apply(&self, state: &mut State, settled: Lsn) {
        for (table, outcome) in
            self.outcomes.iter().filter(|(table, _)| !self.reported.contains(&table.oid))
        {
            match outcome {
                Outcome::Target(target) => state.set_target(table.oid, target),
                Outcome::Inventory { progress, end, digests }
                    if *end <= settled && self.has_streamed(digests) =>
                {
                    state.backfilled(table.oid, progress);
                }
                Outcome::Blocked(failure) | Outcome::Failed(failure, _) => {
                    state.set_error(table.oid, failure);
                }
                Outcome::Inventory { .. } | Outcome::TooManyRows => {
                    state.edit_pin(table.oid, |pin| pin.error = None);
                }
                Outcome::Running => {}
            }
        }
    }

    /// Whether the session should end, for a backfill or a rename. Until the reader stops, it delivers the slot's backlog,
    /// which may have rows that no table has any more. Also logs the tables that need an operator.
    pub(super) fn wants_session(
        &mut self,
        state: &State,
        catalog: &Catalog,
        settled: Lsn,
        written_to: Lsn,
    ) -> bool {
        self.report(state, settled);
        let is_ready = state.action(&self.subscription.source, catalog) == Action::Backfill
            || !state.renames(catalog).is_empty();
        self.ready_at = self.ready_at.or(Some(written_to)).filter(|_| is_ready);
        let is_surveying = self
            .outcomes
            .iter()
            .any(|(_, outcome)| matches!(outcome, Outcome::Running | Outcome::Target(_)));
        !is_surveying
            && self.ready_at.is_some_and(|at| at <= settled || self.marks.is_stopped_and_settled())
    }

    fn report(&mut self, state: &State, settled: Lsn) {
        let Subscription { source, settings, file, .. } = &*self.subscription;
        for (table, outcome) in &self.outcomes {
            let has_gap = || match outcome {
                Outcome::Inventory { end, digests, .. } => {
                    *end <= settled && !self.has_streamed(digests)
                }
                outcome => matches!(outcome, Outcome::TooManyRows),
            };
            if let Some(pin) = state.pin_of(table.oid).filter(|pin| {
                pin.error.is_none() && !self.reported.contains(&table.oid) && has_gap()
            }) {
                let (reason, fix) = state.explain(source, table, pin, &settings.user);
                let fix = fix.map(|fix| with_file(&fix, file.as_deref()));
                warn!(table = %table.name, reason, fix, "rows may not have been delivered, and cannot be backfilled automatically");
                self.reported.insert(table.oid);
            }
        }
    }

    fn has_streamed(&self, digests: &[u64]) -> bool {
        let mut streamed = self.marks.streamed.lock().clone();
        digests.iter().all(|digest| streamed.remove(*digest))
    }
}
