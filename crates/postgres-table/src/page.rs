//! Reads one page of a table's rows with one short statement, for polling, backfills, resends and
//! commands.
//!
//! A row's values may take a gigabyte, so the server limits the page before it sends anything:
//!
//! 1. The caller's query selects a limited number of rows, without detoasting their values.
//! 2. Their values are converted to text, one row after another.
//! 3. The page is *cut*, and the conversion stops, where the texts exceed the byte limit.
//!
//! A cut wastes the conversion of the two rows that follow it. A caller that reads many pages
//! avoids most cuts with a [`PageSizer`](super::PageSizer).
//!
//! The texts come from the types' output functions, as in pgoutput. A cast to `text` can give a
//! different result.
//!
//! A row's `place` is the integer sort key that the caller's query assigns to it, and is unrelated
//! to an event's place in its stream. The rows with the lowest place are always returned, however
//! large they are, so that the reader makes progress.

use std::sync::Arc;

use pgoutbox_outbox::{MISSING_COLUMN_CODE, OutboxEvent, Tuple, Value};
use pgoutbox_postgres_client::{Limits, RESULT_TYPE_CHANGED, Recurring, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::column::{TableColumn, ValueLength};
use super::{ServerRun, Table};

/// An oversized event keeps each value of at most this size. Only the length of a larger value is
/// read.
pub const MAX_KEPT_VALUE_BYTES: usize = 8 * 1024;

/// The code of the failure when a table no longer matches its description.
pub const CHANGED: &str = "changed";

/// How many columns the *check row* has, which follows the rows of a page. It says whether the
/// server has restarted or the table has changed, and holds [`PageQuery::extra`]. Every other row
/// has more columns.
const CHECK_ROW_COLUMNS: usize = 3;

/// The index of the table's first column in a result row. It follows the place and the transaction
/// ID.
const FIRST_VALUE_INDEX: usize = 2;

// A result row of `page_sql` has this layout, where n is the table's number of columns:
//
//   0      1               2 to n + 1   n + 2           n + 3            n + 4
//   place  transaction ID  the values   their lengths   selected count   identity
//
// These are the offsets from n of the last three columns.
const VALUE_LENGTHS_OFFSET: usize = 2;
const SELECTED_COUNT_OFFSET: usize = 3;
const IDENTITY_OFFSET: usize = 4;

/// The query for one page.
#[derive(Debug)]
pub struct PageQuery {
    /// A query that starts with [`select_rows_sql`]. Rows that share a place are never split
    /// between pages.
    pub rows: String,
    /// An SQL expression that the caller wants evaluated after the rows are read, while the table
    /// is still locked.
    pub extra: String,
    pub statement_limits: Limits,
    /// Says whether the query is prepared, and has the arguments of `rows`.
    pub statement: Recurring,
    /// Whether the rows will be sent. The read then fails if a migration has dropped a value that
    /// one of them needs.
    pub is_for_delivery: bool,
    /// A transaction ID that is older than the commits of all the rows. A migration from before
    /// that transaction cannot have dropped their values. The default, 0, is for rows of any age.
    pub caught_up_xid: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct PageLimits {
    /// The number of rows in a full page. The caller's query must apply this limit.
    pub rows: usize,
    pub bytes: usize,
    /// The size above which an event is oversized, and keeps only its small values.
    pub max_event_bytes: usize,
}

#[derive(Debug, Default)]
pub struct RowPage {
    pub rows: Vec<PolledRow>,
    /// How many rows the query selected, before the page was cut to the byte limit.
    pub selected_count: usize,
    /// The value of [`PageQuery::extra`].
    pub extra: String,
}

impl RowPage {
    /// Cuts off the rows of the last place. That is necessary if a plain `LIMIT` may have left out
    /// further rows of that place.
    pub fn cut_before_last_place(&mut self) {
        let last_place = self.rows.last().map(|row| row.place);
        self.rows.retain(|row| Some(row.place) != last_place);
    }

    /// Returns the place of the last row, if later rows were cut off.
    pub fn cut_at(&self) -> Option<i128> {
        let last = self.rows.last()?;
        let was_cut = self.rows.len() < self.selected_count;
        was_cut.then_some(last.place)
    }

    /// Returns the place of the last row, if more rows may follow because the page is full or was
    /// cut.
    pub fn continues_after(&self, limits: PageLimits) -> Option<i128> {
        let is_full = self.selected_count >= limits.rows;
        if is_full { self.rows.last().map(|row| row.place) } else { self.cut_at() }
    }
}

#[derive(Debug)]
pub struct PolledRow {
    /// The sort key that the query assigned to the row.
    pub place: i128,
    /// The ID of the writing transaction, from the table's `xid8` column or else from `xmin`.
    pub xid: u32,
    /// The text by which the row is found again to be marked, if the query selected one.
    pub identity: Option<String>,
    pub event: OutboxEvent,
}

impl PageQuery {
    pub fn new(rows: String) -> Self {
        Self {
            rows,
            extra: "NULL".to_owned(),
            statement_limits: Limits::PAGE,
            statement: Recurring::default(),
            is_for_delivery: true,
            caught_up_xid: 0,
        }
    }

    /// Reads the page. Fails if the table no longer matches its description, or if `server_run` is
    /// given and the server has restarted. Even an empty page is checked, because callers take
    /// it as proof that there are no rows.
    pub async fn read(
        self,
        session: &SqlSession,
        table: &Table,
        server_run: Option<&ServerRun>,
        limits: PageLimits,
    ) -> Result<RowPage, Failure> {
        let Self { rows, extra, statement_limits, statement, is_for_delivery, caught_up_xid } =
            self;
        let doing = format!("polling `{}`", table.name);
        // Each entry is a column's `attnum`, name and declared type, in the form that the query
        // below builds from the catalog.
        let expected_columns: Vec<_> = table
            .columns
            .iter()
            .map(|column| format!("{}:{}:{}", column.number, column.name, column.own_type))
            .collect();
        let has_same_precision =
            table.sorting_time().map_or("true".to_owned(), |time| time.has_same_precision_sql());
        let check = format!(
            "SELECT {}, {} AND string_agg(concat(attnum, ':', attname, ':', atttypid), ',' ORDER BY attnum) = {}
                        AND {has_same_precision}, {extra}
             FROM pg_attribute WHERE attrelid = '{}' AND attnum > 0 AND NOT attisdropped",
            server_run.map_or("true", ServerRun::condition),
            table.has_same_oid_sql(),
            literal(&expected_columns.join(",")),
            table.oid
        );
        let check_statement = statement.companion("check");
        let read = page_sql(table, &rows, limits);
        let tables = [table.name.sql()];
        let read = statement.into_sql(session, &doing, statement_limits, &tables, read).await?;
        let check = check_statement
            .into_sql(session, &doing, statement_limits, /* tables */ &[], check)
            .await?;
        let sql = format!("{read}; {check}");
        let changed =
            || Failure::transient(format!("{doing}: its columns have changed")).code(CHANGED);

        // Rows are converted while the server sends the next ones. The checks come last.
        let mut page = RowPage::default();
        let mut checks = None;
        let mut all_rows_parsed = true;
        let on_row = |row: &SimpleQueryRow| {
            if row.len() == CHECK_ROW_COLUMNS {
                let is_same_run = row.get(0) == Some("t");
                let is_same_table = row.get(1) == Some("t");
                checks = Some((is_same_run, is_same_table));
                row.get(2).unwrap_or_default().clone_into(&mut page.extra);
            } else if let Some(polled) = parse_row(table, row) {
                let selected_count = row.get(table.columns.len() + SELECTED_COUNT_OFFSET);
                page.selected_count =
                    selected_count.and_then(|count| count.parse().ok()).unwrap_or(0);
                page.rows.push(polled);
            } else {
                all_rows_parsed = false;
            }
            Ok(())
        };
        match session.for_each_text_row(&doing, statement_limits, &sql, on_row).await {
            Err(failure) if failure.error_code() == Some(RESULT_TYPE_CHANGED) => {
                return Err(changed());
            }
            result => result?,
        }

        let unexpected_result =
            || Failure::fixable(format!("{doing}: unexpected query result")).code(CHANGED);
        let (is_same_run, is_same_table) = checks.ok_or_else(unexpected_result)?;
        ServerRun::require_same(is_same_run)?;
        if !is_same_table {
            return Err(changed());
        }
        if !all_rows_parsed {
            return Err(unexpected_result());
        }
        if is_for_delivery {
            table.check_hold()?;
            let rows = page.rows.iter().map(|row| &row.event.tuple);
            table
                .resolver
                .check_table_rows(rows, caught_up_xid)
                .map_err(|failure| failure.code(MISSING_COLUMN_CODE))?;
        }
        Ok(page)
    }
}

/// Returns the `SELECT … FROM table` of a [`PageQuery`], which names the table's columns `c0`, `c1`
/// and so on. `place` and `identity` are SQL expressions for those fields of [`PolledRow`].
pub fn select_rows_sql(table: &Table, place: &str, identity: Option<&str>) -> String {
    let columns = table.columns.iter().enumerate();
    let columns: Vec<_> =
        columns.map(|(n, column)| format!("{} AS c{n}", escape_identifier(&column.name))).collect();
    let writer = table.xid_column.as_deref().map_or("xmin".to_owned(), |xid| {
        format!("coalesce({}::xid, xmin)", escape_identifier(xid))
    });
    format!(
        "SELECT {place} AS place, {writer} AS writer, {} AS identity, {} FROM {}",
        identity.unwrap_or("NULL::text"),
        columns.join(", "),
        table.name.sql()
    )
}

/// Converts a result row of [`page_sql`]. Returns `None` if its place or transaction ID is not a
/// number.
fn parse_row(table: &Table, row: &SimpleQueryRow) -> Option<PolledRow> {
    let column_count = table.shape.columns.len();
    // Only an oversized event has the lengths of its values, as an array such as `{12,NULL,90000}`.
    let lengths = row
        .get(column_count + VALUE_LENGTHS_OFFSET)
        .map(|lengths| lengths.trim_matches(['{', '}']));
    let lengths: Vec<Option<u32>> = lengths
        .into_iter()
        .flat_map(|it| it.split(','))
        .map(|length| length.parse().ok())
        .collect();
    let value = |index: usize| match (row.get(FIRST_VALUE_INDEX + index), lengths.get(index)) {
        (Some(text), _) => Value::Text(text.as_bytes()),
        (None, Some(Some(length))) => Value::Omitted(*length),
        (None, _) => Value::Null,
    };
    let tuple = Tuple::from_values((0..column_count).map(value));
    Some(PolledRow {
        place: row.get(0)?.parse().ok()?,
        xid: row.get(1)?.parse().ok()?,
        identity: row.get(column_count + IDENTITY_OFFSET).map(str::to_owned),
        event: OutboxEvent { shape: Arc::clone(&table.shape), tuple },
    })
}

/// Wraps `rows_query` in the statement that applies the size limits.
fn page_sql(table: &Table, rows_query: &str, limits: PageLimits) -> String {
    let PageLimits { bytes: max_page_bytes, max_event_bytes, .. } = limits;
    // This builds one expression per column, from the column's index and the way in which its
    // length is measured.
    let select_list = |expression_for: &dyn Fn(usize, ValueLength) -> String| {
        let columns = table.columns.iter().map(TableColumn::length).enumerate();
        columns.map(|(n, length)| expression_for(n, length)).collect::<Vec<_>>().join(", ")
    };
    // Columns of a fixed size (`Short`) do not count towards a row's size.
    let columns = table.columns.iter().map(TableColumn::length).enumerate();
    let long_columns = columns.filter(|(_, length)| *length != ValueLength::Short);
    let sizes: String =
        long_columns.map(|(n, _)| format!(" + coalesce(octet_length(c{n}), 0)")).collect();

    // A `Printed` value, such as a `jsonb`, must be converted to text before it can be measured,
    // whereas a `Stored` one is a string already. `concat` calls the type's output function, and
    // the `CASE` preserves NULL, which `concat` would turn into an empty string.
    let texts = select_list(&|n, length| match length {
        ValueLength::Printed => {
            format!("CASE num_nulls(c{n}) WHEN 0 THEN concat(c{n}) END AS c{n}")
        }
        ValueLength::Short | ValueLength::Stored => format!("c{n}"),
    });
    // The large values of an oversized event are replaced with NULL.
    let values = select_list(&|n, length| match length {
        ValueLength::Short => format!("c{n}"),
        ValueLength::Stored | ValueLength::Printed => {
            format!(
                "CASE WHEN size <= {max_event_bytes} OR octet_length(c{n}) <= {MAX_KEPT_VALUE_BYTES} THEN c{n} END AS c{n}"
            )
        }
    });
    let lengths = select_list(&|n, length| match length {
        ValueLength::Short => "NULL::integer".to_owned(),
        ValueLength::Stored | ValueLength::Printed => format!("octet_length(c{n})"),
    });
    let names = select_list(&|n, _| format!("c{n}"));

    // The statement has these stages:
    // - `found` is the caller's query, in which `writer` is the ID of the writing transaction.
    // - `sorted` sorts the rows while their values are still compressed or stored out of line.
    // - `texts` converts the values, and `sized` adds each row's size as text.
    // - `kept` drops the large values of oversized events, so that no later stage buffers them.
    // - `summed` adds the running total of the sizes. Rows that share a place have the same total
    //   and the same `rank`, which is one more than the number of rows before them.
    //
    // The server computes the rows of `summed` only as they are read, and returns them in that
    // order. The subquery in `LIMIT` stops at the first row that does not fit, so the remaining
    // rows are never converted. If all rows fit, it returns NULL, which means no limit.
    //
    // Each `ORDER BY` keeps the planner from merging its stage into the next, which would convert
    // a value several times. It also keeps the order known, without which the server would convert
    // all rows in order to sort them again.
    format!(
        "WITH found AS MATERIALIZED ({rows_query}
         ), sorted AS (
             SELECT * FROM found ORDER BY place
         ), texts AS (
             SELECT place, writer, identity, {texts} FROM sorted ORDER BY place
         ), sized AS (
             SELECT *, 0{sizes} AS size FROM texts ORDER BY place
         ), kept AS (
             SELECT place, writer, identity, size, {values},
                    CASE WHEN size > {max_event_bytes} THEN ARRAY[{lengths}]::text END AS lengths
             FROM sized ORDER BY place
         ), summed AS MATERIALIZED (
             SELECT *, sum(size) OVER by_place AS total, rank() OVER by_place AS rank
             FROM kept WINDOW by_place AS (ORDER BY place)
         )
         SELECT place, writer, {names}, lengths, (SELECT count(*) FROM found), identity
         FROM summed
         LIMIT (SELECT rank - 1 FROM summed WHERE total > {max_page_bytes} AND rank > 1 LIMIT 1)"
    )
}
