//! Reads the rows of a backfill or a round in the order of their creation time.
//!
//! Rows with equal times are sorted by system columns, which an update changes. So one statement
//! lists the next rows, which fixes their order, and the pages follow that list. They find their
//! rows by location (`ctid`), so the table needs no index on the time. A row that has moved since
//! is found again by a hash of its ID and its time.
//!
//! The cursor is the last time whose rows have *all* been read. Any number of rows can share a
//! time, so they may fill several pages, during which only the list advances. A read that has lost
//! its list repeats those pages, and never skips a row.

use std::collections::VecDeque;

use pgoutbox_postgres_client::{Limits, QuerySetting};
use pgoutbox_postgres_table::OrderTime;
use pgoutbox_postgres_table::page::{RowPage, select_rows_sql};
use pgoutbox_primitives::failure::Failure;
use tokio_postgres::SimpleQueryRow;

use super::locations::{Location, MAX_LISTED_ROWS, SortedRows, locations_sql};

/// A query for rows in the order of `time`.
pub(super) struct RowsByTime<'a> {
    pub(super) rows: SortedRows<'a>,
    pub(super) time: OrderTime<'a>,
    /// Disjoint SQL conditions, of which a row must meet one besides the condition of `rows`. They
    /// are queried separately, so that each can use an index.
    pub(super) ranges: Vec<String>,
    /// The part of those conditions that is tested again when a listed row is read, because a row
    /// that must not be sent can have the same ID and time. It omits the parts that can turn false
    /// for a row that must still be sent.
    pub(super) recheck: String,
}

/// The rows that come next, in order. It has all the rows of each of its times.
#[derive(Debug, Default)]
pub(super) struct TimeList {
    /// Identifies the query that listed the rows; see [`RowsByTime::query_id`].
    query_id: String,
    /// The cursor of the read that continues with `rows`.
    after: i64,
    rows: VecDeque<TimeListRow>,
    /// Whether the query found no rows beyond these.
    is_complete: bool,
    /// How many of `rows` the latest page has dealt with. They stay until that page is sent.
    read_count: usize,
}

#[derive(Clone, Copy, Debug)]
struct TimeListRow {
    key: i64,
    /// The value of [`row_hash_sql`].
    hash: i64,
    location: Location,
}

/// How a query finds the listed rows.
#[derive(Clone, Copy)]
enum Lookup {
    /// By their locations, which needs no scan.
    AtLocation,
    /// By their hashes. Rows that share both their ID and their time are all returned, if they pass
    /// [`RowsByTime::recheck`].
    Anywhere,
}

/// A page that was read by a list.
struct TimeListPage {
    page: RowPage,
    /// How many listed rows it has dealt with, including those that have been deleted.
    read_count: usize,
    /// Whether most of them were no longer at their locations.
    have_most_moved: bool,
}

impl RowsByTime<'_> {
    /// Reads the page that follows the cursor `after`, or the first page for `None`. Also returns
    /// the new cursor if more rows may follow. The caller must call [`TimeList::on_page_sent`]
    /// once it has sent the page.
    pub(super) async fn page(
        &self,
        after: Option<i64>,
        list: &mut TimeList,
    ) -> Result<(RowPage, Option<i64>), Failure> {
        let has_next_rows =
            after == Some(list.after) && !list.rows.is_empty() && list.query_id == self.query_id();
        let TimeListPage { page, read_count, have_most_moved } = if has_next_rows {
            self.read_listed(list).await?
        } else {
            // Free the old list before the new one is built.
            *list = TimeList::default();
            let fresh = self.list_rows(after.unwrap_or(OrderTime::BEFORE_ALL)).await?;
            // Reading a page checks that the server and the table are still the same, so the list
            // is kept only afterwards.
            let read = self.read_listed(&fresh).await?;
            *list = fresh;
            read
        };

        list.read_count = read_count;
        if have_most_moved {
            list.discard_unread_times();
        }
        Ok((page, list.cursor_after_page()))
    }

    /// Scans the table for the next rows after the cursor `after`.
    async fn list_rows(&self, after: i64) -> Result<TimeList, Failure> {
        let Self { rows: SortedRows { session, table, condition, .. }, time, ranges, .. } = self;
        // An ordinary index cannot serve `NULLS FIRST`, which only the first list needs.
        let nulls = if after == OrderTime::BEFORE_ALL { " NULLS FIRST" } else { "" };
        let earliest = format!("ORDER BY 1{nulls} FETCH FIRST {MAX_LISTED_ROWS} ROWS WITH TIES");
        let part = |range: &String| {
            format!(
                "(SELECT {} AS created, {} AS id, ctid AS location, ROW({}) AS tie FROM {}
                  WHERE {range} AND {} AND {condition} {earliest})",
                time.sql(),
                table.id_text_sql(),
                table.tiebreaker_sql(),
                table.name.sql(),
                time.after_sql(after)
            )
        };
        let parts: Vec<_> = ranges.iter().map(part).collect();
        let key = time.key_of_sql("created");
        let sql = format!(
            "SELECT {key}, {}, location FROM (SELECT * FROM ({}) AS parts {earliest}) AS listed
             ORDER BY created{nulls}, tie",
            row_hash_sql("id", &key),
            parts.join(" UNION ALL ")
        );

        let error_context = format!("finding the next rows in `{}`", table.name);
        let mut rows = VecDeque::new();
        let add_row = |row: &SimpleQueryRow| {
            let unexpected =
                || Failure::definite(format!("{error_context}: unexpected query result"));
            rows.push_back(TimeListRow::parse(row).ok_or_else(unexpected)?);
            Ok(())
        };
        let limits = Limits::SCAN.with(QuerySetting::PageMemory);
        session.for_each_text_row(&error_context, limits, &sql, add_row).await?;
        let is_complete = rows.len() < MAX_LISTED_ROWS;
        Ok(TimeList { query_id: self.query_id(), after, rows, is_complete, read_count: 0 })
    }

    /// Reads the first rows of `list`. It scans the table only if one of them has moved or is gone.
    async fn read_listed(&self, list: &TimeList) -> Result<TimeListPage, Failure> {
        let listed = list.next_rows(self.rows.limits.rows);
        let mut page = self.read_rows(&listed, Lookup::AtLocation).await?;
        let have_most_moved = page.selected_count * 2 < listed.len();
        if page.selected_count != listed.len() {
            page = self.read_rows(&listed, Lookup::Anywhere).await?;
        }

        // A row's place is its number in `listed`, so the last place before a cut is a count.
        let count_before_cut = page.cut_at().and_then(|place| usize::try_from(place).ok());
        let read_count = count_before_cut.unwrap_or(listed.len());
        Ok(TimeListPage { page, read_count, have_most_moved })
    }

    /// Reads the `listed` rows that `lookup` finds, in their order.
    async fn read_rows(&self, listed: &[TimeListRow], lookup: Lookup) -> Result<RowPage, Failure> {
        let SortedRows { table, identity, .. } = &self.rows;
        let first_key = listed.first().map(|row| row.key);
        let last_key = listed.last().map(|row| row.key);
        // A migration may since have given any time to a row that was listed without one.
        let has_null_times = first_key == Some(OrderTime::NULL_KEY);
        let candidates = match (lookup, first_key.zip(last_key)) {
            (Lookup::AtLocation, _) => locations_sql(listed.iter().map(|row| row.location)),
            (Lookup::Anywhere, Some((first, last))) if !has_null_times => {
                self.time.between_sql(first, last)
            }
            (Lookup::Anywhere, _) => "true".to_owned(),
        };

        // This JSON object maps each row's label to its number, counted from 1. Of two equal
        // labels, `jsonb` keeps the last entry, which the reversal makes the lower number.
        let numbered = listed.iter().enumerate().rev();
        let entries: Vec<_> = numbered
            .map(|(index, row)| format!("\"{}\":{}", lookup.label(row), index + 1))
            .collect();
        let numbers = format!("'{{{}}}'::jsonb", entries.join(","));
        let number_for = |key: &str| {
            let label = lookup.label_sql(&row_hash_sql(&table.id_text_sql(), key));
            format!("({numbers} ->> {label})::integer")
        };
        let mut place = number_for(&self.time.key_sql());
        if has_null_times {
            let without_time = number_for(&OrderTime::NULL_KEY.to_string());
            place = format!("coalesce({place}, {without_time})");
        }

        // `IS TRUE` keeps the planner from using an index in place of the locations. `OFFSET 0`
        // makes the server compute each place only once.
        let query = format!(
            "SELECT * FROM ({} WHERE {candidates} AND ({}) IS TRUE OFFSET 0) AS candidates WHERE place IS NOT NULL",
            select_rows_sql(table, &place, identity.as_deref()),
            self.recheck
        );
        self.rows.read(self.rows.page_query_of(query)).await
    }

    /// Returns a text that changes whenever a list no longer fits this query: if the query selects
    /// other rows, or if their hashes are computed differently.
    fn query_id(&self) -> String {
        let SortedRows { table, condition, .. } = &self.rows;
        let columns = (table.id_signature(), self.time.attnum(), self.time.time_type());
        format!("{} {columns:?} {:?} {condition}", table.oid, self.ranges)
    }
}

impl TimeList {
    /// Removes the rows of the latest page, which has been sent.
    pub(super) fn on_page_sent(&mut self) {
        self.after = self.cursor_after_page().unwrap_or(self.after);
        self.rows.drain(..self.read_count);
        self.read_count = 0;
    }

    /// Returns up to `max_rows` rows for the next page. It ends with the last row of some time,
    /// unless the first time alone has more rows.
    fn next_rows(&self, max_rows: usize) -> Vec<TimeListRow> {
        let count = match self.rows.get(max_rows).map(|next| self.count_before(next.key)) {
            None | Some(0) => max_rows,
            Some(count) => count,
        };
        self.rows.iter().take(count).copied().collect()
    }

    /// Returns the last time that has no rows beyond the latest page, or `None` if the read ends
    /// with that page.
    fn cursor_after_page(&self) -> Option<i64> {
        let finished_count = match self.rows.get(self.read_count) {
            Some(next) => self.count_before(next.key),
            None if self.is_complete => return None,
            None => self.rows.len(),
        };
        let last_finished = self.rows.iter().take(finished_count).next_back();
        Some(last_finished.map_or(self.after, |row| row.key))
    }

    /// Removes the rows whose time the latest page has not reached, so that they are listed again.
    fn discard_unread_times(&mut self) {
        let Some(last) = self.rows.iter().take(self.read_count).next_back().copied() else {
            return;
        };
        let kept_count = self.rows.partition_point(|row| row.key <= last.key);
        if kept_count < self.rows.len() {
            self.rows.truncate(kept_count);
            self.is_complete = false;
        }
    }

    fn count_before(&self, key: i64) -> usize {
        self.rows.partition_point(|row| row.key < key)
    }
}

impl Lookup {
    /// Returns the text by which a listed row is recognized.
    fn label(self, row: &TimeListRow) -> String {
        match self {
            Self::AtLocation => format!("{}{}", row.hash, row.location),
            Self::Anywhere => row.hash.to_string(),
        }
    }

    /// Returns an SQL expression for [`Self::label`], given one for the row's hash.
    fn label_sql(self, hash: &str) -> String {
        match self {
            Self::AtLocation => format!("concat({hash}, ctid)"),
            Self::Anywhere => format!("concat({hash})"),
        }
    }
}

impl TimeListRow {
    fn parse(row: &SimpleQueryRow) -> Option<Self> {
        Some(Self {
            key: row.get(0)?.parse().ok()?,
            hash: row.get(1)?.parse().ok()?,
            location: Location::parse(row.get(2)?)?,
        })
    }
}

/// Returns an SQL expression for the hash that identifies a row wherever it is stored. `id` and
/// `key` are SQL expressions for its event ID and the key of its time.
fn row_hash_sql(id: &str, key: &str) -> String {
    format!("hashtextextended(concat({id}, ' ', {key}) COLLATE \"C\", 0)")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complete_list(keys: &[i64]) -> TimeList {
        let row = |key: &i64| TimeListRow { key: *key, hash: 0, location: Location::default() };
        TimeList {
            after: OrderTime::BEFORE_ALL,
            rows: keys.iter().map(row).collect(),
            is_complete: true,
            ..TimeList::default()
        }
    }

    /// Reads and sends a page of up to three rows. Returns their number, and the cursor after them.
    fn send_page(list: &mut TimeList) -> (usize, Option<i64>) {
        list.read_count = list.next_rows(3).len();
        let result = (list.read_count, list.cursor_after_page());
        list.on_page_sent();
        result
    }

    #[test]
    fn the_cursor_passes_a_time_only_with_its_last_row() {
        let mut list = complete_list(&[1, 1, 1, 1, 2, 3, 3, 3, 3, 4]);
        assert_eq!(send_page(&mut list), (3, Some(OrderTime::BEFORE_ALL)));
        assert_eq!(send_page(&mut list), (2, Some(2)));
        assert_eq!(send_page(&mut list), (3, Some(2)));
        assert_eq!(send_page(&mut list), (2, None));
    }

    #[test]
    fn an_outdated_list_keeps_the_rest_of_the_current_time() {
        let mut list = complete_list(&[1, 1, 1, 1, 2]);
        list.read_count = 3;
        list.discard_unread_times();
        list.on_page_sent();
        assert_eq!(send_page(&mut list), (1, Some(1)));
    }
}
