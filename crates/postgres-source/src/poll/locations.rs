//! Reads the rows of a backfill or of a large poll in order, without scanning the table for every
//! page.
//!
//! One scan finds the sort keys and locations (`ctid`) of many rows, and pages are then read by
//! location. An update, a delete or a rewrite invalidates locations, so a page that differs from
//! the list is read again by a scan.
//!
//! In this module, a *key* is a row's integer sort key, which a page returns as the row's `place`.
//! Each read takes `after`, the last key of the previous page, or `None` for the first page.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use pgoutbox_postgres_client::{Limits, QuerySetting, SqlSession};
use pgoutbox_postgres_table::page::{CHANGED, PageLimits, PageQuery, RowPage, select_rows_sql};
use pgoutbox_postgres_table::{ServerRun, Table};
use pgoutbox_primitives::failure::Failure;

use super::key_list::KeyList;

/// How many rows one scan lists. This bounds the memory that their list takes.
pub(super) const MAX_LISTED_ROWS: usize = 500_000;

/// Finds a valid, non-partial B-tree index of table `$1` that starts with column number `$2`. The
/// `indoption` values 0 and 3 mean `ASC NULLS LAST` and its reverse, which alone give the default
/// order.
const FIND_BTREE_INDEX_SQL: &str = "\
SELECT FROM pg_index JOIN pg_class AS index ON index.oid = indexrelid JOIN pg_am ON pg_am.oid = index.relam
WHERE indrelid = $1 AND indkey[0] = $2 AND indoption[0] IN (0, 3) AND indisvalid AND indpred IS NULL
  AND amname = 'btree' LIMIT 1";

/// A query for the rows that meet `condition`, ordered by `key`. All strings are SQL expressions.
pub(super) struct SortedRows<'a> {
    pub(super) session: &'a SqlSession,
    pub(super) server_run: &'a ServerRun,
    pub(super) table: &'a Table,
    pub(super) limits: PageLimits,
    pub(super) key: String,
    pub(super) condition: String,
    /// The text by which a row is found again to be marked. It is `None` if the rows are not
    /// marked.
    pub(super) identity: Option<String>,
    /// An additional value that is evaluated once per page and returned with it, or `NULL`.
    pub(super) extra: String,
    /// Lets a read ignore older migrations when it checks for dropped values; see
    /// [`PageQuery::caught_up_xid`].
    pub(super) caught_up_xid: u64,
}

/// The cached keys and locations of the rows that come next.
#[derive(Debug, Default)]
pub(super) struct RowLocations {
    /// The table OID, key and condition of the query that listed them.
    query_id: (u32, String, String),
    /// The key and location of each listed row, in the order of the keys.
    rows: KeyList<Location>,
}

/// A row's `ctid`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Location {
    block: u32,
    offset: u16,
}

/// A page, and its last key if more may follow.
pub(super) type SortedPage = (RowPage, Option<i128>);

impl SortedRows<'_> {
    /// Reads the next page of a query whose `key` is the order column. It uses that column's index
    /// if there is one.
    pub(super) async fn page_by_order_column(
        &self,
        after: Option<i128>,
        locations: &mut RowLocations,
    ) -> Result<SortedPage, Failure> {
        let column = i32::from(self.table.order_attnum().unwrap_or_default());
        let error_context = "checking for an index";
        match self
            .session
            .query_opt(error_context, FIND_BTREE_INDEX_SQL, &[&self.table.oid, &column])
            .await?
        {
            Some(_) => {
                // Disable sorting to force the use of the index. With stale statistics, the planner
                // would otherwise sort all remaining rows for every page.
                let mut query = self.page_query(&self.condition_after(after));
                query.statement_limits = query.statement_limits.with(QuerySetting::NoSort);
                self.scan(query).await
            }
            None => self.page_by_location(after, locations).await,
        }
    }

    /// Reads the next page of a query whose `key` is the row version (`xmin`). An update moves a
    /// row to the end of that order, beyond a cached list, so only a fresh list can prove that a
    /// page is the last one.
    pub(super) async fn page_by_version(
        &self,
        after: Option<i128>,
        locations: &mut RowLocations,
    ) -> Result<SortedPage, Failure> {
        let is_list_cached = locations.advance_past(self, after);
        let (page, continue_after) = self.page_by_location(after, locations).await?;
        if is_list_cached && continue_after.is_none() {
            // Report that more rows may follow, so that the next call builds a fresh list.
            let last_key = page.rows.last().map(|row| row.place);
            return Ok((page, last_key));
        }
        Ok((page, continue_after))
    }

    /// Reads the next page with a plain `ORDER BY` query, without a list of locations.
    pub(super) async fn page_by_scan(&self, after: Option<i128>) -> Result<SortedPage, Failure> {
        self.scan(self.page_query(&self.condition_after(after))).await
    }

    async fn scan(&self, query: PageQuery) -> Result<SortedPage, Failure> {
        let page = self.read(query).await?;
        let continue_after = page.continues_after(self.limits);
        Ok((page, continue_after))
    }

    /// Reads the next page at the listed locations. A scan first builds a new list if necessary.
    pub(super) async fn page_by_location(
        &self,
        after: Option<i128>,
        locations: &mut RowLocations,
    ) -> Result<SortedPage, Failure> {
        if !locations.advance_past(self, after) {
            // Free the old list before the new one is built.
            *locations = RowLocations::default();
            *locations = self.locate(after).await?;
        }

        let listed = locations.rows.next_page(self.limits.rows);
        let last_key = listed.keys.last().copied();
        // `IS TRUE` keeps the planner from using an index in place of the locations.
        let page = self
            .read(self.page_query(&format!(
                "{} AND ({} AND {} <= {}) IS TRUE",
                locations_sql(listed.locators.iter().copied()),
                self.condition_after(after),
                self.key,
                last_key.unwrap_or_default()
            )))
            .await?;

        if !has_keys(&page, &listed.keys) {
            let have_most_moved = page.selected_count <= listed.keys.len() / 2;
            let (scanned, continue_after) = self.page_by_scan(after).await?;
            // Discard the list if most of its locations are outdated, or if even the scan disagrees
            // with it. An update may then have given a row a later key, which the list lacks, so
            // reading by the list would skip the row.
            if have_most_moved || !has_keys(&scanned, &listed.keys) {
                *locations = RowLocations::default();
            }
            return Ok((scanned, continue_after));
        }

        let end_if_more_follow = if listed.is_last { None } else { last_key };
        // If the byte limit has cut the page short, `cut_at` is the last key that fitted, and the
        // next page starts after that key.
        let continue_after = page.cut_at().or(end_if_more_follow);
        Ok((page, continue_after))
    }

    /// Scans the table for the keys and locations of the next rows.
    async fn locate(&self, after: Option<i128>) -> Result<RowLocations, Failure> {
        let Self { session, server_run, table, key, .. } = self;
        // The second statement returns two booleans: the server has not restarted, and the table's
        // name still refers to the same table.
        let sql = format!(
            "SELECT {key}, ctid FROM {} WHERE {} ORDER BY 1 FETCH FIRST {MAX_LISTED_ROWS} ROWS WITH TIES;
             SELECT {}, {}",
            table.name.sql(),
            self.condition_after(after),
            server_run.condition(),
            table.has_same_oid_sql()
        );

        let mut rows = VecDeque::new();
        // The rows of both statements arrive in one callback. A row that is not a key and a `ctid`
        // is taken for the second one's result.
        let mut checks = Vec::new();
        let error_context = format!("finding the rows to backfill in `{}`", table.name);
        let limits = Limits::SCAN.with(QuerySetting::PageMemory);
        session
            .for_each_text_row(&error_context, limits, &sql, |row| {
                match parse_listed_row(row.get(0), row.get(1)) {
                    Some(listed) => rows.push_back(listed),
                    None => {
                        let is_same_server = row.get(0) == Some("t");
                        let is_same_table = row.get(1) == Some("t");
                        checks.push([is_same_server, is_same_table]);
                    }
                }
                Ok(())
            })
            .await?;

        ServerRun::require_same(checks.last().is_some_and(|[is_same_server, _]| *is_same_server))?;
        // There must be exactly one result, with both booleans true. A further entry would be a
        // listed row that could not be parsed.
        if checks != [[true, true]] {
            return Err(
                Failure::transient(format!("{error_context}: the table has changed")).code(CHANGED)
            );
        }
        Ok(RowLocations { query_id: self.query_id(), rows: KeyList::new(rows, MAX_LISTED_ROWS) })
    }

    fn page_query(&self, condition: &str) -> PageQuery {
        let rows = format!(
            "{} WHERE {condition} ORDER BY 1 FETCH FIRST {} ROWS WITH TIES",
            select_rows_sql(self.table, &self.key, self.identity.as_deref()),
            self.limits.rows
        );
        self.page_query_of(rows)
    }

    /// Returns the query for a page of `rows`; see [`PageQuery::rows`].
    pub(super) fn page_query_of(&self, rows: String) -> PageQuery {
        let statement_limits = Limits::PAGE.with_statement(Duration::from_secs(10 * 60));
        PageQuery {
            extra: self.extra.clone(),
            statement_limits,
            caught_up_xid: self.caught_up_xid,
            ..PageQuery::new(rows)
        }
    }

    pub(super) async fn read(&self, query: PageQuery) -> Result<RowPage, Failure> {
        query.read(self.session, self.table, Some(self.server_run), self.limits).await
    }

    fn condition_after(&self, after: Option<i128>) -> String {
        let Self { key, condition, .. } = self;
        after.map_or(condition.clone(), |after| format!("{condition} AND {key} > {after}"))
    }

    fn query_id(&self) -> (u32, String, String) {
        (self.table.oid, self.key.clone(), self.condition.clone())
    }
}

impl RowLocations {
    /// Drops the rows up to `after`, and returns whether the list has the next ones.
    fn advance_past(&mut self, rows: &SortedRows<'_>, after: Option<i128>) -> bool {
        let Some(after) = after else { return false };
        self.rows.remove_through(after);
        !self.rows.is_empty() && self.query_id == rows.query_id()
    }
}

impl Location {
    /// Parses the text of a `ctid`, such as `(12,3)`.
    pub(super) fn parse(ctid: &str) -> Option<Self> {
        let (block, offset) = ctid.trim_matches(['(', ')']).split_once(',')?;
        Some(Self { block: block.parse().ok()?, offset: offset.parse().ok()? })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({},{})", self.block, self.offset)
    }
}

/// Returns an SQL condition for the rows at these locations.
pub(super) fn locations_sql(locations: impl Iterator<Item = Location>) -> String {
    let tids: Vec<_> = locations.map(|location| format!("\"{location}\"")).collect();
    format!("ctid = ANY ('{{{}}}')", tids.join(","))
}

/// Whether the page found exactly one row for each of `keys`. Rows that its byte limit cut off are
/// compared only by count.
fn has_keys(page: &RowPage, keys: &[i128]) -> bool {
    page.selected_count == keys.len()
        && page.rows.iter().zip(keys).all(|(row, key)| row.place == *key)
}

fn parse_listed_row(key: Option<&str>, ctid: Option<&str>) -> Option<(i128, Location)> {
    Some((key?.parse().ok()?, Location::parse(ctid?)?))
}
