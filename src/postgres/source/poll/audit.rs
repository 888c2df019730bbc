//! Searches for the rows that polling cannot find: their `xid` is NULL or comes from a server that was further ahead.

use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;

use super::is_of_table;
use super::poller::Poller;
use super::probe::probe;
use crate::postgres::client::SqlSession;
use crate::postgres::store::state::{Repair, State};
use crate::postgres::table::{Baseline, Progress, Table};
use crate::primitives::failure::Failure;

/// Between two searches, plus 20 ms per table.
const INTERVAL: Duration = Duration::from_secs(10);

/// Decides when to search, and from when on baselines may be updated.
pub(super) struct RowAuditSchedule {
    /// The time of the next search, or `None` until some transaction has ended.
    due_at: Option<Instant>,
    /// The server's next transaction ID at the session's first search.
    first_xmax: Option<u64>,
}

impl RowAuditSchedule {
    pub(super) fn new() -> Self {
        Self { due_at: Some(Instant::now()), first_xmax: None }
    }

    pub(super) fn search_in_next_round(&mut self) {
        self.due_at = Some(Instant::now());
    }
}

impl Poller {
    /// Schedules a backfill for those that are unpublished, and adds the others to their table's baseline.
    pub(super) async fn audit(
        &mut self,
        session: &SqlSession,
        is_active: bool,
    ) -> Result<(), Failure> {
        let began = Instant::now();
        let next = began + INTERVAL + Duration::from_millis(20 * self.catalog.tables.len() as u64);
        self.audit_schedule.due_at = self.audit_schedule.due_at.or(is_active.then_some(next));
        if self.audit_schedule.due_at.is_none_or(|at| began < at) {
            return Ok(());
        }
        let now = Progress::now(session).await?;
        let is_unsent = |state: &State, table: &Table| {
            let (xid, _) =
                table.transaction_columns().filter(|_| state.pin_of(table.oid).is_none())?;
            // A backfill could not publish more recent rows yet, and would be repeated.
            Some(format!(
                "({xid} IS NULL OR {xid} >= '{}') AND {} AND NOT {}",
                now.snapshot.xmax,
                state.unsent(table),
                now.is_recent()
            ))
        };
        for oid in self.tables_with(session, is_unsent).await? {
            self.pin(oid, Repair::Backfill, "it has rows with a NULL or foreign transaction ID");
        }
        // While polling, only a backfill advances a horizon, and it waits for the table's writers.
        let first_xmax = *self.audit_schedule.first_xmax.get_or_insert(now.snapshot.xmax);
        if now.horizon >= first_xmax {
            self.update_baselines(session, now.snapshot.xmax).await?;
        }
        // A slow search is repeated less often.
        self.audit_schedule.due_at = is_active.then(|| next + began.elapsed() * 100);
        Ok(())
    }

    async fn update_baselines(&mut self, session: &SqlSession, xmax: u64) -> Result<(), Failure> {
        let is_missing = |state: &State, table: &Table| {
            Baseline::missing_rows(table, &state.progress(table.oid), xmax)
        };
        for oid in self.tables_with(session, is_missing).await? {
            let Some(table) = self.catalog.tables.get(&oid) else { continue };
            let progress = self.feed.ledger.state.progress(oid);
            let baseline = match Baseline::measure(session, table, &progress, xmax).await {
                Ok(baseline) => baseline.map(Box::new),
                Err(failure) if is_of_table(&failure) => {
                    debug!(table = %table.name, %failure, "baseline postponed");
                    continue;
                }
                Err(failure) => return Err(failure),
            };
            self.feed.ledger.owner.holder.incarnation.verify(session).await?;
            if baseline.is_some() && baseline != progress.baseline {
                self.feed.ledger.record(move |state| {
                    state.edit(oid, |entry| entry.progress.baseline.clone_from(&baseline));
                });
            }
        }
        Ok(())
    }

    /// The tables that are polled by transaction and have a row that meets their condition.
    async fn tables_with(
        &self,
        session: &SqlSession,
        condition: impl Fn(&State, &Table) -> Option<String>,
    ) -> Result<Vec<u32>, Failure> {
        let state = &self.feed.ledger.state;
        let probed = self.catalog.tables.values().filter_map(|table| {
            let entry = state.entry(table.oid).filter(|entry| entry.mark.is_none())?;
            entry.pin.as_ref().is_none_or(|pin| pin.repair == Repair::Poll).then_some(())?;
            Some((&**table, condition(state, table)?))
        });
        let probed: Vec<_> = probed.collect();
        let found = probe(session, &probed).await?;
        Ok(found.into_iter().filter_map(|(oid, has_rows)| has_rows.then_some(oid)).collect())
    }
}
