//! Runs the queries with which a background survey measures a pinned table's unprocessed rows. It
//! produces one of:
//!
//! - The extent of a backfill.
//! - An *inventory*, for a table that cannot be backfilled: the digests of the rows, to compare
//!   with those that the slot streams.

use std::time::Duration;

use pgoutbox_postgres_client::{Limits, SqlSession, functions};
use pgoutbox_postgres_state::BackfillExtent;
use pgoutbox_postgres_table::page::{MAX_KEPT_VALUE_BYTES, PageLimits, PageQuery, select_rows_sql};
use pgoutbox_postgres_table::{Leftovers, OrderTime, Progress, ServerRun, digest};
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use crate::progress::{SurveyOutcome, SurveyRequest};

/// The summary of a table's unprocessed rows in one snapshot.
#[derive(Deserialize)]
struct UnprocessedRange {
    /// Whether the server has neither restarted nor failed over.
    is_same_server: bool,
    /// Whether the table's name still refers to the same OID.
    is_same_table: bool,
    /// The statement's snapshot, which becomes the table's progress after the backfill.
    progress: Progress,
    /// The rows whose status is neither the configured unsent value nor the sent one, such as
    /// `RETRY`. This is `None` unless a status column defines which rows are processed.
    leftovers: Option<Leftovers>,
    /// The lowest sort key to send.
    first: Option<i64>,
    /// The highest sort key to send.
    last: Option<i64>,
    /// Whether some row has no sort key.
    has_unordered: bool,
    count: u64,
    /// Whether the backfill *repeats keys*: after an unprocessed row, it also sends the later,
    /// processed rows of the same key.
    ///
    /// Whether a row is processed depends on the ID of the transaction that wrote it. Without a
    /// value in an `xid` column, that ID is taken from `xmin`, which an update changes. An old
    /// row can thus look unprocessed. If that row were sent alone, consumers would receive an
    /// old event last.
    repeats_keys: bool,
}

/// A backfill with more unprocessed rows than this does not repeat keys. To find the keys to
/// repeat, the query of each page may have to aggregate all unprocessed rows, which would take too
/// long.
const MAX_REPEATING_ROWS: u32 = 200_000;
/// An inventory must fit into one page of this size. The page omits column values that are larger
/// than [`MAX_KEPT_VALUE_BYTES`].
const INVENTORY_LIMITS: PageLimits =
    PageLimits { rows: 5000, bytes: 8 << 20, max_event_bytes: MAX_KEPT_VALUE_BYTES };
/// The statement timeout of an inventory, which may have to scan the whole table.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(10 * 60);

impl SurveyRequest {
    /// Measures the backfill's extent. One statement reads both the snapshot and the range, so that
    /// the range includes every unprocessed row that the snapshot sees.
    pub(super) async fn measure_extent(
        &self,
        session: &SqlSession,
        server_run: &ServerRun,
    ) -> Result<BackfillExtent, Failure> {
        let table = &self.table;
        let order = self.table.sort_key_sql().unwrap_or("NULL::bigint".to_owned());
        let leftovers =
            if self.uses_status_column { Leftovers::sql(table) } else { "NULL".to_owned() };
        let xid = table.xid_column.as_deref().map_or("NULL".to_owned(), escape_identifier);
        // Keys are repeated only if some row has a sort key but no `xid`.
        let repeats_keys = format!(
            "({} AND count(*) <= {MAX_REPEATING_ROWS} AND bool_or({xid} IS NULL AND {order} IS NOT NULL)) IS TRUE",
            self.may_repeat_keys()
        );

        let name = table.name.sql();
        // This SQL expression makes the statement fail if a column in `unprocessed_condition` has
        // been renamed since the table was described. The name could otherwise refer to another
        // column.
        let has_same_names = table.require_names_sql(&self.unprocessed_condition);
        // If keys are repeated, the range extends to the table's last row, whether or not that is
        // processed.
        let sql = format!(
            "SELECT {} AS is_same_server, {} AND {has_same_names} AS is_same_table, {} AS progress, {leftovers} AS leftovers, min({order})::bigint AS first,
                    CASE WHEN {repeats_keys} THEN (SELECT max({order}) FROM {name}) ELSE max({order}) END::bigint AS last,
                    count(*) > count({order}) AS has_unordered, count(*) AS count, {repeats_keys} AS repeats_keys
             FROM {name} WHERE {}",
            server_run.condition(), table.has_same_oid_sql(), Progress::CURRENT_SQL, self.unprocessed_condition
        );

        let error_context = format!("finding the rows to backfill in `{}`", table.name);
        let found: UnprocessedRange = session.fetch_one(&error_context, Limits::SCAN, &sql).await?;
        ServerRun::require_same(found.is_same_server)?;
        if !found.is_same_table {
            return Err(Failure::transient(format!("{error_context}: the table was renamed")));
        }

        // A migration can give any time to a row that has none, so the range must not end then.
        let has_null_times =
            table.sorting_time().is_some() && found.first == Some(OrderTime::NULL_KEY);
        let last = if has_null_times { Some(i64::MAX) } else { found.last };
        // Every transaction that wrote one of these rows has a lower ID.
        let writers_before = found.progress.snapshot.xmax;
        Ok(BackfillExtent {
            progress: found.progress,
            range: found.first.zip(last),
            has_unordered: found.has_unordered,
            repeats_keys: found.repeats_keys,
            writers_before,
            rows: Some(found.count),
            leftovers: found.leftovers,
        })
    }

    /// Lists the digests of the unprocessed rows, or returns [`SurveyOutcome::TooManyRows`] if they
    /// do not fit into one page.
    pub(super) async fn take_inventory(
        &self,
        session: &SqlSession,
        server_run: &ServerRun,
    ) -> Result<SurveyOutcome, Failure> {
        let progress = Progress::now(session).await?;
        // A page needs a sort key for each row, but an inventory may have any order.
        let sort_key = "row_number() OVER ()";
        // A page can also select a value by which a row is found again to set its status column. An
        // inventory sets none.
        let row_identity = None;
        let rows = format!(
            "{} WHERE {} LIMIT {}",
            select_rows_sql(&self.table, sort_key, row_identity),
            self.unprocessed_condition,
            INVENTORY_LIMITS.rows
        );
        let statement_limits = Limits::PAGE.with_statement(INVENTORY_TIMEOUT);
        let query = PageQuery { statement_limits, is_for_delivery: false, ..PageQuery::new(rows) };
        let page = query.read(session, &self.table, Some(server_run), INVENTORY_LIMITS).await?;
        if page.continues_after(INVENTORY_LIMITS).is_some() {
            return Ok(SurveyOutcome::TooManyRows);
        }

        // The slot streams these rows before `end`, if at all. Without rows, there is nothing to
        // wait for, so `end` is LSN 0.
        let end = if page.rows.is_empty() {
            Default::default()
        } else {
            functions::flushed_wal_end(session).await?
        };
        Ok(SurveyOutcome::Inventory {
            progress,
            end,
            digests: page.rows.iter().map(|row| digest(&row.event)).collect(),
        })
    }
}
