//! Decides whether a row that is read from the table must wait, because a migration may not have
//! copied its value to a new column.
//!
//! Unlike a streamed or parked row, such a row has today's columns, and is sent with the values
//! that it has now. The exception is a blank. A genuine blank cannot be told from a lost value, so
//! both wait until they are filled in, or a `null` entry in `former_columns` accepts them.
//!
//! The relay does not work out when a row was written. Instead, each read has a `caught_up_xid`:
//! the `xmax` of a snapshot whose rows are all processed. A replacement that may have lost values
//! is *open* until `caught_up_xid` exceeds the transaction ID at which the relay noticed that.
//! `DROP COLUMN` waits for all writers, so only newer rows are left after that point. If
//! `caught_up_xid` is 0, as in a resend, every such replacement is open.

use pgoutbox_outbox::{Tuple, Value};

/// A vital column that has replaced an earlier one. It has no `null` entry in `former_columns`, so
/// a blank in it can make a row wait.
pub(super) struct Replacement<'a> {
    pub(super) name: &'a str,
    pub(super) index: usize,
    pub(super) is_in_key: bool,
    /// The values other than NULL that count as blanks.
    pub(super) defaults: Vec<&'a str>,
    /// The indexes of the old columns, for comparing values. It is empty once any of them is
    /// dropped.
    pub(super) old_indexes: Vec<usize>,
    /// The server's next transaction ID when the relay noticed that values may be gone. It is
    /// `None` while the old columns have them all.
    pub(super) lost_at: Option<u64>,
}

impl Replacement<'_> {
    /// Whether the row has a blank that may stand for another value. That is so if the replacement
    /// is open, or if an old column still has a different value.
    pub(super) fn may_lack_value(&self, row: &Tuple, caught_up_xid: u64) -> bool {
        let is_open = self.lost_at.is_some_and(|lost_at| caught_up_xid <= lost_at);
        self.is_blank(row) && (is_open || self.differs_from_old(row))
    }

    /// Whether the row has one key in the new column, and another in an old one.
    pub(super) fn has_changed_key(&self, row: &Tuple) -> bool {
        self.is_in_key && !self.is_blank(row) && self.differs_from_old(row)
    }

    /// Whether an old column has a value that is not NULL and differs from the new column's.
    fn differs_from_old(&self, row: &Tuple) -> bool {
        let mut old_values = self.old_indexes.iter().map(|index| row.value(*index));
        old_values.any(|old| old != Some(Value::Null) && old != row.value(self.index))
    }

    fn is_blank(&self, row: &Tuple) -> bool {
        match row.value(self.index) {
            Some(Value::Null) => true,
            Some(Value::Text(text)) => self.defaults.iter().any(|it| it.as_bytes() == text),
            _ => false,
        }
    }
}
