//! Keeps the published rows of a polled partition published when it is detached and a pattern makes it a table of its own.

use std::collections::BTreeSet;

use super::{Entry, Partitions, Pin, Repair, State};
use crate::postgres::table::Table;

impl State {
    /// The [`Entry::partitions`] of a table whose round is about to end, if they change. The partitions in `attached` still
    /// belonged to the table after the round had read it. The round may have missed the others.
    pub fn changed_partitions(
        &self,
        table: &Table,
        attached: &BTreeSet<u32>,
    ) -> Option<Partitions> {
        let entry = self.entry(table.oid).filter(|it| it.pin.is_none() && it.mark.is_none())?;
        let each = table.matching_partitions.iter().filter_map(|&oid| {
            if attached.contains(&oid) {
                return Some((oid, None));
            }
            let own = entry.partitions.get(&oid)?.clone();
            Some((oid, own.or_else(|| Some(self.progress(table.oid)))))
        });
        Some(each.collect()).filter(|partitions| *partitions != entry.partitions)
    }

    /// The first entry of a table that the relay has polled as a partition. Its backfill omits the published rows.
    pub(super) fn entry_of_detached(&self, table: &Table) -> Option<Entry> {
        let mut entries = self.registry.tables.iter();
        let (&oid, root) = entries.find(|(_, it)| it.partitions.contains_key(&table.oid))?;
        if root.mark.is_some() || root.filter != table.filter {
            return None;
        }
        let own = root.partitions.get(&table.oid)?.clone();
        Some(Entry {
            name: table.name.clone(),
            progress: own.unwrap_or_else(|| self.progress(oid)),
            pin: Some(Pin::new(Repair::Backfill, "it was detached from another table")),
            key: table.valid_shard_key().cloned(),
            partitions: Partitions::new(),
            detached_from: Some((oid, root.name.clone())),
            ..root.clone()
        })
    }

    /// Whether `table` was detached from the table with this OID or name, which has the receipts of its earlier rows.
    pub fn was_partition_of(&self, table: &Table, oid: u32, name: &str) -> bool {
        let root = self.entry(table.oid).and_then(|entry| entry.detached_from.as_ref());
        root.is_some_and(|(root_oid, root_name)| *root_oid == oid || root_name.to_string() == name)
    }
}
