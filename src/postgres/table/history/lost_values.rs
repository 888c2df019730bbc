//! Finds the rows whose values a migration has not copied to a replacement column. Unlike a streamed row, a row that is read from
//! the table has every current column, so it shows a *placeholder* there: NULL, or the default with which the column was added.
//!
//! A row can lack its value even if its transaction ID is newer than the migration's. The application may have written only the old column,
//! setting the status column changes `xmin`, and a transaction can get its ID after the migration's but write before it.

use crate::outbox::{Tuple, Value};

/// A row that was read from the table, with a value for each current column.
#[derive(Clone, Copy, Debug)]
pub struct TableRow<'a> {
    /// The inserting transaction if the table records it, and otherwise `xmin`.
    pub xid: u32,
    /// The transaction that wrote this version of the row, if that is known.
    pub xmin: Option<u32>,
    pub tuple: &'a Tuple,
}

impl<'a> From<(u32, &'a Tuple)> for TableRow<'a> {
    fn from((xid, tuple): (u32, &'a Tuple)) -> Self {
        Self { xid, xmin: None, tuple }
    }
}

/// A column that events use in place of an earlier one.
pub(super) struct Replacement<'a> {
    pub(super) name: &'a str,
    /// The column's position in a row.
    pub(super) index: usize,
    /// The positions of the old columns that this one replaces, for comparing values. It is `None` if any of them was dropped.
    pub(super) displaced_indexes: Option<Vec<usize>>,
    /// Rows written by this transaction or a later one are not checked for lost values. With `None`, all rows are checked.
    pub(super) trusted_from_xid: Option<u32>,
    /// The default that PostgreSQL shows in rows that predate the column. It is set only for a key column, where it counts as a placeholder.
    pub(super) fast_default: Option<&'a str>,
    /// The transaction that added the column or last altered it.
    pub(super) migration_xid: Option<u32>,
}

impl Replacement<'_> {
    /// Whether one of `rows` has a placeholder that may stand for another value.
    pub(super) fn has_lost_value<'r>(
        &self,
        mut rows: impl Iterator<Item = TableRow<'r>> + Clone,
    ) -> bool {
        let is_migrated = |row: TableRow<'_>| row.xmin.is_some() && row.xmin == self.migration_xid;
        // A migration also writes rows when it rewrites the table or fills another column, so having written a row does not
        // prove that it copied this column. At least one row that it wrote must have a value other than a placeholder.
        let has_copied_values =
            rows.clone().any(|row| is_migrated(row) && !self.has_placeholder(row));

        rows.any(|row| {
            if self.is_trusted(row) || !self.has_placeholder(row) {
                return false;
            }
            match &self.displaced_indexes {
                Some(indexes) => indexes.iter().any(|index| {
                    let earlier = row.tuple.value(*index);
                    earlier != Some(Value::Null) && earlier != row.tuple.value(self.index)
                }),
                None => !(has_copied_values && is_migrated(row)),
            }
        })
    }

    fn is_trusted(&self, row: TableRow<'_>) -> bool {
        // Transaction IDs wrap around, so the sign of their difference says which is older.
        self.trusted_from_xid.is_some_and(|first| row.xid.wrapping_sub(first).cast_signed() >= 0)
    }

    fn has_placeholder(&self, row: TableRow<'_>) -> bool {
        match row.tuple.value(self.index) {
            Some(Value::Null) => true,
            Some(Value::Text(text)) => self.fast_default.map(str::as_bytes) == Some(text),
            _ => false,
        }
    }
}
