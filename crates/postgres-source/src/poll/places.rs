//! Reads a table's rows for one polling round: those that one snapshot sees and an earlier one does
//! not.
//!
//! The `xid` column, which holds the inserting transaction's ID, selects the rows. The order column
//! sorts them. In this module, a row's *place* is its value in the order column, not an event's
//! place in the stream.
//!
//! The index on `xid` groups rows by transaction, so each page would sort all the remaining rows of
//! a long round. Instead, one query lists the places and transactions of many rows, and the later
//! pages are read by that list.
//!
//! A table in WAL mode usually has no such index, but is polled until a new slot exists. Finding
//! each page by its transactions would then scan the table every time, so those pages are read by
//! location (`ctid`), like a backfill's.
//!
//! If the table is sorted by its creation time instead, [`RowsByTime`] reads the pages.

use std::collections::{BTreeSet, VecDeque};

use pgoutbox_postgres_client::{Limits, QuerySetting, Recurring, SqlSession};
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::page::{PageLimits, PageQuery, RowPage, select_rows_sql};
use pgoutbox_postgres_table::{Catalog, PgSnapshot, ServerRun, Table};
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

use super::by_time::{RowsByTime, TimeList};
use super::key_list::KeyList;
use super::locations::{RowLocations, SortedPage, SortedRows};

/// The next new rows of a table, in order.
#[derive(Deserialize)]
struct FoundPlaces {
    /// This is `Some(true)` if the server has not restarted or failed over, and the table's name
    /// still refers to the same OID.
    is_unchanged: Option<bool>,
    /// The transaction ID and the place of each row, as in `750 1,750 2`.
    pairs: Option<String>,
}

/// How many rows one query lists.
const MAX_LISTED_ROWS: usize = 50_000;
/// How many tables have their first page prepared. Each plan takes memory on the server.
const MAX_PREPARED_TABLES: usize = 20;
/// A round's first page reuses one plan. That plan is made for a fixed share of the table, for
/// which parallel workers may seem worthwhile, although most rounds find only a few rows.
const FIRST_PAGE_LIMITS: Limits =
    Limits::PAGE.with(QuerySetting::GenericPlan).with(QuerySetting::NoParallelWorkers);

/// The transactions that a snapshot sees, and an earlier one does not.
struct NewTransactions {
    /// The first ID that was unassigned in the earlier snapshot.
    first: u64,
    to: PgSnapshot,
    /// The transactions that were running in the earlier snapshot, and have ended in `to`.
    ended: Vec<u64>,
}

impl NewTransactions {
    /// Returns disjoint conditions on the column `xid`: one for the transactions that began after
    /// the earlier snapshot, and one for `ended`, if there are any. They are queried separately,
    /// because an `OR` would scan the whole table.
    fn ranges(&self, xid: &str, statement: &mut Recurring) -> Vec<String> {
        let first = statement.argument(format!("'{}'", self.first), "xid8");
        let end = statement.argument(format!("'{}'", self.to.xmax), "xid8");
        let to = statement.argument(format!("'{}'", self.to), "pg_snapshot");
        let mut ranges = vec![format!(
            "{xid} >= {first} AND {xid} < {end} AND pg_visible_in_snapshot({xid}, {to})"
        )];
        if !self.ended.is_empty() {
            let ended = statement.argument(array_literal(self.ended.iter().copied()), "xid8[]");
            ranges.push(format!("{xid} = ANY ({ended})"));
        }
        ranges
    }
}

/// A query for the new rows of one table. All strings are SQL.
pub(super) struct NewRows<'a> {
    table: &'a Table,
    /// The quoted name of the `xid` column.
    xid: String,
    /// The quoted name of the order column.
    order: String,
    transactions: NewTransactions,
    /// The conditions that select the rows of `transactions`.
    ranges: Vec<String>,
    /// Excludes the rows that the table's progress counts as processed whatever their `xid`, such
    /// as old rows that were restored from another server. It includes `selected`.
    filter: String,
    /// Excludes the rows that a row filter or an operator has left out.
    selected: String,
    /// The value for [`PageQuery::caught_up_xid`]. All new rows were committed after this
    /// transaction ID was assigned, so an earlier migration cannot have dropped their values.
    caught_up_xid: u64,
    /// Whether `filter` has a condition for which the planner could use an index.
    has_indexable_filter: bool,
    /// The number under which the first page is prepared, if it is.
    statement_number: Option<usize>,
}

/// The rows that come next in a table's round. At most one of the lists is in use.
#[derive(Debug, Default)]
pub(super) struct RowPlaces {
    /// Whether the table has an index on `xid`. It is looked up only when a round needs a second
    /// page, and is `None` until then.
    has_xid_index: Option<bool>,
    /// The places with their transaction IDs, for a table with an index on `xid`.
    transactions: KeyList<u64>,
    /// The places with their locations, for a table without that index.
    locations: RowLocations,
    /// The rows of a table that is sorted by its creation time.
    by_time: TimeList,
}

impl RowPlaces {
    /// Records that the latest page has been sent.
    pub(super) fn on_page_sent(&mut self) {
        self.by_time.on_page_sent();
    }
}

impl<'a> NewRows<'a> {
    /// Describes the rows that the snapshot `to` sees and the table's progress does not. Returns
    /// `None` if the table lacks an `xid` or order column.
    pub(super) fn until(to: &PgSnapshot, table: &'a Table, state: &State) -> Option<Self> {
        let (xid, order) = table.xid_and_order_sql()?;
        let from = state.progress(table.oid);
        let ended = from.snapshot.running_ended_by(to);
        let transactions = NewTransactions { first: from.snapshot.xmax, to: to.clone(), ended };
        let ranges = transactions.ranges(&xid, &mut Recurring::default());
        let selected = state.selected_sql(table);
        let has_indexable_filter =
            selected.without_parentheses() != "true" || from.baseline.is_some();
        let selected = selected.to_string();
        Some(Self {
            table,
            xid,
            order,
            transactions,
            ranges,
            caught_up_xid: state.caught_up_xid(table),
            filter: format!("{} AND {selected}", from.past_horizon_and_baseline_sql(table)),
            selected,
            has_indexable_filter,
            statement_number: None,
        })
    }

    /// Lets the first page use a prepared statement, if the table is among the first of `catalog`.
    ///
    /// A table with a filter is always planned anew. A plan that does not know how few transactions
    /// are new could prefer an index for the filter, and then scan all the rows that pass it.
    pub(super) fn prepare_in(&mut self, catalog: &Catalog) {
        if !self.has_indexable_filter {
            let mut oids = catalog.tables.keys().take(MAX_PREPARED_TABLES);
            self.statement_number = oids.position(|oid| *oid == self.table.oid);
        }
    }

    /// Returns an SQL condition on `xid` alone. It holds for all new rows, and also for those that
    /// `filter` excludes.
    pub(super) fn xid_condition(&self) -> String {
        self.ranges.join(" OR ")
    }

    /// Reads the page that follows the place `after`, or the first page for `None`. Also returns
    /// the page's last place if more rows may follow. Fails if the server has restarted since
    /// `server_run` was read.
    pub(super) async fn page(
        &self,
        session: &SqlSession,
        server_run: &ServerRun,
        after: Option<i64>,
        places: &mut RowPlaces,
        limits: PageLimits,
    ) -> Result<(RowPage, Option<i64>), Failure> {
        if let Some(time) = self.table.sorting_time() {
            let condition = self.filter.clone();
            let rows = SortedRows { condition, ..self.sorted(session, server_run, limits) };
            let recheck = format!("({}) AND {}", self.xid_condition(), self.selected);
            let rows = RowsByTime { rows, time, ranges: self.ranges.clone(), recheck };
            return Box::pin(rows.page(after, &mut places.by_time)).await;
        }

        let (page, continue_after) = match after {
            None => self.first_page(session, server_run, limits).await?,
            Some(after) => {
                if places.has_xid_index.is_none() {
                    let column = self.table.xid_column.as_deref().unwrap_or_default();
                    places.has_xid_index = Some(self.table.has_index(session, column).await?);
                }
                if places.has_xid_index == Some(true) {
                    let list = &mut places.transactions;
                    self.page_by_transaction(session, server_run, after, list, limits).await?
                } else {
                    let rows = self.sorted(session, server_run, limits);
                    rows.page_by_location(Some(after.into()), &mut places.locations).await?
                }
            }
        };
        // The shared paging code uses `i128` for its sort keys, but a place is a `bigint`, so it
        // always fits.
        Ok((page, continue_after.and_then(|place| i64::try_from(place).ok())))
    }

    /// Reads the first page, which needs no list. A `SortedPage` is the page, and its last place if
    /// more rows may follow.
    async fn first_page(
        &self,
        session: &SqlSession,
        server_run: &ServerRun,
        limits: PageLimits,
    ) -> Result<SortedPage, Failure> {
        let Self { table, xid, filter, .. } = self;
        let select = self.select_sql();
        let rows_sql = |ranges: &[String], limit: &str| {
            let part = |range: &str| format!("{select} WHERE {range} AND {filter}");
            union_sql(ranges, part, &format!("ORDER BY 1 {limit}"))
        };

        // The statement's text depends on the number of ranges, so each number has its own label.
        let mut statement = self.statement_number.map_or_else(Recurring::default, |number| {
            Recurring::new(session, format!("page_{number}_{}", self.ranges.len()))
        });
        let ranges = self.transactions.ranges(xid, &mut statement);
        // With a plain `LIMIT`, the server keeps only the first rows while it sorts. `WITH TIES`
        // makes it keep all rows of the round, so that is used only if one place fills the page.
        let row_limit = statement.argument(format!("'{}'", limits.rows + 1), "bigint");
        let rows = rows_sql(&ranges, &format!("LIMIT {row_limit}"));
        let query =
            PageQuery { statement, statement_limits: FIRST_PAGE_LIMITS, ..self.page_query(rows) };
        let mut page = query.read(session, table, Some(server_run), limits).await?;
        if page.rows.len() > limits.rows {
            page.cut_before_last_place();
            if page.rows.is_empty() {
                let query = self.page_query(rows_sql(&self.ranges, "FETCH FIRST 1 ROW WITH TIES"));
                page = query.read(session, table, Some(server_run), limits).await?;
                let only_place = page.rows.last().map(|row| row.place);
                return Ok((page, only_place));
            }
        }
        let continue_after = page.continues_after(limits);
        Ok((page, continue_after))
    }

    /// Reads a later page through the index on `xid`. It refills `list` when that is used up.
    async fn page_by_transaction(
        &self,
        session: &SqlSession,
        server_run: &ServerRun,
        after: i64,
        list: &mut KeyList<u64>,
        limits: PageLimits,
    ) -> Result<SortedPage, Failure> {
        let Self { table, xid, order, filter, .. } = self;
        list.remove_through(after.into());
        if list.is_empty() && !list.is_complete() {
            *list = self.list_places(session, server_run, after).await?;
        }

        // The list's `keys` are places, and its `locators` are their transaction IDs.
        let listed = list.next_page(limits.rows);
        let last = listed.keys.last().copied().unwrap_or(after.into());
        let rows = format!(
            "{} WHERE {xid} = ANY ({}) AND {order} > {after} AND {order} <= {last} AND {filter}",
            self.select_sql(),
            array_literal(BTreeSet::from_iter(listed.locators))
        );
        let page = self.page_query(rows).read(session, table, Some(server_run), limits).await?;
        let end_if_more_follow = if listed.is_last { None } else { Some(last) };
        // The byte limit may have cut the page short.
        let continue_after = page.cut_at().or(end_if_more_follow);
        Ok((page, continue_after))
    }

    /// Describes the new rows for a read by location, which needs no index on `xid`.
    fn sorted(
        &self,
        session: &'a SqlSession,
        server_run: &'a ServerRun,
        limits: PageLimits,
    ) -> SortedRows<'a> {
        SortedRows {
            session,
            server_run,
            table: self.table,
            limits,
            key: format!("{}::bigint", self.order),
            condition: format!("({}) AND {}", self.xid_condition(), self.filter),
            // `identity` finds a row again to set its status column, which this kind of polling
            // does not do. `extra` is an additional SQL expression to read with each
            // page, and none is needed.
            identity: None,
            extra: "NULL".to_owned(),
            caught_up_xid: self.caught_up_xid,
        }
    }

    fn page_query(&self, rows: String) -> PageQuery {
        PageQuery { caught_up_xid: self.caught_up_xid, ..PageQuery::new(rows) }
    }

    /// Returns the `SELECT … FROM` of a page, whose first column is the place.
    fn select_sql(&self) -> String {
        // `coalesce` makes a NULL sort first. `+ 0` turns the column into an expression, so that
        // the planner cannot choose an index on the order column over the one on `xid`.
        let place = format!("coalesce({}::bigint + 0, '{}')", self.order, i64::MIN);
        let identity_for_marking = None;
        select_rows_sql(self.table, &place, identity_for_marking)
    }

    /// Lists the places after `after` with their transaction IDs. It ignores `filter`, so that an
    /// index-only scan suffices.
    async fn list_places(
        &self,
        session: &SqlSession,
        server_run: &ServerRun,
        after: i64,
    ) -> Result<KeyList<u64>, Failure> {
        let Self { xid, order, .. } = self;
        let name = self.table.name.sql();
        let next = union_sql(
            &self.ranges,
            |range| {
                format!(
                    "SELECT {order}::bigint + 0 AS place, {xid} AS writer FROM {name} WHERE {range} AND {order} > {after}"
                )
            },
            &format!("ORDER BY 1 FETCH FIRST {MAX_LISTED_ROWS} ROWS WITH TIES"),
        );
        let sql = format!(
            "SELECT {} AND {} AS is_unchanged, string_agg(concat(writer, ' ', place), ',' ORDER BY place) AS pairs FROM ({next}) AS next",
            server_run.condition(),
            self.table.has_same_oid_sql()
        );
        let error_context = format!("finding new rows in `{}`", self.table.name);
        let found: FoundPlaces = session.fetch_one(&error_context, Limits::PAGE, &sql).await?;
        ServerRun::require_same(found.is_unchanged == Some(true))?;

        let pairs = found.pairs.unwrap_or_default();
        let parse_pair = |text: &str| {
            let (xid, place) = text.split_once(' ')?;
            Some((place.parse().ok()?, xid.parse().ok()?))
        };
        let rows: VecDeque<(i128, u64)> = pairs.split(',').filter_map(parse_pair).collect();
        // A list with fewer rows than the limit is complete: no further rows follow it.
        Ok(KeyList::new(rows, MAX_LISTED_ROWS))
    }
}

/// Builds the union of `query` for each of `ranges`. The clause `order_and_limit` applies to each
/// part and to the whole.
fn union_sql(ranges: &[String], query: impl Fn(&str) -> String, order_and_limit: &str) -> String {
    let parts: Vec<_> =
        ranges.iter().map(|range| format!("({} {order_and_limit})", query(range))).collect();
    format!("SELECT * FROM ({}) AS parts {order_and_limit}", parts.join(" UNION ALL "))
}

fn array_literal(xids: impl IntoIterator<Item = u64>) -> String {
    let xids: Vec<_> = xids.into_iter().map(|xid| xid.to_string()).collect();
    format!("'{{{}}}'", xids.join(","))
}
