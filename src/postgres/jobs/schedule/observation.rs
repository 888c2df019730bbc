//! Describes a schedule table as the catalog shows it, and infers the migrations that the module `history` could not watch, because
//! they ran before it first recorded the table, or between its last record before a dump and its first one after the restore.
//!
//! The main evidence is the order of the columns, which a restore keeps although it renumbers them. A schedule table has first the
//! columns that its creation *copied* from the outbox, then its *own* ones, such as `deliver_at`, and then those *added* since.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

/// The row of `observe.sql`. Its lists of columns are sorted by number.
#[derive(Deserialize)]
pub(super) struct Observation {
    /// The server's identifier and the table's OID.
    pub(super) identity: String,
    /// The table's `relfilenode`.
    pub(super) file: i64,
    pub(super) now_micros: i64,
    pub(super) columns: Vec<ObservedColumn>,
    outbox_columns: Vec<OutboxColumn>,
    /// Whether a column was dropped after the table was created or restored.
    has_dropped_column: bool,
    /// Whether `pgoutbox.relay` can hold a history, and the connected role may read it.
    pub(super) has_state: bool,
}

#[derive(Deserialize)]
pub(super) struct ObservedColumn {
    pub(super) name: String,
    pub(super) number: i16,
    is_own: bool,
    pub(super) has_default: bool,
    /// The value that `ADD COLUMN` has given to the older rows, until the table is rewritten or restored.
    pub(super) initial_default: Option<String>,
    /// Whether the transaction that added or last altered this column also dropped one.
    was_defined_with_drop: bool,
}

#[derive(Deserialize)]
struct OutboxColumn {
    name: String,
    number: i16,
    /// Whether the column gets a fresh value at the move, so that the schedule table does not need it.
    is_fresh: bool,
}

impl Observation {
    pub(super) fn column(&self, name: &str) -> Option<&ObservedColumn> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Whether `column` was added after the table's creation.
    pub(super) fn was_added(&self, column: &ObservedColumn) -> bool {
        let last_own = self.columns.iter().rfind(|it| it.is_own);
        last_own.is_some_and(|own| column.number > own.number)
    }

    /// Returns the names that appear to have lost their column since the table's creation.
    pub(super) fn names_lost_since_creation(&self) -> BTreeSet<&str> {
        let mut names = BTreeSet::new();
        for column in &self.columns {
            if self.was_added(column) && column.was_defined_with_drop {
                names.insert(column.name.as_str());
            }
        }

        let Some(last_copied) = self.last_copied_outbox_number() else { return names };
        let is_in_outbox = |name: &str| self.outbox_columns.iter().any(|it| it.name == name);
        // A column that seems to be missing may exist under a name that the outbox has since changed.
        let has_former_name = self.columns.iter().any(|it| !it.is_own && !is_in_outbox(&it.name));
        for copied in self.outbox_columns.iter().take_while(|it| it.number <= last_copied) {
            let is_lost = match self.column(&copied.name) {
                Some(column) => self.was_added(column),
                None => self.has_dropped_column && !has_former_name,
            };
            if is_lost && !copied.is_fresh {
                names.insert(copied.name.as_str());
            }
        }
        names
    }

    /// Estimates the outbox's highest column number at the time when the schedule table was created.
    ///
    /// It takes the outbox's number for the last copied column that both tables still have, and adds one for each column that was
    /// copied after it. Returns `None` if the tables share no copied column.
    fn last_copied_outbox_number(&self) -> Option<i16> {
        let first_own = self.columns.iter().find(|it| it.is_own)?.number;
        let copies = self.columns.iter().filter(|it| it.number < first_own);
        copies.rev().find_map(|copy| {
            let mut positioned = self.outbox_columns.iter().zip(1_i16..);
            let (original, position) = positioned.find(|(it, _)| it.name == copy.name)?;
            let follows_dropped_column = original.number > position;
            if follows_dropped_column && position > copy.number {
                // The outbox has dropped and added this column, so its number says nothing about the creation.
                return None;
            }
            let later_copies = first_own - copy.number - 1;
            Some(original.number + later_copies)
        })
    }

    /// Maps the number that each surviving column had before a restore to its current one. `recorded` has the old number of each name.
    pub(super) fn numbers_after_restore(
        &self,
        recorded: &BTreeMap<&str, i16>,
    ) -> BTreeMap<i16, i16> {
        let old_numbers: BTreeSet<i16> = recorded.values().copied().collect();
        let mut survivors = BTreeMap::new();
        // `previous_old` and `previous_new` are the numbers of the last matched column before and after the restore.
        // `unknown` collects the columns after it whose names are not in `recorded`.
        let mut previous_old = 0_i16;
        let mut previous_new = 0_i16;
        let mut unknown = Vec::new();
        for column in &self.columns {
            let Some(&old) = recorded.get(column.name.as_str()) else {
                unknown.push(column.number);
                continue;
            };
            let skipped: Vec<i16> =
                old_numbers.iter().copied().filter(|it| previous_old < *it && *it < old).collect();

            // A dump leaves no unused numbers, whereas `pg_upgrade` keeps all numbers as they were.
            let is_renumbered = previous_old != previous_new || old != column.number;
            let numbers_between = (previous_new + 1..column.number).len();
            let has_unexplained_gap = is_renumbered && numbers_between > skipped.len();
            if self.was_added(column) && (old <= previous_old || has_unexplained_gap) {
                // This column is newer than the record, and so are all later ones.
                break;
            }

            if skipped.len() == unknown.len() {
                // The columns between the two survivors were renamed.
                survivors.extend(skipped.into_iter().zip(unknown.iter().copied()));
            }
            survivors.insert(old, column.number);
            previous_old = old;
            previous_new = column.number;
            unknown.clear();
        }
        survivors
    }
}
