//! Sequences whose values may not follow the order of the inserts.

use serde::Deserialize;

use crate::postgres::replication::quote::TableName;

#[derive(Clone, Debug, Deserialize)]
pub struct UnorderedSequence {
    /// The number of the column that uses it.
    pub(super) column: i16,
    /// As SQL.
    name: String,
    increment: i64,
    cache: i64,
}

impl UnorderedSequence {
    /// What is wrong with it, and the fix.
    pub fn problem(&self, table: &TableName, has_seq: bool) -> (String, String) {
        let Self { name, increment, cache, .. } = self;
        // An application that allocates blocks depends on the increment, so the table needs another column.
        let column = if has_seq { "outbox_seq" } else { "seq" };
        let add = format!(
            "`ALTER TABLE {} ADD COLUMN {column} bigserial`, and grant its writers USAGE on the new sequence (this \
             rewrites the table under an exclusive lock; drain the relay first)",
            table.sql()
        );
        match increment {
            1 => (
                format!(
                    "sequence `{name}` has CACHE {cache}, so each connection takes a block of values"
                ),
                format!("`ALTER SEQUENCE {name} CACHE 1`"),
            ),
            ..=0 => (format!("sequence `{name}` descends"), add),
            _ => (
                format!(
                    "sequence `{name}` has INCREMENT BY {increment}, so each application instance may take a block of values"
                ),
                add,
            ),
        }
    }
}
