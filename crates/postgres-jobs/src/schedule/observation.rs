//! Describes a schedule table as the catalog shows it, and recognizes its recorded columns after a
//! dump and restore.
//!
//! The module `history` records each column by its number (`attnum`). A restore renumbers the
//! columns but keeps their order, so they are recognized by their names and that order. A schedule
//! table has first the columns that its creation *copied* from the outbox, then its *own* ones,
//! such as `deliver_at`, and then those *added* since.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

/// A schedule table as the query in `observe.sql` describes it. `columns` is sorted by number.
#[derive(Deserialize)]
pub(super) struct Observation {
    /// The server's identifier and the table's OID.
    pub(super) identity: String,
    pub(super) now_micros: i64,
    pub(super) columns: Vec<ObservedColumn>,
    /// Whether `pgoutbox.relay` can hold the table's column history, and the connected role may
    /// read it.
    pub(super) has_state: bool,
}

#[derive(Deserialize)]
pub(super) struct ObservedColumn {
    pub(super) name: String,
    pub(super) number: i16,
    /// Whether this is one of the schedule table's own columns, such as `deliver_at`.
    is_own: bool,
    /// The value that existing rows got when the column was added (`attmissingval`). A rewrite or
    /// a restore erases that, so the current default is used instead, if it is a literal.
    pub(super) initial_default: Option<String>,
}

impl Observation {
    pub(super) fn column(&self, name: &str) -> Option<&ObservedColumn> {
        self.columns.iter().find(|column| column.name == name)
    }

    fn was_added(&self, column: &ObservedColumn) -> bool {
        let last_own = self.columns.iter().rfind(|it| it.is_own);
        last_own.is_some_and(|own| column.number > own.number)
    }

    /// Maps the number that each surviving column had before a restore to its current one.
    /// `recorded` has the old number of each name.
    pub(super) fn numbers_after_restore(
        &self,
        recorded: &BTreeMap<&str, i16>,
    ) -> BTreeMap<i16, i16> {
        let old_numbers: BTreeSet<i16> = recorded.values().copied().collect();
        let mut survivors = BTreeMap::new();
        // `previous_old` and `previous_new` are the numbers of the last matched column before and
        // after the restore. `unknown` collects the columns after it whose names are not in
        // `recorded`.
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

            // A column with a recorded name is still new if it is out of order, or if it follows a
            // new column. For example, if the record has `a, b` and the table has `a, x, b`, then
            // `x` is new, and so is `b`. `skipped` has the recorded columns between two matches.
            //
            // Column numbers reveal such an `x` only after a dump, which leaves no number unused.
            // `pg_upgrade` keeps all numbers, including those of dropped columns.
            let is_renumbered = previous_old != previous_new || old != column.number;
            let numbers_between = (previous_new + 1..column.number).len();
            let has_unexplained_gap = is_renumbered && numbers_between > skipped.len();
            if self.was_added(column) && (old <= previous_old || has_unexplained_gap) {
                // This column only reuses a recorded name. It and all later columns are new.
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
