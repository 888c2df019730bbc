//! Keeps the poller's description of the tables current, and handles failed reads.
//!
//! A table that cannot be read is suspended and pinned, so that it delays no other table.
//!
//! The poller's `catalog` describes the tables, and its `tables` track their reads and failures.
//! `polling` has the poller's configuration.

use std::sync::Arc;

use pgoutbox_config::SourceMode;
use pgoutbox_outbox::MISSING_COLUMN_CODE;
use pgoutbox_postgres_client::{LIMIT_EXCEEDED, SqlSession};
use pgoutbox_postgres_state::{Repair, Source, State, TablePlan};
use pgoutbox_postgres_store::parked::ERASED_ID_CODE;
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_store::shards;
use pgoutbox_postgres_table::page::CHANGED;
use pgoutbox_postgres_table::{Catalog, StatusColumn, Table};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::{info, warn};
use tokio::time::Instant;

use super::is_table_specific;
use super::polled_table::AfterFailedRead;
use super::poller::Poller;
use super::replaced::ReplacedTables;

impl Poller {
    /// Reads the catalog, and records new and changed tables in the state.
    pub(super) async fn refresh_catalog(&mut self, session: &SqlSession) -> Result<(), Failure> {
        let source = self.polling.source.clone();
        let ledger = &mut self.feed.ledger;
        let mut catalog = Catalog::read(session, &source, ledger.state.table_oids()).await?;
        let replaced = ReplacedTables::read(session, &source, &ledger.state, &catalog).await?;
        catalog.tables.extend(replaced.tables().map(|table| (table.oid, Arc::clone(table))));
        let catalog = Arc::new(catalog);
        // Fail if a table that is configured by name is missing, or if a column that assigns rows
        // to shards has changed.
        let missing_table = catalog.missing_tables(&source).next();
        if let Some(name) = missing_table {
            return Err(relays::missing_table_failure(session, &name).await?);
        }
        shards::verify_keys(&ledger.state, &catalog)?;
        if source.mode == SourceMode::Table {
            // Listen for notifications only while some table has the trigger that sends them.
            self.wakeup.sync_listener(session, &self.polling).await?;
        }

        let was_just_replaced = |table: &Arc<Table>| {
            self.catalog.tables.get(&table.oid).is_some_and(|before| before.name != table.name)
        };
        if replaced.tables().any(was_just_replaced) {
            // The rows in flight can no longer be marked under the table's former name. A new
            // session reads them again, in order.
            self.must_reopen = true;
        } else if catalog.has_changed_columns_since(&self.catalog) {
            // A migration has changed a configured column. Let the rows in flight be marked under
            // the new column names, and request a new session.
            ledger.follow_renamed_columns(&catalog);
            self.must_reopen = true;
        }
        // Rows that wait to be marked cannot be found again if their table was renamed or now
        // identifies rows differently.
        ledger.mark_queue.retain(|rows| {
            let current = catalog.tables.get(&rows.table.oid);
            current.is_some_and(|current| {
                current.name == rows.table.name
                    && current.row_identity_sql() == rows.table.row_identity_sql()
            })
        });

        // Apply the new catalog to a copy of the state, to see what it changes. `reconcile` adds,
        // removes and pins tables.
        let mut observed = ledger.state.clone();
        observed.reconcile(&source, &catalog);
        self.tables.forget_removed(&observed, &catalog);

        // A table's sort column, transaction ID column and pin determine which rows a read
        // returns, and in which order. If one of them changes, the cursor of an unfinished read no
        // longer says which rows are left. A new session discards it.
        let has_changed = |oid: u32| {
            let read_settings = |state: &State| {
                let entry = state.entry(oid)?;
                Some((entry.order, entry.order_time_type, entry.xid_column, entry.pin.clone()))
            };
            read_settings(&observed) != read_settings(&ledger.state)
        };
        if self.tables.unfinished_reads().any(has_changed) {
            self.must_reopen = true;
        }
        let new_backfills: Vec<u32> = catalog
            .tables
            .values()
            .filter(|table| observed.plan_for(&source, &catalog, table).will_backfill())
            .filter(|table| has_changed(table.oid))
            .map(|table| table.oid)
            .collect();

        self.catalog = Arc::clone(&catalog);
        self.replaced = replaced;
        self.must_refresh_catalog = false;
        if observed != ledger.state {
            ledger.state.warn_of_column_migrations(&catalog);
            ledger.record(move |state| state.reconcile(&source, &catalog));
        }
        for oid in new_backfills {
            // A backfill omits the rows whose events are already parked. Discard the cached list of
            // those events, which may be outdated.
            self.tables.entry(oid).expect_backfill();
        }
        Ok(())
    }

    /// Returns the table's plan according to the ledger's state, which includes the changes that
    /// are not stored yet.
    pub(super) fn plan_for(&self, table: &Table) -> TablePlan<'_> {
        self.feed.ledger.state.plan_for(&self.polling.source, &self.catalog, table)
    }

    /// The configured tables that are pinned.
    pub(super) fn pinned_tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.catalog
            .tables
            .values()
            .filter(|table| self.feed.ledger.state.pin_of(table.oid).is_some())
    }

    /// Whether the table waits for the retry of a failed read, or for the rows of a table that it
    /// has replaced.
    pub(super) fn is_suspended(&self, table: &Table) -> bool {
        !self.tables.is_readable(table.oid, Instant::now()) || self.awaits_predecessor(table)
    }

    /// Returns the status column by which to poll the table, or `None` to poll it by transaction
    /// ID. Fails if the table's columns are unsuitable.
    pub(super) fn polling_status_column(table: &Table) -> Result<Option<StatusColumn>, Failure> {
        // The error code `CHANGED` says that the table no longer matches its description.
        // `handle_read_result` then treats the failure as the table's, rather than the
        // connection's.
        table.polling_status_column().map_err(|failure| {
            if failure.error_code().is_some() { failure } else { failure.code(CHANGED) }
        })
    }

    /// Handles the result of a read. After a first failure the table is described again and retried
    /// immediately; after another, it is suspended. A lasting failure of a table that is
    /// configured by name halts the relay.
    pub(super) fn handle_read_result(
        &mut self,
        table: &Table,
        read: Result<(), Failure>,
    ) -> Result<(), Failure> {
        let oid = table.oid;
        match read {
            Ok(()) => {
                let polled = self.tables.entry(oid);
                if polled.was_suspended() {
                    info!(table = %table.name, "polling of a suspended table has resumed");
                }
                // Clear the error in the table's pin. An earlier session may have stored it, so
                // this is done even if no read has failed in this one.
                if self.feed.ledger.state.pin_of(oid).is_some_and(|pin| pin.error.is_some()) {
                    self.feed
                        .ledger
                        .record(move |state| state.edit_pin(oid, |pin| pin.error = None));
                }
                polled.forget_failures();
                Ok(())
            }
            Err(failure) if is_table_specific(&failure) => self.on_table_failure(table, failure),
            Err(failure) => {
                // The table gets a fresh start on the next connection.
                self.tables.entry(oid).forget_failures();
                Err(failure)
            }
        }
    }

    fn on_table_failure(&mut self, table: &Table, failure: Failure) -> Result<(), Failure> {
        let failure = self.with_fix(table, failure);
        if failure.class() != FailureClass::Transient || failure.error_code() == Some(CHANGED) {
            self.must_refresh_catalog = true;
        }

        let polled = self.tables.entry(table.oid);
        // One table must not stop the others if it only matches a pattern, if a migration has
        // removed one of its columns, or if one of its rows awaits an operator's decision.
        let may_halt = table.is_named
            && !matches!(failure.error_code(), Some(MISSING_COLUMN_CODE | ERASED_ID_CODE));
        match polled.on_failed_read(&failure, may_halt, Instant::now()) {
            AfterFailedRead::Retry => return Ok(()),
            AfterFailedRead::Halt => return Err(failure),
            AfterFailedRead::Suspend => {
                warn!(table = %table.name, %failure, fix = failure.known_fix(), "polling of a table is suspended; its rows stay unprocessed");
            }
            AfterFailedRead::StaySuspended => {}
        }
        let is_briefly_locked = polled.is_briefly_locked(Instant::now());

        if self.feed.ledger.state.pin_of(table.oid).is_none() {
            let reason = if is_briefly_locked {
                "polling is suspended after a lock timeout"
            } else {
                "polling is suspended"
            };
            // With `Repair::Poll`, ordinary polling removes the pin once it has caught up, and no
            // backfill is needed.
            self.pin(table.oid, Repair::Poll, reason);
        }
        // A brief lock during ordinary polling is not stored as the pin's error, because the table
        // would be reported as needing an operator. Otherwise the error is needed: it shows why a
        // backfill does not advance.
        let is_polled = matches!(self.plan_for(table), TablePlan::Poll);
        if !(is_briefly_locked && is_polled) {
            self.record_pin_error(table.oid, &failure);
        }
        Ok(())
    }

    /// Adds the fix for an exceeded resource limit, an invalid stored row condition, or missing
    /// privileges.
    fn with_fix(&self, table: &Table, failure: Failure) -> Failure {
        if failure.error_code() == Some(LIMIT_EXCEEDED) {
            failure.fix("raise `temp_file_limit` for the relay's role, then restart the relay")
        } else if table.may_select() {
            // The read uses SQL conditions from the stored state, such as a row filter, which may
            // refer to a column that no longer exists.
            self.feed.ledger.state.with_undefined_column_fix(table.oid, failure)
        } else {
            failure.fix(table.polling_fix(&self.polling.settings.user))
        }
    }

    /// Pins the table. `repair` says which kind of read removes the pin, and `reason` is shown to
    /// operators.
    pub(super) fn pin(&mut self, oid: u32, repair: Repair, reason: &'static str) {
        self.tables.entry(oid).on_pinned(repair);
        self.feed.ledger.record(move |state| state.pin(oid, repair, reason));
    }

    /// Stores the failure in the table's pin, unless it has no pin or the pin already has the same
    /// message and fix.
    pub(super) fn record_pin_error(&mut self, oid: u32, failure: &Failure) {
        // The fix for a replaced table also says that its successor is waiting.
        let failure = self.replaced.extend_fix(oid, failure.clone());
        let state = &self.feed.ledger.state;
        let error = Some(state.describe_read_error(oid, &failure));
        if state.pin_of(oid).is_some_and(|pin| pin.error != error) {
            self.feed.ledger.record(move |state| state.set_read_error(oid, &failure));
        }
    }

    /// Returns a recurring failure that stops all delivery, or the marking of delivered rows.
    pub(super) fn blocking_failure(&self) -> Option<Failure> {
        // A relay with a slot interrupts its stream for a backfill, so one failing table stops
        // everything. A polling relay is stopped only if all tables fail, or wait for a
        // replaced table that does.
        let waiting_count =
            self.pinned_tables().filter(|table| self.awaits_predecessor(table)).count();
        let stops_all = self.feed.ledger.state.checkpoint.source == Source::Slot
            || self.tables.recurring_failures().count() + waiting_count
                >= self.catalog.tables.len();
        if stops_all && let Some(failure) = self.tables.recurring_failures().next() {
            return Some(failure.clone());
        }
        self.feed.ledger.mark_queue.recurring_failure()
    }
}
