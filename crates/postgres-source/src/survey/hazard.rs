//! Runs the query that decides whether a table without an order column may be backfilled
//! automatically.

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_state::{BackfillHazard, HazardCheck};
use pgoutbox_postgres_table::{MAX_UTC_OFFSET_MICROS, interval_sql, last_rewrite_age};
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use crate::progress::SurveyRequest;

/// How long before a gap one of its rows can have been created. A creation time is usually the
/// start of the row's transaction, and can come from the application's clock.
const MAX_COMMIT_DELAY_MICROS: i64 = 3600 * 1_000_000;

#[derive(Deserialize)]
struct HistoryRow {
    looks_new: bool,
}

impl SurveyRequest {
    /// Returns why the table's unprocessed rows must not be sent without an operator, if so.
    pub(super) async fn find_hazard(
        &self,
        session: &SqlSession,
        check: &HazardCheck,
    ) -> Result<Option<BackfillHazard>, Failure> {
        let table = &self.table;
        let Some(time) = table.order_time() else {
            return Ok(Some(BackfillHazard::NoOrder));
        };

        // An update or a copy reveals itself only by the age of its row. Local time can lag as far
        // behind UTC as it can lead.
        let zone_margin =
            if table.lacks_time_zone(time.name()) { MAX_UTC_OFFSET_MICROS } else { 0 };
        let margin = interval_sql(MAX_COMMIT_DELAY_MICROS + zone_margin);
        let is_old = check.since.as_ref().map_or("false".to_owned(), |since| {
            format!("created < {}::timestamptz - {margin}", literal(since))
        });
        // Each partition is compared with its own rewrite, because a creation counts as one too.
        let is_rewritten = format!(
            "member = ANY (ARRAY{:?}::oid[]) AND xmin_age >= {}",
            check.members_with_history,
            last_rewrite_age("ARRAY[member]")
        );

        let created_at = time.timestamp_sql();
        // A row that has a value in an `xid` column keeps it, and so never looks new.
        let sql = format!(
            "SELECT bool_or({is_old} OR {is_rewritten}) IS TRUE AS looks_new
             FROM (SELECT tableoid AS member, min({created_at}) AS created, max(age(xmin)) AS xmin_age
                   FROM {} WHERE {} AND {} IS NULL GROUP BY 1) AS oldest",
            table.name.sql(),
            self.unprocessed_condition,
            table.xid_column.as_deref().map_or("NULL".to_owned(), escape_identifier)
        );
        let doing = format!("looking for old rows in the gap of `{}`", table.name);
        let history: HistoryRow = session.fetch_one(&doing, Limits::SCAN, &sql).await?;
        Ok(history.looks_new.then_some(BackfillHazard::HistoryLooksNew))
    }
}
