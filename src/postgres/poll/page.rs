//! One page of a table's new rows, read by one short statement.
//!
//! The server itself sees to it that the page is neither long nor large: a row's values may take a gigabyte. First it
//! takes rows, whose values it has not unpacked yet; of them those that are small as they are stored; and then those whose
//! texts fit. The texts are those of the types' output functions, as pgoutput sends them, which a cast is not always.

use std::collections::BTreeSet;
use std::sync::Arc;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::SimpleQueryRow;

use super::column::ValueLength;
use super::polled_table::PolledTable;
use super::snapshot::PgSnapshot;
use super::status_column::RowMark;
use crate::outbox::{OutboxEvent, Tuple, Value};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::literal;
use crate::postgres::replication::rows::block_count;
use crate::primitives::failure::Failure;

/// Blocks of a table's file that are looked at at once, where rows have no other order: 4 MiB.
const BLOCKS: i64 = 512;

/// Of an event that is too large, values up to this size are kept.
const KEPT_VALUE: usize = 8 * 1024;

/// The code of a statement that names a column which is not there.
const UNDEFINED_COLUMN: &str = "42703";

/// Changes whenever the server may have forgotten transactions that a snapshot has seen: then it gives their numbers to
/// others. After a crash it has lost its statistics, and a server that takes over has its own start time.
pub(super) const LIFE: &str = "\
SELECT concat(extract(epoch FROM pg_postmaster_start_time()), '/', extract(epoch FROM stats_reset)) FROM pg_stat_wal";

// Whatever a role, a database or a pooler's other clients have set. `row_security = off` makes hidden rows an error, and
// without sequential scans a table is never read as a whole while an index will do.
pub const PINNED: &str = "\
SET LOCAL datestyle = 'ISO, MDY';
SET LOCAL intervalstyle = 'postgres';
SET LOCAL extra_float_digits = 1;
SET LOCAL bytea_output = 'hex';
SET LOCAL timezone = 'UTC';
SET LOCAL search_path = '';
SET LOCAL row_security = off;
SET LOCAL enable_seqscan = off;
SET LOCAL jit = off;
SET LOCAL statement_timeout = '30s';
";

/// Which rows are wanted.
#[derive(Clone, Copy, Debug)]
pub(super) enum WantedRows<'a> {
    Between(&'a Between<'a>),
    /// The same as far as they lie in this range.
    Range(&'a Between<'a>, &'a PlaceRange),
    /// The same in the file's next blocks, after a place that [`ROW_PLACE`] gives.
    Blocks(&'a Between<'a>, i64),
    /// Those without their mark, except for these, which are under way.
    Unmarked(&'a RowMark, &'a [String]),
    /// Those with these ids, in their order: its place is a row's.
    Ids(&'a str, &'a [String]),
}

/// Where a row lies in its file: for want of a better order, mostly that of insertion.
pub(super) const ROW_PLACE: &str =
    "(((ctid::text::point)[0]::bigint << 16) + (ctid::text::point)[1]::bigint)";

/// Rows that one snapshot sees and an earlier one does not.
#[derive(Clone, Copy, Debug)]
pub(super) struct Between<'a> {
    /// The writer's transaction and the place in the order, as SQL.
    pub(super) xid: &'a str,
    pub(super) order: &'a str,
    /// The same to sort by.
    pub(super) sort: &'a str,
    pub(super) from: &'a PgSnapshot,
    pub(super) to: &'a PgSnapshot,
    /// One more condition in SQL, `true` if there is none.
    pub(super) only: &'a str,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PageLimits {
    pub(super) rows: usize,
    pub(super) bytes: usize,
    /// A larger event keeps only its small values.
    pub(super) event: usize,
}

#[derive(Debug, Default)]
pub(super) struct RowPage {
    /// See [`LIFE`].
    pub(super) life: String,
    pub(super) rows: Vec<PolledRow>,
    /// How many there were before some were left out for their size.
    pub(super) found: usize,
    /// Where the next blocks begin, if there are any.
    pub(super) next_block: Option<i64>,
}

impl RowPage {
    /// The last place, if rows were left out after it.
    pub(super) fn cut_at(&self) -> Option<i64> {
        self.rows.last().filter(|_| self.rows.len() < self.found).map(|row| row.place)
    }
}

#[derive(Debug)]
pub(super) struct PolledRow {
    /// Its place in the table's order.
    pub(super) place: i64,
    pub(super) xid: u32,
    /// See [`RowMark::identity`].
    pub(super) identity: Option<String>,
    pub(super) event: OutboxEvent,
}

pub(super) async fn read(
    session: &SqlSession,
    table: &PolledTable,
    wanted: WantedRows<'_>,
    limits: PageLimits,
) -> Result<RowPage, Failure> {
    let doing = format!("polling `{}`", table.name);
    let changed = || Failure::transient(format!("{doing}: its columns have changed"));
    let answer = session.texts(&doing, &statement(table, wanted, limits)).await;
    let answer = answer.map_err(|failure| match failure.peer_code() {
        Some(UNDEFINED_COLUMN) => changed(),
        _ => failure,
    })?;
    let strange = || Failure::transient(format!("{doing}: unexpected query result"));
    let (life, found) = answer.split_first().ok_or_else(strange)?;
    let row = |row: &SimpleQueryRow| polled_row(table, row).ok_or_else(strange);
    let besides = |index| found.first()?.get(table.shape.columns.len() + index);
    if besides(4) == Some("f") {
        return Err(changed());
    }
    let count = besides(3).and_then(|count| count.parse().ok());
    Ok(RowPage {
        life: life.get(0).unwrap_or_default().to_owned(),
        next_block: life.get(1).and_then(|place| place.parse().ok()),
        rows: found.iter().map(row).collect::<Result<_, _>>()?,
        found: count.unwrap_or(0),
    })
}

fn polled_row(table: &PolledTable, row: &SimpleQueryRow) -> Option<PolledRow> {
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
    // Without the epoch, as pgoutput has it.
    let xid = row.get(1)?.parse::<u64>().ok()? & u64::from(u32::MAX);
    Some(PolledRow {
        place: row.get(0)?.parse().ok()?,
        xid: u32::try_from(xid).ok()?,
        identity: row.get(columns + 5).map(str::to_owned),
        event: OutboxEvent { shape: Arc::clone(&table.shape), tuple },
    })
}

fn statement(table: &PolledTable, wanted: WantedRows<'_>, limits: PageLimits) -> String {
    let PageLimits { rows, bytes, event } = limits;
    let each = |column: &dyn Fn(usize, ValueLength) -> String| {
        let columns = table.lengths.iter().enumerate();
        columns.map(|(n, length)| column(n, *length)).collect::<Vec<_>>().join(", ")
    };
    let sum = |size: &str| {
        let columns = table.lengths.iter().enumerate();
        let long = columns.filter(|(_, length)| **length != ValueLength::Short);
        let sizes = long.map(|(n, _)| format!(" + coalesce({size}(c{n}), 0)"));
        format!("0{}", sizes.collect::<String>())
    };
    let found = found(table, wanted, rows);
    let identity =
        if matches!(wanted, WantedRows::Unmarked(..)) { "identity" } else { "NULL::text" };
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
    format!(
        "{PINNED}SELECT ({LIFE}), {};
         WITH found AS MATERIALIZED ({found}
         ), stored AS (
             SELECT *, sum({}) OVER (ORDER BY place) AS total FROM found
         ), texts AS MATERIALIZED (
             SELECT place, writer, {identity} AS identity, {texts} FROM stored
             WHERE total <= {bytes} OR place = (SELECT min(place) FROM found)
         ), sized AS (
             SELECT *, {} AS size FROM texts
         ), summed AS (
             SELECT *, sum(size) OVER (ORDER BY place) AS total FROM sized
         )
         SELECT place, writer, {values},
                CASE WHEN size > {event} THEN ARRAY[{lengths}]::text END,
                (SELECT count(*) FROM found),
                (SELECT string_agg(atttypid::text, ',' ORDER BY attnum) = '{}' FROM pg_attribute
                 WHERE attrelid = {}::regclass AND attnum > 0 AND NOT attisdropped),
                identity
         FROM summed
         WHERE total <= {bytes} OR place = (SELECT min(place) FROM found)
         ORDER BY place",
        next_block(table, wanted),
        sum("pg_column_size"),
        sum("octet_length"),
        table.types,
        literal(&table.name.sql()),
    )
}

/// The block after those that are looked at, and its place in SQL: NULL if the file ends before it.
fn next_block(table: &PolledTable, wanted: WantedRows<'_>) -> String {
    let WantedRows::Blocks(_, after) = wanted else { return "NULL".to_owned() };
    let end = block_after(after);
    format!("(SELECT {} WHERE {end} < ({}))", end << 16, block_count(&table.name))
}

fn block_after(place: i64) -> i64 {
    (place >> 16) + BLOCKS
}

/// The first `rows` rows as they are stored. Rows that share a place come together.
fn found(table: &PolledTable, wanted: WantedRows<'_>, rows: usize) -> String {
    let columns = table.shape.columns.iter().enumerate();
    let columns = columns.map(|(n, column)| format!("{} AS c{n}", escape_identifier(&column.name)));
    let (columns, name) = (columns.collect::<Vec<_>>().join(", "), table.name.sql());
    match wanted {
        WantedRows::Between(wanted) => {
            let Between { xid, order, sort, .. } = wanted;
            let part = |condition: String| {
                format!(
                    "(SELECT {order} AS place, {xid} AS writer, {columns} FROM {name}
                      WHERE {condition} ORDER BY {sort} FETCH FIRST {rows} ROWS WITH TIES)"
                )
            };
            let parts: Vec<_> = conditions(wanted).into_iter().map(part).collect();
            format!(
                "SELECT * FROM ({}) AS parts ORDER BY place FETCH FIRST {rows} ROWS WITH TIES",
                parts.join(" UNION ALL ")
            )
        }
        WantedRows::Range(
            Between { xid, order, only, .. },
            PlaceRange { xids, first, last, .. },
        ) => {
            let xids: Vec<_> = xids.iter().map(u64::to_string).collect();
            format!(
                "SELECT {order} AS place, {xid} AS writer, {columns} FROM {name}
                 WHERE {xid} = ANY ('{{{}}}') AND {order} BETWEEN {first} AND {last} AND ({only})",
                xids.join(",")
            )
        }
        WantedRows::Blocks(wanted, after) => {
            let Between { xid, order, .. } = wanted;
            let (block, row, end) = (after >> 16, after & 0xffff, block_after(after));
            format!(
                "SELECT {order} AS place, {xid} AS writer, {columns} FROM {name}
                 WHERE ctid > '({block},{row})' AND ctid < '({end},0)' AND ({})
                 ORDER BY place FETCH FIRST {rows} ROWS WITH TIES",
                conditions(wanted).join(" OR ")
            )
        }
        WantedRows::Ids(id, ids) => {
            let ids: Vec<_> = ids.iter().map(|id| literal(id)).collect();
            let ids = ids.join(", ");
            // In a list, a text takes the column's type, so that an index will do.
            format!(
                "SELECT array_position(ARRAY[{ids}]::text[], concat({id})) AS place, xmin AS writer, {columns}
                 FROM {name} WHERE {id} IN ({ids})"
            )
        }
        WantedRows::Unmarked(
            RowMark { is_unsent, order, id, id_type, identity, .. },
            under_way,
        ) => {
            let others = match (under_way, identity) {
                ([], _) => String::new(),
                (ids, None) => format!(" AND {id} <> ALL ({})", id_array(ids, id_type)),
                (rows, Some(identity)) => {
                    format!(" AND {identity} <> ALL ({})", id_array(rows, "text"))
                }
            };
            let identity = identity.as_deref().unwrap_or("NULL::text");
            format!(
                "SELECT row_number() OVER () AS place, first.*
                 FROM (SELECT xmin AS writer, {identity} AS identity, {columns} FROM {name}
                       WHERE {is_unsent}{others} ORDER BY {order} LIMIT {rows}) AS first"
            )
        }
    }
}

/// No row meets two of them. A single one for both kinds of transactions would make the server read the whole table.
pub(super) fn conditions(Between { xid, from, to, only, .. }: &Between<'_>) -> Vec<String> {
    let is_seen = format!("pg_visible_in_snapshot({xid}, '{to}') AND ({only})");
    let (first, end) = (from.xmax, to.xmax);
    let mut conditions = vec![format!("{xid} >= '{first}' AND {xid} < '{end}' AND {is_seen}")];
    let ended: Vec<_> = from.ended_by(to).iter().map(u64::to_string).collect();
    if !ended.is_empty() {
        conditions.push(format!("{xid} = ANY ('{{{}}}') AND ({only})", ended.join(",")));
    }
    conditions
}

/// Ids as an array of their column's type.
pub(super) fn id_array(ids: &[String], id_type: &str) -> String {
    let ids: Vec<_> = ids.iter().map(|id| literal(id)).collect();
    format!("ARRAY[{}]::{id_type}[]", ids.join(", "))
}

/// All rows of these transactions that lie between two places, both included.
#[derive(Debug)]
pub(super) struct PlaceRange {
    pub(super) xids: BTreeSet<u64>,
    pub(super) first: i64,
    pub(super) last: i64,
    /// Nothing comes after it.
    pub(super) is_last: bool,
}
