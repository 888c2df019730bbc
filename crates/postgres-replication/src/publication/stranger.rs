//! Identifies a streamed table that has outbox columns but a name that is not configured.
//!
//! The WAL names a table as it was when the row was written. The table may be a new partition, or
//! may since have been renamed, detached or dropped. The WAL reader uses the result to deliver its
//! rows, ignore them, or stop if in doubt.

use std::time::Duration;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::info;
use pgoutbox_primitives::unit::counted;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use super::coverage::{is_published, missing_table_failure};
use super::{add_table_sql, configured_tables};
use crate::quote::{TableName, literal, qualified};

/// The most messages that are decoded to count a table's rows.
const MAX_DECODED_MESSAGES: u32 = 100_000;

/// Returns the current names of the table with the OID `$1` and of all its ancestors.
const ANCESTORS_SQL: &str = "\
WITH RECURSIVE ancestor (relid) AS (
    SELECT $1::oid
    UNION SELECT inhparent FROM pg_inherits JOIN ancestor ON inhrelid = relid)
SELECT schema.nspname AS schema, class.relname AS table
FROM ancestor
JOIN pg_class AS class ON class.oid = ancestor.relid
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace";

/// Returns a row if the table `$1`.`$2` exists.
const TABLE_EXISTS_SQL: &str = "\
SELECT FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE nspname = $1::text::name AND relname = $2::text::name";

/// Returns the [`UnpublishedTableFacts`] of the table `$2`.`$3` for the publication `$1`. `$4` is
/// the transaction that wrote the streamed row. `$5` and `$6` are the schemas and names of the
/// configured tables.
///
/// `may_be_member` is true if rows of some configured table can arrive under another name. That
/// applies to:
///
/// - a partitioned table, if `publish_via_partition_root` is off or may have been off for this row.
///   It may have been off if the publication's last change (`xmin`) is no older than `$4`.
/// - an ordinary table that has or once had inheritance children.
const UNPUBLISHED_TABLE_SQL: &str = "\
SELECT puballtables OR EXISTS (SELECT FROM pg_publication_namespace JOIN pg_namespace ON pg_namespace.oid = pnnspid
                               WHERE pnpubid = publication.oid AND nspname = $2::text::name) AS is_implicit,
       EXISTS (SELECT FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
               WHERE nspname = $2::text::name AND relname = $3::text::name) AS exists,
       EXISTS (SELECT FROM unnest($5::text[], $6::text[]) AS configured (schema, name)
               JOIN pg_namespace ON nspname = configured.schema::name
               JOIN pg_class ON relnamespace = pg_namespace.oid AND relname = configured.name::name
               WHERE CASE relkind WHEN 'p' THEN NOT pubviaroot OR age(publication.xmin) BETWEEN 0 AND age($4::text::xid)
                                  ELSE relhassubclass END) AS may_be_member
FROM pg_publication AS publication WHERE pubname = $1::text::name";

/// The table of a streamed row, with the name that it had when the row was written.
#[derive(Debug)]
pub struct StreamedTable {
    pub oid: u32,
    pub name: TableName,
    /// The transaction that wrote the row.
    pub xid: u32,
    /// Set for a renamed outbox table: the relay has read the same OID before under this name,
    /// which is still configured.
    pub former_name: Option<TableName>,
    /// Whether the relay's stored state refers to this table, by its OID, its name or a matching
    /// pattern.
    pub is_known: bool,
}

/// What a streamed table with an unconfigured name has turned out to be.
#[derive(Clone, Debug)]
pub enum UnconfiguredTable {
    /// Its rows belong to the given configured table. It is a partition or inheritance child that
    /// was added after the stream started, or it is that table under a former name.
    PartOf(TableName),
    /// It is not an outbox of this relay.
    Unrelated,
    /// Its rows may be events, but the relay cannot tell of which table. The failure asks the
    /// operator to decide.
    Ambiguous(Failure),
}

/// What the catalogs say about a streamed name that the publication no longer publishes.
#[derive(Default, Deserialize)]
struct UnpublishedTableFacts {
    /// A publication is *implicit* if it is `FOR ALL TABLES` or `FOR TABLES IN SCHEMA`.
    /// It then covers the schema's tables without listing them.
    is_implicit: bool,
    /// A table has this name now.
    exists: bool,
    /// The streamed table may have been a partition or inheritance child of a configured table.
    may_be_member: bool,
}

/// Decides from the current catalogs whether the rows of `table` belong to a configured table.
#[boxed]
pub async fn identify_unconfigured_table(
    session: &SqlSession,
    source: &PostgresConfig,
    table: &StreamedTable,
) -> Result<UnconfiguredTable, Failure> {
    let publication = &source.publication;
    let name = &table.name;
    let error_context = format!("identifying table `{name}`");
    let ancestors: Vec<TableName> =
        session.read(&error_context, ANCESTORS_SQL, &[&table.oid]).await?;
    let is_configured = |it: &TableName| source.table(&it.schema, &it.table).is_some();
    if let Some(root) = ancestors.into_iter().find(is_configured) {
        return Ok(UnconfiguredTable::PartOf(root));
    }

    // A table that is still published was left out of the configuration on purpose, unless it is a
    // renamed outbox.
    if is_published(session, publication, name).await? {
        let Some(former_name) = &table.former_name else { return Ok(UnconfiguredTable::Unrelated) };
        let failure = renamed_table_failure(session, source, former_name, name).await?;
        return Ok(UnconfiguredTable::Ambiguous(failure));
    }

    let configured = configured_tables(session, source).await?;
    let (schemas, names): (Vec<_>, Vec<_>) =
        configured.iter().map(|it| (&*it.schema, &*it.table)).unzip();
    let xid = table.xid.to_string();
    let fact_rows = session
        .read(
            &error_context,
            UNPUBLISHED_TABLE_SQL,
            &[publication, &name.schema, &name.table, &xid, &schemas, &names],
        )
        .await?;
    let facts: UnpublishedTableFacts = fact_rows.into_iter().next().unwrap_or_default();

    // The name is no longer published. Its rows can safely be ignored only if all of the following
    // holds:
    // - The stored state does not refer to the table.
    // - The publication is implicit, so it would have streamed the table without anyone choosing
    //   it.
    // - The table cannot have been part of a configured table, or it is `pg_repack`'s copy, which
    //   only duplicates other rows.
    let is_outside_outbox = !facts.may_be_member || is_repack_copy(name);
    if !table.is_known && facts.is_implicit && is_outside_outbox {
        info!(table = %name, "ignoring the rows of a table that no longer exists and was never configured");
        return Ok(UnconfiguredTable::Unrelated);
    }

    let rows = describe_rows_in_slot(session, source, table.oid)
        .await
        .unwrap_or_else(|| "its rows".to_owned());
    let template_table = configured.first().map(qualified);
    Ok(UnconfiguredTable::Ambiguous(vanished_table_failure(
        publication,
        name,
        &facts,
        &rows,
        template_table,
    )))
}

/// Counts the table's pending inserts in a temporary copy of the slot, and returns a phrase such as
/// "its 3 rows". Returns `None` if it finds none, no slot is free for the copy, or decoding takes
/// too long.
async fn describe_rows_in_slot(
    session: &SqlSession,
    source: &PostgresConfig,
    oid: u32,
) -> Option<String> {
    let slot = literal(source.slot.as_ref()?);
    let publication = literal(&escape_identifier(&source.publication));
    let copy = format!("'pgoutbox_{:08x}'", rand::random::<u32>());
    // The argument `true` makes the copy temporary. An Insert message starts with `I` and the
    // relation's OID.
    let sql = format!(
        "SELECT FROM pg_copy_logical_replication_slot({slot}, {copy}, true);
         SELECT count(*) FILTER (WHERE substr(data, 1, 5) = 'I'::bytea || oidsend('{oid}')), count(*) < {MAX_DECODED_MESSAGES}
         FROM pg_logical_slot_peek_binary_changes({copy}, NULL, {MAX_DECODED_MESSAGES}, 'proto_version', '1', 'publication_names', {publication})"
    );

    // The count only improves an error message, so it gets a short statement timeout.
    let limits = Limits::INHERITED.with_statement(Duration::from_secs(1));
    let found =
        session.query_text_rows("counting rows in the slot", limits, &sql).await.ok()?.pop()?;
    let count = found.get(0)?.parse().ok().filter(|count| *count > 0)?;
    let rows = counted(count, "row");
    let is_exact = found.get(1) == Some("t");
    Some(format!("its {rows}{}", if is_exact { "" } else { " or more" }))
}

/// `pg_repack` copies the table with OID N to `repack.table_N`.
fn is_repack_copy(name: &TableName) -> bool {
    let oid = name.table.strip_prefix("table_");
    name.schema == "repack" && oid.is_some_and(|oid| oid.parse::<u32>().is_ok())
}

/// Returns the failure for an outbox table that is streamed as `name`, but configured as
/// `former_name`.
async fn renamed_table_failure(
    session: &SqlSession,
    source: &PostgresConfig,
    former_name: &TableName,
    name: &TableName,
) -> Result<Failure, Failure> {
    let is_listed = source.tables.iter().any(|table| TableName::from(table) == *former_name);
    let error_context = format!("looking for table `{former_name}`");
    let namesake = session
        .query_opt(&error_context, TABLE_EXISTS_SQL, &[&former_name.schema, &former_name.table])
        .await?;
    if is_listed && namesake.is_none() {
        return Ok(missing_table_failure(former_name, Some(name.clone())));
    }

    // The existing entry must stay, because it is a pattern, or another table has taken the name.
    let message = format!(
        "table `{name}` is an outbox table that was renamed, and this name is not configured"
    );
    Ok(Failure::fixable(message).fix(format!(
        "to deliver its rows, add `{}` to `source.postgres.tables`; to skip them, run \
         `{INIT} --prune`; then restart the relay",
        name.for_config()
    )))
}

/// Returns the failure for a table that is neither configured nor published any more.
///
/// The fix creates and publishes a table of that name again. The relay then delivers the old rows
/// if the operator adds the name to the configuration, and otherwise ignores them as those of an
/// unrelated table.
///
/// `template_table` is the quoted name of a configured table to copy, and `rows` is a phrase such
/// as "its 3 rows".
fn vanished_table_failure(
    publication: &str,
    name: &TableName,
    facts: &UnpublishedTableFacts,
    rows: &str,
    template_table: Option<String>,
) -> Failure {
    let mut statements = Vec::new();
    if !facts.exists {
        let like =
            template_table.map(|template_table| format!("LIKE {template_table} INCLUDING ALL"));
        statements.push(format!("CREATE SCHEMA IF NOT EXISTS {}", escape_identifier(&name.schema)));
        statements.push(format!("CREATE TABLE {} ({})", name.sql(), like.unwrap_or_default()));
    }
    // Only a newly created table in an implicit publication is published without being added.
    if facts.exists || !facts.is_implicit {
        statements.push(add_table_sql(publication, name));
    }
    Failure::fixable(format!(
        "publication `{publication}` streams rows of table `{name}`, which has outbox columns \
         but is neither configured nor currently published: it was detached, renamed or \
         dropped after the rows were written"
    ))
    .fix(format!(
        "to deliver {rows} in the slot, add `{name}` to `source.postgres.tables`; to deliver \
         none, leave it unlisted; in both cases, run `{}` and restart the relay",
        statements.join("; ")
    ))
}
