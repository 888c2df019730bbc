//! Reads the rows of a backfill or a long round in order, without scanning the table for every page.
//!
//! One scan finds the sort keys and locations (`ctid`) of many rows, and pages are then read by location. An update, a delete
//! or a rewrite invalidates locations, so a page that differs from the list is read again by a scan.

use std::collections::VecDeque;
use std::time::Duration;

use super::key_list::KeyList;
use crate::postgres::client::{Limits, SqlSession, Switch};
use crate::postgres::table::page::{CHANGED, PageLimits, PageQuery, RowPage, select};
use crate::postgres::table::{Incarnation, Table};
use crate::primitives::failure::Failure;

/// Rows per scan; their list takes 16 MiB.
const MOST: usize = 500_000;

// Only `ASC NULLS LAST` and its reverse give the default order.
const HAS_BTREE: &str = "\
SELECT FROM pg_index JOIN pg_class AS index ON index.oid = indexrelid JOIN pg_am ON pg_am.oid = index.relam
WHERE indrelid = $1 AND indkey[0] = $2 AND indoption[0] IN (0, 3) AND indisvalid AND indpred IS NULL
  AND amname = 'btree' LIMIT 1";

/// The rows that meet `condition`, ordered by `key`. All texts are SQL.
pub(super) struct SortedRows<'a> {
    pub(super) session: &'a SqlSession,
    pub(super) incarnation: &'a Incarnation,
    pub(super) table: &'a Table,
    pub(super) limits: PageLimits,
    pub(super) key: String,
    pub(super) condition: String,
    /// See [`select`].
    pub(super) identity: Option<String>,
    /// See [`PageQuery::extra`].
    pub(super) extra: String,
}

/// The rows that come next.
#[derive(Debug, Default)]
pub(super) struct RowLocations {
    /// The table, key and condition that they belong to.
    query: (u32, String, String),
    rows: KeyList<Location>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Location {
    block: u32,
    offset: u16,
}

/// A page, and its last key if more may follow.
pub(super) type SortedPage = (RowPage, Option<i128>);

impl SortedRows<'_> {
    /// The next page by the order column, through its index if there is one.
    pub(super) async fn by_order_column(
        &self,
        after: Option<i128>,
        known: &mut RowLocations,
    ) -> Result<SortedPage, Failure> {
        let column = i32::from(self.table.order_number().unwrap_or_default());
        let doing = "checking for an index";
        match self.session.query_opt(doing, HAS_BTREE, &[&self.table.oid, &column]).await? {
            Some(_) => {
                // With stale statistics, the planner would sort all remaining rows for every page.
                let mut query = self.page_query(&self.remaining(after));
                query.statement_limits = query.statement_limits.with(Switch::NoSort);
                self.scan(query).await
            }
            None => self.by_location(after, known).await,
        }
    }

    /// The next page by row version. An update moves a row to the end, so the last page needs a current list.
    pub(super) async fn by_version(
        &self,
        after: Option<i128>,
        known: &mut RowLocations,
    ) -> Result<SortedPage, Failure> {
        let is_current = !known.continues(self, after);
        let (page, rest) = self.by_location(after, known).await?;
        let last = page.rows.last().map(|row| row.place).filter(|_| !is_current);
        Ok((page, rest.or(last)))
    }

    /// The next page by a statement that finds its rows itself.
    pub(super) async fn by_scan(&self, after: Option<i128>) -> Result<SortedPage, Failure> {
        self.scan(self.page_query(&self.remaining(after))).await
    }

    async fn scan(&self, query: PageQuery) -> Result<SortedPage, Failure> {
        let page = self.read(query).await?;
        let rest = page.continues_after(self.limits);
        Ok((page, rest))
    }

    /// The next page by the listed locations. A scan makes a new list if necessary.
    pub(super) async fn by_location(
        &self,
        after: Option<i128>,
        known: &mut RowLocations,
    ) -> Result<SortedPage, Failure> {
        if !known.continues(self, after) {
            *known = RowLocations::default();
            *known = self.locate(after).await?;
        }
        let listed = known.rows.next_page(self.limits.rows);
        let last = listed.keys.last().copied();
        let tids: Vec<_> = listed
            .locators
            .iter()
            .map(|row| format!("\"({},{})\"", row.block, row.offset))
            .collect();
        // `IS TRUE` keeps the planner from using an index in place of the locations.
        let page = self
            .read(self.page_query(&format!(
                "ctid = ANY ('{{{}}}') AND ({} AND {} <= {}) IS TRUE",
                tids.join(","),
                self.remaining(after),
                self.key,
                last.unwrap_or_default()
            )))
            .await?;
        if !has_keys(&page, &listed.keys) {
            let have_most_moved = page.found <= tids.len() / 2;
            let (scanned, rest) = self.by_scan(after).await?;
            // A row that the scan misses too may have a later key now, under which the list does not have it.
            if have_most_moved || !has_keys(&scanned, &listed.keys) {
                *known = RowLocations::default();
            }
            return Ok((scanned, rest));
        }
        let rest = page.cut_at().or(last.filter(|_| !listed.is_last));
        Ok((page, rest))
    }

    async fn locate(&self, after: Option<i128>) -> Result<RowLocations, Failure> {
        let Self { session, incarnation, table, key, .. } = self;
        let sql = format!(
            "SELECT {key}, ctid FROM {} WHERE {} ORDER BY 1 FETCH FIRST {MOST} ROWS WITH TIES;
             SELECT {}, {}",
            table.name.sql(),
            self.remaining(after),
            incarnation.condition(),
            table.is_same()
        );
        let mut rows = VecDeque::new();
        let mut checks = Vec::new();
        let doing = format!("finding the rows to backfill in `{}`", table.name);
        session
            .each_text(&doing, Limits::SCAN, &sql, |row| {
                match parse_listed_row(row.get(0), row.get(1)) {
                    Some(listed) => rows.push_back(listed),
                    None => checks.push([0, 1].map(|column| row.get(column) == Some("t"))),
                }
                Ok(())
            })
            .await?;
        Incarnation::check(checks.last().is_some_and(|[is_here, _]| *is_here))?;
        if checks != [[true, true]] {
            return Err(Failure::transient(format!("{doing}: the table has changed")).code(CHANGED));
        }
        Ok(RowLocations { query: self.query(), rows: KeyList::new(rows, MOST) })
    }

    fn page_query(&self, condition: &str) -> PageQuery {
        let rows = format!(
            "{} WHERE {condition} ORDER BY 1 FETCH FIRST {} ROWS WITH TIES",
            select(self.table, &self.key, self.identity.as_deref()),
            self.limits.rows
        );
        let statement_limits = Limits::PAGE.with_statement(Duration::from_secs(10 * 60));
        PageQuery { rows, extra: self.extra.clone(), statement_limits }
    }

    async fn read(&self, query: PageQuery) -> Result<RowPage, Failure> {
        query.read(self.session, self.table, Some(self.incarnation), self.limits).await
    }

    fn remaining(&self, after: Option<i128>) -> String {
        let Self { key, condition, .. } = self;
        after.map_or(condition.clone(), |after| format!("{condition} AND {key} > {after}"))
    }

    fn query(&self) -> (u32, String, String) {
        (self.table.oid, self.key.clone(), self.condition.clone())
    }
}

impl RowLocations {
    /// Drops the rows up to `after`, and returns whether the list has the next ones.
    fn continues(&mut self, rows: &SortedRows<'_>, after: Option<i128>) -> bool {
        let Some(after) = after else { return false };
        self.rows.remove_through(after);
        !self.rows.is_empty() && self.query == rows.query()
    }
}

/// Whether the page found one row for each of `keys`. Rows that were left out for their size are only counted.
fn has_keys(page: &RowPage, keys: &[i128]) -> bool {
    page.found == keys.len() && page.rows.iter().zip(keys).all(|(row, key)| row.place == *key)
}

fn parse_listed_row(key: Option<&str>, ctid: Option<&str>) -> Option<(i128, Location)> {
    let (block, offset) = ctid?.trim_matches(['(', ')']).split_once(',')?;
    let location = Location { block: block.parse().ok()?, offset: offset.parse().ok()? };
    Some((key?.parse().ok()?, location))
}
