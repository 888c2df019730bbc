//! Reads the rows that one snapshot sees and an earlier one does not, in the order of their insertion.
//!
//! The index groups rows by transaction, so each page would sort all that is left of a long round. Instead, one query
//! sorts the places of many rows, and the pages are read by them.

use std::collections::{BTreeSet, VecDeque};

use super::key_list::KeyList;
use crate::postgres::client::SqlSession;
use crate::postgres::store::state::State;
use crate::postgres::table::page::{PINNED, PageLimits, PageQuery, RowPage, select};
use crate::postgres::table::{Incarnation, PgSnapshot, Table};
use crate::primitives::failure::Failure;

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

/// Rows that come next, by their transaction and their place in the table's order.
pub(super) type RowPlaces = KeyList<u64>;

impl<'a> NewRows<'a> {
    /// `None` if the table lacks the columns.
    pub(super) fn until(to: &PgSnapshot, table: &'a Table, state: &State) -> Option<Self> {
        let ((xid, order), from) = (table.transaction_columns()?, state.progress(table.oid));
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
        let Self { table, xid, order, filter, .. } = self;
        // NULL comes first. As an expression, it also keeps the planner from scanning an index on the order column.
        let rows = select(table, &format!("coalesce({order}::bigint + 0, '{}')", i64::MIN), None);
        let narrow = |place: Option<i128>| place.and_then(|place| i64::try_from(place).ok());
        let Some(after) = after else {
            let first = format!("ORDER BY 1 FETCH FIRST {} ROWS WITH TIES", limits.rows);
            let rows = self.union(|range| format!("{rows} WHERE {range} AND {filter}"), &first);
            let page = PageQuery::new(rows).read(session, table, Some(incarnation), limits).await?;
            let rest = narrow(page.continues_after(limits));
            return Ok((page, rest));
        };
        places.remove_through(after.into());
        if places.is_empty() && !places.is_complete() {
            *places = self.find(session, incarnation, after).await?;
        }
        let listed = places.next_page(limits.rows);
        let last = listed.keys.last().copied().unwrap_or(after.into());
        let xids = BTreeSet::from_iter(listed.locators);
        let rows = format!(
            "{rows} WHERE {} AND {order} > {after} AND {order} <= {last} AND {filter}",
            any_of(xid, xids)
        );
        let page = PageQuery::new(rows).read(session, table, Some(incarnation), limits).await?;
        let rest = narrow(page.cut_at().or((!listed.is_last).then_some(last)));
        Ok((page, rest))
    }

    /// Ignores the filter, so that the index suffices.
    async fn find(
        &self,
        session: &SqlSession,
        incarnation: &Incarnation,
        after: i64,
    ) -> Result<KeyList<u64>, Failure> {
        let (Self { xid, order, .. }, name) = (self, self.table.name.sql());
        let next = self.union(
            |range| format!("SELECT {order}::bigint + 0 AS place, {xid} AS writer FROM {name} WHERE {range} AND {order} > {after}"),
            &format!("ORDER BY 1 FETCH FIRST {MOST} ROWS WITH TIES"),
        );
        let sql = format!(
            "{PINNED}SET LOCAL lock_timeout = '100ms';
             SELECT {} AND {}, string_agg(concat(writer, ' ', place), ',' ORDER BY place) FROM ({next}) AS next",
            incarnation.condition(), self.table.is_same()
        );
        let answer =
            session.texts(&format!("finding new rows in `{}`", self.table.name), &sql).await?;
        let text =
            |column: usize| answer.first().and_then(|row| row.get(column)).unwrap_or_default();
        Incarnation::check(text(0) == "t")?;
        let row = |text: &str| {
            let (xid, place) = text.split_once(' ')?;
            Some((place.parse().ok()?, xid.parse().ok()?))
        };
        let rows: VecDeque<(i128, u64)> = text(1).split(',').filter_map(row).collect();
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
