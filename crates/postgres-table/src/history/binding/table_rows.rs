//! Checks the rows that are read from the table for values that a migration may have lost, and
//! describes the migrations that an operator should know of.
//!
//! A row must wait if it has a blank in a [`Replacement`], or a key that differs from the one in
//! the old column.

use pgoutbox_outbox::Tuple;
use pgoutbox_primitives::failure::Failure;

use super::ColumnResolver;
use crate::history::replacement::Replacement;
use crate::history::{ColumnHistory, advice};

/// A current column on which events depend, and for which `former_columns` has no `null` entry.
#[derive(Clone, Debug)]
pub struct EventColumn {
    pub name: String,
    number: i16,
    index: usize,
    /// Whether the column decides an event's key, ID, payload, route or destination.
    pub is_vital: bool,
    pub is_in_key: bool,
    /// The names of the columns that this one may have replaced.
    pub replaced_names: Vec<String>,
}

/// A warning that a column which events use was replaced, or was dropped but is optional.
pub struct MigrationNote {
    pub warning: Failure,
    /// The server's next transaction ID when the relay noticed the migration's latest step.
    pub noticed_xid: u64,
    /// Whether a row can wait because of the migration, even if only in a resend.
    pub can_hold: bool,
}

impl ColumnResolver {
    /// Fails if one of `rows`, which were read from the table, must wait because of a
    /// [`Replacement`]. The failure's fix names every such column, so that applying it releases all
    /// the rows. The rows were committed after the transaction ID `caught_up_xid`, so dropping a
    /// column before that ID cannot have lost their values.
    pub fn check_table_rows<'a>(
        &self,
        rows: impl Iterator<Item = &'a Tuple> + Clone,
        caught_up_xid: u64,
    ) -> Result<(), Failure> {
        if self.history.replaced_at.is_empty() {
            return Ok(());
        }
        let columns = self.event_columns();
        let mut first_with_blank = None;
        let mut names = Vec::new();
        for replacement in columns.iter().filter_map(|column| self.replacement(column)) {
            if rows.clone().any(|row| replacement.may_lack_value(row, caught_up_xid)) {
                names.push(replacement.name);
                first_with_blank.get_or_insert(replacement);
            } else if rows.clone().any(|row| replacement.has_changed_key(row)) {
                names.push(replacement.name);
            }
        }
        match (first_with_blank, names.first()) {
            (Some(replacement), _) => Err(advice::blanks(&self.config, &replacement, &names)),
            (None, Some(key)) => Err(advice::changed_key(&self.config, key, &names)),
            (None, None) => Ok(()),
        }
    }

    /// Returns the columns on which events depend, in the table's order, except those with a `null`
    /// entry.
    pub fn event_columns(&self) -> Vec<EventColumn> {
        let row = self.current_row();
        // Pair each configured name that affects events with the index of its column, if any.
        let bound = self.used.iter().filter(|used| used.purpose.affects_events());
        let bound: Vec<_> = bound.map(|used| (used, self.find(&row, used))).collect();

        let mut columns = Vec::new();
        for (index, (&number, column)) in self.current.by_number.iter().enumerate() {
            let uses = bound.iter().filter(|(_, it)| *it == Some(index)).map(|(used, _)| *used);
            let is_accepted = advice::accepts_null(&self.config.former_columns, &column.name);
            if uses.clone().next().is_none() || is_accepted {
                continue;
            }
            let replaced = self.history.replaced_by(number);
            let replaced_names = replaced.filter_map(|old| self.history.names.get(&old)).flatten();
            columns.push(EventColumn {
                name: column.name.clone(),
                number,
                index,
                is_vital: uses.clone().any(|used| used.is_vital),
                is_in_key: uses.clone().any(|used| used.is_in_key),
                replaced_names: replaced_names.cloned().collect(),
            });
        }
        columns
    }

    /// Describes the replacements and drops that the `earlier` history does not have.
    pub fn migrations_since(&self, earlier: &ColumnHistory) -> Vec<MigrationNote> {
        let mut notes = Vec::new();
        for column in self.event_columns() {
            if let Some(noticed_xid) = self.history.completed_at(column.number)
                && !earlier.replaced_at.contains_key(&column.number)
            {
                // A `NOT NULL` column without a default cannot have blanks, so it holds no row.
                let may_be_blank = !self.current.always_written.contains(&column.number);
                let holding = if may_be_blank { self.replacement(&column) } else { None };
                let warning = advice::replaced_column(&self.config, &column.name, holding.as_ref());
                notes.push(MigrationNote { warning, noticed_xid, can_hold: holding.is_some() });
            }
        }

        let row = self.current_row();
        for used in self.used.iter().filter(|used| used.is_optional()) {
            if let Some(number) = self.history.former_uses.get(&used.name)
                && let Some(drop) = self.history.dropped.get(number)
                && !earlier.dropped.contains_key(number)
                && self.find(&row, used).is_none()
                && !advice::accepts_null(&self.config.former_columns, &used.name)
            {
                let warning = advice::dropped_optional_column(&self.config, &used.name);
                notes.push(MigrationNote { warning, noticed_xid: drop.next_xid, can_hold: false });
            }
        }
        notes
    }

    /// Returns the instruction to set `former_columns` so that the relay sends the columns `names`
    /// as they are.
    pub fn acceptance_advice(&self, names: &[&str]) -> String {
        advice::accept_rows(&self.config, names)
    }

    /// Returns `None` unless `column` is vital and replaces another.
    fn replacement<'a>(&'a self, column: &'a EventColumn) -> Option<Replacement<'a>> {
        if !column.is_vital {
            return None;
        }
        let completed_at = self.history.completed_at(column.number)?;
        let row = self.current_row();
        let displaced = self.history.displaced_by(column.number);
        let old_indexes: Option<Vec<usize>> =
            displaced.iter().map(|old| row.index_of_number(*old)).collect();
        let old_indexes = old_indexes.unwrap_or_default();
        // Find when values may have been lost. `old_indexes` is empty if any of the old columns was
        // dropped. The loss is then dated to the migration's latest step, `completed_at`.
        let lost_at = if old_indexes.is_empty() {
            Some(completed_at)
        } else {
            // The old columns still exist. However, one of them may itself have replaced an earlier
            // column whose values were not copied.
            let loss_in = |old: i16| match self.history.dropped.get(&old) {
                Some(drop) => Some(drop.next_xid),
                None => self.history.completed_at(old),
            };
            self.history.replaced_by(column.number).filter_map(loss_in).max()
        };
        Some(Replacement {
            name: &column.name,
            index: column.index,
            is_in_key: column.is_in_key,
            // A default counts as a blank only in the key, where it could reorder events. Elsewhere
            // it is the value that the migration has chosen for the older rows.
            defaults: if column.is_in_key {
                self.known_defaults(column.number)
            } else {
                Vec::new()
            },
            old_indexes,
            lost_at,
        })
    }
}
