//! Finds the rows whose values a migration has not copied to a replacement column. Unlike a streamed row, a row that is read from
//! the table has every current column, so it shows a *placeholder* there: NULL, or the default with which the column was added.
//!
//! A row can lack its value even if its transaction ID is newer than the migration's. The application may have written only the old column,
//! setting the status column changes `xmin`, and a transaction can get its ID after the migration's but write before it.

use crate::outbox::{Tuple, Value, time_micros};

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

/// The columns that can show that a row was inserted after a replacement. Its `xmin` cannot, because every `UPDATE` renews that.
#[derive(Clone, Copy)]
pub(super) struct AgeEvidence {
    /// The position of the `xid` column.
    pub(super) xid_index: Option<usize>,
    /// The position of `created_at`.
    pub(super) created_at_index: Option<usize>,
    /// The lowest value of `created_at` that certainly follows the replacement.
    pub(super) min_created_at_micros: i64,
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
    /// The columns that must confirm that a row with a later transaction ID was inserted after the replacement, and not just updated.
    /// With `None`, as for a column outside the key, the transaction ID is enough.
    pub(super) age_evidence: Option<AgeEvidence>,
    pub(super) number: i16,
    pub(super) is_in_key: bool,
    /// The column's known defaults. They are listed only for a key column, where they count as placeholders.
    pub(super) defaults: Vec<&'a str>,
    /// The transactions that have rewritten the table. As a row's `xmin`, they say nothing about its age or its values.
    pub(super) rewrite_xids: &'a [u32],
    /// The transaction that added the column or last altered it.
    pub(super) migration_xid: Option<u32>,
}

impl Replacement<'_> {
    /// Whether one of `rows` has a placeholder that may stand for another value.
    pub(super) fn has_lost_value<'r>(
        &self,
        mut rows: impl Iterator<Item = TableRow<'r>> + Clone,
    ) -> bool {
        let copying_xid = self.migration_xid.filter(|xid| !self.rewrite_xids.contains(xid));
        let is_migrated = |row: TableRow<'_>| row.xmin.is_some() && row.xmin == copying_xid;
        // A migration also writes rows when it fills another column, so having written a row does not
        // prove that it copied this column. At least one row that it wrote must have a value other than a placeholder.
        let has_copied_values =
            rows.clone().any(|row| is_migrated(row) && !self.has_placeholder(row));

        rows.any(|row| {
            if self.is_trusted(row) || !self.has_placeholder(row) {
                return false;
            }
            // The copy may have been partial, so this evidence is not enough for a key.
            let seems_copied = !self.is_in_key && has_copied_values && is_migrated(row);
            self.differs_from_old(row).unwrap_or(!seems_copied)
        })
    }

    /// Whether an old column has another value, other than NULL. Returns `None` if it was dropped.
    pub(super) fn differs_from_old(&self, row: TableRow<'_>) -> Option<bool> {
        let mut old_values = self.displaced_indexes.as_ref()?.iter().map(|it| row.tuple.value(*it));
        Some(old_values.any(|old| old != Some(Value::Null) && old != row.tuple.value(self.index)))
    }

    /// Whether the row was inserted after the replacement.
    fn is_trusted(&self, row: TableRow<'_>) -> bool {
        self.has_later_xid(row) && !self.may_be_updated_old_row(row)
    }

    /// Whether the row may be older than the replacement, and owe its transaction ID to an `UPDATE`.
    pub(super) fn may_be_updated_old_row(&self, row: TableRow<'_>) -> bool {
        let Some(evidence) = self.age_evidence else { return false };
        let text_at = |index: usize| match row.tuple.value(index) {
            Some(Value::Text(text)) => Some(text),
            _ => None,
        };
        let has_inserting_xid = evidence.xid_index.and_then(text_at).is_some();
        let created_at = evidence.created_at_index.and_then(text_at).and_then(time_micros);
        !has_inserting_xid && created_at.is_none_or(|it| it < evidence.min_created_at_micros)
    }

    /// Whether the row's transaction ID follows the replacement.
    pub(super) fn has_later_xid(&self, row: TableRow<'_>) -> bool {
        self.trusted_from_xid.is_some_and(|first| !self.may_precede(row.xid, first))
    }

    /// Whether the values that show the transaction ID `xid` may have been written before the transaction `first`.
    pub(super) fn may_precede(&self, xid: u32, first: u32) -> bool {
        precedes(xid, first) || self.rewrite_xids.contains(&xid)
    }

    fn has_placeholder(&self, row: TableRow<'_>) -> bool {
        match row.tuple.value(self.index) {
            Some(Value::Null) => true,
            Some(Value::Text(text)) => self.defaults.iter().any(|it| it.as_bytes() == text),
            _ => false,
        }
    }
}

/// Transaction IDs wrap around, so the sign of their difference says which is older.
fn precedes(xid: u32, other: u32) -> bool {
    xid.wrapping_sub(other).cast_signed() < 0
}
