//! Samples the outbox tables and the relay's stored state for the slot monitor.
//!
//! It counts the unprocessed rows of pinned tables (the gaps) and of polled tables (the *backlog*).
//! It also reads the status of the audit, resends, scheduled events and the backfill. Counting is
//! expensive, so its results are cached.

use std::collections::BTreeMap;

use pgoutbox_config::{Config, PostgresConfig, SourceMode};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_jobs::resend::{IncompleteStatus, OpenResend};
use pgoutbox_postgres_jobs::schedule::ScheduleStatus;
use pgoutbox_postgres_source::budget::SlotBudget;
use pgoutbox_postgres_source::poll::{Backlog, BacklogCounter};
use pgoutbox_postgres_state::{Registry, State};
use pgoutbox_postgres_store::receipts::{AuditStore, ReceiptStatus};
use pgoutbox_postgres_store::sample::StoreSample;
use pgoutbox_postgres_store::{StoredState, TableGap};
use pgoutbox_postgres_store::{list_gaps, may_have_gaps};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::debug;
use tokio::time::Instant;

use super::backfill::{BackfillMeter, BackfillProgress, TableProgress};
use super::columns::ColumnMonitor;

/// Counted gaps are cached for this multiple of the time that counting took, which limits the share
/// of time that is spent counting.
const GAP_RECOUNT_INTERVAL_FACTOR: u32 = 20;

/// Holds the caches between samples. The `pub(super)` fields are results of the latest sample.
#[derive(Debug, Default)]
pub(super) struct TableMonitor {
    /// The cached table descriptions, and the table OIDs that the stored state had when they were
    /// read.
    catalog: Option<(Catalog, Vec<u32>)>,
    backlog_counter: BacklogCounter,
    cached_gaps: Option<CachedGaps>,
    /// The audit's results. `None` while receipts are disabled and no row is known to lack one.
    pub(super) receipts: Option<ReceiptStatus>,
    pub(super) resend: Option<OpenResend>,
    pub(super) incomplete_keys: IncompleteStatus,
    pub(super) schedules: Vec<ScheduleStatus>,
    pub(super) columns: ColumnMonitor,
    /// The settings from which the WAL budget is computed. `None` until the stored state is read.
    pub(super) budget: Option<SlotBudget>,
    /// Combines the progress of the tables into that of the whole backfill.
    backfill_meter: BackfillMeter,
    pub(super) backfill: Option<BackfillProgress>,
}

#[derive(Debug)]
struct CachedGaps {
    gaps: Vec<TableGap>,
    /// The stored list of tables and their pins at the time of the count. Any change to it
    /// invalidates the count.
    registry: Registry,
    expires_at: Instant,
}

impl TableMonitor {
    /// Updates the result fields. Returns the gaps, and the backlog if the tables are polled.
    /// `role` is the relay's database role, which fixes may name. `store` is the result of reading
    /// `pgoutbox.relay` just before.
    pub(super) async fn sample(
        &mut self,
        session: &SqlSession,
        config: &Config<PostgresConfig>,
        role: &str,
        store: Result<Option<StoreSample>, Failure>,
    ) -> Result<(Vec<TableGap>, Option<Backlog>), Failure> {
        let source = &config.source;
        let is_polling = config.source.mode == SourceMode::Table;
        if source.slot.is_none() {
            return Ok((Vec::new(), None));
        }
        self.schedules = ScheduleStatus::read_all(session, source, &self.schedules).await;
        let (stored, resend, incomplete_keys) = match store? {
            Some(StoreSample { state: Ok(Some(stored)), resend, incomplete_keys, .. }) => {
                (stored, resend, incomplete_keys)
            }
            Some(StoreSample { state: Err(failure), .. }) => return Err(failure),
            Some(_) | None => {
                self.backfill = None;
                self.resend = None;
                return Ok((Vec::new(), None));
            }
        };

        self.budget = Some(SlotBudget::new(config, stored.has_created_slot()));
        match resend {
            Ok(job) => self.resend = job.and_then(OpenResend::of),
            Err(failure) => debug!(%failure, "cannot check for a resend"),
        }
        self.read_receipts(session, &stored).await;
        self.incomplete_keys = IncompleteStatus::of(&incomplete_keys?);

        if let Some(state) = stored.current_state()
            && let Err(failure) = self.columns.sample(session, source, state).await
        {
            debug!(%failure, "cannot compare the columns with the configuration; keeping the previous result");
        }

        // A state that was copied from another database, as by restoring a dump, is not trusted, so
        // its gaps are not counted.
        let may_have_gaps = stored.is_trusted && stored.current_state().is_some_and(may_have_gaps);
        if !may_have_gaps {
            let no_backfills = BTreeMap::new();
            self.backfill = self.backfill_meter.update(no_backfills, Instant::now());
        }
        // Return early if there is nothing to count. Without gaps, only a polling relay has a
        // backlog, and `is_idle` says whether that still counts as empty.
        if !may_have_gaps && (!is_polling || self.backlog_counter.is_idle(session, &stored).await?)
        {
            return Ok((Vec::new(), is_polling.then_some(Backlog::EMPTY)));
        }

        // Discard the cached table descriptions if the errors of the pinned tables have changed. A
        // new error can come from a change that `Catalog::is_stale` misses, such as one to the
        // columns of a table that matches a pattern.
        if let Some((cached, state)) = self.cached_gaps.as_ref().zip(stored.current_state())
            && read_errors(&cached.registry).ne(read_errors(&state.registry))
        {
            self.catalog = None;
        }
        let (catalog, _) = match self.catalog.take() {
            Some((catalog, oids))
                if oids == stored.table_oids() && !catalog.is_stale(session, source).await? =>
            {
                self.catalog.insert((catalog, oids))
            }
            _ => {
                let catalog = Catalog::read(session, source, stored.table_oids()).await?;
                self.catalog.insert((catalog, stored.table_oids()))
            }
        };
        // `current_state`, used above, is `None` if the state was last written in an older format.
        // `effective_state` converts such a state.
        let state = stored.effective_state(catalog, Some(source));
        if may_have_gaps {
            self.backfill = self
                .backfill_meter
                .update(running_backfills(&state, source, catalog), Instant::now());
        }

        if let Some(cached) = &self.cached_gaps
            && (!may_have_gaps
                || cached.registry != *state.registry
                || cached.expires_at <= Instant::now())
        {
            self.cached_gaps = None;
        }
        if may_have_gaps && self.cached_gaps.is_none() {
            let began = Instant::now();
            let gaps = list_gaps(&state, session, source, catalog, role).await;
            let registry = Registry::clone(&state.registry);
            let expires_at = began + began.elapsed() * GAP_RECOUNT_INTERVAL_FACTOR;
            self.cached_gaps = Some(CachedGaps { gaps, registry, expires_at });
        }

        let backlog = if is_polling {
            Some(self.backlog_counter.count(session, source, &stored, &state, catalog).await?)
        } else {
            None
        };
        let gaps = self.cached_gaps.as_ref().map_or_default(|cached| cached.gaps.clone());
        Ok((gaps, backlog))
    }

    /// Reads the audit's results into `self.receipts`, while receipts are enabled or some rows are
    /// known to lack one. A failure keeps the previous result, because the relay reports
    /// unusable receipt tables itself.
    async fn read_receipts(&mut self, session: &SqlSession, stored: &StoredState) {
        let has_unaccounted = self.receipts.as_ref().is_some_and(|it| it.unaccounted_rows > 0);
        let state = match stored.current_state() {
            Some(state) if has_unaccounted || state.registry.receipts.is_some() => state,
            _ => {
                self.receipts = None;
                return;
            }
        };

        let audit_findings = AuditStore { session, relay: stored.set_name() };
        // If this query fails, `with_state` still updates those fields of the previous result that
        // come from the relay's state.
        let status = audit_findings.status(state).await;
        let previous = self.receipts.take().unwrap_or_default();
        self.receipts = Some(status.unwrap_or_else(|_| previous.with_state(state)));
    }
}

/// Returns the progress of each table that the relay backfills without an operator, by table OID.
fn running_backfills(
    state: &State,
    source: &PostgresConfig,
    catalog: &Catalog,
) -> BTreeMap<u32, TableProgress> {
    let tables = catalog
        .tables
        .values()
        .filter(|table| state.plan_for(source, catalog, table).will_backfill());
    let running = tables.filter_map(|table| {
        // A backfill whose last read has failed does not count as running.
        if state.pin_of(table.oid)?.error.is_some() {
            return None;
        }
        let rows_done = state.backfill_cursor(table.oid).and_then(|it| it.rows).unwrap_or(0);
        let rows_total = state.backfill_extent(table.oid).and_then(|it| it.rows);
        Some((table.oid, (rows_done, rows_total)))
    });
    running.collect()
}

/// Returns the message and the fix of each pinned table whose last read has failed.
fn read_errors(registry: &Registry) -> impl Iterator<Item = &(String, String)> {
    registry.tables.values().filter_map(|entry| entry.pin.as_ref()?.error.as_ref())
}
