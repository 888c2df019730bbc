//! Finds the due rows whose values a migration has destroyed, by dropping a column and adding another in its place.
//!
//! In the outbox, such a row would look new, and be sent with NULL. It therefore stays in the schedule table. So do all later rows,
//! because the lost value may be the key.
//!
//! The outbox's column history reveals a migration of both tables. The module `history` reveals one of the schedule table alone.

use serde::Deserialize;

use super::table::{INDEX_SCAN_LIMITS, ScheduleTable};
use crate::config::{PostgresConfig, RouteConfig, TemplateText};
use crate::outbox::{Role, RoleSource};
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::table::Table;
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
        if !self.history.has_losses()
            && self.described_outbox().is_none_or(|outbox| outbox.replacement_columns().is_empty())
        {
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

        if affected.is_empty() {
            return Ok(None);
        }

        // Accepting NULL is no fix for these columns, because the outbox would reject the rows.
        let mut required: Vec<&str> = affected.iter().map(|column| column.name.as_str()).collect();
        required.retain(|name| outbox.rejects_null(name) && self.is_null_if_lost(name));
        if !required.is_empty() {
            required.sort_unstable();
            let names = format!("`{}`", required.join("` and `"));
            let problem = format!(
                "due rows have no value for {names}, which a migration has dropped or replaced, and which the outbox requires"
            );
            let fix = format!("fill in {names} in the older rows, after adding any missing column");
            return Ok(Some(self.obstacle_failure(&problem).fix(fix)));
        }

        let mut columns = outbox.replacement_columns();
        columns.retain(|column| {
            affected.iter().any(|it| it.name == column.name) && !self.is_unsure(column.name)
        });
        let Some(failure) = outbox.lost_values_failure(&columns) else {
            return Ok(Some(self.readded_columns_failure(outbox, &affected)));
        };
        let names: Vec<_> = columns.iter().map(|column| format!("`{}`", column.name)).collect();
        let problem = format!(
            "due rows have no value for {}, which a migration has replaced",
            names.join(" and ")
        );

        let fix = format!(
            "after adding any missing column to the schedule table, {}",
            failure.known_fix().unwrap_or_default()
        );
        Ok(Some(self.obstacle_failure(&problem).fix(fix)))
    }

    /// Describes columns that only the schedule table has replaced.
    fn readded_columns_failure(&self, outbox: &Table, affected: &[AffectedColumn]) -> Failure {
        let mut columns: Vec<&str> = affected.iter().map(|column| column.name.as_str()).collect();
        columns.sort_unstable();
        let names = format!("`{}`", columns.join("` and `"));
        let problem = format!(
            "due rows have no value for {names}, which a migration has dropped or replaced in the schedule table"
        );
        let accept = outbox.acceptance_advice(&columns);
        let condition = if columns.iter().any(|name| self.is_unsure(name)) {
            "the relay cannot tell your values from a default, so afterwards"
        } else {
            "or to send the rows as they are,"
        };
        let warning = if columns.iter().any(|name| may_be_in_key(outbox, name)) {
            " (events whose key has changed are not kept in order)"
        } else {
            ""
        };
        self.obstacle_failure(&problem).fix(format!(
            "fill in {names} in the older rows, after adding any missing column; {condition} {accept}{warning}"
        ))
    }
}

/// Whether the ordering key may depend on the column `name`. With `order_by`, any column counts.
fn may_be_in_key(outbox: &Table, name: &str) -> bool {
    let may_read_column = |role: Role| {
        let RoleSource::Column(index) = outbox.shape.role(role) else { return false };
        outbox.shape.column_index(name) == Some(*index)
    };
    !outbox.config.order_by.is_empty()
        || may_read_column(Role::AggregateType)
        || may_read_column(Role::AggregateId)
}

/// Returns the columns that make up an event, its route or its key, except those for which `former_columns` accepts NULL.
pub(super) fn event_columns(outbox: &Table, source: &PostgresConfig) -> Vec<String> {
    let mut indexes = Vec::new();
    for role in Role::ALL {
        if let RoleSource::Column(index) = outbox.shape.role(role) {
            indexes.push(*index);
        }
    }

    let table = format!("{}.{}", outbox.config.schema, outbox.config.table);
    let routes = source.routes.iter().filter(|route| route.matches_table(&table));
    let required =
        routes.clone().flat_map(RouteConfig::required_columns).map(|(reference, ..)| reference);
    let optional = routes
        .flat_map(|route| route.trace_context.iter().chain(&route.headers_from))
        .flat_map(TemplateText::column_names);
    let order_by = outbox.config.order_by.iter().map(String::as_str);
    for reference in required.chain(optional).chain(order_by) {
        // A reference can be quoted, or name a JSON member, as `metadata.region` does.
        let before_member = reference.split_once('.').map_or(reference, |(column, _)| column);
        let names = [reference, before_member].map(|name| name.trim_matches('"'));
        indexes.extend(names.into_iter().find_map(|name| outbox.shape.column_index(name)));
    }

    let columns = indexes.into_iter().filter_map(|index| outbox.shape.columns.get(index));
    columns.map(|column| column.name.clone()).filter(|name| !accepts_null(outbox, name)).collect()
}

/// Whether the chain of predecessors that `former_columns` gives for `name` ends in `null`. A cycle is cut off.
fn accepts_null(outbox: &Table, name: &str) -> bool {
    let former_columns = &outbox.config.former_columns;
    std::iter::successors(Some(name), |name| former_columns.get(*name)?.as_deref())
        .take(former_columns.len())
        .any(|name| former_columns.get(name) == Some(&None))
}
