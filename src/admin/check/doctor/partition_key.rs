//! Warns, in `pgoutbox check`, of a status column that is part of a partition key.
//!
//! Marking a row can then move it to another partition. The WAL records that as an insert, so the
//! event is sent twice.

use crate::postgres::client::SqlSession;
use crate::postgres::preflight::Context;
use crate::postgres::replication::quote::TableName;
use crate::primitives::failure::Failure;
use crate::report::finding::Finding;

/// Finds the topmost table in the partition tree of `$1.$2` that has column `$3` in its partition
/// key.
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
SELECT relid::regclass::text
FROM tree
JOIN pg_attribute ON attrelid = relid AND attname = $3::text::name
JOIN pg_depend ON classid = 'pg_class'::regclass AND objid = relid AND objsubid = attnum
              AND refclassid = classid AND refobjid = relid AND refobjsubid = 0 AND deptype = 'i'
ORDER BY level, 1
LIMIT 1";

/// Returns a warning for each affected table. This applies only to WAL mode: polling ignores a
/// marked row in any partition.
pub(super) async fn check(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let Context { config, session, .. } = context;
    let mut findings = Vec::new();
    // Without a configured slot, the relay uses a temporary one and marks no rows.
    if config.source.slot.is_none() || config.source.table_configs().all(|it| it.mark.is_none()) {
        return Ok(findings);
    }

    let catalog = context.catalog().await?;
    for table in catalog.tables.values() {
        let Some(mark) = &table.config.mark else { continue };
        let name = &table.name;
        let column = &mark.column;
        let Some(parent) = partitioned_by(session, name, column).await? else { continue };
        let message = format!(
            "has its status column `{column}` in the partition key of `{parent}`: a marked row \
             that moves to another partition appears in the WAL as an insert and is sent twice"
        );
        let fix = "remove this table's `mark`, set `mode: table`, or partition by another column";
        findings.push(Finding::warning(format!("table `{name}`"), message).fix(fix));
    }
    Ok(findings)
}

/// Returns the topmost table in the partition tree of `table` whose partition key uses `column`.
pub(super) async fn partitioned_by(
    session: &SqlSession,
    table: &TableName,
    column: &str,
) -> Result<Option<String>, Failure> {
    let error_context = format!("reading the partition keys of `{table}`");
    let row = session
        .query_opt(&error_context, PARTITIONED_BY, &[&table.schema, &table.table, &column])
        .await?;
    Ok(row.map(|row| row.get(0)))
}
