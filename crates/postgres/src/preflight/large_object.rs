//! Refuses a payload column that holds references to large objects. Logical decoding does not
//! provide their content.

use pgoutbox_outbox::{Role, RoleSource, types};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_report::finding::Finding;
use postgres_protocol::escape::escape_identifier;

/// Returns an error for each outbox table whose payload column has the type `oid`.
pub fn check_payload_columns(catalog: &Catalog) -> Vec<Finding> {
    let check_table = |table: &Table| {
        let RoleSource::Column(index) = table.shape.role(Role::Payload) else { return None };
        let column = table.shape.columns.get(*index).filter(|it| it.type_oid == types::OID)?;
        Some(finding(&table.name, &column.name))
    };
    catalog.tables.values().filter_map(|table| check_table(table)).collect()
}

/// Builds the error for the payload column `column`, with the statement that converts it to text.
pub fn finding(table: &TableName, column: &str) -> Finding {
    let message = format!(
        "has payload column `{column}` of type `oid`: consumers would receive the number of a large \
         object instead of its content"
    );
    let column = escape_identifier(column);
    Finding::error(format!("table `{table}`"), message).fix(format!(
        "map the field as text (in JPA, replace @Lob with @Column(columnDefinition = \"text\")), and \
         deploy that with `ALTER TABLE {} ALTER {column} TYPE text USING \
         convert_from(lo_get({column}), 'UTF8')` (this rewrites the table under an exclusive lock)",
        table.sql()
    ))
}
