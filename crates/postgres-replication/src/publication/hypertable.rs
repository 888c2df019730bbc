//! Recognizes TimescaleDB's hypertables, and finds those whose future chunks are not published.
//!
//! A hypertable keeps its rows in *chunks*: inheritance children that TimescaleDB creates during an
//! insert, in one schema. Nobody can list a chunk before its first row, so only a publication of
//! that schema, or of all tables, is sure to cover it.

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use super::required_operations;
use crate::quote::{TableName, literal};

const ERROR_CONTEXT: &str = "looking for hypertables";

/// Returns a row if TimescaleDB's catalog exists, and the role may read it, as every role may by
/// default. A statement that names that catalog fails otherwise.
const HAS_CATALOG_SQL: &str = "\
SELECT FROM pg_class
WHERE relname = 'hypertable' AND relnamespace = to_regnamespace('_timescaledb_catalog')
  AND has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(oid, 'SELECT')";

/// Returns a row if `$1`.`$2` is a hypertable.
const IS_HYPERTABLE_SQL: &str = "\
SELECT FROM _timescaledb_catalog.hypertable WHERE schema_name = $1::text::name AND table_name = $2::text::name";

/// Returns each [`UncoveredHypertable`] of the publication `$1`, which need not exist.
const UNCOVERED_SQL: &str = "\
SELECT json_build_object('schema', schema_name, 'table', table_name) AS name, associated_schema_name AS chunk_schema,
       publication.oid IS NOT NULL AS has_publication, (pubupdate OR pubdelete) IS TRUE AS publishes_changes,
       EXISTS (SELECT FROM pg_publication_rel
               JOIN pg_class AS class ON class.oid = prrelid
               JOIN pg_namespace AS schema ON schema.oid = relnamespace
               WHERE prpubid = publication.oid
                 AND (prattrs IS NOT NULL OR (prqual IS NOT NULL AND nspname = schema_name AND relname = table_name)))
           AS is_restricted
FROM _timescaledb_catalog.hypertable
LEFT JOIN pg_publication AS publication ON pubname = $1::text::name
WHERE puballtables IS NOT TRUE
  AND NOT EXISTS (SELECT FROM pg_publication_namespace JOIN pg_namespace AS schema ON schema.oid = pnnspid
                  WHERE pnpubid = publication.oid AND nspname = associated_schema_name)
ORDER BY schema_name, table_name";

/// A hypertable whose future chunks the publication does not cover.
#[derive(Debug, Deserialize)]
pub struct UncoveredHypertable {
    pub name: TableName,
    /// The schema in which TimescaleDB creates the chunks.
    chunk_schema: String,
    has_publication: bool,
    /// Whether the publication publishes updates or deletes.
    publishes_changes: bool,
    /// Whether the publication has a row filter for this table, or a column list for any table.
    is_restricted: bool,
}

impl UncoveredHypertable {
    /// Returns all such hypertables of the database, whether or not they are configured.
    #[boxed]
    pub async fn all(session: &SqlSession, publication: &str) -> Result<Vec<Self>, Failure> {
        if !has_catalog(session).await? {
            return Ok(Vec::new());
        }
        session.read(ERROR_CONTEXT, UNCOVERED_SQL, &[&publication]).await
    }

    /// Returns the fix that also holds for every later chunk.
    pub fn fix(&self, source: &PostgresConfig) -> String {
        let setting = if source.trial.is_some() { "add `--poll`" } else { "set `mode: table`" };
        let poll = format!("{setting} to poll the table");
        match self.publish_schema_sql(source) {
            Some(sql) => format!("{poll}, or publish all chunks as a superuser: `{sql}`"),
            None => poll,
        }
    }

    /// Returns the statement that publishes the schema of the chunks, or `None` if that would fail
    /// or do harm.
    fn publish_schema_sql(&self, source: &PostgresConfig) -> Option<String> {
        // A schema is published without row filters, and PostgreSQL refuses it beside a column
        // list.
        if self.is_restricted || source.sharding.has_multiple_shards() {
            return None;
        }
        // Other hypertables share the schema. Their updates and deletes would fail if these were
        // published without a replica identity.
        let operations = required_operations(source);
        let needs_changes = operations.contains(&"update") || operations.contains(&"delete");
        if self.publishes_changes || needs_changes {
            return None;
        }

        let publication = escape_identifier(&source.publication);
        let schema = escape_identifier(&self.chunk_schema);
        if self.has_publication {
            return Some(format!("ALTER PUBLICATION {publication} ADD TABLES IN SCHEMA {schema}"));
        }
        Some(format!(
            "CREATE PUBLICATION {publication} FOR TABLES IN SCHEMA {schema} \
             WITH (publish = {}, publish_via_partition_root = true)",
            literal(&operations.join(", "))
        ))
    }
}

#[boxed]
pub async fn is_hypertable(session: &SqlSession, table: &TableName) -> Result<bool, Failure> {
    if !has_catalog(session).await? {
        return Ok(false);
    }
    let row =
        session.query_opt(ERROR_CONTEXT, IS_HYPERTABLE_SQL, &[&table.schema, &table.table]).await?;
    Ok(row.is_some())
}

async fn has_catalog(session: &SqlSession) -> Result<bool, Failure> {
    let row = session.query_opt(ERROR_CONTEXT, HAS_CATALOG_SQL, &[]).await?;
    Ok(row.is_some())
}
