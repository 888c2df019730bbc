//! The reads of a survey.

use crate::postgres::client::{SqlSession, functions};
use crate::postgres::source::progress::{Outcome, SurveyRequest};
use crate::postgres::store::state::Target;
use crate::postgres::table::page::{KEPT_VALUE, LONG_READ, PageLimits, PageQuery, select};
use crate::postgres::table::{Incarnation, Leftovers, Progress, digest};
use crate::primitives::failure::Failure;

type Measurement =
    (bool, bool, Progress, Option<Leftovers>, Option<i64>, Option<i64>, bool, u64, bool);

/// Each page of a backfill that repeats keys can aggregate all its unsent rows.
const MAX_REPEATING_ROWS: u32 = 200_000;
const INVENTORY: PageLimits = PageLimits { rows: 5000, bytes: 8 << 20, event: KEPT_VALUE };

impl SurveyRequest {
    /// One statement, so that the range holds every row that the snapshot sees.
    pub(super) async fn target(
        &self,
        session: &SqlSession,
        incarnation: &Incarnation,
    ) -> Result<Target, Failure> {
        let (table, order) =
            (&self.table, self.table.order_sql().unwrap_or("NULL::bigint".to_owned()));
        let leftovers = if self.is_by_mark { Leftovers::sql(table) } else { "NULL".to_owned() };
        let xid = table.transaction_columns().map_or("NULL".to_owned(), |(xid, _)| xid);
        let repeats_keys = format!(
            "({} AND count(*) <= {MAX_REPEATING_ROWS} AND bool_or({xid} IS NULL AND {order} IS NOT NULL)) IS TRUE",
            self.may_repeat_keys()
        );
        let name = table.name.sql();
        let sql = format!(
            "{LONG_READ}SELECT json_build_array({}, {}, {}, {leftovers}, min({order})::bigint,
                 CASE WHEN {repeats_keys} THEN (SELECT max({order}) FROM {name}) ELSE max({order}) END::bigint,
                 count(*) > count({order}), count(*), {repeats_keys})
             FROM {name} WHERE {}",
            incarnation.condition(), table.is_same(), Progress::NOW, self.unsent
        );
        let doing = format!("finding the rows to backfill in `{}`", table.name);
        let rows = session.texts(&doing, &sql).await?;
        let (
            is_here,
            is_same,
            progress,
            leftovers,
            first,
            last,
            has_unordered,
            count,
            repeats_keys,
        ): Measurement =
            serde_json::from_str(rows.first().and_then(|row| row.get(0)).unwrap_or_default())
                .map_err(|error| Failure::definite(&doing).cause(error))?;
        Incarnation::check(is_here)?;
        if !is_same {
            return Err(Failure::transient(format!("{doing}: the table was renamed")));
        }
        let (range, writers_before) = (first.zip(last), progress.snapshot.xmax);
        Ok(Target {
            progress,
            range,
            has_unordered,
            repeats_keys,
            writers_before,
            rows: Some(count),
            leftovers,
        })
    }

    pub(super) async fn inventory(
        &self,
        session: &SqlSession,
        incarnation: &Incarnation,
    ) -> Result<Outcome, Failure> {
        let progress = Progress::now(session).await?;
        let rows = format!(
            "{} WHERE {} LIMIT {}",
            select(&self.table, "row_number() OVER ()", None),
            self.unsent,
            INVENTORY.rows
        );
        let query = PageQuery { statement_timeout: "10min", ..PageQuery::new(rows) };
        let page = query.read(session, &self.table, Some(incarnation), INVENTORY).await?;
        if page.continues_after(INVENTORY).is_some() {
            return Ok(Outcome::TooManyRows);
        }
        let end = if page.rows.is_empty() {
            Default::default()
        } else {
            functions::wal_end(session).await?
        };
        Ok(Outcome::Inventory {
            progress,
            end,
            digests: page.rows.iter().map(|row| digest(&row.event)).collect(),
        })
    }
}
