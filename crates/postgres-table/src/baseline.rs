//! Prevents processed rows from being sent again if their `xid` column is NULL or *foreign*, that
//! is, restored from another server.
//!
//! No snapshot sees such an `xid`, so a [`Progress`] covers the row only while its `xmin` precedes
//! the progress horizon. An update or a table rewrite moves `xmin` past the horizon, so the row
//! would be sent again.
//!
//! A *baseline* therefore records the highest value of the order column and the latest creation
//! time among these rows. A row must be within both bounds to count as processed. The order value
//! alone is no proof, because a restarted sequence gives low values to new rows.

use pgoutbox_outbox::types;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::{Deserialize, Serialize};

use super::{Progress, Table, precedes_rewrite};

/// The bounds of a table's processed rows whose `xid` is NULL or foreign. It is part of the stored
/// state.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Baseline {
    /// The `attnum` of the order column. The baseline no longer applies once that column is
    /// replaced.
    order: i16,
    /// The highest value of the order column that the baseline covers.
    last: i64,
    /// The latest creation time that it covers, as PostgreSQL prints it. It is `None` without a
    /// timestamp column.
    created_at: Option<String>,
    /// The lowest and the highest `xid` from another server.
    foreign: Option<(u64, u64)>,
}

/// The result of the query in [`Baseline::measure`], which aggregates the rows with a NULL or
/// foreign `xid`.
#[derive(Deserialize)]
struct BaselineRow {
    /// Whether the table's name still resolves to the same OID.
    is_same: bool,
    /// The highest order value of a processed row.
    last: Option<i64>,
    /// The lowest order value of an unprocessed row.
    first_unpublished: Option<i64>,
    /// The latest creation time of a processed row.
    created_at: Option<String>,
    /// The lowest foreign `xid` of a processed row.
    lowest: Option<u64>,
    /// The highest foreign `xid` of a processed row.
    highest: Option<u64>,
}

/// The SQL expressions for the columns that a baseline bounds.
struct BaselineColumns {
    xid: String,
    /// The order column as a `bigint`, with NULL as the lowest value.
    order: String,
    created_at: Option<String>,
}

impl Baseline {
    /// Returns an SQL condition for the rows that the baseline in `progress` should cover, but is
    /// missing: processed rows with a NULL or foreign `xid`, outside its bounds. If there are any,
    /// the baseline must be measured again.
    ///
    /// `xmax` is the server's next transaction ID. Returns `None` if the table lacks an `xid` or
    /// order column.
    pub fn missing_rows_sql(table: &Table, progress: &Progress, xmax: u64) -> Option<String> {
        let current_bounds = progress.baseline.as_ref().and_then(|it| it.bounds_sql(table));
        Some(format!(
            "{} AND NOT {} AND ({}) IS NOT TRUE",
            BaselineColumns::of(table)?.needs_baseline_sql(xmax),
            progress.unprocessed_sql(table),
            current_bounds.as_deref().unwrap_or("false")
        ))
    }

    /// Scans the table for the baseline of the rows that `progress` covers. Returns `None` if none
    /// can be recorded.
    ///
    /// `xmax` is the server's next transaction ID. Every writing transaction that was open when the
    /// progress horizon was taken must have ended.
    #[boxed]
    pub async fn measure(
        session: &SqlSession,
        table: &Table,
        progress: &Progress,
        xmax: u64,
    ) -> Result<Option<Self>, Failure> {
        let Some((columns, order_attnum)) = BaselineColumns::of(table).zip(table.order_attnum())
        else {
            return Ok(None);
        };

        let BaselineColumns { xid, order, created_at } = &columns;
        // In this query, "published" means processed. `place` is a row's order value, and `writer`
        // is its `xid`. `OFFSET 0` keeps the planner from inlining the subquery.
        let sql = format!(
            "SELECT {} AS is_same, max(place) FILTER (WHERE is_published) AS last,
                    min(place) FILTER (WHERE NOT is_published) AS first_unpublished,
                    (max(created_at) FILTER (WHERE is_published))::text AS created_at,
                    min(writer) FILTER (WHERE is_published) AS lowest, max(writer) FILTER (WHERE is_published) AS highest
             FROM (SELECT {order} AS place, {} AS created_at, {xid}::text::numeric AS writer, NOT {} AS is_published
                   FROM {} WHERE {} OFFSET 0) AS found",
            table.has_same_oid_sql(),
            created_at.as_deref().unwrap_or("NULL::timestamptz"),
            progress.unprocessed_sql(table),
            table.name.sql(),
            columns.needs_baseline_sql(xmax)
        );
        let doing = format!("reading the processed rows of `{}`", table.name);
        let BaselineRow { is_same, last, first_unpublished, created_at, lowest, highest } =
            session.fetch_one(&doing, Limits::SCAN, &sql).await?;
        if !is_same {
            return Ok(None);
        }

        // The baseline must end before the first unprocessed row.
        let highest_allowed =
            first_unpublished.map_or(Some(i64::MAX), |first| first.checked_sub(1));
        let (Some(last), Some(highest_allowed)) = (last, highest_allowed) else { return Ok(None) };
        Ok(Some(Self {
            order: order_attnum,
            last: last.min(highest_allowed),
            created_at,
            foreign: lowest.zip(highest),
        }))
    }

    /// Returns an SQL condition for the rows that this baseline proves processed. The condition may
    /// evaluate to NULL. Returns `None` if one of the baseline's columns is gone.
    pub(super) fn covered_rows_sql(&self, table: &Table) -> Option<String> {
        let was_rewritten =
            precedes_rewrite("xmin", &format!("ARRAY{:?}::oid[]", table.member_oids));
        let xid = BaselineColumns::of(table)?.xid;
        // A new row can be within the bounds too, because this server will eventually assign the
        // foreign IDs to its own transactions. A row therefore also needs a sign that it is old.
        //
        // With a bound on the creation time, one of three signs is enough: its `xid` is NULL, a
        // rewrite has copied it, or its `xid` exceeds its `xmin`. A row that was inserted on this
        // server never has the third sign, because its `xid` is the inserting transaction, and its
        // `xmin` is that transaction or one that has updated it since.
        //
        // Without a bound on the creation time, an updated old row cannot be distinguished from a
        // new one, so only a rewrite counts.
        let is_old = match self.created_at {
            Some(_) => {
                format!(
                    "({xid} IS NULL OR {xid}::text::numeric > {} OR {was_rewritten})",
                    full_xmin()
                )
            }
            None => was_rewritten,
        };
        Some(format!("{} AND {is_old}", self.bounds_sql(table)?))
    }

    /// Returns a sort key that is greater for a baseline that covers more rows.
    pub(super) fn extent(&self) -> impl Ord {
        (self.last, self.created_at.clone())
    }

    /// Returns an SQL condition for the rows within the recorded bounds, or `None` if one of their
    /// columns is gone.
    fn bounds_sql(&self, table: &Table) -> Option<String> {
        let BaselineColumns { xid, order, created_at } = BaselineColumns::of(table)?;
        if table.order_attnum() != Some(self.order) {
            return None;
        }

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

impl BaselineColumns {
    /// Returns `None` if the table lacks an `xid` or order column.
    fn of(table: &Table) -> Option<Self> {
        let (xid, order) = table.xid_and_order_sql()?;
        let created_at_column = table.shape.created_at.and_then(|index| table.columns.get(index));
        let is_timestamp = created_at_column
            .is_some_and(|it| [types::TIMESTAMPTZ, types::TIMESTAMP].contains(&it.type_oid));
        Some(Self {
            xid,
            order: format!("coalesce({order}::bigint, '{}')", i64::MIN),
            created_at: if is_timestamp { table.created_at_sql() } else { None },
        })
    }

    /// Returns an SQL condition for the rows whose `xid` is NULL, or foreign because it is at least
    /// `xmax`. It excludes rows dated in the future, because a baseline with such a time would
    /// also cover rows that are inserted later.
    fn needs_baseline_sql(&self, xmax: u64) -> String {
        let Self { xid, created_at, .. } = self;
        let is_past = created_at.as_ref().map(|it| format!(" AND {it} < now()"));
        format!("({xid} IS NULL OR {xid} >= '{xmax}'){}", is_past.unwrap_or_default())
    }
}

/// Returns an SQL expression for a row's `xmin` as a 64-bit ID. After a wraparound it can be too
/// high, but never too low.
fn full_xmin() -> String {
    let next_xid = "(SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint)";
    // The masked difference is the row's age in transactions, modulo 2^32. It is subtracted from
    // the 64-bit next ID.
    format!("({next_xid} - (({next_xid} - xmin::text::bigint) & {}))", u32::MAX)
}
