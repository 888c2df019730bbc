//! Rules out many idle tables with few statements.

use std::collections::BTreeMap;
use std::time::Duration;

use super::is_of_table;
use crate::postgres::client::{Limits, SqlSession};
use crate::postgres::table::Table;
use crate::primitives::failure::Failure;

/// Tables per statement; each takes several locks.
pub(super) const CHUNK: usize = 50;

/// Whether each table has a row that meets its condition. A table is missing from the result if that is unknown.
pub(super) async fn probe(
    session: &SqlSession,
    tables: &[(&Table, String)],
) -> Result<BTreeMap<u32, bool>, Failure> {
    let mut found = BTreeMap::new();
    let mut chunks = tables.chunks(CHUNK).collect::<Vec<_>>();
    while let Some(chunk) = chunks.pop() {
        let test = |(table, condition): &(&Table, String)| {
            format!(
                "CASE WHEN {} THEN EXISTS (SELECT FROM {} WHERE {condition}) END",
                table.is_same(),
                table.name.sql()
            )
        };
        let sql = format!("SELECT {}", chunk.iter().map(test).collect::<Vec<_>>().join(", "));
        let limits = Limits::LOOKUP.with_lock(Duration::from_millis(20));
        match session.texts("checking for new rows", limits, &sql).await {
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
