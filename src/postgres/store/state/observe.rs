//! Pins every table for which the configuration, the catalog or the slot leaves a doubt.

use super::{
    Checkpoint, Entry, Inherited, LossCause, Membership, Pin, ReceiptLoss, Repair, Source, State,
};
use crate::config::{PostgresConfig, SourceMode};
use crate::postgres::replication::quote::TableName;
use crate::postgres::replication::slot::{self, SlotInfo};
use crate::postgres::table::{Catalog, Leftovers, Progress, Table};
use crate::primitives::sabotage::{self, Fault};
use crate::primitives::timestamp::Timestamp;

const NOT_CONFIGURED: &str = "the relay ran without it in its configuration";
/// The only reason that implies no gap in the slot, so any other replaces it.
pub(super) const RENAMED: &str = "it was renamed while the relay ran";
const MERGED: &str = "another table of the relay has become part of it";

impl State {
    /// A shard that waits for `reshard`, and has published nothing.
    pub fn of_pending_shard(source: &PostgresConfig, catalog: &Catalog) -> Self {
        let mut state = Self::default();
        let entry = |table: &Table| (table.oid, Entry::new(table, Progress::default(), None));
        state.checkpoint.source = Source::Tables;
        state.registry_mut().tables = catalog.tables.values().map(|it| entry(it)).collect();
        state.registry_mut().shard = Membership::of(source, true);
        state.observe(source, catalog);
        state
    }

    /// Registers new tables, and pins those that a process with this configuration cannot prove anything about.
    pub fn observe(&mut self, source: &PostgresConfig, catalog: &Catalog) {
        self.remember(source);
        catalog.dropped.iter().for_each(|oid| self.retire(*oid));
        let registry = self.registry_mut();
        if source.mode == SourceMode::Wal {
            registry.prefixes = source.messages.iter().map(|it| it.prefix().to_owned()).collect();
        }
        registry.publication.clone_from(&source.publication);
        for table in catalog.tables.values() {
            if self.entry(table.oid).is_none()
                && let Some(entry) = self.entry_of_detached(table)
            {
                self.registry_mut().tables.insert(table.oid, entry);
            }
        }
        self.registry_mut().tables.retain(|oid, _| !catalog.dropped.contains(oid));
        catalog.tables.values().for_each(|table| self.observe_table(table));
        for member in catalog.others.values() {
            if let Some(root) = catalog.tables.values().find(|it| it.members.contains(&member.oid))
            {
                self.merge(member, root);
            }
        }
        for oid in self.oids().into_iter().filter(|oid| !catalog.tables.contains_key(oid)) {
            let is_renamed = self.entry(oid).is_some_and(|entry| is_listed(source, &entry.name));
            self.pin(oid, Repair::Backfill, if is_renamed { RENAMED } else { NOT_CONFIGURED });
        }
    }

    /// Hands a table that has become a partition or child over to its root, whose backfill then omits the published rows.
    fn merge(&mut self, member: &Table, root: &Table) {
        let Some(Entry { pin, key, leftovers, exemptions, .. }) = self.entry(member.oid).cloned()
        else {
            return;
        };
        let has_same_rows = key.as_ref().map(|it| (&it.column, &it.function))
            == root.valid_shard_key().map(|it| (&it.column, &it.function));
        // Another configuration of this relay may still read it under its own name.
        if !has_same_rows || self.registry.matches(&member.name) {
            return;
        }
        let Pin { repair, mut selections, mut inherited, .. } =
            pin.unwrap_or_else(|| Pin::new(Repair::Backfill, MERGED));
        selections.extend(self.after_cursor(member));
        inherited.push(Inherited {
            members: member.members.clone(),
            progress: self.progress(member.oid),
        });
        self.pin(root.oid, repair.max(Repair::Backfill), MERGED);
        self.edit_pin(root.oid, |pin| {
            pin.selections.extend(selections);
            pin.inherited.extend(inherited);
        });
        let inherited = self.horizon(member.oid, root).zip(self.horizon(root.oid, root));
        self.edit(root.oid, |entry| {
            entry.leftovers.extend(leftovers);
            exemptions.into_iter().for_each(|it| entry.exempt(it));
            entry.horizon =
                inherited.and_then(|(member, own)| entry.horizon_at(own.max(member), root));
        });
        self.forget(member.oid);
    }

    /// Adds the configured names and patterns, so that other relays do not clean matching tables.
    pub fn remember(&mut self, source: &PostgresConfig) {
        let registry = self.registry_mut();
        registry.names.extend(source.tables.iter().map(TableName::from));
        registry.add_patterns(source);
    }

    fn observe_table(&mut self, table: &Table) {
        let Some(entry) = self.entry(table.oid) else {
            let pin = Some(Pin::new(Repair::Backfill, "it is new to the relay"));
            let pin = pin.filter(|_| !sabotage::active(Fault::TrustNewTables));
            let entry = Entry::new(table, Progress::default(), pin);
            let horizon = self.registry.receipts.and_then(|it| entry.horizon_at(it.horizon, table));
            self.registry_mut().tables.insert(table.oid, Entry { horizon, ..entry });
            return;
        };
        let is_continuous = table.fingerprint.is_some() && entry.fingerprint == table.fingerprint;
        let may_have_cursor = entry.pin.is_some() || self.checkpoint.source == Source::Tables;
        let is_polled_by_xid = self.checkpoint.source == Source::Tables && entry.mark.is_none();
        if is_polled_by_xid && entry.xid_column.is_some_and(|it| it != table.xid_number()) {
            // The waiting rows have a NULL `xid`, so a round would send later rows first.
            self.pin(table.oid, Repair::Backfill, "its transaction ID column changed");
        } else if may_have_cursor && entry.order != table.order_number() {
            self.pin(table.oid, Repair::Poll, "its order column changed");
        }
        if self.checkpoint.source == Source::Slot && !is_continuous {
            self.pin(table.oid, Repair::Backfill, "its publication changed");
        }
        self.edit(table.oid, |entry| {
            entry.order = table.order_number();
            entry.xid_column = Some(table.xid_number());
            entry.fingerprint.clone_from(&table.fingerprint);
            let key = table.valid_shard_key();
            let agrees =
                entry.key.as_ref().is_none_or(|it| key.is_some_and(|key| key.agrees_with(it)));
            if agrees && (table.fingerprint.is_some() || table.filter.is_some()) {
                entry.filter.clone_from(&table.filter);
                entry.key = key.cloned();
            }
        });
        if self.horizon(table.oid, table).is_none() {
            self.edit(table.oid, |entry| entry.horizon = None);
        }
    }

    /// Pins all tables if the slot is at a position that this relay never confirmed. `pg_upgrade` also recreates slots.
    pub fn observe_slot(&mut self, slot: &SlotInfo, is_upgraded: bool, now: Timestamp) {
        let (Source::Slot, Some(confirmed)) = (self.checkpoint.source, slot.confirmed_flush_lsn)
        else {
            return;
        };
        let is_ours = confirmed <= self.checkpoint.position || slot::is_tagged(confirmed);
        if is_upgraded {
            self.pin_all(Repair::Backfill, "the server was upgraded");
        } else if !is_ours && !sabotage::active(Fault::TrustSlot) {
            self.pin_all(Repair::Backfill, "the slot was recreated or advanced by another client");
            self.interrupt_overlap();
            self.checkpoint.replaced_at = Some(now);
            self.checkpoint.was_invalidated = false;
        }
        if confirmed > self.checkpoint.position
            && slot::lacks_receipts(confirmed)
            && !sabotage::active(Fault::IgnoreReceiptTag)
        {
            self.exempt_unpublished(ReceiptLoss::at(LossCause::WriteFailure, now));
        }
        self.checkpoint.position = self.checkpoint.position.max(slot::untagged(confirmed));
    }

    /// The configured tables whose name differs from their entry's: OID, old name, new name.
    pub fn renames(&self, catalog: &Catalog) -> Vec<(u32, TableName, TableName)> {
        let renamed = |table: &Table| {
            let entry = self.entry(table.oid).filter(|entry| entry.name != table.name)?;
            Some((table.oid, entry.name.clone(), table.name.clone()))
        };
        catalog.tables.values().filter_map(|table| renamed(table)).collect()
    }

    /// The configured name of a renamed table that has a gap. The slot's backlog still has that name.
    pub fn renamed_with_gap(
        &self,
        source: &PostgresConfig,
        catalog: &Catalog,
        table: &Table,
    ) -> Option<&TableName> {
        let Entry { name, pin, fingerprint, .. } = self.entry(table.oid)?;
        // A table that another has replaced usually leaves the publication after its last row.
        let is_replaced = catalog.tables.values().any(|it| it.name == *name);
        let is_continuous =
            is_replaced || fingerprint.is_some() && *fingerprint == table.fingerprint;
        let has_gap = !is_continuous || pin.as_ref().is_some_and(|pin| pin.reason != RENAMED);
        (is_listed(source, name) && has_gap && table.order.is_some()).then_some(name)
    }

    /// Whether stored progress holds as it is. `is_original` if it was written in this database (rule 5).
    pub fn is_trusted(is_original: bool) -> bool {
        is_original || sabotage::active(Fault::TrustCopies)
    }

    /// What remains true in a logical copy of the database: names, row filters and status columns, but no OID, snapshot
    /// or position.
    pub fn in_copy(&self, catalog: &Catalog) -> Self {
        let entry = |table: &Table| {
            let known = self.registry.tables.values().find(|entry| entry.name == table.name);
            let pin = Some(Pin::new(Repair::Requested, "the database was restored"));
            let mut entry =
                known.cloned().unwrap_or_else(|| Entry::new(table, Progress::default(), None));
            entry.partitions.clear();
            entry.closed_gap = None;
            let key = entry.key.as_ref().map(|key| key.in_copy(table));
            let leftovers = entry.leftovers.iter().map(Leftovers::in_copy).collect();
            (table.oid, Entry { progress: Progress::default(), pin, key, leftovers, ..entry })
        };
        let mut copy = Self {
            checkpoint: Checkpoint { source: Source::Tables, ..Checkpoint::default() },
            ..self.clone()
        };
        copy.registry_mut().tables = catalog.tables.values().map(|table| entry(table)).collect();
        copy.keep_only_horizon_times();
        copy
    }
}

fn is_listed(source: &PostgresConfig, name: &TableName) -> bool {
    source.tables.iter().any(|it| TableName::from(it) == *name)
}
