//! Whether a publication gives the relay every event.
//!
//! A publication that misses a table, some rows or a column is silent about it: nothing arrives, and
//! idle keepalives invite the relay to confirm past what was left out. So nothing is confirmed before
//! the catalogue has been asked (docs/internals/guarantees.md, 2).

mod family;
mod fitting;
mod coverage;
mod stranger;

pub use coverage::{Coverage, coverage, no_table};
pub use family::Family;
pub use fitting::{matching, tables};
pub use stranger::{Stranger, StreamedTable, stranger};

use std::collections::HashMap;

use postgres_protocol::escape::escape_identifier;

use super::quote::{TableName, fill, literal};
use crate::config::{OnOperation, Operation, PostgresConfig, TableConfig};
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// Whether a stream ended because the server did not find the publication at the slot's position.
pub fn is_missing(failure: &Failure) -> bool {
    failure.peer_code().is_some_and(|code| [UNKNOWN, SKIPPED].contains(&code))
}

/// SQLSTATE of the error with which a stream ends if the server, up to 17, cannot find the publication in
/// the catalogue of that time (undefined_object).
const UNKNOWN: &str = "42704";

/// SQLSTATE of the warning that PostgreSQL gives instead from 18 on, when it skips the events
/// (object_not_in_prerequisite_state).
pub const SKIPPED: &str = "55000";

const TEMPLATE: &str = include_str!("../../../migrations/0003_publication.sql");

const EXISTS: &str = "SELECT EXISTS (SELECT FROM pg_publication WHERE pubname = $1::text::name)";

/// An SQL expression for the row filter in a row of `pg_publication_rel`.
const ROW_FILTER: &str = include_str!("publication/row_filter.sql");

/// An SQL subquery for the OIDs of the table `class` and of its descendants.
pub const TREE_SQL: &str = include_str!("publication/tree.sql");

/// An SQL subquery for the [`Family`] of the table `class`.
pub fn family_sql() -> String {
    include_str!("publication/family.sql").replace("$row_filter$", ROW_FILTER)
}

/// The row filter that each table of a shard must have.
pub type RowFilters = HashMap<TableName, String>;

/// Compares a generated row filter with the text that the server prints, which has more casts and fewer quotes.
pub fn is_same_filter(one: &str, other: &str) -> bool {
    let bare = |filter: &str| {
        filter.replace("::bigint", "").replace("::text", "").replace(['(', ')', '"', ' '], "")
    };
    bare(one) == bare(other)
}

/// A table as a publication lists it.
pub fn listed(table: &TableName, filter: Option<&String>) -> String {
    table.sql() + &filter.map(|filter| format!(" WHERE ({filter})")).unwrap_or_default()
}

/// The statement that replaces the tables of a shard's publication.
pub fn set_tables_sql(publication: &str, filters: &RowFilters) -> String {
    let tables: Vec<_> = filters.iter().map(|(name, filter)| listed(name, Some(filter))).collect();
    format!("ALTER PUBLICATION {} SET TABLE {}", escape_identifier(publication), tables.join(", "))
}

/// The statement that makes the publication, for `tables`.
pub fn create_sql(source: &PostgresConfig, tables: &[TableConfig], filters: &RowFilters) -> String {
    let publication = &source.publication;
    let names = tables.iter().map(TableName::from);
    let names: Vec<String> = names.map(|name| listed(&name, filters.get(&name))).collect();
    // Logical messages need a publication too, though it lists nothing.
    let template = match names.is_empty() {
        true => TEMPLATE.replace(" FOR TABLE public.outbox", ""),
        false => TEMPLATE.to_owned(),
    };
    fill(
        &template,
        &[
            ("PUBLICATION pgoutbox", &format!("PUBLICATION {}", escape_identifier(publication))),
            ("public.outbox", &names.join(", ")),
            ("'insert'", &literal(&operations(source).join(", "))),
        ],
    )
}

/// The fix for a role that may not run `create_sql`, which is the result of [`create_sql`].
pub fn create_as_administrator(create_sql: &str) -> String {
    let without_comments = create_sql.find("CREATE").and_then(|at| create_sql.get(at..));
    let first = without_comments.and_then(|sql| sql.split_once(";\n"));
    let statement = first.map_or(create_sql, |(statement, _)| statement);
    format!("as an administrator: `{statement}`")
}

/// The tables whose policy waits for a change that is no insert, each with that.
fn waiting(source: &PostgresConfig) -> impl Iterator<Item = (&TableConfig, Operation)> {
    let of = |table| Operation::ALL.into_iter().map(move |operation| (table, operation));
    let waits =
        |(table, operation): &(&TableConfig, _)| table.on(*operation) != OnOperation::Ignore;
    source.kinds().flat_map(of).filter(waits)
}

/// What the publication has to publish of its tables.
pub fn operations(source: &PostgresConfig) -> Vec<&'static str> {
    let waits = |operation: &Operation| waiting(source).any(|(_, other)| other == *operation);
    let others = Operation::ALL.into_iter().filter(waits).map(Operation::name);
    std::iter::once("insert").chain(others).collect()
}

pub fn add_table_sql(publication: &str, table: &TableName) -> String {
    format!("ALTER PUBLICATION {} ADD TABLE {}", escape_identifier(publication), table.sql())
}

pub fn publish_sql(publication: &str, operations: &str) -> String {
    let publication = escape_identifier(publication);
    format!("ALTER PUBLICATION {publication} SET (publish = {})", literal(operations))
}

pub async fn exists(session: &SqlSession, publication: &str) -> Result<bool, Failure> {
    let doing = format!("checking for publication `{publication}`");
    Ok(session.query_one(&doing, EXISTS, &[&publication]).await?.get(0))
}
