//! Which tables there are now, where the configuration has patterns for their names.

use crate::config::{PostgresConfig, TableConfig};
use crate::postgres::client::SqlSession;
use crate::postgres::replication::quote::TableName;
use crate::primitives::failure::Failure;

// A partition's rows come as rows of its root. Neither the system's schemas nor our own hold anybody's outbox.
const FITTING: &str = "\
SELECT schema.nspname AS schema, class.relname AS table
FROM pg_class AS class
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE schema.nspname ~ $1::text
  AND class.relname ~ $2::text
  AND class.relkind IN ('r', 'p')
  AND NOT class.relispartition
  AND schema.nspname !~ '^(pg_.*|information_schema|pgoutbox)$'
ORDER BY schema.nspname, class.relname";

/// The tables whose names match these regular expressions.
pub async fn matching(
    session: &SqlSession,
    schema: &str,
    table: &str,
) -> Result<Vec<TableName>, Failure> {
    session.read("listing tables that match a pattern", FITTING, &[&schema, &table]).await
}

/// The configured tables: those that are named, and all that fit a pattern now.
pub async fn tables(
    session: &SqlSession,
    source: &PostgresConfig,
) -> Result<Vec<TableConfig>, Failure> {
    let mut tables = source.tables.clone();
    for pattern in &source.patterns {
        let (schema, table) = pattern.expressions();
        for TableName { schema, table } in matching(session, schema, table).await? {
            let is_known = |it: &TableConfig| it.schema == schema && it.table == table;
            if !tables.iter().any(is_known) {
                tables.extend(source.table(&schema, &table));
            }
        }
    }
    Ok(tables)
}
