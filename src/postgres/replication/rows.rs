//! SQL fragments and lookups for the rows of any table.

use super::quote::{TableName, literal};
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// Gives the application's triggers the role's own `search_path`.
pub const TRIGGER_PATH: &str = "SET LOCAL search_path TO DEFAULT; ";

// A unique index does not span inheritance children.
const UNIQUE_KEY: &str = "\
SELECT key.columns
FROM pg_index AS index
JOIN pg_class AS class ON class.oid = index.indrelid
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
CROSS JOIN LATERAL (
    SELECT array_agg(attname::text ORDER BY attnum) AS columns, bool_and(attnotnull OR attname = $3) AS is_total
    FROM pg_attribute
    WHERE attrelid = class.oid AND attnum = ANY (index.indkey[0:index.indnkeyatts - 1])) AS key
WHERE schema.nspname = $1::text::name AND class.relname = $2::text::name
  AND index.indisunique AND index.indisvalid AND index.indpred IS NULL AND index.indexprs IS NULL AND key.is_total
  AND (class.relkind = 'p' OR NOT EXISTS (SELECT FROM pg_inherits WHERE inhparent = class.oid))
ORDER BY key.columns = ARRAY[$3] DESC, index.indisprimary DESC, index.indexrelid
LIMIT 1";

/// An SQL query for the number of blocks that a scan of `table` by `ctid` has to cover, with its partitions and inheritance
/// children.
pub fn block_count(table: &TableName) -> String {
    format!(
        "WITH RECURSIVE tree (relid) AS (
             SELECT {}::regclass::oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = relid)
         SELECT coalesce(max(pg_relation_size(relid)), 0) / current_setting('block_size')::bigint FROM tree",
        literal(&table.sql())
    )
}

/// Columns that identify a row of `table`, preferably the event ID column `id` alone. `None` without a unique index.
pub async fn unique_key(
    session: &SqlSession,
    table: &TableName,
    id: &str,
) -> Result<Option<Vec<String>>, Failure> {
    let doing = format!("reading the indexes of `{table}`");
    let row = session.query_opt(&doing, UNIQUE_KEY, &[&table.schema, &table.table, &id]).await?;
    Ok(row.map(|row| row.get(0)))
}
