//! The statements that prepare a table for polling, as `check` suggests them and `init` runs or prints them.

use postgres_protocol::escape::escape_identifier;

use crate::postgres::replication::quote::TableName;

/// `definition` is the text after `ON`. With a `name`, the statement is idempotent.
pub fn create_index_sql(name: Option<&str>, definition: &str, is_partitioned: bool) -> String {
    // PostgreSQL cannot build an index concurrently on a partitioned table.
    let how = if is_partitioned { "" } else { " CONCURRENTLY" };
    let name = name.map(|name| format!(" IF NOT EXISTS {}", escape_identifier(name)));
    format!("CREATE INDEX{how}{} ON {definition}", name.unwrap_or_default())
}

/// Lets `role` update the status column.
pub fn mark_grant_sql(table: &TableName, column: &str, role: &str) -> String {
    let (column, role) = (escape_identifier(column), escape_identifier(role));
    format!("GRANT UPDATE ({column}) ON {} TO {role}", table.sql())
}
