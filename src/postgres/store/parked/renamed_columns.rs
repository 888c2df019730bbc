//! Finds the current names of a parked event's columns, so that it can still be routed after a column was renamed.
//!
//! Events are stored without attribute numbers, which the replication stream does not carry. A renamed column is recognized
//! by its type and its position between columns that kept their names. If that is ambiguous, it keeps its stored name.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use super::stored::{StoredEvent, unescape_string};
use super::text::TextEncoding;
use crate::outbox::Column;
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// The type of a dropped column in `pg_attribute`.
const DROPPED_TYPE_OID: u32 = 0;

/// Selects the name and type OID of each column of the table `$1.$2`, including dropped ones. The recursion resolves a
/// domain to its base type, because that is the type that events have.
const COLUMNS_SQL: &str = "\
SELECT attname::text, (
    WITH RECURSIVE base (id, depth) AS (
        SELECT atttypid, 0 UNION ALL SELECT typbasetype, depth + 1 FROM base JOIN pg_type ON oid = id WHERE typtype = 'd')
    SELECT id FROM base ORDER BY depth DESC LIMIT 1)
FROM pg_attribute
JOIN pg_class AS class ON class.oid = attrelid
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE schema.nspname = $1::text::name AND class.relname = $2::text::name AND attnum > 0
ORDER BY attnum";

/// Caches the columns of each table, including dropped ones, by schema and table name.
#[derive(Default)]
pub(super) struct ColumnCache(HashMap<(String, String), Vec<Column>>);

impl ColumnCache {
    /// Updates the column names in `stored`, and returns whether any changed.
    /// Stored names are escaped, so the new ones are escaped too, as the database's `encoding` requires.
    pub(super) async fn update_column_names(
        &mut self,
        session: &SqlSession,
        stored: &mut StoredEvent<'_>,
        encoding: TextEncoding,
    ) -> Result<bool, Failure> {
        let is_logical_message = stored.table_schema.is_empty();
        if is_logical_message {
            return Ok(false);
        }

        let table_name =
            (unescape_string(&stored.table_schema), unescape_string(&stored.table_name));
        let current = match self.0.entry(table_name) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let (schema, table) = entry.key();
                let context = format!("reading the columns of `{schema}.{table}`");
                let rows = session.query(&context, COLUMNS_SQL, &[schema, table]).await?;
                entry.insert(
                    rows.iter()
                        .map(|row| Column { name: row.get(0), type_oid: row.get(1) })
                        .collect(),
                )
            }
        };

        let columns = stored.columns();
        let renames = find_renames(&columns, current);
        for (column, name) in columns.iter().zip(&mut stored.column_names) {
            if let Some((_, new)) = renames.iter().find(|(old, _)| *old == column.name) {
                *name = encoding.escape(new.as_bytes()).into_owned().into();
            }
        }
        Ok(!renames.is_empty())
    }
}

/// Returns the old and the new name of each renamed column.
fn find_renames<'a>(stored: &'a [Column], current: &'a [Column]) -> Vec<(&'a str, &'a str)> {
    let has_name =
        |columns: &[Column], column: &Column| columns.iter().any(|other| other.name == column.name);
    let unchanged_in_stored = stored.iter().filter(|it| has_name(current, it)).map(|it| &it.name);
    let unchanged_in_current = current.iter().filter(|it| has_name(stored, it)).map(|it| &it.name);
    if !unchanged_in_stored.eq(unchanged_in_current) {
        // The columns were reordered, so positions prove nothing.
        return Vec::new();
    }

    // The unchanged columns split both lists into corresponding runs of other columns. `rsplit` yields them from the end,
    // so that the last run, to which `ADD COLUMN` appends, has index 0.
    let old_runs = stored.rsplit(|column| has_name(current, column));
    let new_runs = current.rsplit(|column| has_name(stored, column));
    let mut found = Vec::new();
    for (index_from_end, (old_run, new_run)) in old_runs.zip(new_runs).enumerate() {
        let is_last_run = index_from_end == 0;
        for (index, column) in old_run.iter().enumerate() {
            let has_same_type = |other: &&Column| other.type_oid == column.type_oid;
            let is_type_unique = |run: &[Column]| run.iter().filter(has_same_type).count() == 1;
            // Runs of equal length are matched by position, and others by type.
            let renamed = if old_run.len() == new_run.len() {
                new_run.get(index).filter(has_same_type)
            } else if is_type_unique(old_run) && is_type_unique(new_run) {
                // In the last run, the search stops at a dropped column. That could be the stored column itself, and a later one of the
                // same type would then be a new column rather than a renamed one.
                new_run
                    .iter()
                    .take_while(|other| !is_last_run || other.type_oid != DROPPED_TYPE_OID)
                    .find(has_same_type)
            } else {
                None
            };
            if let Some(renamed) = renamed {
                found.push((&*column.name, &*renamed.name));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses columns from words such as `a1`: a one-letter name and a type OID. `.0` is a dropped column.
    fn columns(words: &str) -> Vec<Column> {
        let column = |(name, oid): (&str, &str)| Column {
            name: name.to_owned(),
            type_oid: oid.parse().unwrap(),
        };
        words.split(' ').map(|word| word.split_at(1)).map(column).collect()
    }

    #[test]
    fn only_unambiguous_renames_are_followed() {
        let stored = columns("a1 b1 c2");
        for (current, expected) in [
            // An added column is not a rename.
            ("a1 b1 c2 x2", &[][..]),
            // Renames are found by position, and by type beside an added or a dropped column.
            ("x1 y1 c2", &[("a", "x"), ("b", "y")]),
            ("a1 b1 x2 y3", &[("c", "x")]),
            ("a1 .0 x1 c2", &[("b", "x")]),
            // `c` may have been dropped, and `x` added.
            ("a1 b1 .0 x2", &[]),
            // Either `x` or `y` could be `b`.
            ("a1 x1 y1 c2", &[]),
            // The type differs.
            ("a1 b1 x3", &[]),
            // The columns were reordered.
            ("b1 a1 x2", &[]),
        ] {
            assert_eq!(find_renames(&stored, &columns(current)), expected, "{current}");
        }
    }
}
