//! Checks that a publication streams every event, and builds the SQL with which `init` creates and
//! alters one.
//!
//! A publication that omits a table, some rows or a column causes no error. The data does not
//! arrive, and keepalives would let the relay confirm past it. The relay therefore confirms nothing
//! before it has checked the catalogs (guarantee 2 in docs/internals/guarantees.md).
//!
//! - `coverage` reads the catalogs, and lists the publication's *omissions*: what it fails to
//!   stream.
//! - `family` has the rules by which a publication covers a table, which also depend on the table's
//!   ancestors and children.
//! - `hypertable` recognizes TimescaleDB's tables, whose future children need publishing too.
//! - `patterns` expands the configured name patterns into the tables that match them.
//! - `stranger` identifies a streamed table that has outbox columns, but a name that is not
//!   configured.
//!
//! A publication *lists* a table if it has an *entry* for the table or its schema: a row of
//! `pg_publication_rel` or `pg_publication_namespace`. A table is *included* if it or an ancestor
//! is listed, or if `FOR ALL TABLES` does not exclude it. It is *published* if its rows are
//! streamed under its own name.

mod family;
mod hypertable;
mod patterns;
mod coverage;
mod stranger;

use std::collections::HashMap;

pub use coverage::{Coverage, coverage, missing_table_failure, renamed_table_fix};
pub use family::Family;
pub use hypertable::{UncoveredHypertable, is_hypertable};
pub use patterns::{configured_tables, matching_tables, matching_tables_sql};
use pgoutbox_config::{OnOperation, Operation, PostgresConfig, TableConfig};
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
pub use stranger::{StreamedTable, UnconfiguredTable, identify_unconfigured_table};

use super::quote::{TableName, fill_template, literal};

/// Whether `failure`, which ended a replication stream, means that the publication did not exist
/// when the decoded change was written.
pub fn is_missing(failure: &Failure) -> bool {
    failure.error_code().is_some_and(|code| {
        [MISSING_PUBLICATION_ERROR, SKIPPED_PUBLICATION_WARNING].contains(&code)
    })
}

/// The SQLSTATE (undefined_object) with which PostgreSQL 17 and older end a stream if the
/// publication did not exist when the decoded change was written.
const MISSING_PUBLICATION_ERROR: &str = "42704";

/// The SQLSTATE (object_not_in_prerequisite_state) of the warning with which PostgreSQL 18 and
/// later skip such a change.
pub const SKIPPED_PUBLICATION_WARNING: &str = "55000";

/// Creates the publication `pgoutbox` for inserts into `public.outbox`. [`create_sql`] substitutes
/// the configured values.
const CREATE_TEMPLATE: &str = include_str!("../../../migrations/0003_publication.sql");

const EXISTS_SQL: &str =
    "SELECT EXISTS (SELECT FROM pg_publication WHERE pubname = $1::text::name)";

/// An SQL expression for the row filter in a row of `pg_publication_rel`.
const ROW_FILTER_SQL: &str = include_str!("publication/row_filter.sql");

/// An SQL subquery for the OIDs of a table and its descendants. The outer query must alias its
/// `pg_class` row as `class`.
pub const TREE_SQL: &str = include_str!("publication/tree.sql");

/// Returns an SQL subquery for a table's [`Family`]. The outer query must alias the table's
/// `pg_class` row as `class`.
pub fn family_sql() -> String {
    include_str!("publication/family.sql").replace("$row_filter$", ROW_FILTER_SQL)
}

/// The row filter that each table of a shard must have.
pub type RowFilters = HashMap<TableName, String>;

/// Compares a generated row filter with the text that the server prints, which has more casts and
/// fewer quotes.
pub fn is_same_filter(one: &str, other: &str) -> bool {
    let normalize = |filter: &str| {
        filter.replace("::bigint", "").replace("::text", "").replace(['(', ')', '"', ' '], "")
    };
    normalize(one) == normalize(other)
}

/// Returns a table's item in the table list of `CREATE PUBLICATION` or `ALTER PUBLICATION`, with
/// its row filter.
pub fn table_clause(table: &TableName, filter: Option<&String>) -> String {
    table.sql() + &filter.map_or_default(|filter| format!(" WHERE ({filter})"))
}

/// The statement that replaces the tables of a shard's publication.
pub fn set_tables_sql(publication: &str, filters: &RowFilters) -> String {
    let tables: Vec<_> =
        filters.iter().map(|(name, filter)| table_clause(name, Some(filter))).collect();
    format!("ALTER PUBLICATION {} SET TABLE {}", escape_identifier(publication), tables.join(", "))
}

/// Returns the SQL that creates the publication for `tables`.
pub fn create_sql(source: &PostgresConfig, tables: &[TableConfig], filters: &RowFilters) -> String {
    let publication = &source.publication;
    let names = tables.iter().map(TableName::from);
    let names: Vec<String> = names.map(|name| table_clause(&name, filters.get(&name))).collect();
    // A relay that reads only logical messages has no tables. pgoutput still requires a
    // publication, so an empty one is created.
    let template = match names.is_empty() {
        true => CREATE_TEMPLATE.replace(" FOR TABLE public.outbox", ""),
        false => CREATE_TEMPLATE.to_owned(),
    };
    fill_template(
        &template,
        &[
            ("PUBLICATION pgoutbox", &format!("PUBLICATION {}", escape_identifier(publication))),
            ("public.outbox", &names.join(", ")),
            ("'insert'", &literal(&required_operations(source).join(", "))),
        ],
    )
}

/// Returns the fix for a role that may not create the publication. It quotes the `CREATE` statement
/// in `script`, which must come from [`create_sql`].
pub fn create_as_administrator_fix(script: &str) -> String {
    let without_comments = script.find("CREATE").and_then(|at| script.get(at..));
    let first = without_comments.and_then(|sql| sql.split_once(";\n"));
    let statement = first.map_or(script, |(statement, _)| statement);
    // A fix is printed on one line, in which a line break would become `\n`.
    format!("as an administrator: `{}`", statement.replace("\n    WITH", " WITH"))
}

/// Returns a pair for each table and each operation whose `on_update`, `on_delete` or `on_truncate`
/// is not `ignore`.
fn watched_operations(source: &PostgresConfig) -> impl Iterator<Item = (&TableConfig, Operation)> {
    let with_each_operation =
        |table| Operation::ALL.into_iter().map(move |operation| (table, operation));
    let is_watched = |(table, operation): &(&TableConfig, _)| {
        table.policy_for(*operation) != OnOperation::Ignore
    };
    source.table_configs().flat_map(with_each_operation).filter(is_watched)
}

/// Returns the operations that the publication's `publish` option must include.
pub fn required_operations(source: &PostgresConfig) -> Vec<&'static str> {
    let is_watched =
        |operation: &Operation| watched_operations(source).any(|(_, other)| other == *operation);
    let others = Operation::ALL.into_iter().filter(is_watched).map(Operation::name);
    std::iter::once("insert").chain(others).collect()
}

pub fn add_table_sql(publication: &str, table: &TableName) -> String {
    format!("ALTER PUBLICATION {} ADD TABLE {}", escape_identifier(publication), table.sql())
}

/// Returns the statement that sets the `publish` option to the comma-separated `operations`.
pub fn publish_sql(publication: &str, operations: &str) -> String {
    let publication = escape_identifier(publication);
    format!("ALTER PUBLICATION {publication} SET (publish = {})", literal(operations))
}

pub async fn exists(session: &SqlSession, publication: &str) -> Result<bool, Failure> {
    let error_context = format!("checking for publication `{publication}`");
    Ok(session.query_one(&error_context, EXISTS_SQL, &[&publication]).await?.get(0))
}
