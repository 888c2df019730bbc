//! Builds the `GRANT` that a relay needs to mark rows.

use pgoutbox_postgres_replication::quote::TableName;
use postgres_protocol::escape::escape_identifier;

/// Returns the statement that lets the database role `role` update the status column `column`.
pub fn mark_grant_sql(table: &TableName, column: &str, role: &str) -> String {
    let column = escape_identifier(column);
    let role = escape_identifier(role);
    format!("GRANT UPDATE ({column}) ON {} TO {role}", table.sql())
}
