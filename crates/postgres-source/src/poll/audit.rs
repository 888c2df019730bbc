//! Periodically searches for the rows that polling by transaction ID cannot find. This is unrelated
//! to the receipt audit.
//!
//! The poller finds new rows by their `xid` column, so it misses a row whose `xid` is NULL or
//! *foreign*: restored from a server whose transaction IDs were further ahead. For such a row, the
//! system column `xmin` decides instead. The row counts as processed if its `xmin` precedes the
//! table's *progress horizon*, a transaction ID in the stored state. Polling never advances that
//! horizon, but a backfill does. What the search does with such a row depends on whether it is
//! processed:
//!
//! - For an unprocessed row, it schedules a backfill.
//! - A processed row would look new once an update gives it a new `xmin`. The search therefore
//!   extends the table's *baseline* to cover it. The baseline is a stored bound on the order column
//!   and the creation time, within which such rows stay processed.

use std::time::Duration;

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_state::{Repair, State};
use pgoutbox_postgres_table::{Baseline, Progress, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::debug;
use tokio::time::Instant;

use super::is_table_specific;
use super::nonempty::find_nonempty_tables;
use super::poller::Poller;

/// The time between two searches is this interval, plus [`EXTRA_MILLIS_PER_TABLE`] for each table.
const BASE_SEARCH_INTERVAL: Duration = Duration::from_secs(10);
const EXTRA_MILLIS_PER_TABLE: u64 = 20;
/// The interval also grows by this multiple of the last search's duration, so that a slow search is
/// repeated less often.
const SEARCH_DURATION_FACTOR: u32 = 100;

/// Decides when to search, and from when on baselines may be updated.
pub(super) struct RowAuditSchedule {
    /// The time of the next search. It is `None` while the server is idle, because no new row can
    /// appear then.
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
    /// Runs a search if one is due. `is_active` says whether rows may have changed since the
    /// previous poll.
    pub(super) async fn search_unpollable_rows(
        &mut self,
        session: &SqlSession,
        is_active: bool,
    ) -> Result<(), Failure> {
        let began = Instant::now();
        let extra_millis = EXTRA_MILLIS_PER_TABLE * self.catalog.tables.len() as u64;
        let next_search = began + BASE_SEARCH_INTERVAL + Duration::from_millis(extra_millis);
        if is_active && self.audit_schedule.due_at.is_none() {
            self.audit_schedule.due_at = Some(next_search);
        }
        if self.audit_schedule.due_at.is_none_or(|at| began < at) {
            return Ok(());
        }

        // `current.horizon` is the oldest running transaction, not a table's progress horizon.
        let current = Progress::now(session).await?;
        let unprocessed_condition = |state: &State, table: &Table| {
            let (xid, _order_column) = table.xid_and_order_sql()?;
            if state.pin_of(table.oid).is_some() {
                return None;
            }
            // Match the unprocessed rows whose `xid` is NULL or lies in the future. Leave a row to
            // a later search unless its `xmin` precedes the oldest running transaction. A backfill
            // cannot advance the progress horizon beyond that transaction, so the row would stay
            // unprocessed and cause one backfill after another.
            Some(format!(
                "({xid} IS NULL OR {xid} >= '{}') AND {} AND NOT {}",
                current.snapshot.xmax,
                state.unprocessed_sql(table),
                current.past_horizon_sql()
            ))
        };
        for oid in self.tables_with_rows(session, unprocessed_condition).await? {
            self.pin(oid, Repair::Backfill, "it has rows with a NULL or foreign transaction ID");
        }

        // A baseline must wait for the transactions that were open when the progress horizon was
        // set. If a backfill set the horizon, it has already waited for them. If an earlier session
        // set it, they all began before this session's first search. They have thus ended once the
        // oldest running transaction is newer than that search.
        let first_xmax = *self.audit_schedule.first_xmax.get_or_insert(current.snapshot.xmax);
        if current.horizon >= first_xmax {
            self.update_baselines(session, current.snapshot.xmax).await?;
        }

        self.audit_schedule.due_at =
            is_active.then(|| next_search + began.elapsed() * SEARCH_DURATION_FACTOR);
        Ok(())
    }

    /// Measures and records each baseline that lacks some processed rows. `xmax` is the server's
    /// next transaction ID.
    async fn update_baselines(&mut self, session: &SqlSession, xmax: u64) -> Result<(), Failure> {
        let outside_baseline = |state: &State, table: &Table| {
            Baseline::missing_rows_sql(table, &state.progress(table.oid), xmax)
        };
        for oid in self.tables_with_rows(session, outside_baseline).await? {
            let Some(table) = self.catalog.tables.get(&oid) else { continue };
            let progress = self.feed.ledger.state.progress(oid);
            let baseline = match Baseline::measure(session, table, &progress, xmax).await {
                Ok(baseline) => baseline.map(Box::new),
                Err(failure) if is_table_specific(&failure) => {
                    debug!(table = %table.name, %failure, "baseline postponed");
                    continue;
                }
                Err(failure) => return Err(failure),
            };

            // Fail if the server has restarted or failed over since this session took over the
            // state. It may then have reused transaction IDs, which invalidates the
            // measurement.
            self.feed.ledger.owner.claim.server_run.verify(session).await?;
            if baseline.is_some() && baseline != progress.baseline {
                self.feed.ledger.record(move |state| {
                    state.edit_entry(oid, |entry| entry.progress.baseline.clone_from(&baseline));
                });
            }
        }
        Ok(())
    }

    /// Returns the OIDs of the tables that are polled by transaction ID and have a row that meets
    /// their SQL `condition`. A table is skipped if it awaits a backfill, or if `condition`
    /// returns `None` for it.
    async fn tables_with_rows(
        &self,
        session: &SqlSession,
        condition: impl Fn(&State, &Table) -> Option<String>,
    ) -> Result<Vec<u32>, Failure> {
        let state = &self.feed.ledger.state;
        let conditions = self.catalog.tables.values().filter_map(|table| {
            // A table with a `mark` is polled by its status column.
            let entry = state.entry(table.oid)?;
            if entry.mark.is_some() || self.plan_for(table).will_backfill() {
                return None;
            }
            Some((&**table, condition(state, table)?))
        });
        let conditions: Vec<_> = conditions.collect();
        let found = find_nonempty_tables(session, &conditions).await?;
        Ok(found.into_iter().filter_map(|(oid, has_rows)| has_rows.then_some(oid)).collect())
    }
}
