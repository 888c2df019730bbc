//! Lists the next keys and row IDs of a resend, with one statement.
//!
//! The numbers of keys are hashes, and thus evenly spread. The statement selects a range of numbers
//! that should fill one list, so that the server sorts only those rows, and not the rest of the
//! table.

use std::ops::RangeInclusive;

use bytes::Bytes;
use pgoutbox_outbox::Transaction;
use pgoutbox_postgres_client::{QuerySetting, SqlSession};
use pgoutbox_postgres_table::{key_part_sql, output_text};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::terminal::truncate_with_ellipsis;
use pgoutbox_report::resend::ResendCursor;
use pgoutbox_routing::{Router, ordering_hash};
use tokio_postgres::SimpleQueryRow;

use super::super::machine::{ListLimits, ResendKey, RowList};
use super::{ResendTable, SEARCH_LIMITS};

/// A longer part of an ordering key is truncated in the list of incomplete keys.
const MAX_KEY_PART_LENGTH: usize = 500;
/// How many rows a range of numbers is meant to have.
const TARGET_ROWS: u64 = 200_000;
/// How many rows the statement returns if its range has more than expected. Rows that share the
/// last one's key and place are included beyond this limit.
const MAX_ROWS: usize = 250_000;
/// Each result row has its key's number, its place and its ID, followed by the parts of its key.
const FIRST_PART_COLUMN: usize = 3;

impl ResendTable {
    /// Lists the next rows after `cursor`. The list is empty only at the end of the table. A partly
    /// sent key comes first, even if the rows that matched the filter have since been sent or
    /// deleted.
    ///
    /// `expected_rows` estimates how many rows the whole job selects. A wrong estimate only costs
    /// time.
    pub async fn list_rows(
        &self,
        session: &SqlSession,
        router: &mut Router,
        cursor: &ResendCursor,
        expected_rows: u64,
    ) -> Result<RowList, Failure> {
        let mut width = (u64::MAX / expected_rows.max(1)).saturating_mul(TARGET_ROWS);
        let mut next_number = first_number_after(cursor);
        while let Some(first) = next_number {
            let last = first.saturating_add_unsigned(width);
            let list =
                self.read_list(session, router, &self.list_sql(cursor, first..=last)).await?;
            if !list.is_empty() {
                return Ok(list);
            }
            // The rows belong to few keys, or most of the expected rows are in other tables.
            next_number = last.checked_add(1);
            width = width.saturating_mul(2);
        }
        Ok(RowList::default())
    }

    /// Lists the rows after `cursor`, up to those of the key with the number `last`.
    pub async fn list_rows_through(
        &self,
        session: &SqlSession,
        router: &mut Router,
        cursor: &ResendCursor,
        last: i64,
    ) -> Result<RowList, Failure> {
        match first_number_after(cursor).filter(|first| *first <= last) {
            Some(first) => {
                self.read_list(session, router, &self.list_sql(cursor, first..=last)).await
            }
            None => Ok(RowList::default()),
        }
    }

    /// Builds the query for the rows after `cursor` whose keys have these `numbers`.
    fn list_sql(&self, cursor: &ResendCursor, numbers: RangeInclusive<i64>) -> String {
        let Self { key, place, id, condition, are_events, .. } = self;
        let table = self.table.name.sql();

        // `width_bucket` returns 1 from its first bound until just before the second, if there is
        // one. `BETWEEN` would compute each row's hash twice.
        let bounds = match numbers.end().checked_add(1) {
            Some(end) => format!("{},{end}", numbers.start()),
            None => numbers.start().to_string(),
        };
        let mut in_range = format!("width_bucket({key}, '{{{bounds}}}'::bigint[]) = 1");
        let mut is_match = condition.clone();
        if cursor.key != i64::MIN && cursor.place != i64::MAX {
            // The cursor is within a key, whose remaining rows need not match the filter.
            in_range += &format!(" AND ({place} > {} OR {key} <> {})", cursor.place, cursor.key);
            is_match = format!("({condition}) OR {key} = {} AND ({are_events})", cursor.key);
        }

        // Rows have the same place if they share a creation time, or predate the order column.
        let tiebreaker = self.table.tiebreaker_sql();
        let tie = match self.table.order_time() {
            Some(time) => format!("{}, {tiebreaker}", time.key_sql()),
            None => tiebreaker,
        };
        let mut definitions = String::new();
        let mut names = String::new();
        for (index, part) in self.key_columns.parts.iter().enumerate() {
            let text = output_text(&key_part_sql(&self.table.shape, part));
            definitions.push_str(&format!(", {text} AS part_{index}"));
            names.push_str(&format!(", part_{index}"));
        }

        let rows = format!(
            "SELECT {key} AS key, {place} AS place, {id} AS id, ROW({tie}) AS tie{definitions}
             FROM {table} WHERE {in_range}"
        );
        let selected = if self.adds_later_rows() {
            format!(
                "({rows} AND ({are_events})) AS event
                 JOIN (SELECT {key} AS key, min({place}) AS first_place
                       FROM {table} WHERE {in_range} AND ({is_match}) GROUP BY 1) AS matching
                 USING (key) WHERE place >= first_place"
            )
        } else {
            format!("({rows} AND ({condition})) AS event")
        };
        // `WITH TIES` keeps the rows of one place together, and `tie` sorts them.
        format!(
            "SELECT key, place, id{names}
             FROM (SELECT event.* FROM {selected}
                   ORDER BY key, place FETCH FIRST {MAX_ROWS} ROWS WITH TIES) AS found
             ORDER BY key, place, tie"
        )
    }

    /// Runs a query of [`Self::list_sql`], and packs its rows as they arrive.
    async fn read_list(
        &self,
        session: &SqlSession,
        router: &mut Router,
        sql: &str,
    ) -> Result<RowList, Failure> {
        let operation = format!("looking for events in `{}`", self.table.name);
        let mut list = RowList::new(ListLimits::default());
        let mut row_count = 0;
        let on_row = |row: &SimpleQueryRow| {
            let number = |column: usize| row.get(column).and_then(|text| text.parse::<i64>().ok());
            let (Some(key), Some(place), Some(id)) = (number(0), number(1), row.get(2)) else {
                return Err(Failure::definite(format!("{operation}: unexpected query result")));
            };
            list.push(key, place, id, || self.resend_key(router, key, place, row));
            row_count += 1;
            Ok(())
        };
        // The server cannot estimate how many keys match. If it expected a single one, it could
        // choose to scan the table once for each.
        let limits = SEARCH_LIMITS.with(QuerySetting::NoNestedLoop).with(QuerySetting::PageMemory);
        session.for_each_text_row(&operation, limits, sql, on_row).await?;
        if row_count >= MAX_ROWS {
            list.cut_off();
        }
        Ok(list)
    }

    /// Describes the key whose first listed row is `row`. To get the same hash as the core, it has
    /// the router extract the key from a stand-in event that has only the key's values.
    fn resend_key(
        &self,
        router: &mut Router,
        key: i64,
        first_place: i64,
        row: &SimpleQueryRow,
    ) -> ResendKey {
        let shape = &self.table.shape;
        let event = self.sample_event(&self.key_columns, row, FIRST_PART_COLUMN);
        let parts = router.key_parts(&event, &Transaction::default());
        let ordering_key =
            parts.as_ref().map(|parts| ordering_hash(&shape.schema, &shape.table, parts));
        let text = |part: Bytes| {
            truncate_with_ellipsis(&String::from_utf8_lossy(&part), MAX_KEY_PART_LENGTH)
        };
        let parts = parts.into_iter().flatten().map(|part| part.map(text)).collect();
        ResendKey { key, ordering_key, parts, first_place }
    }
}

/// Returns the lowest number of a key that can have rows after `cursor`, if there is one.
fn first_number_after(cursor: &ResendCursor) -> Option<i64> {
    match *cursor {
        // The cursor is at the start of the table.
        ResendCursor { key: i64::MIN, .. } => Some(i64::MIN),
        // The cursor's key is finished.
        ResendCursor { key, place: i64::MAX, .. } => key.checked_add(1),
        ResendCursor { key, .. } => Some(key),
    }
}
