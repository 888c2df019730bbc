//! Marks the rows that must not be sent when the poller *adopts* a status column, that is, starts
//! to poll a table by it.
//!
//! From then on, the poller sends every unmarked row. The rows that are already processed, and
//! those that an operator has excluded, must therefore be marked first. A processed row that
//! another transaction has locked cannot be marked, so the stored state lists it until a later
//! attempt succeeds.

use pgoutbox_postgres_client::{LOCK_NOT_AVAILABLE, Limits, SqlSession};
use pgoutbox_postgres_store::StoredState;
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_postgres_table::page::CHANGED;
use pgoutbox_postgres_table::{StatusColumn, Table};
use pgoutbox_primitives::failure::Failure;

use super::marks::mark_where;
use super::poller::Poller;

const MAX_ROWS_PER_UPDATE: u64 = 10_000;
/// How many locked rows the stored state may list. With more, the adoption fails and the table is
/// retried later.
const MAX_LOCKED_ROWS: usize = 1000;

impl Poller {
    /// Marks the table's processed rows, and then records that `status_column` defines which rows
    /// are processed.
    pub(super) async fn adopt_status_column(
        &mut self,
        session: &SqlSession,
        table: &Table,
        status_column: StatusColumn,
    ) -> Result<(), Failure> {
        let state = &self.feed.ledger.state;
        let claim = &self.feed.ledger.owner.claim;
        let filter = state.entry(table.oid).and_then(|entry| entry.filter.as_ref());
        // Two relays must not use the same status column for the same rows. `filter` is the row
        // filter that selects this relay's rows.
        if let Some(conflict) = relays::status_column_conflict(
            &StoredState::all(session).await?,
            &claim.slot,
            table,
            filter,
            &status_column,
        ) {
            // The code `CHANGED` makes the poller treat this as a failure of the table, rather than
            // of the connection.
            return Err(conflict.code(CHANGED));
        }

        // Use the state as it was last written, because the ledger's state also counts events that
        // are not settled yet. `certain_events_sql` selects only the rows that certainly pass this
        // relay's row filter, so that no other relay's rows are marked.
        //
        // The last condition excludes *reset* rows. Such a row once had another status, such as
        // `RETRY`, and was never sent, although the stored progress counts it as processed.
        // Its status has since changed to the configured `unsent` value, which asks
        // for it to be sent, so it must stay unmarked for polling to find.
        let stored = self.feed.ledger.owner.state();
        let is_processed = format!(
            "{} AND {} AND NOT {}",
            stored.processed_sql(table),
            state.certain_events_sql(table),
            stored.reset_rows_sql(table).as_deref().unwrap_or("false")
        );
        self.mark_all(session, table, &status_column, &is_processed).await?;

        let oid = table.oid;
        let locked = locked_rows(session, table, &status_column, &is_processed).await?;
        // All unread rows were committed after this transaction ID, so earlier migrations cannot
        // affect them. The entry must store it, because polling by a status column has no snapshot
        // to derive it from.
        let caught_up_xid = self.feed.ledger.owner.state().caught_up_xid(table);
        self.feed.ledger.record(move |state| {
            // Setting `entry.mark` completes the adoption. From then on, the table no longer
            // follows the progress that all tables share, so its entry gets a copy of
            // the progress so far. `entry.unmarked` is the stored list of locked rows.
            let progress = state.progress(oid);
            state.edit_entry(oid, |entry| {
                entry.mark = Some(status_column.clone());
                entry.progress = progress;
                entry.caught_up_xid = Some(caught_up_xid);
                entry.unmarked.clone_from(&locked);
            });
        });
        Ok(())
    }

    /// Marks the rows that were locked during the adoption, and keeps only those in the stored list
    /// that are still locked.
    pub(super) async fn mark_formerly_locked(
        &mut self,
        session: &SqlSession,
        table: &Table,
        status_column: &StatusColumn,
    ) -> Result<(), Failure> {
        let Some(condition) = self.feed.ledger.state.processed_but_unmarked_sql(table) else {
            return Ok(());
        };
        self.mark_all(session, table, status_column, &condition).await?;

        let oid = table.oid;
        let locked = locked_rows(session, table, status_column, &condition).await?;
        if self.feed.ledger.state.entry(oid).is_some_and(|it| it.unmarked != locked) {
            self.feed.ledger.record(move |state| {
                state.edit_entry(oid, |entry| entry.unmarked.clone_from(&locked));
            });
        }
        Ok(())
    }

    /// Marks the rows that an operator has excluded from a backfill. Only the table's pin records
    /// the exclusion, so they would be sent once the pin is removed.
    pub(super) async fn mark_excluded(
        &mut self,
        session: &SqlSession,
        table: &Table,
        status_column: &StatusColumn,
    ) -> Result<(), Failure> {
        let state = self.feed.ledger.owner.state();
        // A pin's `selections` are the conditions for the rows to send, which `selected_sql`
        // combines. Without any, no row is excluded.
        if state.pin_of(table.oid).is_none_or(|pin| pin.selections.is_empty()) {
            return Ok(());
        }
        let selected = state.selected_sql(table);
        // The OID comparison guards against another table having taken this one's name, and
        // `require_names_sql` does the same for the columns in `selected`.
        let excluded = format!(
            "{} AND {} AND {} AND {selected} IS NOT TRUE",
            table.has_same_oid_sql(),
            state.certain_events_sql(table),
            table.require_names_sql(selected.as_str())
        );
        self.mark_all(session, table, status_column, &excluded).await
    }

    /// Marks every unlocked row that meets the SQL `condition`. It works in batches. Between them,
    /// it writes the ledger, which renews the lease.
    async fn mark_all(
        &mut self,
        session: &SqlSession,
        table: &Table,
        status_column: &StatusColumn,
        condition: &str,
    ) -> Result<(), Failure> {
        let claim = self.feed.ledger.owner.claim.clone();
        // A full batch means that more rows may remain.
        while mark_where(session, &claim, table, status_column, condition, MAX_ROWS_PER_UPDATE)
            .await?
            == MAX_ROWS_PER_UPDATE
        {
            self.feed.write_ledger_if_due(session).await?;
        }
        Ok(())
    }
}

/// Lists the rows that meet `condition` but are still unmarked. Each pair holds the text that
/// identifies the row, and a hash of its event.
async fn locked_rows(
    session: &SqlSession,
    table: &Table,
    status_column: &StatusColumn,
    condition: &str,
) -> Result<Vec<(String, String)>, Failure> {
    let sql = format!(
        "SELECT {}, {} FROM {} WHERE {} AND {condition} ORDER BY 1 LIMIT {}",
        table.row_identity_sql(),
        table.event_hash_sql(),
        table.name.sql(),
        status_column.is_unmarked_sql(),
        MAX_LOCKED_ROWS + 1
    );
    let error_context = format!("updating the status column of `{}`", table.name);
    let rows = session.query_text_rows(&error_context, Limits::SCAN, &sql).await?;

    if rows.len() > MAX_LOCKED_ROWS {
        let message =
            format!("{error_context}: more than {MAX_LOCKED_ROWS} delivered rows are locked");
        return Err(Failure::transient(message)
            .code(LOCK_NOT_AVAILABLE)
            .fix("end the transaction that locks them"));
    }
    Ok(rows
        .iter()
        .filter_map(|row| Some((row.get(0)?.to_owned(), row.get(1)?.to_owned())))
        .collect())
}
