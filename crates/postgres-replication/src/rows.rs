//! Provides SQL for the code that scans, identifies or changes rows of the application's tables.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::failure::Failure;

use super::quote::{TableName, literal};

/// Precedes a statement that may fire the application's triggers. It restores the role's own
/// `search_path`, which the relay's SQL sessions override and the triggers may rely on.
pub const RESTORE_SEARCH_PATH_SQL: &str = "SET LOCAL search_path TO DEFAULT; ";

/// Returns the columns of a unique index that identifies every row of the table `$1`.`$2`.
///
/// The index must be valid, and have no predicate or expressions. A unique index allows repeated
/// NULLs, so each of its key columns must also be `NOT NULL` or be the event ID column `$3`. The
/// query calls that condition `is_total`.
///
/// An index on `$3` alone is preferred, and then the primary key. A table with inheritance children
/// has no suitable index, because a unique index does not span the children.
const UNIQUE_KEY_SQL: &str = "\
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

/// Returns an SQL query for the number of blocks that a scan of `table` by `ctid` must cover. That
/// is the size of the largest relation among the table, its partitions and its inheritance
/// children.
pub fn block_count_sql(table: &TableName) -> String {
    format!(
        "WITH RECURSIVE tree (relid) AS (
             SELECT {}::regclass::oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = relid)
         SELECT coalesce(max(pg_relation_size(relid)), 0) / current_setting('block_size')::bigint FROM tree",
        literal(&table.sql())
    )
}

/// Returns columns that identify a row of `table`, preferably `id_column` alone, or `None` without
/// a suitable unique index.
pub async fn unique_key(
    session: &SqlSession,
    table: &TableName,
    id_column: &str,
) -> Result<Option<Vec<String>>, Failure> {
    let error_context = format!("reading the indexes of `{table}`");
    let row = session
        .query_opt(&error_context, UNIQUE_KEY_SQL, &[&table.schema, &table.table, &id_column])
        .await?;
    Ok(row.map(|row| row.get(0)))
}
