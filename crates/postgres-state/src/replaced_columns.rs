//! Says how far the relay has caught up with the migrations that replace a table's columns, and
//! warns of new ones.
//!
//! A migration that replaces a column can drop values that unread rows still need. The relay has
//! *caught up* with a migration once it has read all rows that were committed before it.

use pgoutbox_postgres_table::{Catalog, Progress, Table};
use pgoutbox_primitives::log::warn;

use super::{Repair, State, TableEntry};

impl State {
    /// Returns a transaction ID that is older than the commits of all unread rows of `table`, or 0
    /// if they can be of any age. The relay has caught up with every migration that it noticed at a
    /// lower transaction ID.
    pub fn caught_up_xid(&self, table: &Table) -> u64 {
        let Some(entry) = self.entry(table.oid) else { return 0 };
        // Polling by a status column uses no snapshot, so the entry stores the ID itself.
        if self.polled_status_column(table).is_some() {
            return entry.caught_up_xid.unwrap_or(0);
        }
        // Polling by the `xid` column finds only rows that the progress's snapshot does not see.
        // Any other read, such as a backfill, also finds rows without a usable `xid`, and only the
        // progress horizon bounds their age.
        let is_backfill = entry.pin.as_ref().is_some_and(|pin| pin.repair != Repair::Poll);
        let reads_by_xid = table.xid_column.is_some() && !is_backfill;
        let start_of = |progress: &Progress| {
            if reads_by_xid { progress.snapshot.xmax } else { progress.horizon }
        };
        // Former outbox tables that have become partitions or children of this one keep their own
        // progress, so the oldest start counts.
        let inherited = entry.pin.iter().flat_map(|pin| &pin.inherited);
        inherited
            .map(|it| start_of(&it.progress))
            .fold(start_of(&self.progress(table.oid)), u64::min)
    }

    /// Logs the replaced and dropped columns that `catalog` reveals, and that this state has yet to
    /// record.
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
    /// Sets `caught_up_xid` if the entry lacks it because an earlier release wrote the entry.
    /// `last_round_xmax` is from the snapshot of that release's last complete round of polling,
    /// which has read every table that is not pinned.
    pub(super) fn initialize_caught_up_xid(&mut self, last_round_xmax: u64) {
        let caught_up_xid = if self.pin.is_some() { 0 } else { last_round_xmax };
        self.caught_up_xid.get_or_insert(caught_up_xid);
    }
}
