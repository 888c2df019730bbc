//! Which tables there are now, where the configuration has patterns for their names.

use serde::Deserialize;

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

pub(super) const CHILDREN: &str = "\
WITH RECURSIVE tree (root, relid) AS (
    SELECT wanted.index - 1, inhrelid
    FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS wanted (schema, name, index)
    JOIN pg_namespace AS schema ON schema.nspname = wanted.schema::name
    JOIN pg_class AS class ON class.relnamespace = schema.oid AND class.relname = wanted.name::name
    JOIN pg_inherits ON inhparent = class.oid
    WHERE class.relkind = 'r'
    UNION SELECT root, inhrelid FROM pg_inherits JOIN tree ON inhparent = relid)
SELECT root, json_build_object('schema', schema.nspname, 'table', class.relname) AS name
FROM tree
JOIN pg_class AS class ON class.oid = relid AND class.relpersistence <> 't'
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
ORDER BY root, relid";

/// An inheritance child. Queries on its root return its rows, but a publication treats it as a table of its own.
#[derive(Debug, Deserialize)]
pub struct InheritanceChild {
    /// The index of the configured table that it descends from.
    pub root: usize,
    pub name: TableName,
}

/// The inheritance children of `tables` at any depth, except those that are configured themselves.
pub async fn children(
    session: &SqlSession,
    source: &PostgresConfig,
    tables: &[TableConfig],
) -> Result<Vec<InheritanceChild>, Failure> {
    let schemas: Vec<&str> = tables.iter().map(|table| &*table.schema).collect();
    let names: Vec<&str> = tables.iter().map(|table| &*table.table).collect();
    let mut found: Vec<InheritanceChild> =
        session.read("listing inheritance children", CHILDREN, &[&schemas, &names]).await?;
    found.retain(|child| source.table(&child.name.schema, &child.name.table).is_none());
    Ok(found)
}
