//! Warns, in `init` and `check`, of a status column that is part of a partition key.
//!
//! Changing a row's status can then move it to another partition. The WAL records that as an
//! insert, so the event is sent twice. It makes no difference whether the relay marks the row or
//! the application's own poller does, so a status column is also recognized by its name.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;

use super::Context;

/// The words with which the name of a status column usually begins, as in `published_at`.
const STATUS_PREFIXES: &str = "complet delivered dispatched done handled processed published sent";
/// The words with which it usually ends, as in `delivery_status`.
const STATUS_SUFFIXES: &str = "state status statusid statusname";

/// Finds the topmost table in the partition tree of `$1.$2` that has column `$3` in its partition
/// key. The result is a [`KeyColumn`].
///
/// The query recognizes a key column in `pg_depend`, where PostgreSQL records an internal
/// dependency (`deptype = 'i'`) of the column on its whole table (`refobjsubid = 0`). That also
/// finds a column that the key uses only within an expression.
///
/// Columns are matched by name, because their numbers differ between partitions. The query walks
/// `pg_inherits` itself, because `pg_partition_tree` would lock the tables.
const PARTITIONED_BY: &str = "\
WITH RECURSIVE tree (relid, level) AS (
    SELECT class.oid, 0
    FROM pg_class AS class
    JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
    WHERE schema.nspname = $1::text::name AND class.relname = $2::text::name AND class.relkind = 'p'
    UNION ALL
    SELECT inhrelid, level + 1 FROM tree JOIN pg_inherits ON inhparent = relid)
SELECT relid::regclass::text, attnotnull AND typcategory = 'D'
FROM tree
JOIN pg_attribute ON attrelid = relid AND attname = $3::text::name
JOIN pg_type ON pg_type.oid = atttypid
JOIN pg_depend ON classid = 'pg_class'::regclass AND objid = relid AND objsubid = attnum
              AND refclassid = classid AND refobjid = relid AND refobjsubid = 0 AND deptype = 'i'
ORDER BY level, 1
LIMIT 1";

/// A column that is part of a partition key.
pub struct KeyColumn {
    /// The topmost table of the partition tree whose key has the column.
    parent: String,
    /// Whether the column is a `NOT NULL` date or time. Every row has it from its insert on, so it
    /// is a creation time even if it has a name such as `published_at`.
    is_required_time: bool,
}

/// Returns a warning for each affected table. This applies only to WAL mode: polling does not take
/// a moved row for a new one.
#[boxed]
pub async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let mut findings = Vec::new();
    let catalog = context.catalog().await?;
    for table in catalog.tables.values().filter(|table| table.is_partitioned) {
        let name = &table.name;
        for column in table.shape.columns.iter().map(|column| column.name.as_str()) {
            let is_marked = table.config.mark.as_ref().is_some_and(|mark| mark.column == column);
            if !is_marked && !is_named_like_status(column) {
                continue;
            }
            if let Some(key) = find_key_column(context.session, name, column).await?
                && (is_marked || !key.is_required_time)
            {
                findings.push(warning(name, column, &key.parent));
                break;
            }
        }
    }
    Ok(findings)
}

/// Returns `None` unless `column` is in the partition key of `table` or of one of its partitions.
pub async fn find_key_column(
    session: &SqlSession,
    table: &TableName,
    column: &str,
) -> Result<Option<KeyColumn>, Failure> {
    let error_context = format!("reading the partition keys of `{table}`");
    let row = session
        .query_opt(&error_context, PARTITIONED_BY, &[&table.schema, &table.table, &column])
        .await?;
    Ok(row.map(|row| KeyColumn { parent: row.get(0), is_required_time: row.get(1) }))
}

fn is_named_like_status(column: &str) -> bool {
    let normalized = column.replace('_', "").to_ascii_lowercase();
    let name = normalized.strip_prefix("is").unwrap_or(&normalized);
    STATUS_PREFIXES.split(' ').any(|prefix| name.starts_with(prefix))
        || STATUS_SUFFIXES.split(' ').any(|suffix| name.ends_with(suffix))
}

fn warning(table: &TableName, column: &str, parent: &str) -> Finding {
    let message = format!(
        "has its status column `{column}` in the partition key of `{parent}`: a row that an update \
         moves to another partition appears in the WAL as an insert and is sent twice"
    );
    let fix = "set `mode: table`, or partition by another column";
    Finding::warning(format!("table `{table}`"), message).fix(fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_recognized_in_any_naming_style() {
        for column in ["status", "deliveryState", "published_at", "is_sent", "ProcessedOnUtc"] {
            assert!(is_named_like_status(column), "{column}");
        }
        for column in ["created_at", "tenant_id", "issued_at", "statement_id", "is"] {
            assert!(!is_named_like_status(column), "{column}");
        }
    }
}
