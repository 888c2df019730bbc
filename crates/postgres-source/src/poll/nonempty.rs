//! Tests many tables for matching rows with few statements, so that the poller and the backlog
//! count can skip idle tables.

use std::collections::BTreeMap;
use std::time::Duration;

use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_table::Table;
use pgoutbox_primitives::failure::Failure;

use super::is_table_specific;

/// How many tables one statement tests. The number is limited because each table takes several
/// locks.
pub(super) const TABLES_PER_STATEMENT: usize = 50;

/// Returns, by table OID, whether each table has a row that meets its SQL condition. A table is
/// missing from the result if it could not be read.
pub(super) async fn find_nonempty_tables(
    session: &SqlSession,
    tables: &[(&Table, String)],
) -> Result<BTreeMap<u32, bool>, Failure> {
    let mut found = BTreeMap::new();
    let mut chunks = tables.chunks(TABLES_PER_STATEMENT).collect::<Vec<_>>();
    while let Some(chunk) = chunks.pop() {
        // The expression is NULL if the table's name now refers to another table.
        let has_row_sql = |(table, condition): &(&Table, String)| {
            format!(
                "CASE WHEN {} THEN EXISTS (SELECT FROM {} WHERE {condition}) END",
                table.has_same_oid_sql(),
                table.name.sql()
            )
        };
        let sql =
            format!("SELECT {}", chunk.iter().map(has_row_sql).collect::<Vec<_>>().join(", "));
        // These limits prefer index scans, and wait only briefly for a table's lock.
        let limits = Limits::LOOKUP.with_lock(Duration::from_millis(20));
        match session.query_text_rows("checking for new rows", limits, &sql).await {
            Ok(rows) => {
                for (index, (table, _)) in chunk.iter().enumerate() {
                    if let Some(has_row) = rows.first().and_then(|row| row.get(index)) {
                        found.insert(table.oid, has_row == "t");
                    }
                }
            }
            Err(failure) if !is_table_specific(&failure) => return Err(failure),
            // One of the tables caused the failure, for example with a lock, so test them one by
            // one.
            Err(_) if chunk.len() > 1 => chunks.extend(chunk.chunks(1)),
            Err(_) => {}
        }
    }
    Ok(found)
}
