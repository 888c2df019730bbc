//! Maintains each table's receipt horizon, which tells the audit and retention which rows need a
//! receipt (docs/audit.md).
//!
//! A processed row needs one unless it precedes the horizon, or an *exemption* covers it because
//! receipts were lost. The horizons are stored in the registry.
//!
//! A table's horizon is *bound* to the table's columns and row filter: it stores them, and is
//! invalid once they change.

use pgoutbox_outbox::time_micros;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_table::{Catalog, Progress, Table};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use super::{LossCause, ReceiptLoss, State, TableEntry};

/// The point from which rows need a receipt. A row needs none if its `xmin` precedes `xid`, or if
/// it was created before `time`. The time is needed because an update or a rewrite gives an old row
/// a new `xmin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ReceiptHorizon {
    /// A transaction ID. No row precedes 0, so with that value only `time` applies.
    pub xid: u64,
    pub time: Timestamp,
}

/// The period in which every session of the relay has stored its receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ReceiptPeriod {
    /// The start of the period, which is also the receipt horizon of new tables.
    pub horizon: ReceiptHorizon,
    /// The timeline on which the slot was last confirmed; `None` without a slot.
    pub timeline: Option<u32>,
    /// The latest time to which the expiry of receipts has moved a horizon. It is used only for
    /// reporting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expired_before: Option<Timestamp>,
}

/// A table's receipt horizon. It is valid only while `columns` and `filter` are unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct TableHorizon {
    pub horizon: ReceiptHorizon,
    /// A description of the table's ID and creation time columns, including their types. Rows are
    /// matched with receipts by the values of these columns, so older receipts may no longer
    /// match after a change.
    columns: String,
    /// The SQL row filter that selects the relay's events, if there is one.
    filter: Option<String>,
}

impl ReceiptHorizon {
    /// Combines two horizons by taking the later `xid` and the later `time`.
    pub fn max(self, other: Self) -> Self {
        Self { xid: self.xid.max(other.xid), time: self.time.max(other.time) }
    }
}

impl State {
    /// Records the start of a session that stores receipts. `now` has the server's current
    /// transaction ID and time, and `timeline` is that of the session's slot, if it has one.
    ///
    /// After a failover, the slot may have passed events whose receipts the promoted standby never
    /// received. Receipts are written before the progress, so a row that is processed according
    /// to that server's state has its receipt there. Only the unprocessed rows therefore become
    /// exempt.
    pub fn expect_receipts(
        &mut self,
        now: ReceiptHorizon,
        timeline: Option<u32>,
        catalog: &Catalog,
    ) {
        // A changed timeline means a failover.
        let has_failed_over = |period: &ReceiptPeriod| {
            period.timeline.zip(timeline).is_some_and(|(before, now)| before != now)
                && !sabotage::active(Fault::KeepHorizon)
        };
        if self.registry.receipts.as_ref().is_some_and(has_failed_over) {
            self.exempt_unprocessed(ReceiptLoss::at(LossCause::Failover, now.time));
        }
        // An exemption stays open-ended while receipts may be lost. This session stores them again,
        // so all such exemptions end now.
        self.close_exemptions(now);

        let new_period = ReceiptPeriod { horizon: now, timeline, expired_before: None };
        let period = self.registry_mut().receipts.get_or_insert(new_period);
        period.timeline = timeline;
        self.set_missing_receipt_horizons(now, catalog);
    }

    /// Ends the receipt period, so that no row needs a receipt.
    pub fn expect_no_receipts(&mut self) {
        let registry = self.registry_mut();
        registry.receipts = None;
        for entry in registry.tables.values_mut() {
            entry.horizon = None;
            entry.exemptions = Vec::new();
        }
    }

    /// Advances the table's receipt horizon to `time`, so that the receipts of earlier rows can be
    /// deleted.
    pub fn expire_receipts(&mut self, oid: u32, time: Timestamp) {
        self.edit_entry(oid, |entry| {
            if let Some(stored) = &mut entry.horizon {
                stored.horizon.time = stored.horizon.time.max(time);
            }
            entry.exemptions.retain(|exemption| !exemption.precedes(time));
        });
        if let Some(period) = &mut self.registry_mut().receipts {
            period.expired_before =
                Some(period.expired_before.map_or(time, |previous| previous.max(time)));
        }
    }

    /// Remembers the OID and name of a table whose entry is about to be removed, so that its
    /// receipts are not credited to other tables.
    ///
    /// A receipt names its table by OID and name, but a restore changes the OID and a rename
    /// changes the name. A receipt whose OID and name are both unknown may therefore match a row of
    /// any table. This record keeps the removed table known.
    pub fn retire_table(&mut self, oid: u32) {
        if let Some(entry) = self.entry(oid)
            && self.registry.receipts.is_some()
        {
            let name = entry.name.to_string();
            self.registry_mut().retired.insert(oid, name);
        }
    }

    /// Returns an SQL condition, never NULL, for the rows of `table` that need a receipt. `oid`
    /// selects the entry, as in [`Self::receipt_horizon`].
    pub fn needs_receipt_sql(&self, oid: u32, table: &Table) -> String {
        let Some((entry, horizon)) = self.entry(oid).zip(self.receipt_horizon(oid, table)) else {
            return "false".to_owned();
        };
        let not_exempt: String = entry
            .exemptions
            .iter()
            .map(|exemption| format!(" AND NOT {}", exemption.exempt_rows_sql(table)))
            .collect();
        format!("({}{not_exempt})", horizon.later_rows_sql(table))
    }

    /// Returns the time before which every committed row is processed. Returns `None` if that is
    /// unknown, as it is while a table is pinned, or if no table has a receipt horizon.
    pub fn processed_until(&self) -> Option<Timestamp> {
        let entries = || self.registry.tables.values();
        let is_known =
            entries().any(|it| it.horizon.is_some()) && entries().all(|it| it.pin.is_none());
        if !is_known {
            return None;
        }
        let checkpoint_time = self.checkpoint.at.as_ref()?;
        time_micros(checkpoint_time.as_bytes()).map(Timestamp::from_micros)
    }

    /// Sets `now` as the receipt horizon of every table that can have one, but has none.
    pub fn set_missing_receipt_horizons(&mut self, now: ReceiptHorizon, catalog: &Catalog) {
        for table in catalog.tables.values() {
            if self.lacks_receipt_horizon(table) {
                self.edit_entry(table.oid, |entry| {
                    entry.horizon = entry.bind_receipt_horizon(now, table);
                });
            }
        }
    }

    /// Whether the relay stores receipts and could audit `table`, but the table has no valid
    /// receipt horizon.
    pub fn lacks_receipt_horizon(&self, table: &Table) -> bool {
        let can_have_horizon = |(entry, period): (&TableEntry, ReceiptPeriod)| {
            entry.bind_receipt_horizon(period.horizon, table).is_some()
        };
        self.entry(table.oid).zip(self.registry.receipts).is_some_and(can_have_horizon)
            && self.receipt_horizon(table.oid, table).is_none()
    }

    /// Returns the receipt horizon in the entry `oid`, if it is valid for the columns of `table`.
    /// The entry is that of `table` itself, or of one of its parents or partitions.
    pub fn receipt_horizon(&self, oid: u32, table: &Table) -> Option<ReceiptHorizon> {
        let entry = self.entry(oid)?;
        let stored = entry.horizon.as_ref()?;
        let expects_receipts = self.registry.receipts.is_some();
        // A table that is polled by a status column (`mark`) cannot be audited.
        let is_valid = expects_receipts
            && entry.mark.is_none()
            && entry.filter == stored.filter
            && table.has_receipt_signature(&stored.columns);
        is_valid.then_some(stored.horizon)
    }

    /// Takes over the latest receipt horizons and all exemptions of the shards that this one
    /// replaces. If any of them lacks a horizon, so does this shard.
    pub fn inherit_receipt_horizons(&mut self, old_shards: &[&Self]) {
        // Collecting into an `Option` gives `None` if any shard has no period. The same applies to
        // `old_horizons` below.
        let periods: Option<Vec<_>> =
            old_shards.iter().map(|shard| shard.registry.receipts).collect();
        let horizon =
            periods.into_iter().flatten().map(|period| period.horizon).reduce(ReceiptHorizon::max);
        let registry = self.registry_mut();
        let expired_before =
            old_shards.iter().filter_map(|shard| shard.registry.receipts?.expired_before).max();
        registry.receipts =
            horizon.map(|horizon| ReceiptPeriod { horizon, timeline: None, expired_before });
        registry.retired.extend(old_shards.iter().flat_map(|shard| shard.registry.retired.clone()));

        for (oid, entry) in &mut registry.tables {
            let old_horizons: Option<Vec<_>> =
                old_shards.iter().map(|shard| shard.entry(*oid)?.horizon.clone()).collect();
            let latest = |merged: TableHorizon, next: TableHorizon| TableHorizon {
                horizon: merged.horizon.max(next.horizon),
                ..merged
            };
            let inherited = old_horizons.into_iter().flatten().reduce(latest);
            // The new shard has another row filter, which must not invalidate the horizon.
            entry.horizon =
                inherited.map(|stored| TableHorizon { filter: entry.filter.clone(), ..stored });

            let old_entries = old_shards.iter().filter_map(|shard| shard.entry(*oid));
            for exemption in old_entries.flat_map(|old_entry| &old_entry.exemptions) {
                entry.add_exemption(exemption.clone());
            }
        }
    }

    /// Clears the transaction IDs and timelines of all horizons and exemptions, because they mean
    /// nothing in a restored dump.
    pub(super) fn keep_only_horizon_times(&mut self) {
        let registry = self.registry_mut();
        let tables = registry.tables.values_mut().filter_map(|entry| entry.horizon.as_mut());
        for table in tables {
            table.horizon.xid = 0;
        }
        for exemption in registry.tables.values_mut().flat_map(|entry| &mut entry.exemptions) {
            // The lower bound consists of transaction IDs, so it becomes the default, which
            // excludes no row.
            if let Some(lower_bound) = &mut exemption.after {
                *lower_bound = Progress::default();
            }
            if let Some(upper_bound) = &mut exemption.before {
                upper_bound.xid = 0;
            }
        }
        if let Some(period) = &mut registry.receipts {
            period.horizon.xid = 0;
            period.timeline = None;
        }
    }
}

impl TableEntry {
    /// Binds `horizon` to the table's current columns and row filter. Returns `None` if the table
    /// cannot be audited: it lacks suitable columns, or it is polled by a status column
    /// (`mark`), where a row that another client has marked counts as processed without having
    /// a receipt.
    pub(super) fn bind_receipt_horizon(
        &self,
        horizon: ReceiptHorizon,
        table: &Table,
    ) -> Option<TableHorizon> {
        let columns = table.receipt_signature()?;
        if self.mark.is_some() {
            return None;
        }
        Some(TableHorizon { horizon, columns, filter: self.filter.clone() })
    }
}

impl ReceiptHorizon {
    /// Returns an SQL condition, never NULL, for the rows that follow this horizon by both `xmin`
    /// and creation time.
    pub fn later_rows_sql(self, table: &Table) -> String {
        let Some(created) = table.creation_time() else { return "false".to_owned() };
        // `past_horizon_sql` tests that a row's `xmin` is at least `self.xid`. The `OR` disables
        // that test for a horizon from another server, which can be ahead of this server's
        // transaction IDs. Only the time applies then.
        let has_later_xmin = format!(
            "({} OR (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint < {}))",
            Progress { horizon: self.xid, ..Progress::default() }.past_horizon_sql(),
            self.xid
        );
        // The column's value can be ahead of the real time of the insert, so `surely_after` adds a
        // margin.
        let time = literal(&created.surely_after(self.time).to_string());
        format!(
            "({0} IS NOT NULL AND {0} >= {time}::timestamptz AND {has_later_xmin})",
            created.sql
        )
    }
}
