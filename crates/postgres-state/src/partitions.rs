//! Preserves the progress of a polled partition that is detached from its table.
//!
//! A detached partition whose name matches a configured pattern becomes an outbox table of its own,
//! and all its rows would be sent again. So the parent's entry in the state lists such partitions
//! by OID, in [`TableEntry::partitions`]. Each OID maps to `None` while the parent's progress holds
//! for the partition, and otherwise to the progress at which the partition left.
//!
//! A table that is polled by its status column (`mark`) does not need this, because the rows carry
//! their own status.

use std::collections::BTreeSet;

use pgoutbox_postgres_table::Table;

use super::{Partitions, Pin, Repair, State, TableEntry};

impl State {
    /// Returns the table's new list of partitions, or `None` if it stays the same. Call this at the
    /// end of a round, before the progress advances.
    ///
    /// The partitions in `attached` still belonged to the table after the round had read it, so
    /// they follow the table's progress. Any other partition may have been detached before the
    /// round reached it. If it is already in the list, it keeps the progress that it had before
    /// this round. Otherwise it stays out of the list.
    pub fn changed_partitions(
        &self,
        table: &Table,
        attached: &BTreeSet<u32>,
    ) -> Option<Partitions> {
        let entry =
            self.entry(table.oid).filter(|entry| entry.pin.is_none() && entry.mark.is_none())?;
        // These are the partitions whose names match a configured pattern.
        let partitions = table.matching_partitions.iter().filter_map(|&oid| {
            if attached.contains(&oid) {
                return Some((oid, None));
            }
            let own_progress = entry.partitions.get(&oid)?.clone();
            let progress = own_progress.unwrap_or_else(|| self.progress(table.oid));
            Some((oid, Some(progress)))
        });
        let partitions: Partitions = partitions.collect();
        (partitions != entry.partitions).then_some(partitions)
    }

    /// Builds the entry of a new table that the relay has polled as a partition, so that its
    /// backfill omits the processed rows. Returns `None` if it was no such partition, or if its
    /// former parent's progress does not apply to it.
    pub(super) fn entry_for_detached_partition(&self, table: &Table) -> Option<TableEntry> {
        let mut entries = self.registry.tables.iter();
        let (&parent_oid, parent) =
            entries.find(|(_, entry)| entry.partitions.contains_key(&table.oid))?;
        // The parent's progress does not say which rows were sent if the parent is polled by its
        // status column. It also covers only the rows that meet the parent's `filter`, the
        // SQL condition for this relay's events, so another filter could select unsent rows.
        if parent.mark.is_some() || parent.filter != table.filter {
            return None;
        }
        let own_progress = parent.partitions.get(&table.oid)?.clone();
        Some(TableEntry {
            name: table.name.clone(),
            progress: own_progress.unwrap_or_else(|| self.progress(parent_oid)),
            pin: Some(Pin::new(Repair::Backfill, "it was detached from another table")),
            filter_columns: table.filter_columns(),
            key: table.valid_shard_key().cloned(),
            partitions: Partitions::new(),
            detached_from: Some((parent_oid, parent.name.clone())),
            ..parent.clone()
        })
    }

    /// Whether `table` was detached from the table with this OID or name. If so, the receipts of
    /// the rows that were sent before the detachment are stored under that former parent.
    pub fn was_partition_of(&self, table: &Table, oid: u32, name: &str) -> bool {
        let root = self.entry(table.oid).and_then(|entry| entry.detached_from.as_ref());
        root.is_some_and(|(root_oid, root_name)| *root_oid == oid || root_name.to_string() == name)
    }
}
