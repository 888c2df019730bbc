//! The reads of a survey.

use std::time::Duration;

use serde::Deserialize;

use crate::postgres::client::{Limits, SqlSession, functions};
use crate::postgres::source::progress::{Outcome, SurveyRequest};
use crate::postgres::store::state::Target;
use crate::postgres::table::page::{KEPT_VALUE, PageLimits, PageQuery, select};
use crate::postgres::table::{Incarnation, Leftovers, Progress, digest};
use crate::primitives::failure::Failure;

/// What one snapshot shows of a table's unsent rows.
#[derive(Deserialize)]
struct UnsentRange {
    is_same_server: bool,
    is_same_table: bool,
    progress: Progress,
    leftovers: Option<Leftovers>,
    first: Option<i64>,
    last: Option<i64>,
    has_unordered: bool,
    count: u64,
    repeats_keys: bool,
}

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
        let table = &self.table;
        let order = self.table.order_sql().unwrap_or("NULL::bigint".to_owned());
        let leftovers = if self.is_by_mark { Leftovers::sql(table) } else { "NULL".to_owned() };
        let xid = table.transaction_columns().map_or("NULL".to_owned(), |(xid, _)| xid);
        let repeats_keys = format!(
            "({} AND count(*) <= {MAX_REPEATING_ROWS} AND bool_or({xid} IS NULL AND {order} IS NOT NULL)) IS TRUE",
            self.may_repeat_keys()
        );
        let name = table.name.sql();
        let sql = format!(
            "SELECT {} AS is_same_server, {} AS is_same_table, {} AS progress, {leftovers} AS leftovers, min({order})::bigint AS first,
                    CASE WHEN {repeats_keys} THEN (SELECT max({order}) FROM {name}) ELSE max({order}) END::bigint AS last,
                    count(*) > count({order}) AS has_unordered, count(*) AS count, {repeats_keys} AS repeats_keys
             FROM {name} WHERE {}",
            incarnation.condition(), table.is_same(), Progress::NOW, self.unsent
        );
        let doing = format!("finding the rows to backfill in `{}`", table.name);
        let found: UnsentRange = session.fetch_one(&doing, Limits::SCAN, &sql).await?;
        Incarnation::check(found.is_same_server)?;
        if !found.is_same_table {
            return Err(Failure::transient(format!("{doing}: the table was renamed")));
        }
        let writers_before = found.progress.snapshot.xmax;
        Ok(Target {
            progress: found.progress,
            range: found.first.zip(found.last),
            has_unordered: found.has_unordered,
            repeats_keys: found.repeats_keys,
            writers_before,
            rows: Some(found.count),
            leftovers: found.leftovers,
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
        let statement_limits = Limits::PAGE.with_statement(Duration::from_secs(10 * 60));
        let query = PageQuery { statement_limits, ..PageQuery::new(rows) };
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
