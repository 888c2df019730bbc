//! Finds the due rows whose values a migration has destroyed, by dropping a column and adding another in its place.
//!
//! In the outbox, such a row would look new, and be sent with NULL. It therefore stays in the schedule table. So do all later rows,
//! because the lost value may be the key.

use serde::Deserialize;

use super::table::{INDEX_SCAN_LIMITS, ScheduleTable};
use crate::postgres::client::{Limits, SqlSession};
use crate::primitives::failure::Failure;

/// Lists the columns that have lost a value in the first due rows. Its limit exceeds the rows that one round moves to the outbox.
const AFFECTED_COLUMNS: &str = "
SELECT DISTINCT unnest(names) AS name FROM (
    (SELECT $lost_columns$ AS names FROM $schedule$ AS candidate
     WHERE error IS NULL AND deliver_at <= now() ORDER BY deliver_at, schedule_id LIMIT 100000)
    UNION ALL
    SELECT $lost_columns$ FROM $schedule$ AS candidate WHERE error IS NOT NULL AND schedule_retry_at IS NOT NULL AND deliver_at <= now()
) AS due";

#[derive(Deserialize)]
struct AffectedColumn {
    name: String,
}

impl ScheduleTable {
    /// Returns the SQL for `$lost_columns$`: an array of the outbox columns for which the row `candidate` has lost its value.
    /// Returns `None` if no row can have lost any.
    pub(super) async fn lost_columns_sql(
        &self,
        session: &SqlSession,
    ) -> Result<Option<String>, Failure> {
        if self.described_outbox().is_none_or(|outbox| outbox.replacement_columns().is_empty()) {
            return Ok(None);
        }
        let sql = self.sql("SELECT lost_columns_sql FROM ($layout$) AS layout");
        let rows = session.query_text_rows(&self.error_context(), Limits::INHERITED, &sql).await?;
        Ok(rows.first().and_then(|row| row.get(0)).map(str::to_owned))
    }

    /// Returns the cause and the fix if due rows have lost values.
    pub(super) async fn lost_values(
        &self,
        session: &SqlSession,
    ) -> Result<Option<Failure>, Failure> {
        let Some(outbox) = self.described_outbox() else { return Ok(None) };
        let Some(lost_columns) = self.lost_columns_sql(session).await? else { return Ok(None) };
        let sql = self.sql(AFFECTED_COLUMNS).replace("$lost_columns$", &lost_columns);
        let affected: Vec<AffectedColumn> =
            session.fetch(&self.error_context(), INDEX_SCAN_LIMITS, &sql).await?;

        let mut columns = outbox.replacement_columns();
        columns.retain(|column| affected.iter().any(|it| it.name == column.name));
        let Some(failure) = outbox.lost_values_failure(&columns) else { return Ok(None) };
        let names: Vec<_> = columns.iter().map(|column| format!("`{}`", column.name)).collect();
        let problem = format!(
            "due rows have no value for {}, which a migration has replaced",
            names.join(" and ")
        );

        let fix = failure.known_fix().unwrap_or_default().to_owned();
        Ok(Some(self.obstacle_failure(&problem).fix(fix)))
    }
}
