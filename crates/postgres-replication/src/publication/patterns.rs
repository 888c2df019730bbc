//! Expands the table name patterns of the configuration into the tables that currently match them.

use pgoutbox_config::{PostgresConfig, TableConfig};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;

use crate::quote::{TableName, fill_template, literal};

/// Lists the tables whose schema and name match the regular expressions `$1` and `$2`. It excludes
/// partitions, whose rows arrive as rows of their root, and the system's and pgoutbox's schemas,
/// which hold no outbox.
const MATCHING_TABLES_SQL: &str = "\
SELECT schema.nspname AS schema, class.relname AS table
FROM pg_class AS class
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE schema.nspname ~ $1::text
  AND class.relname ~ $2::text
  AND class.relkind IN ('r', 'p')
  AND NOT class.relispartition
  AND schema.nspname !~ '^(pg_.*|information_schema|pgoutbox)$'
ORDER BY schema.nspname, class.relname";

/// Returns the query of [`matching_tables`] without parameters, for use in a script.
pub fn matching_tables_sql(schema: &str, table: &str) -> String {
    fill_template(MATCHING_TABLES_SQL, &[("$1", &literal(schema)), ("$2", &literal(table))])
}

/// Returns the tables whose schema and name match the regular expressions `schema` and `table`.
#[boxed]
pub async fn matching_tables(
    session: &SqlSession,
    schema: &str,
    table: &str,
) -> Result<Vec<TableName>, Failure> {
    session
        .read("listing tables that match a pattern", MATCHING_TABLES_SQL, &[&schema, &table])
        .await
}

/// Returns the tables that are configured by name, followed by the other tables that currently
/// match a pattern.
#[boxed]
pub async fn configured_tables(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Vec<TableConfig>, Failure> {
    let mut tables = source.tables.clone();
    for pattern in &source.patterns {
        let (schema_regex, table_regex) = pattern.expressions();
        for TableName { schema, table } in
            matching_tables(session, schema_regex, table_regex).await?
        {
            let is_known = |known: &TableConfig| known.schema == schema && known.table == table;
            if !tables.iter().any(is_known)
                && let Some(table_config) = source.table(&schema, &table)
            {
                tables.push(table_config);
            }
        }
    }
    Ok(tables)
}
