//! Decides what happens to a table that a migration has renamed aside, and whose name another
//! table, its *successor*, has taken.
//!
//! A polling relay sends the replaced table's remaining rows before it reads the
//! successor. Afterwards the table is *superseded*, and is not read again, because its rows would
//! follow newer events of their keys. It is superseded at once if a slot delivers its rows, or if
//! an earlier version of pgoutbox has already read the successor.
//!
//! In WAL mode, a replaced table follows the shared progress for as long as it stays published, so
//! that its last rows count as processed once they are delivered. A row that is written under its
//! new name halts the reader, and so keeps that progress from passing it.
//!
//! The successor's pin also names the replaced table as its *predecessor*. That makes the successor
//! wait in two other cases. In WAL mode, it waits for the predecessor's events in the
//! slot (`source::progress::successors`). When polling, it waits for a predecessor that is still
//! configured, under its new name.

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::{Catalog, Table};

use super::{Repair, Source, State};

impl State {
    /// Returns the OID of the table that the pinned table `oid` has replaced.
    pub fn predecessor_of(&self, oid: u32) -> Option<u32> {
        self.pin_of(oid)?.predecessor
    }

    /// Maps the OID of each table that has no entry yet to that of the table whose name it has
    /// taken, if any. An old table that has become a partition of the new one does not count,
    /// because the backfill reads both in order.
    pub(super) fn find_predecessors(&self, catalog: &Catalog) -> BTreeMap<u32, u32> {
        let predecessor = |table: &Table| {
            let (oid, _) = self.registry.tables.iter().rfind(|(oid, entry)| {
                entry.name == table.name && !entry.is_superseded && !table.member_oids.contains(oid)
            })?;
            Some((table.oid, *oid))
        };
        let new_tables = catalog.tables.values().filter(|table| self.entry(table.oid).is_none());
        new_tables.filter_map(|table| predecessor(table)).collect()
    }

    /// Returns the successor that must not be read until the unconfigured table `oid` is finished.
    pub(super) fn waiting_successor<'a>(
        &self,
        source: &PostgresConfig,
        catalog: &'a Catalog,
        oid: u32,
    ) -> Option<&'a Table> {
        let is_polling =
            source.mode == SourceMode::Table && self.checkpoint.source == Source::Tables;
        if !is_polling || self.entry(oid)?.is_superseded {
            return None;
        }
        let successor = self.successor(catalog, oid)?;
        // A new table stays pinned for a backfill until it has been read. Every repair that sorts
        // after `Poll` is a backfill.
        let is_unread = self.entry(successor.oid).is_none()
            || self.pin_of(successor.oid).is_some_and(|pin| pin.repair > Repair::Poll);
        is_unread.then_some(successor)
    }

    /// Returns the configured table that has taken the stored name of the table `oid`. A table that
    /// has become a partition has no successor, because its rows are read through its parent.
    pub(super) fn successor<'a>(&self, catalog: &'a Catalog, oid: u32) -> Option<&'a Table> {
        let name = &self.entry(oid)?.name;
        if catalog.tables.values().any(|table| table.member_oids.contains(&oid)) {
            return None;
        }
        catalog.tables.values().find(|table| table.name == *name).map(AsRef::as_ref)
    }

    /// Returns the OIDs of the tables whose stored name is configured, whatever their name is now.
    /// The WAL reader must not ignore their rows, because the shared progress may apply to them.
    pub fn outbox_oids(&self, source: &PostgresConfig) -> BTreeSet<u32> {
        let is_configured = |name: &TableName| source.table(&name.schema, &name.table).is_some();
        let entries = self.registry.tables.iter().filter(|(_, entry)| is_configured(&entry.name));
        entries.map(|(oid, _)| *oid).collect()
    }

    /// Whether the shared progress is true of the replaced table `oid`: the slot has every row that
    /// was unprocessed at the rename or written since, and the reader delivers it or halts at it.
    pub(super) fn is_still_streamed(
        &self,
        source: &PostgresConfig,
        catalog: &Catalog,
        oid: u32,
    ) -> bool {
        let Some((entry, table)) = self.entry(oid).zip(catalog.get(oid)) else { return false };
        let is_streaming = source.mode == SourceMode::Wal && self.checkpoint.source == Source::Slot;
        let was_always_covered =
            table.fingerprint.is_some() && entry.fingerprint == table.fingerprint;
        // Once a table is superseded, its pin says that this proof has failed before, or that an
        // earlier release has streamed past the table.
        let has_no_gap =
            entry.pin.as_ref().is_none_or(|pin| pin.is_rename_only && !entry.is_superseded);
        // The reader ignores rows that arrive under the OID of an unconfigured relative.
        is_streaming && was_always_covered && has_no_gap && table.is_streamed_as_itself
    }

    /// Pins a replaced table until the poller reads it. Its cursors stay valid, so a restart does
    /// not repeat the settled rows.
    pub(super) fn pin_replaced(&mut self, oid: u32) {
        if self.pin_of(oid).is_none() {
            // `pin` discards the table's cursors, so the cursor of the unfinished round is saved
            // and restored.
            let round = self.checkpoint.round.clone();
            self.pin(oid, Repair::Poll, "another table has taken its name");
            self.checkpoint.round = round;
        }
    }

    /// Records that the successor of the replaced table `oid` no longer waits for it.
    pub fn supersede(&mut self, oid: u32) {
        self.edit_entry(oid, |entry| entry.is_superseded = true);
    }
}
