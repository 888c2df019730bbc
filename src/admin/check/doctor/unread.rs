//! Outbox tables that the publication includes but the configuration does not: the slot passes their events.

use serde::Deserialize;

use crate::config::{ColumnConfig, TableConfig};
use crate::outbox::Role;
use crate::postgres::preflight::Context;
use crate::primitives::failure::Failure;
use crate::report::finding::Finding;

/// The most tables that the warning names.
const MAX_NAMED: usize = 5;

// Partitions and inheritance children are read, or not, as a part of their parent.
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

pub(super) async fn ask(context: &Context<'_>) -> Result<Vec<Finding>, Failure> {
    let source = &context.config.source;
    let publication = &source.publication;
    let mut tables: Vec<PublishedTable> =
        context.session.read("listing published tables", PUBLISHED, &[publication]).await?;
    tables.retain(|it| source.kind(&it.schema, &it.table).is_none());
    tables.retain(|it| source.kinds().any(|like| it.has_columns_of(like)));
    if tables.is_empty() {
        return Ok(Vec::new());
    }
    let name = |it: &PublishedTable| format!("`{}.{}`", it.schema, it.table);
    let mut names: Vec<String> = tables.iter().take(MAX_NAMED).map(name).collect();
    if tables.len() > MAX_NAMED {
        names.push(format!("and {} more", tables.len() - MAX_NAMED));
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
    fn has_columns_of(&self, like: &TableConfig) -> bool {
        let has = |name: &str| self.columns.iter().any(|column| column == name);
        [Role::Id, Role::AggregateId, Role::Payload].into_iter().all(|role| {
            match like.columns.get(role.name()) {
                Some(ColumnConfig::Name(name)) => has(name),
                Some(ColumnConfig::Value(_) | ColumnConfig::Null) => true,
                None => role.default_columns().into_iter().any(has),
            }
        })
    }
}
