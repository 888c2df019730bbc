//! The statements that prepare a table for polling, as `check` suggests them and `init` runs or prints them.

use postgres_protocol::escape::escape_identifier;

use crate::postgres::replication::quote::TableName;

/// Lets `role` update the status column.
pub fn mark_grant_sql(table: &TableName, column: &str, role: &str) -> String {
    let column = escape_identifier(column);
    let role = escape_identifier(role);
    format!("GRANT UPDATE ({column}) ON {} TO {role}", table.sql())
}
