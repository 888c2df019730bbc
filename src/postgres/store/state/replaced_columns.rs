//! Says how far the relay has caught up with the migrations that replace a table's columns, and warns of new ones.

use tracing::warn;

use super::{State, TableEntry};
use crate::postgres::table::{Catalog, Progress, Table};

impl State {
    /// Returns a transaction ID such that every unprocessed row of `table` was committed after the server's next ID had that value.
    /// A migration that the relay noticed at a lower ID cannot have dropped the values of those rows.
    pub fn caught_up_xid(&self, table: &Table) -> u64 {
        let Some(entry) = self.entry(table.oid) else { return 0 };
        if self.polled_status_column(table).is_some() {
            return entry.caught_up_xid.unwrap_or(0);
        }
        // Without an `xid` column, a read starts from the horizon, and does not use the snapshot.
        let start_of = |progress: &Progress| match table.xid_column {
            Some(_) => progress.snapshot.xmax,
            None => progress.horizon,
        };
        let inherited = entry.pin.iter().flat_map(|pin| &pin.inherited);
        inherited
            .map(|it| start_of(&it.progress))
            .fold(start_of(&self.progress(table.oid)), u64::min)
    }

    /// Logs the replaced and dropped columns that `catalog` reveals, and that this state has yet to record.
    pub fn warn_of_column_migrations(&self, catalog: &Catalog) {
        for table in catalog.tables.values() {
            let Some(entry) = self.entry(table.oid) else { continue };
            if entry.columns == *table.resolver.history() {
                continue;
            }
            for note in table.resolver.migrations_since(&entry.columns) {
                warn!(table = %table.name, fix = note.warning.known_fix(), "{}", note.warning);
            }
        }
    }
}

impl TableEntry {
    /// Sets `caught_up_xid` if an earlier release wrote the entry. That release pinned a table whose rows had to wait, so any other table
    /// has caught up with its stored replacements. This must precede any update of the entry's history.
    pub(super) fn adopt_stored_replacements(&mut self) {
        let passed = self.columns.last_replacement_xid().filter(|_| self.pin.is_none());
        self.caught_up_xid.get_or_insert(passed.map_or(0, |xid| xid + 1));
    }
}
