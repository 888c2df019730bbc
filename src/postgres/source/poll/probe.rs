//! Rules out many idle tables with few statements.

use std::collections::BTreeMap;

use super::is_of_table;
use crate::postgres::client::SqlSession;
use crate::postgres::table::Table;
use crate::postgres::table::page::PINNED;
use crate::primitives::failure::Failure;

/// Tables per statement; each takes several locks.
pub(super) const CHUNK: usize = 50;

/// Whether each table has a row that meets its condition. A table is missing from the result if that is unknown.
pub(super) async fn probe(
    session: &SqlSession,
    tables: &[(&Table, String)],
) -> Result<BTreeMap<u32, bool>, Failure> {
    let (mut found, mut chunks) = (BTreeMap::new(), tables.chunks(CHUNK).collect::<Vec<_>>());
    while let Some(chunk) = chunks.pop() {
        let test = |(table, condition): &(&Table, String)| {
            format!(
                "CASE WHEN {} THEN EXISTS (SELECT FROM {} WHERE {condition}) END",
                table.is_same(),
                table.name.sql()
            )
        };
        let sql = format!(
            "{PINNED}SET LOCAL lock_timeout = '20ms'; SELECT {}",
            chunk.iter().map(test).collect::<Vec<_>>().join(", ")
        );
        match session.texts("checking for new rows", &sql).await {
            Ok(rows) => {
                let answer = |index: usize| Some(rows.first()?.get(index)? == "t");
                found.extend(
                    chunk
                        .iter()
                        .enumerate()
                        .filter_map(|(index, (table, _))| Some((table.oid, answer(index)?))),
                );
            }
            Err(failure) if !is_of_table(&failure) => return Err(failure),
            Err(_) if chunk.len() > 1 => chunks.extend(chunk.chunks(1)),
            Err(_) => {}
        }
    }
    Ok(found)
}
