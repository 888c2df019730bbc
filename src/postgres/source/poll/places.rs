//! Reads the rows that one snapshot sees and an earlier one does not, in the order of their insertion.
//!
//! The index groups rows by transaction, so each page would sort all that is left of a long round. Instead, one query
//! sorts the places of many rows, and the pages are read by them.
//!
//! A table in WAL mode has no such index, but is polled until a new slot exists. Finding each page by its transactions
//! would then scan the table every time, so those pages are read by location, like a backfill's.

use std::collections::{BTreeSet, VecDeque};

use serde::Deserialize;

use super::key_list::KeyList;
use super::locations::{RowLocations, SortedPage, SortedRows};
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::store::state::State;
use crate::postgres::table::page::{PageLimits, PageQuery, RowPage, select};
use crate::postgres::table::{Incarnation, PgSnapshot, Table};
use crate::primitives::failure::Failure;

/// The next new rows of a table, in order.
#[derive(Deserialize)]
struct FoundPlaces {
    /// Whether the server and the table are still the same.
    is_unchanged: Option<bool>,
    /// The transaction ID and the place of each row, as in `750 1,750 2`.
    pairs: Option<String>,
}

/// Places that are found at once.
const MOST: usize = 50_000;

/// The new rows of one table. All texts are SQL.
pub(super) struct NewRows<'a> {
    table: &'a Table,
    xid: String,
    order: String,
    /// Disjoint conditions on `xid`. A single one for both kinds of transactions would scan the whole table.
    ranges: Vec<String>,
    filter: String,
}

/// The rows that come next in a table's round. At most one of the lists is in use.
#[derive(Debug, Default)]
pub(super) struct RowPlaces {
    /// `None` until the second page, which most rounds do not have.
    has_xid_index: Option<bool>,
    transactions: KeyList<u64>,
    locations: RowLocations,
}

impl<'a> NewRows<'a> {
    /// `None` if the table lacks the columns.
    pub(super) fn until(to: &PgSnapshot, table: &'a Table, state: &State) -> Option<Self> {
        let (xid, order) = table.transaction_columns()?;
        let from = state.progress(table.oid);
        let mut ranges = vec![format!(
            "{xid} >= '{}' AND {xid} < '{}' AND pg_visible_in_snapshot({xid}, '{to}')",
            from.snapshot.xmax, to.xmax
        )];
        let ended = from.snapshot.ended_by(to);
        ranges.extend((!ended.is_empty()).then(|| any_of(&xid, ended)));
        Some(Self {
            table,
            xid,
            order,
            ranges,
            filter: format!("{} AND {}", from.is_new(table), state.selected(table)),
        })
    }

    /// A condition that holds for at least these rows.
    pub(super) fn candidates(&self) -> String {
        self.ranges.join(" OR ")
    }

    /// The next page, and its last place if more may follow.
    pub(super) async fn page(
        &self,
        session: &SqlSession,
        incarnation: &Incarnation,
        after: Option<i64>,
        places: &mut RowPlaces,
        limits: PageLimits,
    ) -> Result<(RowPage, Option<i64>), Failure> {
        let (page, rest) = match after {
            None => self.first_page(session, incarnation, limits).await?,
            Some(after) => {
                if places.has_xid_index.is_none() {
                    let column = self.table.xid.as_deref().unwrap_or_default();
                    places.has_xid_index = Some(self.table.has_index(session, column).await?);
                }
                if places.has_xid_index == Some(true) {
                    let list = &mut places.transactions;
                    self.page_by_transaction(session, incarnation, after, list, limits).await?
                } else {
                    let rows = self.sorted(session, incarnation, limits);
                    rows.by_location(Some(after.into()), &mut places.locations).await?
                }
            }
        };
        Ok((page, rest.and_then(|place| i64::try_from(place).ok())))
    }

    async fn first_page(
        &self,
        session: &SqlSession,
        incarnation: &Incarnation,
        limits: PageLimits,
    ) -> Result<SortedPage, Failure> {
        let Self { table, filter, .. } = self;
        let select = self.select_sql();
        let first = format!("ORDER BY 1 FETCH FIRST {} ROWS WITH TIES", limits.rows);
        let rows = self.union(|range| format!("{select} WHERE {range} AND {filter}"), &first);
        let page = PageQuery::new(rows).read(session, table, Some(incarnation), limits).await?;
        let rest = page.continues_after(limits);
        Ok((page, rest))
    }

    async fn page_by_transaction(
        &self,
        session: &SqlSession,
        incarnation: &Incarnation,
        after: i64,
        list: &mut KeyList<u64>,
        limits: PageLimits,
    ) -> Result<SortedPage, Failure> {
        let Self { table, xid, order, filter, .. } = self;
        list.remove_through(after.into());
        if list.is_empty() && !list.is_complete() {
            *list = self.find(session, incarnation, after).await?;
        }

        let listed = list.next_page(limits.rows);
        let last = listed.keys.last().copied().unwrap_or(after.into());
        let rows = format!(
            "{} WHERE {} AND {order} > {after} AND {order} <= {last} AND {filter}",
            self.select_sql(),
            any_of(xid, BTreeSet::from_iter(listed.locators))
        );
        let page = PageQuery::new(rows).read(session, table, Some(incarnation), limits).await?;
        let rest = page.cut_at().or((!listed.is_last).then_some(last));
        Ok((page, rest))
    }

    /// The same rows, for a read that needs no index on `xid`.
    fn sorted(
        &self,
        session: &'a SqlSession,
        incarnation: &'a Incarnation,
        limits: PageLimits,
    ) -> SortedRows<'a> {
        SortedRows {
            session,
            incarnation,
            table: self.table,
            limits,
            key: format!("{}::bigint", self.order),
            condition: format!("({}) AND {}", self.candidates(), self.filter),
            identity: None,
            extra: "NULL".to_owned(),
        }
    }

    fn select_sql(&self) -> String {
        // NULL comes first. As an expression, it also keeps the planner from scanning an index on the order column.
        let place = format!("coalesce({}::bigint + 0, '{}')", self.order, i64::MIN);
        select(self.table, &place, None)
    }

    /// Ignores the filter, so that the index suffices.
    async fn find(
        &self,
        session: &SqlSession,
        incarnation: &Incarnation,
        after: i64,
    ) -> Result<KeyList<u64>, Failure> {
        let Self { xid, order, .. } = self;
        let name = self.table.name.sql();
        let next = self.union(
            |range| format!("SELECT {order}::bigint + 0 AS place, {xid} AS writer FROM {name} WHERE {range} AND {order} > {after}"),
            &format!("ORDER BY 1 FETCH FIRST {MOST} ROWS WITH TIES"),
        );
        let sql = format!(
            "SELECT {} AND {} AS is_unchanged, string_agg(concat(writer, ' ', place), ',' ORDER BY place) AS pairs FROM ({next}) AS next",
            incarnation.condition(),
            self.table.is_same()
        );
        let doing = format!("finding new rows in `{}`", self.table.name);
        let found: FoundPlaces = session.fetch_one(&doing, Limits::PAGE, &sql).await?;
        Incarnation::check(found.is_unchanged == Some(true))?;
        let pairs = found.pairs.unwrap_or_default();
        let row = |text: &str| {
            let (xid, place) = text.split_once(' ')?;
            Some((place.parse().ok()?, xid.parse().ok()?))
        };
        let rows: VecDeque<(i128, u64)> = pairs.split(',').filter_map(row).collect();
        Ok(KeyList::new(rows, MOST))
    }

    fn union(&self, query: impl Fn(&str) -> String, first: &str) -> String {
        let parts: Vec<_> =
            self.ranges.iter().map(|range| format!("({} {first})", query(range))).collect();
        format!("SELECT * FROM ({}) AS parts {first}", parts.join(" UNION ALL "))
    }
}

fn any_of(column: &str, xids: impl IntoIterator<Item = u64>) -> String {
    let xids: Vec<_> = xids.into_iter().map(|xid| xid.to_string()).collect();
    format!("{column} = ANY ('{{{}}}')", xids.join(","))
}
