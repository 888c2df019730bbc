//! Warns, in `pgoutbox check`, of tables that are in the publication and look like outboxes, but
//! are not in the configuration.
//!
//! The relay advances its slot past their inserts without sending them.

use pgoutbox_config::{ColumnConfig, TableConfig};
use pgoutbox_outbox::Role;
use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres_store::relay_row::relays;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;
use serde::Deserialize;

const MAX_LISTED_TABLES: usize = 5;

/// Lists the tables of publication `$1` with their columns. Partitions and inheritance children are
/// left out, because the relay reads them as part of their parent.
const PUBLISHED: &str = "\
WITH published AS MATERIALIZED (
    SELECT relid::regclass AS oid
    FROM pg_publication, pg_get_publication_tables(pubname::text) WHERE pubname = $1::text::name)
SELECT nspname AS schema, relname AS table,
       ARRAY(SELECT attname::text FROM pg_attribute
             WHERE attrelid = class.oid AND attnum > 0 AND NOT attisdropped) AS columns
FROM pg_class AS class JOIN pg_namespace AS schema ON schema.oid = relnamespace
WHERE class.oid IN (SELECT coalesce(pg_partition_root(oid), oid) FROM published)
  AND nspname <> 'pgoutbox'
  AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = class.oid)
ORDER BY 1, 2";

#[derive(Deserialize)]
struct PublishedTable {
    schema: String,
    table: String,
    columns: Vec<String>,
}

pub(super) async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let source = &context.config.source;
    let publication = &source.publication;
    let mut tables: Vec<PublishedTable> =
        context.session.read("listing published tables", PUBLISHED, &[publication]).await?;
    // Keep the tables that are not configured, but have the columns of one that is.
    tables.retain(|table| source.table_config(&table.schema, &table.table).is_none());
    tables
        .retain(|table| source.table_configs().any(|configured| table.has_columns_of(configured)));
    // A configured table that was renamed is reported elsewhere, and must not get a second entry.
    let missing_tables = Vec::from_iter(context.catalog().await?.missing_tables(source));
    for former_name in &missing_tables {
        if let Some(name) = relays::current_table_name(context.session, former_name).await? {
            tables.retain(|table| table.schema != name.schema || table.table != name.table);
        }
    }
    if tables.is_empty() {
        return Ok(Vec::new());
    }

    let name = |table: &PublishedTable| format!("`{}.{}`", table.schema, table.table);
    let mut names: Vec<String> = tables.iter().take(MAX_LISTED_TABLES).map(name).collect();
    if tables.len() > MAX_LISTED_TABLES {
        names.push(format!("and {} more", tables.len() - MAX_LISTED_TABLES));
    }
    let message = format!(
        "includes tables with an outbox's columns that this relay does not read: {}",
        names.join(", ")
    );
    let fix = "add them to `source.postgres.tables` before the relay starts, unless something else \
               publishes their events";
    Ok(vec![Finding::warning(format!("publication `{publication}`"), message).fix(fix)])
}

impl PublishedTable {
    /// Whether this table has the columns from which `configured` takes the event ID, the aggregate
    /// ID and the payload.
    fn has_columns_of(&self, configured: &TableConfig) -> bool {
        let has_column = |name: &str| self.columns.iter().any(|column| column == name);
        [Role::Id, Role::AggregateId, Role::Payload].into_iter().all(|role| {
            match configured.columns.get(role.name()) {
                Some(ColumnConfig::Name(name)) => has_column(name),
                // The role has a constant value or none, so it needs no column.
                Some(ColumnConfig::Value(_) | ColumnConfig::Null) => true,
                // The configuration does not mention the role, so the relay would look for a column
                // with one of the usual names.
                None => role.default_columns().into_iter().any(has_column),
            }
        })
    }
}
