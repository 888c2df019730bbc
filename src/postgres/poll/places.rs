//! Where the next rows of a long round are, found many at a time.
//!
//! The rows of a round lie together by their transactions, and are to be sent in the order of insertion. So each page would
//! sort all that is left of the round. In place of that, one query sorts the places of many rows, for which an index
//! suffices, and the pages are read by them.

use std::collections::VecDeque;

use super::page::{Between, LIFE, PlaceRange, conditions};
use super::polled_table::PolledTable;
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// Places that are found at once.
const MOST: usize = 50_000;

const PINNED: &str = "SET LOCAL statement_timeout = '30s'; SET LOCAL row_security = off";

/// Rows that come next, by their transaction and their place in the table's order.
#[derive(Debug, Default)]
pub(super) struct RowPlaces {
    /// The table and the snapshot that they are of.
    of: (String, String),
    rows: VecDeque<(u64, i64)>,
    /// There are no others.
    is_all: bool,
    /// See [`LIFE`].
    pub(super) life: String,
}

impl RowPlaces {
    /// The next rows after one place, about `most` of them; `None` if there are none.
    pub(super) async fn next(
        &mut self,
        session: &SqlSession,
        table: &PolledTable,
        wanted: &Between<'_>,
        after: i64,
        most: usize,
    ) -> Result<Option<PlaceRange>, Failure> {
        let of = (table.name.sql(), wanted.to.to_string());
        if self.of != of {
            *self = Self { of, ..Self::default() };
        }
        while self.rows.front().is_some_and(|(_, place)| *place <= after) {
            self.rows.pop_front();
        }
        if self.rows.is_empty() && !self.is_all {
            self.find(session, table, wanted, after).await?;
        }
        Ok(self.range(most))
    }

    fn range(&self, most: usize) -> Option<PlaceRange> {
        let (_, first) = *self.rows.front()?;
        let (_, last) = *self.rows.get(most.min(self.rows.len()) - 1)?;
        let within = self.rows.iter().take_while(|(_, place)| *place <= last);
        let xids = within.map(|(xid, _)| *xid).collect();
        let is_last = self.is_all && self.rows.back().is_some_and(|(_, place)| *place == last);
        Some(PlaceRange { xids, first, last, is_last })
    }

    async fn find(
        &mut self,
        session: &SqlSession,
        table: &PolledTable,
        wanted: &Between<'_>,
        after: i64,
    ) -> Result<(), Failure> {
        let (Between { xid, order, sort, .. }, name) = (wanted, table.name.sql());
        let parts = conditions(wanted).into_iter().map(|condition| {
            format!(
                "(SELECT {xid} AS writer, {order} AS place FROM {name}
                  WHERE {condition} AND {order} > {after} ORDER BY {sort} LIMIT {MOST})"
            )
        });
        let sql = format!(
            "{PINNED}; {LIFE}; SELECT string_agg(concat(writer, ' ', place), ',' ORDER BY place)
             FROM (SELECT * FROM ({}) AS parts ORDER BY place LIMIT {MOST}) AS next",
            parts.collect::<Vec<_>>().join(" UNION ALL ")
        );
        let doing = format!("finding new rows in `{}`", table.name);
        let answer = session.texts(&doing, &sql).await?;
        let life = answer.first().and_then(|row| row.get(0)).unwrap_or_default();
        life.clone_into(&mut self.life);
        let found = answer.get(1).and_then(|row| row.get(0)).unwrap_or_default();
        let row = |text: &str| {
            let (xid, place) = text.split_once(' ')?;
            Some((xid.parse().ok()?, place.parse().ok()?))
        };
        self.rows = found.split(',').filter_map(row).collect();
        self.is_all = self.rows.len() < MOST;
        // Others may share the last place.
        if !self.is_all
            && let Some((_, last)) = self.rows.back().copied()
            && self.rows.front().is_some_and(|(_, first)| *first < last)
        {
            self.rows.retain(|(_, place)| *place < last);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(rows: &[(u64, i64)]) -> RowPlaces {
        RowPlaces { rows: rows.iter().copied().collect(), is_all: true, ..RowPlaces::default() }
    }

    #[test]
    fn a_range_has_all_rows_that_share_its_last_place() {
        let places = places(&[(7, 1), (8, 2), (9, 2), (7, 3)]);
        let range = places.range(2).unwrap();
        assert_eq!((range.first, range.last, range.is_last), (1, 2, false));
        assert_eq!(range.xids, [7, 8, 9].into());
        assert!(places.range(9).unwrap().is_last);
        assert!(RowPlaces::default().range(9).is_none());
    }
}
