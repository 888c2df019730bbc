//! One page of a table's new rows, read by one short statement.
//!
//! The server itself sees to it that the page is neither long nor large: a row's values may take a gigabyte. First it
//! takes rows, whose values it has not unpacked yet; of them those that are small as they are stored; and then those whose
//! texts fit. The texts are those of the types' output functions, as pgoutput sends them, which a cast is not always.

use std::sync::Arc;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::column::{TableColumn, ValueLength};
use super::{Incarnation, Table};
use crate::outbox::{OutboxEvent, Tuple, Value};
use crate::postgres::client::{Limits, SqlSession};
use crate::primitives::failure::Failure;

/// Of an event that is too large, values up to this size are kept.
pub const KEPT_VALUE: usize = 8 * 1024;

/// The code of the failure when a table no longer matches its description.
pub const CHANGED: &str = "changed";

/// Columns of the row that ends a page's result. Every other row has more.
const CHECK_COLUMNS: usize = 3;

/// The rows of a page.
#[derive(Debug)]
pub struct PageQuery {
    /// A query with the columns of [`select`]. Rows that share a place are never split between pages.
    pub rows: String,
    /// An SQL expression to evaluate while the table is locked.
    pub extra: String,
    pub statement_limits: Limits,
}

#[derive(Clone, Copy, Debug)]
pub struct PageLimits {
    pub rows: usize,
    pub bytes: usize,
    /// A larger event keeps only its small values.
    pub event: usize,
}

#[derive(Debug, Default)]
pub struct RowPage {
    pub rows: Vec<PolledRow>,
    /// How many there were before some were left out for their size.
    pub found: usize,
    /// The value of [`PageQuery::extra`].
    pub extra: String,
}

impl RowPage {
    /// The last place, if rows were left out after it.
    pub fn cut_at(&self) -> Option<i128> {
        self.rows.last().filter(|_| self.rows.len() < self.found).map(|row| row.place)
    }

    /// The last place, if more rows may follow.
    pub fn continues_after(&self, limits: PageLimits) -> Option<i128> {
        self.cut_at().or(self
            .rows
            .last()
            .filter(|_| self.found >= limits.rows)
            .map(|row| row.place))
    }
}

#[derive(Debug)]
pub struct PolledRow {
    /// Its sort key.
    pub place: i128,
    pub xid: u32,
    /// See [`Table::identity`].
    pub identity: Option<String>,
    pub event: OutboxEvent,
}

impl PageQuery {
    pub fn new(rows: String) -> Self {
        Self { rows, extra: "NULL".to_owned(), statement_limits: Limits::PAGE }
    }

    /// Even an empty page is checked against the description and the server: it proves that there are no rows.
    pub async fn read(
        self,
        session: &SqlSession,
        table: &Table,
        incarnation: Option<&Incarnation>,
        limits: PageLimits,
    ) -> Result<RowPage, Failure> {
        let Self { rows, extra, statement_limits } = self;
        let doing = format!("polling `{}`", table.name);
        let types: Vec<_> = table
            .columns
            .iter()
            .map(|column| format!("{}:{}", column.number, column.own_type))
            .collect();
        let sql = format!(
            "{};
             SELECT {}, {} AND string_agg(concat(attnum, ':', atttypid), ',' ORDER BY attnum) = '{}', {extra}
             FROM pg_attribute WHERE attrelid = '{}' AND attnum > 0 AND NOT attisdropped",
            statement(table, &rows, limits),
            incarnation.map_or("true", Incarnation::condition),
            table.is_same(),
            types.join(","),
            table.oid
        );
        let changed =
            || Failure::transient(format!("{doing}: its columns have changed")).code(CHANGED);
        // Rows are converted while the server sends the next ones. The checks come last.
        let mut page = RowPage::default();
        let mut checks = None;
        let mut is_valid = true;
        let take = |row: &SimpleQueryRow| {
            if row.len() == CHECK_COLUMNS {
                checks = Some([0, 1].map(|column| row.get(column) == Some("t")));
                row.get(2).unwrap_or_default().clone_into(&mut page.extra);
            } else if let Some(polled) = polled_row(table, row) {
                page.found =
                    row.get(table.columns.len() + 3).and_then(|it| it.parse().ok()).unwrap_or(0);
                page.rows.push(polled);
            } else {
                is_valid = false;
            }
            Ok(())
        };
        session.each_text(&doing, statement_limits, &sql, take).await?;
        let strange =
            || Failure::fixable(format!("{doing}: unexpected query result")).code(CHANGED);
        let [is_here, is_same] = checks.ok_or_else(strange)?;
        Incarnation::check(is_here)?;
        if !is_same {
            return Err(changed());
        }
        is_valid.then_some(page).ok_or_else(strange)
    }
}

/// `SELECT … FROM table` for a [`PageQuery`]. `place` is an SQL expression for an integer sort key.
pub fn select(table: &Table, place: &str, identity: Option<&str>) -> String {
    let columns = table.columns.iter().enumerate();
    let columns: Vec<_> =
        columns.map(|(n, column)| format!("{} AS c{n}", escape_identifier(&column.name))).collect();
    let writer = table.xid.as_deref().map_or("xmin".to_owned(), |xid| {
        format!("coalesce({}::xid, xmin)", escape_identifier(xid))
    });
    format!(
        "SELECT {place} AS place, {writer} AS writer, {} AS identity, {} FROM {}",
        identity.unwrap_or("NULL::text"),
        columns.join(", "),
        table.name.sql()
    )
}

fn polled_row(table: &Table, row: &SimpleQueryRow) -> Option<PolledRow> {
    let columns = table.shape.columns.len();
    // `{12,NULL,90000}`
    let lengths = row.get(columns + 2).map(|lengths| lengths.trim_matches(['{', '}']));
    let lengths: Vec<Option<u32>> = lengths
        .into_iter()
        .flat_map(|it| it.split(','))
        .map(|length| length.parse().ok())
        .collect();
    let value = |index: usize| match (row.get(index + 2), lengths.get(index)) {
        (Some(text), _) => Value::Text(text.as_bytes()),
        (None, Some(Some(length))) => Value::Omitted(*length),
        (None, _) => Value::Null,
    };
    let tuple = Tuple::from_values((0..columns).map(value));
    Some(PolledRow {
        place: row.get(0)?.parse().ok()?,
        xid: row.get(1)?.parse().ok()?,
        identity: row.get(columns + 4).map(str::to_owned),
        event: OutboxEvent { shape: Arc::clone(&table.shape), tuple },
    })
}

fn statement(table: &Table, found: &str, limits: PageLimits) -> String {
    let PageLimits { bytes, event, .. } = limits;
    let each = |column: &dyn Fn(usize, ValueLength) -> String| {
        let columns = table.columns.iter().map(TableColumn::length).enumerate();
        columns.map(|(n, length)| column(n, length)).collect::<Vec<_>>().join(", ")
    };
    let sum = |size: &str| {
        let columns = table.columns.iter().map(TableColumn::length).enumerate();
        let long = columns.filter(|(_, length)| *length != ValueLength::Short);
        let sizes = long.map(|(n, _)| format!(" + coalesce({size}(c{n}), 0)"));
        format!("0{}", sizes.collect::<String>())
    };
    let texts = each(&|n, length| match length {
        ValueLength::Printed => {
            format!("CASE num_nulls(c{n}) WHEN 0 THEN concat(c{n}) END AS c{n}")
        }
        ValueLength::Short | ValueLength::Stored => format!("c{n}"),
    });
    let values = each(&|n, length| match length {
        ValueLength::Short => format!("c{n}"),
        ValueLength::Stored | ValueLength::Printed => {
            format!("CASE WHEN size <= {event} OR octet_length(c{n}) <= {KEPT_VALUE} THEN c{n} END")
        }
    });
    let lengths = each(&|n, length| match length {
        ValueLength::Short => "NULL::integer".to_owned(),
        ValueLength::Stored | ValueLength::Printed => format!("octet_length(c{n})"),
    });
    // `OFFSET 0` has each value printed once, and keeps the order known, so that the rows need no second sort.
    format!(
        "WITH found AS MATERIALIZED ({found}
         ), stored AS (
             SELECT *, sum({}) OVER (ORDER BY place) AS total FROM found
         ), texts AS (
             SELECT place, writer, identity, {texts} FROM stored
             WHERE total <= {bytes} OR place = (SELECT min(place) FROM found)
             OFFSET 0
         ), sized AS (
             SELECT *, {} AS size FROM texts
         ), summed AS (
             SELECT *, sum(size) OVER (ORDER BY place) AS total FROM sized
         )
         SELECT place, writer, {values},
                CASE WHEN size > {event} THEN ARRAY[{lengths}]::text END,
                (SELECT count(*) FROM found),
                identity
         FROM summed
         WHERE total <= {bytes} OR place = (SELECT min(place) FROM found)
         ORDER BY place",
        sum("pg_column_size"),
        sum("octet_length"),
    )
}
