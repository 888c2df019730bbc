//! Keeps published rows published if their `xid` is NULL or comes from another server.
//!
//! No snapshot covers such a row, and an update or a rewrite moves its `xmin` past the horizon. So the relay also records the
//! last order value and creation time among them. Neither is proof alone, because a sequence can restart.

use serde::{Deserialize, Serialize};

use super::{Progress, Table, precedes_rewrite};
use crate::outbox::types;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::replication::quote::literal;
use crate::primitives::failure::Failure;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Baseline {
    /// The number of the order column.
    order: i16,
    last: i64,
    /// As PostgreSQL prints it; `None` without a timestamp column.
    created_at: Option<String>,
    /// The lowest and the highest `xid` from another server.
    foreign: Option<(u64, u64)>,
}

#[derive(Deserialize)]
struct Measured {
    is_same: bool,
    last: Option<i64>,
    first_unpublished: Option<i64>,
    created_at: Option<String>,
    lowest: Option<u64>,
    highest: Option<u64>,
}

/// The columns of a table as SQL expressions.
struct Columns {
    xid: String,
    order: String,
    created_at: Option<String>,
}

impl Baseline {
    /// An SQL condition for published rows that the baseline of `progress` lacks. `xmax` is the server's next transaction.
    pub fn missing_rows(table: &Table, progress: &Progress, xmax: u64) -> Option<String> {
        let known = progress.baseline.as_ref().and_then(|it| it.bounds(table));
        Some(format!(
            "{} AND NOT {} AND ({}) IS NOT TRUE",
            Columns::of(table)?.candidates(xmax),
            progress.unpublished(table),
            known.as_deref().unwrap_or("false")
        ))
    }

    /// Describes the rows that `progress` covers. No writer that was open when its horizon was taken may still be open.
    pub async fn measure(
        session: &SqlSession,
        table: &Table,
        progress: &Progress,
        xmax: u64,
    ) -> Result<Option<Self>, Failure> {
        let Some((columns, number)) = Columns::of(table).zip(table.order_number()) else {
            return Ok(None);
        };
        let Columns { xid, order, created_at } = &columns;
        let sql = format!(
            "SELECT {} AS is_same, max(place) FILTER (WHERE is_published) AS last,
                    min(place) FILTER (WHERE NOT is_published) AS first_unpublished,
                    (max(created_at) FILTER (WHERE is_published))::text AS created_at,
                    min(writer) FILTER (WHERE is_published) AS lowest, max(writer) FILTER (WHERE is_published) AS highest
             FROM (SELECT {order} AS place, {} AS created_at, {xid}::text::numeric AS writer, NOT {} AS is_published
                   FROM {} WHERE {} OFFSET 0) AS found",
            table.is_same(),
            created_at.as_deref().unwrap_or("NULL::timestamptz"),
            progress.unpublished(table),
            table.name.sql(),
            columns.candidates(xmax)
        );
        let doing = format!("reading the published rows of `{}`", table.name);
        let Measured { is_same, last, first_unpublished, created_at, lowest, highest } =
            session.fetch_one(&doing, Limits::SCAN, &sql).await?;
        let limit = first_unpublished.map_or(Some(i64::MAX), |first| first.checked_sub(1));
        let last = last.min(limit).filter(|_| is_same);
        Ok(last.map(|last| Self { order: number, last, created_at, foreign: lowest.zip(highest) }))
    }

    /// An SQL condition for the rows that are published. It may be NULL.
    pub(super) fn covers(&self, table: &Table) -> Option<String> {
        let was_copied = precedes_rewrite("xmin", &format!("ARRAY{:?}::oid[]", table.members));
        let xid = Columns::of(table)?.xid;
        // This server will assign a foreign `xid` too, but never to a row version from an earlier transaction. Without a
        // timestamp, only a rewrite is told from an insert.
        let is_old = match self.created_at {
            Some(_) => {
                format!("({xid} IS NULL OR {xid}::text::numeric > {} OR {was_copied})", full_xmin())
            }
            None => was_copied,
        };
        Some(format!("{} AND {is_old}", self.bounds(table)?))
    }

    /// Which of two baselines covers more.
    pub(super) fn extent(&self) -> impl Ord {
        (self.last, self.created_at.clone())
    }

    fn bounds(&self, table: &Table) -> Option<String> {
        let Columns { xid, order, created_at } =
            Columns::of(table).filter(|_| table.order_number() == Some(self.order))?;
        let foreign =
            self.foreign.map(|(low, high)| format!(" OR {xid} BETWEEN '{low}' AND '{high}'"));
        let created = match &self.created_at {
            Some(time) => format!(" AND {} <= {}", created_at?, literal(time)),
            None => String::new(),
        };
        Some(format!(
            "({xid} IS NULL{}) AND {order} <= {}{created}",
            foreign.unwrap_or_default(),
            self.last
        ))
    }
}

impl Columns {
    fn of(table: &Table) -> Option<Self> {
        let (xid, order) = table.transaction_columns()?;
        let kind = table.shape.created_at.and_then(|index| table.columns.get(index));
        let is_time =
            kind.is_some_and(|it| [types::TIMESTAMPTZ, types::TIMESTAMP].contains(&it.type_oid));
        Some(Self {
            xid,
            order: format!("coalesce({order}::bigint, '{}')", i64::MIN),
            created_at: table.created_at_sql().filter(|_| is_time),
        })
    }

    /// A future timestamp would also cover rows that are inserted later.
    fn candidates(&self, xmax: u64) -> String {
        let Self { xid, created_at, .. } = self;
        let is_past = created_at.as_ref().map(|it| format!(" AND {it} < now()"));
        format!("({xid} IS NULL OR {xid} >= '{xmax}'){}", is_past.unwrap_or_default())
    }
}

/// An SQL expression for a row's `xmin` with its epoch. After a wraparound it can be too high, but never too low.
fn full_xmin() -> String {
    let next = "(SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint)";
    format!("({next} - (({next} - xmin::text::bigint) & {}))", u32::MAX)
}
