//! Explains why the sequence of an order column may not follow the order of the inserts.
//!
//! Polling and backfills sort rows by that column.

use serde::Deserialize;

use crate::postgres::replication::quote::TableName;

/// A sequence whose `INCREMENT` or `CACHE` is not 1.
#[derive(Clone, Debug, Deserialize)]
pub struct UnorderedSequence {
    /// The `attnum` of the column that uses the sequence.
    pub(super) column: i16,
    /// The name of the sequence, quoted for SQL.
    name: String,
    increment: i64,
    cache: i64,
}

impl UnorderedSequence {
    /// Returns what is wrong with the sequence, and the fix. `has_seq_column` says that the table
    /// already has a column named `seq`, so that a new one needs another name.
    pub fn cause_and_fix(&self, table: &TableName, has_seq_column: bool) -> (String, String) {
        let Self { name, increment, cache, .. } = self;
        // If the increment is wrong, the fix is to add a serial column, by which the relay then
        // sorts. The increment itself must not change, because an application that
        // allocates blocks of IDs depends on it.
        let column = if has_seq_column { "outbox_seq" } else { "seq" };
        let add_column_fix = format!(
            "`ALTER TABLE {} ADD COLUMN {column} bigserial`, and grant its writers USAGE on the new sequence (this \
             rewrites the table under an exclusive lock; drain the relay first)",
            table.sql()
        );
        match increment {
            // The increment is correct, so the cache is the problem.
            1 => (
                format!(
                    "sequence `{name}` has CACHE {cache}, so each connection takes a block of values"
                ),
                format!("`ALTER SEQUENCE {name} CACHE 1`"),
            ),
            ..=0 => (format!("sequence `{name}` descends"), add_column_fix),
            _ => (
                format!(
                    "sequence `{name}` has INCREMENT BY {increment}, so each application instance may take a block of values"
                ),
                add_column_fix,
            ),
        }
    }
}
