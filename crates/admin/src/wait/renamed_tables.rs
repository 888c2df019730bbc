//! Keeps `pgoutbox wait` from overlooking the rows of a polled table that a migration has renamed,
//! so that it no longer has a configured name.

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::text_array;
use pgoutbox_postgres_state::TablePlan;
use pgoutbox_postgres_store::RelayView;
use pgoutbox_postgres_store::superseded_table_fix;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::Failure;

const ERROR_CONTEXT: &str = "checking for undelivered rows in renamed tables";

/// Returns the reason to keep waiting if a table that had a configured name may have undelivered
/// rows. Fails if the relay will not read those rows. Call this after checking the configured
/// tables, because it also detects that one of them was renamed during that check.
pub(super) async fn check(
    session: &SqlSession,
    source: &PostgresConfig,
    RelayView { state, catalog, .. }: &RelayView,
) -> Result<Option<String>, Failure> {
    for table in catalog.unconfigured.values() {
        let Some(entry) = state.entry(table.oid) else { continue };
        // `entry.name` is the name in the stored state, and `table.name` is the current one.
        let had_configured_name =
            source.table_config(&entry.name.schema, &entry.name.table).is_some();
        let is_read_through_parent =
            catalog.tables.values().any(|it| it.member_oids.contains(&table.oid));
        if !had_configured_name || is_read_through_parent {
            continue;
        }

        let subject = format!("table `{}`, which was renamed to `{}`,", entry.name, table.name);
        if !table.may_select() {
            // An archived table often loses its grants. That matters only while the relay still has
            // to read its remaining rows.
            if matches!(state.plan_for(source, catalog, table), TablePlan::FinishReplaced { .. }) {
                return Ok(Some(format!(
                    "{subject} cannot be read, and may have undelivered rows"
                )));
            }
            continue;
        }
        let sql = table.any_row_sql(state.pending_sql(table).as_str());
        if session.has_rows(ERROR_CONTEXT, Limits::SCAN, &sql).await? {
            if entry.is_superseded {
                // Another table has taken this one's name, and the relay no longer reads this one.
                // A slot may have delivered these rows before a switch to polling, but the table's
                // progress does not record that.
                let message = format!("{subject} has rows that are not known to be delivered");
                return Err(Failure::fixable(message).fix(superseded_table_fix(table)));
            }
            return Ok(Some(format!("{subject} has undelivered rows")));
        }
    }

    // The queries for undelivered rows, here and in the caller, refer to tables by name. After a
    // concurrent migration, they may therefore have read a new, empty table.
    let was_renamed = has_outdated_name(session, catalog).await?;
    Ok(was_renamed.then(|| "a table was renamed during the check".to_owned()))
}

/// Whether a configured table has been renamed since `catalog` was read.
async fn has_outdated_name(session: &SqlSession, catalog: &Catalog) -> Result<bool, Failure> {
    let oids: Vec<u32> = catalog.tables.keys().copied().collect();
    let sql = format!(
        "SELECT FROM unnest(ARRAY{oids:?}::oid[], {}::text[], {}::text[]) AS known (table_oid, schema_name, table_name)
         JOIN pg_class ON pg_class.oid = table_oid JOIN pg_namespace ON pg_namespace.oid = relnamespace
         WHERE nspname <> schema_name::name OR relname <> table_name::name",
        text_array(catalog.tables.values().map(|it| &*it.name.schema)),
        text_array(catalog.tables.values().map(|it| &*it.name.table))
    );
    session.has_rows(ERROR_CONTEXT, Limits::INHERITED, &sql).await
}
