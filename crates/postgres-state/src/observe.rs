//! Reconciles the stored state with the current configuration, catalog and slot, without I/O. It
//! pins every table whose rows may have been missed, before the relay's progress can advance past
//! them.
//!
//! A table is *replaced* if it was renamed aside and another table, its *successor*, has taken its
//! name. The replaced table is the successor's *predecessor*. It is *superseded* once the successor
//! need not wait for its rows. The module `replacement` has the rules.
//!
//! A table's entry in the registry remembers:
//!
//! - `fingerprint`: a summary of the catalog rows that put the table in the publication, or `None`
//!   if it is not covered;
//! - `order` and `xid_column`: the columns by which reads sort rows and find new ones;
//! - `filter` and `key`: the row filter, and the shard key that a shard's filter hashes;
//! - `mark` and `leftovers`: the polled status column, and the records of the leftovers;
//! - `horizon` and `exemptions`: which rows need a receipt.

use std::sync::Arc;

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_replication::publication::Family;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_replication::slot::{self, SlotInfo};
use pgoutbox_postgres_table::{Catalog, Leftovers, Progress, Table};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_primitives::timestamp::Timestamp;

use super::{
    Checkpoint, GrantWait, InheritedProgress, LossCause, Membership, Pin, PossibleLoss,
    PossibleLossCause, ReceiptLoss, Repair, Source, State, TableEntry,
};

const REASON_NOT_CONFIGURED: &str = "the relay ran without it in its configuration";
const REASON_MERGED: &str = "another table of the relay has become part of it";

impl State {
    /// Returns the state of a new shard, which has processed nothing and waits for `reshard` to
    /// activate it.
    pub fn of_pending_shard(source: &PostgresConfig, catalog: &Catalog) -> Self {
        let mut state = Self::default();
        let entry = |table: &Table| {
            (table.oid, TableEntry::new(table, Progress::default(), /* pin */ None))
        };
        state.checkpoint.source = Source::Tables;
        state.registry_mut().tables = catalog.tables.values().map(|it| entry(it)).collect();
        state.registry_mut().shard = Membership::from_config(source, /* is_pending */ true);
        state.reconcile(source, catalog);
        state
    }

    /// Registers new tables, removes dropped ones, and pins those that have changed or whose rows
    /// this configuration may skip.
    pub fn reconcile(&mut self, source: &PostgresConfig, catalog: &Catalog) {
        self.remember_configured_tables(source);
        // Remember each dropped table, so that the audit does not credit its receipts to another
        // table. `retire_table` explains how that could happen.
        for oid in &catalog.dropped {
            self.retire_table(*oid);
        }
        let registry = self.registry_mut();
        if source.mode == SourceMode::Wal {
            registry.prefixes = source.messages.iter().map(|it| it.prefix().to_owned()).collect();
            registry.remember_message_settings(&source.messages);
        }
        registry.publication.clone_from(&source.publication);

        // A detached partition that is now an outbox table takes over its former parent's progress.
        // That parent may have been dropped, so this must happen before the entries of
        // dropped tables are removed.
        for table in catalog.tables.values() {
            if self.entry(table.oid).is_none()
                && let Some(entry) = self.entry_for_detached_partition(table)
            {
                self.registry_mut().tables.insert(table.oid, entry);
            }
        }
        // A dropped table can be a predecessor too, because the slot can still have its events. The
        // predecessors are therefore found before the dropped tables' entries are removed.
        let predecessors = self.find_predecessors(catalog);
        self.watch_deletions(catalog, &predecessors);
        let history_ends: Vec<_> = predecessors
            .iter()
            .map(|(oid, predecessor)| (*oid, self.end_of_history(*predecessor)))
            .collect();
        self.registry_mut().tables.retain(|oid, _| !catalog.dropped.contains(oid));
        for table in catalog.tables.values() {
            self.reconcile_table(table);
            self.guard_table_without_required_column(table);
            self.remove_futile_gap_guard(source, table);
        }
        for (oid, predecessor) in predecessors {
            self.edit_pin(oid, |pin| pin.predecessor = Some(predecessor));
        }
        for (oid, end) in history_ends {
            self.inherit_history(oid, end);
        }

        // A known table that is no longer configured may have become part of a configured one.
        // Otherwise the next loop pins it. A replaced table that the poller is finishing is in both
        // `catalog.tables` and `catalog.unconfigured`, and must not be merged.
        for member in
            catalog.unconfigured.values().filter(|it| !catalog.tables.contains_key(&it.oid))
        {
            if let Some(root) =
                catalog.tables.values().find(|it| it.member_oids.contains(&member.oid))
            {
                self.merge_into_root(member, root);
            }
        }
        for oid in self.table_oids().into_iter().filter(|oid| !catalog.tables.contains_key(oid)) {
            // The poller must finish this replaced table before it reads the successor.
            if self.waiting_successor(source, catalog, oid).is_some() {
                self.pin_replaced(oid);
                continue;
            }
            if self.successor(catalog, oid).is_some() {
                let is_still_streamed = self.is_still_streamed(source, catalog, oid);
                self.supersede(oid);
                if is_still_streamed {
                    // A check between the rename and the successor's creation may have pinned it.
                    self.edit_entry(oid, |entry| entry.pin = None);
                    continue;
                }
            }
            // If the stored name is still configured but no longer leads to this OID, the table was
            // renamed.
            let is_renamed = self.entry(oid).is_some_and(|entry| is_listed(source, &entry.name));
            if is_renamed {
                self.pin_renamed(oid);
            } else {
                self.pin(oid, Repair::Backfill, REASON_NOT_CONFIGURED);
            }
        }
    }

    /// Moves the entry of `member`, which has become a partition or child of `root`, into that of
    /// `root`. The root is pinned, and its backfill omits the rows that were already processed
    /// in `member`.
    fn merge_into_root(&mut self, member: &Table, root: &Table) {
        // Record the column numbers in the member's SQL conditions, so that they can be translated
        // to the root's columns.
        self.edit_entry(member.oid, |entry| entry.number_conditions(member));
        let Some(TableEntry { pin, key, leftovers, exemptions, .. }) =
            self.entry(member.oid).cloned()
        else {
            return;
        };
        let has_same_shard_key = key.as_ref().map(|it| (&it.column, &it.function))
            == root.valid_shard_key().map(|it| (&it.column, &it.function));
        // The member keeps its own entry in two cases:
        //
        // - Its shard key differs from the root's. This shard has then processed a different subset
        //   of its rows than it must now send.
        // - It matches a table name or pattern in the stored state, so an instance with another
        //   configuration may still read it directly.
        if !has_same_shard_key || self.registry.matches(&member.name) {
            return;
        }

        // The root's pin takes over the member's progress, and the selections (SQL conditions on
        // the rows) that limit the member's unfinished backfill.
        let Pin { repair, mut selections, mut inherited, .. } =
            pin.unwrap_or_else(|| Pin::new(Repair::Backfill, REASON_MERGED));
        // This further selection excludes the rows that the member's unfinished backfill has
        // already settled.
        selections.extend(self.selection_after_cursor(member));
        for selection in &mut selections {
            selection.move_to_root(member, root);
        }
        inherited.push(InheritedProgress {
            members: member.member_oids.clone(),
            progress: self.progress(member.oid),
        });
        self.pin(root.oid, repair.max(Repair::Backfill), REASON_MERGED);
        self.edit_pin(root.oid, |pin| {
            pin.selections.extend(selections);
            pin.inherited.extend(inherited);
        });
        self.inherit_history(root.oid, self.end_of_history(member.oid));

        // The later receipt horizon applies to the merged table. If either table has none, the
        // result has none. `bind_receipt_horizon` stores the root's columns and row filter
        // with the horizon, so that a change of either invalidates it.
        let horizons =
            self.receipt_horizon(member.oid, root).zip(self.receipt_horizon(root.oid, root));
        self.edit_entry(root.oid, |entry| {
            entry.leftovers.extend(leftovers);
            for exemption in exemptions {
                entry.add_exemption(exemption);
            }
            entry.horizon = horizons
                .and_then(|(member, own)| entry.bind_receipt_horizon(own.max(member), root));
        });
        self.remove_table(member.oid);
    }

    /// Whether `table` is new to the relay's configuration, so that `init` decides about its
    /// existing rows. A new table that matches a registered name or pattern needs no such choice,
    /// because all its rows are sent.
    pub fn is_added(&self, table: &Table) -> bool {
        self.entry(table.oid).is_none() && !self.registry.matches(&table.name)
    }

    /// Adds the configured table names and patterns, so that the retention of other relays keeps
    /// the rows that this one needs.
    pub fn remember_configured_tables(&mut self, source: &PostgresConfig) {
        let registry = self.registry_mut();
        registry.names.extend(source.tables.iter().map(TableName::from));
        registry.add_patterns(source);
    }

    /// Creates or updates the entry of a configured table, and pins it if it is new or has changed.
    fn reconcile_table(&mut self, table: &Table) {
        let Some(entry) = self.entry(table.oid) else {
            let pin = if sabotage::active(Fault::TrustNewTables) {
                None
            } else {
                // A new table that only matches a pattern may still lack the `SELECT` grant that
                // its backfill needs. `grant_wait` lets the stream wait for that grant, so that
                // later rows do not overtake the backfill.
                let is_streamed = self.checkpoint.source == Source::Slot;
                let may_wait = is_streamed && !table.is_named && table.lacks_only_grant();
                let grant_wait = may_wait.then_some(GrantWait::Undecided);
                let guard = Some(self.guard_of_new_table(table));
                Some(Pin { grant_wait, guard, ..Pin::new(Repair::Backfill, Pin::REASON_NEW_TABLE) })
            };
            let entry = TableEntry::new(table, Progress::default(), pin);
            // If the relay stores receipts, the table gets the relay's receipt horizon.
            let horizon = self
                .registry
                .receipts
                .and_then(|period| entry.bind_receipt_horizon(period.horizon, table));
            self.registry_mut().tables.insert(table.oid, TableEntry { horizon, ..entry });
            return;
        };

        let was_always_covered =
            table.fingerprint.is_some() && entry.fingerprint == table.fingerprint;
        let fingerprints = entry.fingerprint.as_deref().zip(table.fingerprint.as_deref());
        let has_stayed_member =
            fingerprints.is_some_and(|(before, after)| Family::has_same_membership(before, after));
        let is_polled_by_xid = self.checkpoint.source == Source::Tables && entry.mark.is_none();
        let may_have_cursor = entry.pin.is_some() || is_polled_by_xid;
        if is_polled_by_xid && entry.xid_column.is_some_and(|it| it != table.xid_attnum()) {
            // The existing rows have NULL in the new `xid` column, so polling would send later rows
            // first.
            self.pin(table.oid, Repair::Backfill, "its transaction ID column changed");
        } else if may_have_cursor && !entry.has_sort_column_of(table) {
            // The cursor of an unfinished read refers to the old column, and pinning discards it.
            // Only a backfill sorts the rows that predate an order column by their time.
            let needs_backfill = is_polled_by_xid && table.has_nullable_order();
            let repair = if needs_backfill { Repair::Backfill } else { Repair::Poll };
            self.pin(table.oid, repair, "its order column changed");
        }
        if self.checkpoint.source == Source::Slot && !was_always_covered {
            let reason = "its publication changed";
            if has_stayed_member {
                // The slot has missed rows only if someone has switched the publishing of inserts
                // off and on again since the last check.
                self.pin_without_known_gap(table.oid, reason);
            } else {
                self.pin(table.oid, Repair::Backfill, reason);
            }
        }

        let last_round_xmax = self.checkpoint.progress.snapshot.xmax;
        self.edit_entry(table.oid, |entry| {
            // Record which column numbers the stored SQL conditions refer to, so that they survive
            // renames. That needs the old column history, which is replaced below.
            entry.number_conditions(table);
            // An entry from an earlier release lacks `caught_up_xid`, which says how far the relay
            // has caught up with the table's migrations.
            entry.initialize_caught_up_xid(last_round_xmax);
            entry.columns = Arc::clone(table.resolver.history());
            entry.mark =
                entry.mark.as_ref().map(|status_column| status_column.with_current_name(table));
            for leftovers in &mut entry.leftovers {
                leftovers.update_column_name(table);
            }

            entry.is_superseded = false;
            entry.order = table.sort_attnum();
            entry.order_time_type = table.sorting_time_type();
            entry.xid_column = Some(table.xid_attnum());
            entry.fingerprint.clone_from(&table.fingerprint);
            let key = table.valid_shard_key();
            let is_key_compatible = entry
                .key
                .as_ref()
                .is_none_or(|stored| key.is_some_and(|current| current.agrees_with(stored)));
            // A table that has left the publication appears to have no filter, so the stored one is
            // kept. It is also kept if the shard key has changed, because the new
            // filter would assign rows to other shards.
            let is_filter_known = table.fingerprint.is_some() || table.filter.is_some();
            if is_key_compatible && is_filter_known {
                entry.filter.clone_from(&table.filter);
                entry.filter_columns = table.filter_columns();
                entry.key = key.cloned();
            }
            // If a condition's column was dropped and has an accepted replacement, the condition
            // follows the replacement from here on.
            entry.bind_replacements(table);
        });
        // This removes a receipt horizon that a change of the columns or the filter has
        // invalidated.
        if self.receipt_horizon(table.oid, table).is_none() {
            self.edit_entry(table.oid, |entry| entry.horizon = None);
        }
    }

    /// Adopts the slot's position if that is later, and pins all tables if this relay never
    /// confirmed that position. It also pins them if the server `is_upgraded`, because `pg_upgrade`
    /// recreates slots.
    ///
    /// The relay confirms only positions that it has already stored, and tagged positions. If the
    /// slot is at any other position, another client has moved it.
    ///
    /// A position that is 2 bytes short, instead of 1, also says that receipts were discarded.
    /// Their rows still need an exemption.
    pub fn reconcile_slot(&mut self, slot: &SlotInfo, is_upgraded: bool, now: Timestamp) {
        let (Source::Slot, Some(confirmed)) = (self.checkpoint.source, slot.confirmed_flush_lsn)
        else {
            return;
        };

        let is_ours = confirmed <= self.checkpoint.position || slot::is_tagged(confirmed);
        if is_upgraded {
            self.pin_all(Repair::Backfill, "the server was upgraded");
            // `pg_upgrade` recreates the publication too, which must not look like a gap in it.
            for entry in self.registry_mut().tables.values_mut() {
                entry.fingerprint = None;
            }
        } else if !is_ours && !sabotage::active(Fault::TrustSlot) {
            let reason = "the slot was recreated or advanced by another client";
            self.pin_all_keeping_backfill(Repair::Backfill, reason);
            // Repeat any backfill whose overlap was cut short. The old slot may have sent a key's
            // older events again, and the newer ones will now never follow.
            self.interrupt_overlap();
            let cause = PossibleLossCause::SlotReplaced;
            self.record_possible_loss(PossibleLoss { cause, table: None, detected_at: now });
        }

        if confirmed > self.checkpoint.position
            && slot::lacks_receipts(confirmed)
            && !sabotage::active(Fault::IgnoreReceiptTag)
        {
            // The tag does not say whose receipts were discarded, so exempt every row that the
            // stored state still counts as unprocessed.
            self.exempt_unprocessed(ReceiptLoss::at(LossCause::WriteFailure, now));
        }
        self.checkpoint.position = self.checkpoint.position.max(slot::untagged(confirmed));
    }

    /// Returns the OID, the old name and the new name of each configured table whose name differs
    /// from that in its entry.
    pub fn renames(&self, catalog: &Catalog) -> Vec<(u32, TableName, TableName)> {
        let renamed = |table: &Table| {
            let entry = self.entry(table.oid).filter(|entry| entry.name != table.name)?;
            Some((table.oid, entry.name.clone(), table.name.clone()))
        };
        catalog.tables.values().filter_map(|table| renamed(table)).collect()
    }

    /// Whether stored progress can be used as it is. `is_original` says that it was written in this
    /// database, and not restored from a dump, whose transaction IDs may be another cluster's.
    /// The sabotage `TrustCopies` accepts restored progress too.
    pub fn is_trusted(is_original: bool) -> bool {
        is_original || sabotage::active(Fault::TrustCopies)
    }

    /// Returns the part of the state that remains true in a logical copy of the database, such as a
    /// restored dump. Names, row filters and status columns remain, but no OID, snapshot or
    /// position, so every table is pinned without progress.
    pub fn for_logical_copy(&self, catalog: &Catalog) -> Self {
        let restored_entry = |table: &Table| {
            let known = self.registry.tables.values().find(|entry| entry.name == table.name);
            let pin = Some(Pin::new(Repair::Requested, "the database was restored"));
            let mut entry = known.cloned().unwrap_or_else(|| {
                TableEntry::new(table, Progress::default(), /* pin */ None)
            });
            entry.partitions.clear();
            entry.closed_gap = None;
            // A `caught_up_xid` of 0 says that the unread rows can be of any age.
            entry.caught_up_xid = Some(0);
            entry.renumber_filter(table);
            let key = entry.key.as_ref().map(|key| key.for_logical_copy(table));
            let leftovers = entry.leftovers.iter().map(Leftovers::for_logical_copy).collect();
            (table.oid, TableEntry { progress: Progress::default(), pin, key, leftovers, ..entry })
        };

        let mut copy = Self {
            checkpoint: Checkpoint { source: Source::Tables, ..Checkpoint::default() },
            ..self.clone()
        };
        copy.registry_mut().tables =
            catalog.tables.values().map(|table| restored_entry(table)).collect();
        // Receipt horizons and exemptions lose their transaction IDs and timelines.
        copy.keep_only_horizon_times();
        copy
    }
}

/// Whether the configuration lists the table by name, rather than through a pattern.
pub(super) fn is_listed(source: &PostgresConfig, name: &TableName) -> bool {
    source.tables.iter().any(|it| TableName::from(it) == *name)
}
