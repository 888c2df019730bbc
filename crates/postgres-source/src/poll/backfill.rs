//! Reads the pages of a backfill, which the poller interleaves with its polling rounds.
//!
//! A backfill sends a pinned table's unprocessed rows up to the extent that a background survey has
//! measured. Rows without a sort key are *unordered*, and come first. The phases are:
//!
//! | Phase | Rows | Sorted by |
//! |---|---|---|
//! | `Stable` | Unordered rows written before the oldest transaction that was running at the survey | `ctid` |
//! | `Recent` | The other unordered rows. An update moves a row here, even from behind the cursor | Row version (`xmin`) |
//! | `Ordered` | The rows within the extent's range | The sort column |
//!
//! If the table has a creation time, `Stable` reads all unordered rows in that order, and `Recent`
//! is left out. Such a table has unordered rows only if its order column has NULLs.
//!
//! A *selection* limits a backfill to the rows that meet a condition. The table's pin stores its
//! selections and its last error.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_postgres_client::{HasSqlState as _, SqlSession, SqlState};
use pgoutbox_postgres_replication::rows::block_count_sql;
use pgoutbox_postgres_state::{
    BackfillCursor, BackfillExtent, BackfillPhase, Selection, Source, State, TablePlan, TimeCursor,
};
use pgoutbox_postgres_table::page::{PageLimits, RowPage};
use pgoutbox_postgres_table::{OrderTime, ServerRun, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use pgoutbox_primitives::log::info;
use tokio::time::Instant;

use super::by_time::{RowsByTime, TimeList};
use super::locations::{RowLocations, SortedRows};
use super::poller::{MIN_POLL_PAUSE, Poller};
use super::round::ReadCursor;
use crate::progress::{SurveyGoal, SurveyOutcome};
use crate::survey::Surveys;

/// How many blocks one statement of the `Stable` phase reads.
const BLOCKS_PER_STATEMENT: i128 = 512;
/// The `Stable` phase packs a `ctid` into one sort key, with the offset in these low bits and the
/// block above them.
const CTID_OFFSET_BITS: u32 = 16;
const CTID_OFFSET_MASK: i128 = 0xffff;

/// The state that the backfills of one session keep between their pages.
pub(super) struct Backfills {
    surveys: Surveys,
    next_rows: NextRows,
    /// Until this time, backfill pages take precedence over the next round.
    time_slice_end: Instant,
}

/// Caches the `ctid`s of the next rows, so that a table without a suitable index is not scanned for
/// every page. At most one of the lists is in use.
#[derive(Default)]
struct NextRows {
    /// The OID of the table whose rows are listed.
    oid: u32,
    locations: RowLocations,
    by_time: TimeList,
}

impl Backfills {
    pub(super) fn new(surveys: Surveys) -> Self {
        Self { surveys, next_rows: NextRows::default(), time_slice_end: Instant::now() }
    }

    pub(super) fn start_time_slice(&mut self, length: Duration) {
        self.time_slice_end = Instant::now() + length;
    }

    pub(super) fn is_time_slice_over(&self) -> bool {
        self.time_slice_end <= Instant::now()
    }
}

impl Poller {
    /// Reads and sends one page of a backfill. Returns `false` if no backfill is ready.
    pub(super) async fn advance_backfill(&mut self, session: &SqlSession) -> Result<bool, Failure> {
        // The source is `Tables` for a polling relay. It is `Slot` for a streaming relay, which has
        // interrupted its stream for this backfill, and runs no rounds.
        let is_polling = self.feed.ledger.state.checkpoint.source == Source::Tables;
        if is_polling {
            // Backfills advance only between rounds. If one ended during a round, that round could
            // go on to poll the table from a cursor that predates the backfill.
            if self.round.is_some() {
                return Ok(false);
            }
            self.sync_surveys();
        }

        let state = &self.feed.ledger.state;
        let oid_in_progress = state.backfill_cursors().next().map(|cursor| cursor.oid);
        // A backfill is ready if its table can be read and its extent has been measured. A polling
        // relay does not backfill every pinned table: polling by a status column, for
        // example, finds all unprocessed rows anyway.
        let ready = self.pinned_tables().filter(|table| {
            !self.is_suspended(table) && (!is_polling || self.needs_backfill(table))
        });
        let ready =
            ready.filter_map(|table| Some((table, self.plan_for(table).backfill_extent()?)));
        // Prefer the backfill that is already in progress. Its sort key, `false`, is the lowest.
        let Some((table, extent)) =
            ready.min_by_key(|(table, _)| Some(table.oid) != oid_in_progress)
        else {
            return Ok(false);
        };

        let table = Arc::clone(table);
        let extent = extent.clone();
        let read = self.backfill_page(session, &table, extent).await;
        self.handle_read_result(&table, read).map(|()| true)
    }

    /// Whether a backfill can read its next page without waiting.
    pub(super) fn is_backfilling(&self) -> bool {
        self.pinned_tables().any(|table| {
            matches!(self.plan_for(table), TablePlan::Backfill(_))
                && !self.is_suspended(table)
                && self.needs_backfill(table)
        })
    }

    /// Keeps a survey running for each backfill that lacks an extent, and records the extents that
    /// have been measured. A table that has replaced another waits until that one is read.
    fn sync_surveys(&mut self) {
        let state = &self.feed.ledger.state;
        let wanted = self.pinned_tables().filter(|table| {
            matches!(self.plan_for(table), TablePlan::Survey)
                && self.needs_backfill(table)
                && !self.awaits_predecessor(table)
        });
        let wanted = wanted.map(|table| (Arc::clone(table), SurveyGoal::Extent)).collect();

        let mut extents = Vec::new();
        for (table, outcome) in self.backfills.surveys.sync(state, wanted) {
            match outcome {
                SurveyOutcome::Extent(extent) => extents.push((table.oid, extent)),
                other => {
                    if let Some(failure) = other.failure() {
                        self.note_survey_error(&table, failure);
                    }
                }
            }
        }

        if !extents.is_empty() {
            self.feed.ledger.record(move |state| {
                for (oid, extent) in &extents {
                    state.set_backfill_extent(*oid, extent);
                }
            });
        }
    }

    /// Stores the failure in the table's pin, and logs it unless the pin already has an error.
    fn note_survey_error(&mut self, table: &Table, failure: &Failure) {
        let mut failure = failure.clone();
        if !table.may_select() {
            failure = failure.fix(table.polling_fix(&self.polling.settings.user));
        }
        if self.feed.ledger.state.pin_of(table.oid).is_some_and(|pin| pin.error.is_none()) {
            let fix = failure.known_fix();
            log::warn!(table = %table.name, %failure, fix, "polling of a table is suspended; its rows stay unprocessed");
        }

        // A new error about an undefined column reloads the table's description. The column may
        // have been renamed, and on an idle server nothing else would cause that reload.
        let known = self.feed.ledger.state.pin_of(table.oid).and_then(|pin| pin.error.as_ref());
        let message = failure.to_string();
        let is_new = known.is_none_or(|(known_message, _)| *known_message != message);
        if is_new && failure.is(SqlState::UNDEFINED_COLUMN) {
            self.must_refresh_catalog = true;
        }
        self.record_pin_error(table.oid, &failure);
    }

    /// Reads and sends the table's next page, and records the new cursor or the end of the
    /// backfill.
    async fn backfill_page(
        &mut self,
        session: &SqlSession,
        table: &Arc<Table>,
        extent: BackfillExtent,
    ) -> Result<(), Failure> {
        let oid = table.oid;
        let limits = self.prepare_page(session, table).await?;
        // `prepare_page` sets `must_reopen` if some of the rows to read already have parked events.
        // Those events must be removed first, which only the start of a new session does.
        if self.must_reopen {
            return Ok(());
        }

        let state = &self.feed.ledger.state;
        let server_run = &self.feed.ledger.owner.claim.server_run;
        let scan = Scan { session, server_run, table, extent: &extent, limits, state };
        let cursor = match self.tables.cursor(oid) {
            Some(ReadCursor::Backfill(cursor)) => Some(cursor.clone()),
            _ => None,
        };
        let rows_sent = cursor.as_ref().and_then(|it| it.rows).unwrap_or(0);
        let cursor = cursor.unwrap_or_else(|| {
            info!(table = %table.name, reason = state.pin_of(oid).map(|pin| &*pin.reason), "backfill started");
            scan.start()
        });
        // Another table's list may end with a page that was never sent, and must not advance.
        if self.backfills.next_rows.oid != oid {
            self.backfills.next_rows = NextRows { oid, ..NextRows::default() };
        }
        let (page, next) = scan.page(cursor, &mut self.backfills.next_rows).await?;
        let next = next.map(|cursor| BackfillCursor {
            rows: Some(rows_sent + page.rows.len() as u64),
            ..cursor
        });

        self.tables.entry(oid).on_page_read(&page);
        let copies = self.tables.entry(oid).copies_to_omit();
        self.feed.dispatch(session, table, page.rows, copies).await?;
        self.backfills.next_rows.by_time.on_page_sent();
        if next.is_none() {
            info!(table = %table.name, "the backfill has read all rows");
            self.next_pause = MIN_POLL_PAUSE;
            self.backfills.next_rows = NextRows::default();
            // The next round also searches for rows that polling cannot find, such as those with a
            // NULL transaction ID.
            self.audit_schedule.search_in_next_round();
        }

        if let Some(ordered_rows) = self.rows_to_survey_again(table, &extent, next.as_ref()) {
            // Start the backfill over, with a new survey and only the ordered rows.
            self.tables.entry(oid).on_backfill_narrowed();
            self.feed.ledger.record(move |state| state.narrow_backfill(oid, &ordered_rows));
            return Ok(());
        }

        self.tables.entry(oid).on_page_sent(next.clone().map(ReadCursor::Backfill));
        self.feed
            .ledger
            .record(move |state| state.record_backfill_page(oid, &extent, next.as_ref()));
        if self.plan_for(table).will_backfill() && self.tables.cursor(oid).is_none() {
            // A second backfill follows an interrupted one, and must list the table's copies again.
            self.tables.entry(oid).expect_backfill();
        }
        Ok(())
    }

    /// Returns a selection of the ordered rows if the backfill has just finished the unordered
    /// ones. The range must then be measured again, because an update may have given an order
    /// value to an unordered row that was not read yet.
    fn rows_to_survey_again(
        &self,
        table: &Table,
        extent: &BackfillExtent,
        next: Option<&BackfillCursor>,
    ) -> Option<Selection> {
        let pin = self.feed.ledger.state.pin_of(table.oid)?;
        let condition = BackfillPhase::Ordered.rows_sql(table, extent);
        // If the pin already has this selection, the backfill has been restarted before, and must
        // not be restarted again.
        let is_due = extent.has_unordered
            && table.order_column.is_some()
            && next?.phase == BackfillPhase::Ordered
            && pin.selections.iter().all(|it| it.condition != condition);
        // The last argument, `Selection::scope`, applies the condition only to the rows within this
        // extent, so that it excludes no row that is written later.
        is_due.then(|| Selection::new(table, condition, Some(extent.progress.clone())))
    }
}

struct Scan<'a> {
    session: &'a SqlSession,
    server_run: &'a ServerRun,
    state: &'a State,
    table: &'a Table,
    extent: &'a BackfillExtent,
    limits: PageLimits,
}

/// A page with the cursor after it. The cursor is `None` at the end of the backfill.
type ScanResult = Result<(RowPage, Option<BackfillCursor>), Failure>;

impl Scan<'_> {
    /// Returns the cursor before the first row.
    fn start(&self) -> BackfillCursor {
        match self.extent.has_unordered {
            true => self.start_of(BackfillPhase::Stable),
            false => self.start_of(BackfillPhase::Ordered),
        }
    }

    async fn page(&self, cursor: BackfillCursor, next_rows: &mut NextRows) -> ScanResult {
        match (cursor.phase, self.table.order_time()) {
            (BackfillPhase::Ordered, _) => self.ordered_page(cursor, next_rows).await,
            // A read that has begun in physical order finishes in it, because its cursor has no
            // meaning in another.
            (BackfillPhase::Stable, Some(time)) if cursor.after.is_none() => {
                self.unordered_page_by_time(cursor, time, &mut next_rows.by_time).await
            }
            _ => self.unordered_page(cursor, &mut next_rows.locations).await,
        }
    }

    async fn ordered_page(&self, cursor: BackfillCursor, next_rows: &mut NextRows) -> ScanResult {
        let Some((first, last)) = self.extent.bounds() else {
            return Ok((RowPage::default(), None));
        };
        // An explicit value, a cached sequence or an earlier time can put a later insert below the
        // range. The slot or a polling round delivers such a row.
        let (page, after) = match self.table.sorting_time() {
            Some(time) => {
                let rows = self.rows_by_time(time, time.between_sql(first, last));
                let after = cursor.after.and_then(|key| i64::try_from(key).ok());
                let (page, after) = Box::pin(rows.page(after, &mut next_rows.by_time)).await?;
                (page, after.map(i128::from))
            }
            None => {
                let order = BackfillPhase::Ordered.sort_key_sql(self.table, self.extent);
                let rows = self.rows(order.clone(), &format!("{order} BETWEEN {first} AND {last}"));
                rows.page_by_order_column(cursor.after, &mut next_rows.locations).await?
            }
        };
        Ok((page, after.map(|_| BackfillCursor { after, ..cursor })))
    }

    async fn unordered_page_by_time(
        &self,
        cursor: BackfillCursor,
        time: OrderTime<'_>,
        list: &mut TimeList,
    ) -> ScanResult {
        let sort_key = BackfillPhase::Ordered.sort_key_sql(self.table, self.extent);
        let rows = self.rows_by_time(time, format!("{sort_key} IS NULL"));
        let after = cursor.by_time.and_then(|it| it.key_for(time));
        let (page, after) = Box::pin(rows.page(after, list)).await?;
        let next = match after {
            Some(after) => BackfillCursor { by_time: Some(TimeCursor::new(time, after)), ..cursor },
            None => self.start_of(BackfillPhase::Ordered),
        };
        Ok((page, Some(next)))
    }

    async fn unordered_page(
        &self,
        cursor: BackfillCursor,
        locations: &mut RowLocations,
    ) -> ScanResult {
        let phase = cursor.phase;
        let after = cursor.after.unwrap_or(0);
        let key = phase.sort_key_sql(self.table, self.extent);
        let end_block = (after >> CTID_OFFSET_BITS) + BLOCKS_PER_STATEMENT;
        let mut condition = phase.rows_sql(self.table, self.extent);
        if phase == BackfillPhase::Stable {
            let block = after >> CTID_OFFSET_BITS;
            let offset = after & CTID_OFFSET_MASK;
            condition += &format!(" AND ctid > '({block},{offset})' AND ctid < '({end_block},0)'");
        }

        // Along with the page, read two values that are separated by a space. The first is the
        // table's size in blocks. The second is a checksum of the file nodes of the table
        // and its partitions (`member_oids`), which changes if one of them is rewritten.
        let extra = format!(
            "concat(({}), ' ', (SELECT sum(pg_relation_filenode(member::oid)::bigint - member) FROM unnest(ARRAY{:?}::bigint[]) AS member))",
            block_count_sql(&self.table.name),
            self.table.member_oids
        );
        let rows = SortedRows { extra, ..self.rows(key, &condition) };
        let (page, continue_after) = match phase {
            // The condition already excludes the rows before the cursor.
            BackfillPhase::Stable => rows.page_by_scan(/* after */ None).await?,
            _ => rows.page_by_version(cursor.after, locations).await?,
        };

        let (blocks, files) = page.extra.split_once(' ').unwrap_or_default();
        if cursor.after.is_some() && cursor.files != files {
            // The table was rewritten, which moves its rows, so the phase starts over.
            return Ok((RowPage::default(), Some(self.start_of(phase))));
        }

        let has_more_blocks = phase == BackfillPhase::Stable
            && blocks.parse().is_ok_and(|blocks: i128| end_block < blocks);
        let next_block_start = has_more_blocks.then_some(end_block << CTID_OFFSET_BITS);
        let next = match continue_after.or(next_block_start) {
            after @ Some(_) => {
                BackfillCursor { after, files: files.to_owned(), by_time: None, ..cursor }
            }
            None if phase == BackfillPhase::Stable => self.start_of(BackfillPhase::Recent),
            None => self.start_of(BackfillPhase::Ordered),
        };
        Ok((page, Some(next)))
    }

    /// Builds the query for the backfill's rows that meet `condition`, sorted by the SQL expression
    /// `key`.
    fn rows(&self, key: String, condition: &str) -> SortedRows<'_> {
        let Self { session, server_run, state, table, extent, limits } = *self;
        // A polling relay's backfill omits the rows that were committed after the extent's
        // snapshot, because the next round finds them by `xid`.
        //
        // The exception is a row with `xid >= writers_before`, which the round would not find. No
        // writer of the extent's range has such an ID, so it comes from elsewhere, such as a
        // restore from another server.
        let is_left_to_polling = match table.xid_and_order_sql() {
            Some((xid, _)) if state.omits_later_rows(table.oid) => format!(
                "{} AND {xid} < '{}'",
                extent.progress.unprocessed_sql(table),
                extent.writers_before
            ),
            _ => "false".to_owned(),
        };
        SortedRows {
            session,
            server_run,
            table,
            limits,
            key,
            condition: format!(
                "{condition} AND {} AND ({is_left_to_polling}) IS NOT TRUE",
                state.backfill_rows_sql(table, extent)
            ),
            // The `identity` is needed only to mark the row.
            identity: state.polled_status_column(table).map(|_| table.row_identity_sql()),
            extra: "NULL".to_owned(),
            // A migration before this transaction cannot have dropped the rows' values.
            caught_up_xid: state.caught_up_xid(table),
        }
    }

    /// Builds the query for the backfill's rows that meet the SQL condition `range`, sorted by
    /// `time`.
    fn rows_by_time<'a>(&'a self, time: OrderTime<'a>, range: String) -> RowsByTime<'a> {
        RowsByTime {
            rows: self.rows(time.key_sql(), "true"),
            time,
            ranges: vec![range],
            // The other conditions can change under a listed row. A migration can fill in its time
            // or its order column, and a repeated key can lose its first unprocessed row.
            recheck: self.state.selected_sql(self.table).to_string(),
        }
    }

    /// Returns a cursor before the first row of `phase`. Later pages fill in `after`, the last sort
    /// key read, `files`, the checksum that reveals a rewrite of the table, and `rows`, the
    /// number of rows sent.
    fn start_of(&self, phase: BackfillPhase) -> BackfillCursor {
        BackfillCursor {
            oid: self.table.oid,
            phase,
            after: None,
            files: String::new(),
            rows: None,
            by_time: None,
        }
    }
}
