//! Runs the poller's [`Round`]: selects the tables that may have new rows, reads their pages and
//! records the progress.
//!
//! A round takes a snapshot, `to`, and reads each table in one of two ways. Polling *by
//! transaction* reads the rows whose transaction is new in that snapshot. Polling *by status
//! column* reads the rows in which that column is not set.
//!
//! The progress that the tables share advances to the snapshot only after every table has been read
//! or pinned. A table whose reads fail is suspended, which pins it. It *rejoins* the shared
//! progress once it has caught up.
//!
//! A table's `entry` in the state has its pin and, in `mark`, the status column by which it was
//! last polled.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_postgres_client::{LOCK_NOT_AVAILABLE, Limits, QuerySetting, SqlSession};
use pgoutbox_postgres_replication::quote::text_array;
use pgoutbox_postgres_state::{Repair, RoundCursor, State};
use pgoutbox_postgres_table::page::{CHANGED, PageLimits, PageQuery, RowPage, select_rows_sql};
use pgoutbox_postgres_table::{PgSnapshot, Progress, Table};
use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use super::nonempty::find_nonempty_tables;
use super::places::{NewRows, RowPlaces};
use super::poller::{MIN_POLL_PAUSE, Poller};
use super::prefilter::find_idle_tables;
use super::round::{ReadCursor, Round};
use super::round_start::RoundStart;

/// A table is not read while this many of its settled rows wait to be marked.
const MAX_UNMARKED_ROWS: usize = 50_000;
/// The longest time for which backfills may delay the next round.
const MAX_BACKFILL_TIME_SLICE: Duration = Duration::from_secs(1);

impl Poller {
    /// Begins a round, reads its next page, or ends it. Returns `false` when the round has ended.
    pub(super) async fn advance_round(&mut self, session: &SqlSession) -> Result<bool, Failure> {
        if self.round.as_ref().is_some_and(|round| round.tables.is_empty()) {
            // All tables are read. Record which partitions were read with them, so that one which
            // is detached later keeps its progress.
            self.record_partitions(session).await?;
        }
        let Some(mut round) = self.round.take() else { return self.begin_round(session).await };
        let Some(oid) = round.tables.front() else {
            self.end_round(round);
            return Ok(false);
        };

        let mut read = Ok(());
        match self.catalog.tables.get(oid).filter(|table| self.is_polled(table)).cloned() {
            Some(table) => {
                let page = self.read_page(session, &mut round, &table).await;
                // A failure that concerns only this table normally becomes `Ok` here, and the table
                // is retried or suspended.
                read = self.handle_read_result(&table, page);
            }
            // The table is gone, suspended or awaiting a backfill. In the last two cases it is
            // pinned, so skipping it loses no row.
            None => round.next_table(),
        }
        self.round = Some(round);
        read.map(|()| true)
    }

    /// Whether a round reads the table now.
    pub(super) fn is_polled(&self, table: &Table) -> bool {
        !self.is_suspended(table) && !self.needs_backfill(table)
    }

    /// Whether the table awaits a backfill. A table that is polled by its status column does not,
    /// because such polling finds every unprocessed row.
    pub(super) fn needs_backfill(&self, table: &Table) -> bool {
        self.plan_for(table).will_backfill()
            && matches!(Self::polling_status_column(table), Ok(None))
    }

    /// Takes the snapshot of a new round and selects its tables. Returns `true`, because the round
    /// continues.
    async fn begin_round(&mut self, session: &SqlSession) -> Result<bool, Failure> {
        let began = Some(Instant::now());
        let owner = &self.feed.ledger.owner;
        // While events flow, the statement that takes the snapshot also reads the catalog's
        // signature. An idle relay does not need it.
        let signature_sql =
            self.expects_new_rows.then(|| self.catalog.signature_sql(&self.polling.source));
        let RoundStart { snapshot: to, time, signature } =
            RoundStart::read(session, &owner.claim.server_run, signature_sql).await?;

        // There may be rows to read in three cases:
        // - This is the session's first round.
        // - The ledger has deliberately left rows unmarked so that they are read again, which
        //   raises `reread_count`.
        // - A transaction other than the relay's own has ended since the snapshot of the shared
        //   progress.
        let reread_count = self.feed.ledger.reread_count;
        let may_have_new_rows = !self.has_polled
            || reread_count != self.seen_reread_count
            || owner.transactions().has_other_activity_between(
                &self.feed.ledger.state.checkpoint.progress.snapshot,
                &to,
            );
        self.expects_new_rows = may_have_new_rows;
        if may_have_new_rows && self.is_catalog_stale(session, signature).await? {
            self.refresh_catalog(session).await?;
        }
        // From time to time, look for rows that polling misses, for example because their
        // transaction ID column is NULL.
        self.search_unpollable_rows(session, may_have_new_rows).await?;
        if may_have_new_rows {
            self.search_unseen_rows(session).await;
        }

        let tables = self.tables_to_read(session, &to, may_have_new_rows).await?;
        self.seen_reread_count = reread_count;
        self.round =
            Some(Round { to, snapshot_time: Some(time), tables, began, ..Round::default() });
        Ok(true)
    }

    /// Whether the catalog must be read again. `signature` is the one that was read with the
    /// round's snapshot, if any.
    async fn is_catalog_stale(
        &self,
        session: &SqlSession,
        mut signature: Option<String>,
    ) -> Result<bool, Failure> {
        if signature.is_none() {
            let server_run = &self.feed.ledger.owner.claim.server_run;
            let sql = self.catalog.signature_sql(&self.polling.source);
            signature = RoundStart::read(session, server_run, Some(sql)).await?.signature;
        }
        Ok(signature.is_none_or(|signature| self.catalog.is_stale_at(&signature)))
    }

    /// Returns the OIDs of the tables that are pinned or may have new rows.
    async fn tables_to_read(
        &mut self,
        session: &SqlSession,
        to: &PgSnapshot,
        may_have_new_rows: bool,
    ) -> Result<VecDeque<u32>, Failure> {
        if !may_have_new_rows {
            return Ok(self.pinned_tables().map(|table| table.oid).collect());
        }

        let state = &self.feed.ledger.state;
        let tables = &self.catalog.tables;
        // This returns an SQL condition for a table's new rows. It returns `None` if the round must
        // visit the table anyway: it is pinned, has processed rows that are still to be
        // marked, or its status column has changed.
        let condition = |table: &Table| {
            let entry = state
                .entry(table.oid)
                .filter(|entry| entry.pin.is_none() && entry.unmarked.is_empty())?;
            let status_column = Self::polling_status_column(table).ok()?;
            if status_column != entry.mark {
                return None;
            }
            match status_column {
                Some(_) => Some(state.unprocessed_sql(table).to_string()),
                None => Some(NewRows::until(to, table, state)?.xid_condition()),
            }
        };
        let mut conditions: Vec<(&Table, String)> = Vec::new();
        // One query tests these conditions for many tables. With a single table, it would save
        // no statement.
        if tables.len() > 1 {
            conditions
                .extend(tables.values().filter_map(|table| Some((&**table, condition(table)?))));
        }

        // Before that query, `prefilter` finds tables without new rows more cheaply, because its
        // prepared statements need no planning. It supports only tables that are polled by
        // transaction.
        let by_xid = Vec::from_iter(
            conditions
                .iter()
                .map(|(table, _)| *table)
                .filter(|table| state.polled_status_column(table).is_none()),
        );
        let idle = find_idle_tables(session, state, &by_xid).await?;
        conditions.retain(|(table, _)| !idle.contains(&table.oid));
        let mut has_rows = find_nonempty_tables(session, &conditions).await?;
        has_rows.extend(idle.into_iter().map(|oid| (oid, false)));

        // The results are valid only if the server has not restarted or failed over since the
        // snapshot.
        if !has_rows.is_empty() {
            self.feed.ledger.owner.claim.server_run.verify(session).await?;
        }
        // A table without a result was not tested, or could not be, and must be read.
        Ok(tables.keys().copied().filter(|oid| has_rows.get(oid) != Some(&false)).collect())
    }

    /// Advances the shared progress to the round's snapshot.
    fn end_round(&mut self, Round { to, snapshot_time: at, has_events, began, .. }: Round) {
        // Backfills get as much time as this round took. With only one page per round, the
        // backfills of many small tables would each wait for a whole round.
        let time_slice =
            began.map_or(Duration::ZERO, |began| began.elapsed().min(MAX_BACKFILL_TIME_SLICE));
        self.backfills.start_time_slice(time_slice);

        // A round that was resumed from an earlier session has no snapshot time, and has not
        // visited every table in this session.
        let is_full_round = at.is_some();
        if is_full_round {
            self.record_caught_up_xids(to.xmax);
        }
        let progress = Progress::polled(to);
        let advance = move |state: &mut State| {
            state.advance(&progress);
            if at.is_some() {
                state.checkpoint.at.clone_from(&at);
            }
        };
        if has_events {
            self.feed.ledger.record(advance);
            self.next_pause = MIN_POLL_PAUSE;
        } else {
            // Unlike `record`, this causes no write of its own.
            self.feed.ledger.record_idle(advance);
        }

        if is_full_round && !self.has_polled {
            self.has_polled = true;
            // This tells the relay that reading works, which clears an earlier session's failure.
            self.feed.report_position();
        }
    }

    /// Raises [`State::caught_up_xid`] for each table that was read to its end after a migration
    /// replaced a column. Later rows then need not be held for values that the migration may have
    /// dropped. Only polling by status column needs this, because other tables derive the ID from
    /// their progress.
    ///
    /// `next_xid` was the server's next transaction ID when the finished round began.
    fn record_caught_up_xids(&mut self, next_xid: u64) {
        let ledger = &mut self.feed.ledger;
        for table in self.catalog.tables.values() {
            let oid = table.oid;
            if let Some(replaced_at) = table.resolver.history().last_replacement_xid()
                && ledger.state.polled_status_column(table).is_some()
                && (ledger.state.caught_up_xid(table)..next_xid).contains(&replaced_at)
                && ledger.was_read_to_end(oid)
            {
                ledger.record(move |state| {
                    state.edit_entry(oid, |entry| entry.caught_up_xid = Some(next_xid));
                });
            }
        }
    }

    /// Reads and sends the next page of the round's current table, and moves on to the next table
    /// after its last page.
    async fn read_page(
        &mut self,
        session: &SqlSession,
        round: &mut Round,
        table: &Arc<Table>,
    ) -> Result<(), Failure> {
        let oid = table.oid;
        let status_column = Self::polling_status_column(table)?;
        // If the table was last polled in another way, switch over first.
        if self.feed.ledger.state.entry(oid).is_some_and(|entry| entry.mark != status_column) {
            match status_column {
                Some(status_column) => {
                    self.adopt_status_column(session, table, status_column).await?;
                }
                None => {
                    self.pin(oid, Repair::Backfill, "it is no longer polled by its status column");
                    // The backfill starts in a new session.
                    self.must_reopen = true;
                }
            }
            return Ok(());
        }
        if let Some(status_column) = &status_column {
            // Mark the rows that must not be sent: those that an operator has excluded from a
            // backfill, and those that were locked when polling switched to the status
            // column.
            self.mark_excluded(session, table, status_column).await?;
            self.mark_formerly_locked(session, table, status_column).await?;
        }

        // This waits for room in the window, and returns how large the page may be.
        let limits = self.prepare_page(session, table).await?;
        let ledger = &self.feed.ledger;
        // When polling by transaction, an unfinished read keeps its own snapshot, and continues
        // after the last sort key that it has read. `round.listed_rows` caches
        // the list of its next rows.
        let (to, after) = match self.tables.cursor(oid) {
            Some(ReadCursor::Round(to, after)) if status_column.is_none() => {
                (to.clone(), Some(*after))
            }
            _ => (round.to.clone(), None),
        };
        // `NewRows::until` returns `None` if the table lacks the columns for polling by
        // transaction. The new `after` is where the next page starts, or `None` at the end.
        let (page, after) = match (&status_column, NewRows::until(&to, table, &ledger.state)) {
            (None, Some(mut rows)) => {
                rows.prepare_in(&self.catalog);
                rows.page(
                    session,
                    &ledger.owner.claim.server_run,
                    after,
                    &mut round.listed_rows,
                    limits,
                )
                .await?
            }
            (None, None) => {
                return Err(Failure::transient(format!(
                    "table `{}` can no longer be polled",
                    table.name
                ))
                .code(CHANGED));
            }
            (Some(_), _) => {
                let page = self.read_unmarked_page(session, table, limits).await?;
                // This kind of read needs no cursor, so 0 is a placeholder which only says that
                // more pages follow.
                let after = page.continues_after(limits).map(|_| 0);
                (page, after)
            }
        };

        let has_rows = !page.rows.is_empty();
        self.tables.entry(oid).on_page_read(&page);
        let copies = self.tables.entry(oid).copies_to_omit();
        self.feed.dispatch(session, table, page.rows, copies).await?;
        round.listed_rows.on_page_sent();
        if has_rows {
            round.has_events = true;
            self.unseen_rows.on_row_read(oid);
        }
        let next = after.map(|after| ReadCursor::Round(to.clone(), after));
        self.tables.entry(oid).on_page_sent(next);

        // The snapshots differ if this page belongs to an earlier round, during which the table was
        // suspended. After the last such page, advance the table's own progress to the earlier
        // snapshot. The table remains the current one, and is next read up to this round's
        // snapshot.
        if to != round.to {
            if after.is_none() {
                round.listed_rows = RowPlaces::default();
                let read = Progress::polled(to);
                self.feed.ledger.record(move |state| {
                    state.edit_entry(oid, |entry| {
                        entry.progress = entry.progress.max(&read);
                        // A partition in `entry.partitions` inherits the table's progress when it
                        // is detached. The interrupted read may have missed
                        // a partition, so none may inherit this progress.
                        entry.partitions.clear();
                    });
                });
            }
            return Ok(());
        }

        let cursor = RoundCursor { to, oid, after };
        let rejoins = after.is_none() && self.feed.ledger.state.pin_of(oid).is_some();
        if has_rows || rejoins {
            self.feed.ledger.record(move |state| {
                if rejoins {
                    // A read by status column does not prove that the snapshot's rows were read, so
                    // it records an empty snapshot.
                    let snapshot = if status_column.is_some() {
                        PgSnapshot::default()
                    } else {
                        cursor.to.clone()
                    };
                    state.unpin(oid, &Progress::polled(snapshot));
                }
                state.checkpoint.round = Some(cursor.clone());
            });
        }
        if after.is_none() {
            round.next_table();
        }
        Ok(())
    }

    /// Reads a page of the rows whose status column is not set, except those that are in flight or
    /// wait to be marked.
    async fn read_unmarked_page(
        &self,
        session: &SqlSession,
        table: &Table,
        limits: PageLimits,
    ) -> Result<RowPage, Failure> {
        let ledger = &self.feed.ledger;
        let identity = table.row_identity_sql();
        let waiting = ledger.mark_queue.waiting().filter(|it| it.table.oid == table.oid);
        // Borrow the SQLSTATE of a lock timeout, so that the poller treats this failure like one.
        if waiting.map(|it| it.rows.len()).sum::<usize>() >= MAX_UNMARKED_ROWS {
            return Err(Failure::transient(format!(
                "too many delivered rows of `{}` cannot be marked",
                table.name
            ))
            .code(LOCK_NOT_AVAILABLE));
        }

        // The window function sorts the rows, and gives each the number that becomes its sort key
        // in the page. `identity` is an expression that identifies a row.
        let rows = format!(
            "{} WHERE {} AND {identity} <> ALL ({}) LIMIT {}",
            select_rows_sql(
                table,
                &format!(
                    "row_number() OVER (ORDER BY {} ROWS UNBOUNDED PRECEDING)",
                    table.unmarked_order_sql()
                ),
                Some(&identity)
            ),
            ledger.state.unprocessed_sql(table),
            text_array(ledger.in_flight(table.oid)),
            limits.rows
        );
        // Bitmap scans are disabled. They never flag dead index entries, so each poll would revisit
        // the entries of rows that are already marked. The planner may still sort, because sorting
        // the unmarked rows can be cheaper than scanning an ordered index that also has all
        // delivered rows.
        let statement_limits = Limits::PAGE.with(QuerySetting::NoBitmapScan);
        let caught_up_xid = ledger.state.caught_up_xid(table);
        PageQuery { statement_limits, caught_up_xid, ..PageQuery::new(rows) }
            .read(session, table, Some(&ledger.owner.claim.server_run), limits)
            .await
    }
}
