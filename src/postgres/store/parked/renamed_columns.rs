//! Finds the current names of a stored event's columns.
//!
//! Events are stored without attribute numbers, which the replication stream does not carry. A renamed column is recognized
//! by its type and its position between columns that kept their names. If that is ambiguous, it keeps its stored name.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use super::stored::{StoredEvent, text_of};
use super::text::TextColumn;
use crate::outbox::Column;
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// The type of a dropped column in `pg_attribute`.
const DROPPED: u32 = 0;

// Events have the base type of a domain.
const ATTRIBUTES: &str = "\
SELECT attname::text, (
    WITH RECURSIVE base (id, depth) AS (
        SELECT atttypid, 0 UNION ALL SELECT typbasetype, depth + 1 FROM base JOIN pg_type ON oid = id WHERE typtype = 'd')
    SELECT id FROM base ORDER BY depth DESC LIMIT 1)
FROM pg_attribute
JOIN pg_class AS class ON class.oid = attrelid
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE schema.nspname = $1::text::name AND class.relname = $2::text::name AND attnum > 0
ORDER BY attnum";

/// Caches the columns of tables, including dropped ones.
#[derive(Default)]
pub(super) struct ColumnCache(HashMap<(String, String), Vec<Column>>);

impl ColumnCache {
    /// Updates the column names in `stored`, and returns whether any changed.
    pub(super) async fn rename(
        &mut self,
        session: &SqlSession,
        stored: &mut StoredEvent<'_>,
        text: TextColumn,
    ) -> Result<bool, Failure> {
        if stored.table_schema.is_empty() {
            return Ok(false);
        }
        let current =
            match self.0.entry((text_of(&stored.table_schema), text_of(&stored.table_name))) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let (schema, table) = entry.key();
                    let doing = format!("reading the columns of `{schema}.{table}`");
                    let rows = session.query(&doing, ATTRIBUTES, &[schema, table]).await?;
                    entry.insert(
                        rows.iter()
                            .map(|row| Column { name: row.get(0), type_oid: row.get(1) })
                            .collect(),
                    )
                }
            };
        let columns = stored.columns();
        let renames = renames(&columns, current);
        for (column, name) in columns.iter().zip(&mut stored.column_names) {
            if let Some((_, new)) = renames.iter().find(|(old, _)| *old == column.name) {
                *name = text.escape(new.as_bytes()).into_owned().into();
            }
        }
        Ok(!renames.is_empty())
    }
}

/// The old and new name of each renamed column.
fn renames<'a>(stored: &'a [Column], current: &'a [Column]) -> Vec<(&'a str, &'a str)> {
    let is_in = |all: &[Column], column: &Column| all.iter().any(|it| it.name == column.name);
    let kept = stored.iter().filter(|it| is_in(current, it)).map(|it| &it.name);
    if !kept.eq(current.iter().filter(|it| is_in(stored, it)).map(|it| &it.name)) {
        // The columns were reordered, so positions prove nothing.
        return Vec::new();
    }
    let gaps = stored.rsplit(|it| is_in(current, it)).zip(current.rsplit(|it| is_in(stored, it)));
    let mut found = Vec::new();
    for (from_end, (old, new)) in gaps.enumerate() {
        for (index, column) in old.iter().enumerate() {
            let has_type = |it: &&Column| it.type_oid == column.type_oid;
            let renamed = if old.len() == new.len() {
                new.get(index).filter(has_type)
            } else if [old, new].iter().all(|gap| gap.iter().filter(has_type).count() == 1) {
                // At the end of the table, a column that follows a dropped one may have been added since.
                new.iter().take_while(|it| from_end > 0 || it.type_oid != DROPPED).find(has_type)
            } else {
                None
            };
            found.extend(renamed.map(|it| (&*column.name, &*it.name)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a one-letter name and a type.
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
            ("a1 b1 c2 x2", &[][..]),
            ("x1 y1 c2", &[("a", "x"), ("b", "y")]),
            ("a1 b1 x2 y3", &[("c", "x")]),
            ("a1 .0 x1 c2", &[("b", "x")]),
            ("a1 b1 .0 x2", &[]),
            ("a1 x1 y1 c2", &[]),
            ("a1 b1 x3", &[]),
            ("b1 a1 x2", &[]),
        ] {
            assert_eq!(renames(&stored, &columns(current)), expected, "{current}");
        }
    }
}
