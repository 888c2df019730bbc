//! Finds the due rows whose values a migration has destroyed, by dropping a column and adding
//! another in its place.
//!
//! In the outbox, such a row would look new, and be sent with NULL or a default in a [vital
//! column](ScheduleTable::vital_columns). It therefore stays in the schedule table. So do all later
//! rows, because the lost value may be the key. A row is affected if it was scheduled before the
//! module `history` noticed the loss, however late it is due.

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

use super::table::{INDEX_SCAN_LIMITS, ScheduleTable};

/// Lists the columns that have lost a value in the first due rows, or in a deferred row. The
/// `LIMIT` is larger than one move's batch, so it includes the row that has stopped the move.
const LOST_IN_DUE_ROWS: &str = "
SELECT DISTINCT unnest(names) AS name FROM (
    (SELECT $lost_columns$ AS names FROM $schedule$ AS candidate
     WHERE error IS NULL AND deliver_at <= now() ORDER BY deliver_at, schedule_id LIMIT 100000)
    UNION ALL
    SELECT $lost_columns$ FROM $schedule$ AS candidate WHERE error IS NOT NULL AND schedule_retry_at IS NOT NULL AND deliver_at <= now()
) AS due";

/// Lists those columns for the first rows that are not due yet. The `LIMIT` keeps `check` quick.
const LOST_IN_PENDING_ROWS: &str = "
SELECT DISTINCT unnest(names) AS name FROM (
    SELECT $lost_columns$ AS names FROM $schedule$ AS candidate
    WHERE error IS NULL AND deliver_at > now() ORDER BY deliver_at, schedule_id LIMIT 100000
) AS pending";

#[derive(Deserialize)]
struct AffectedColumn {
    name: String,
}

impl ScheduleTable {
    /// Returns the columns without which a row must not be moved: those that decide an event's key,
    /// ID, payload, route or destination, and any other `NOT NULL` column that events use. Moving a
    /// row without a `NOT NULL` value would fail, and let the later rows of its key overtake it.
    pub(super) fn vital_columns(&self) -> impl Iterator<Item = &str> {
        let is_required =
            |name: &str| self.described_outbox().is_some_and(|it| it.rejects_null(name));
        let vital =
            self.event_columns.iter().filter(move |it| it.is_vital || is_required(&it.name));
        vital.map(|column| column.name.as_str())
    }

    /// Returns the SQL for `$lost_columns$`: an array of the outbox columns for which the row
    /// `candidate` has lost its value. Returns `None` if no row can have lost any.
    pub(super) async fn lost_columns_sql(
        &self,
        session: &SqlSession,
    ) -> Result<Option<String>, Failure> {
        if !self.history.has_losses() {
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
        let found = self.find_lost_values(session, LOST_IN_DUE_ROWS).await?;
        Ok(found
            .map(|(problem, fix)| self.obstacle_failure(&format!("due rows {problem}")).fix(fix)))
    }

    /// Returns the cause and the fix if rows will stop the schedule once they are due.
    /// [`Self::status`] must have run before, because it reads the columns of both tables.
    #[boxed]
    pub async fn future_lost_values(
        &self,
        session: &SqlSession,
    ) -> Result<Option<Failure>, Failure> {
        let found = self.find_lost_values(session, LOST_IN_PENDING_ROWS).await?;
        let Some((problem, fix)) = found else { return Ok(None) };
        let message =
            format!("`{}` will stop at rows that are not due yet: they {problem}", self.name);
        Ok(Some(Failure::fixable(message).fix(fix)))
    }

    /// Returns the problem ("have no value for …") and its fix, if the rows that `query` reads have
    /// lost values.
    async fn find_lost_values(
        &self,
        session: &SqlSession,
        query: &str,
    ) -> Result<Option<(String, String)>, Failure> {
        let Some(outbox) = self.described_outbox() else { return Ok(None) };
        let Some(lost_columns) = self.lost_columns_sql(session).await? else { return Ok(None) };
        let sql = self.sql(query).replace("$lost_columns$", &lost_columns);
        let affected: Vec<AffectedColumn> =
            session.fetch(&self.error_context(), INDEX_SCAN_LIMITS, &sql).await?;

        if affected.is_empty() {
            return Ok(None);
        }

        let mut columns: Vec<&str> = affected.iter().map(|column| column.name.as_str()).collect();
        columns.sort_unstable();
        let is_in_key =
            |name: &str| self.event_columns.iter().any(|it| it.name == name && it.is_in_key);
        // `required` has the columns that the operator must fill in, because the rows have NULL
        // there and the outbox rejects it. In a key column, a default also counts as a lost value,
        // but the outbox accepts that.
        let mut required = columns.clone();
        required.retain(|name| {
            outbox.rejects_null(name) && (!is_in_key(name) || self.is_null_if_lost(name))
        });

        let names = if required.is_empty() { &columns } else { &required };
        let names = format!("`{}`", names.join("` and `"));
        let mut problem =
            format!("have no value for {names}, which a migration has dropped or replaced");
        let mut fix = format!("fill in {names} in the older rows, after adding any missing column");
        if required.is_empty() {
            fix += "; or to send the rows as they are, ";
            fix += &outbox.resolver.acceptance_advice(&columns);
            if columns.iter().any(|name| is_in_key(name)) {
                fix += " (events whose key has changed are not kept in order)";
            }
        } else {
            problem += ", and which the outbox requires";
        }
        Ok(Some((problem, fix)))
    }
}
