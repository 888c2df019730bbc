//! Which rows need a receipt (docs/audit.md).
//!
//! The horizons are part of the registry, so a release without receipts removes them with its first write.

use serde::{Deserialize, Serialize};

use super::{Entry, LossCause, ReceiptLoss, State};
use crate::outbox::time_micros;
use crate::postgres::replication::quote::literal;
use crate::postgres::table::{Catalog, Progress, Table};
use crate::primitives::sabotage::{self, Fault};
use crate::primitives::timestamp::Timestamp;

/// A row needs no receipt if its version precedes `xid`, or if it was created before `time`: an update or a rewrite gives
/// an old row a new `xmin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Horizon {
    /// 0 exempts no row.
    pub xid: u64,
    pub time: Timestamp,
}

/// The period in which every session of the relay has stored its receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ReceiptPeriod {
    /// Its start, which is also the horizon of new tables.
    pub horizon: Horizon,
    /// The timeline on which the slot was last confirmed; `None` without a slot.
    pub timeline: Option<u32>,
    /// The latest time to which expiry has moved a horizon, only for reporting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expired_before: Option<Timestamp>,
}

/// A table's horizon, which holds while its events are identified and selected in the same way.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct TableHorizon {
    pub horizon: Horizon,
    /// See [`Table::receipt_columns`].
    columns: String,
    filter: Option<String>,
}

impl Horizon {
    /// Exempts what either exempts.
    pub fn max(self, other: Self) -> Self {
        Self { xid: self.xid.max(other.xid), time: self.time.max(other.time) }
    }
}

impl State {
    /// A session that stores receipts starts. After a failover, the slot may have passed events whose receipts the
    /// promoted standby never received. It has those of the rows that its state calls published.
    pub fn expect_receipts(&mut self, now: Horizon, timeline: Option<u32>, catalog: &Catalog) {
        let has_failed_over = |period: &ReceiptPeriod| {
            period.timeline.zip(timeline).is_some_and(|(before, now)| before != now)
                && !sabotage::active(Fault::KeepHorizon)
        };
        if self.registry.receipts.as_ref().is_some_and(has_failed_over) {
            self.exempt_unpublished(ReceiptLoss::at(LossCause::Failover, now.time));
        }
        self.close_exemptions(now);
        let period = ReceiptPeriod { horizon: now, timeline, expired_before: None };
        self.registry_mut().receipts.get_or_insert(period).timeline = timeline;
        self.set_missing_horizons(now, catalog);
    }

    pub fn expect_no_receipts(&mut self) {
        let registry = self.registry_mut();
        registry.receipts = None;
        for entry in registry.tables.values_mut() {
            entry.horizon = None;
            entry.exemptions = Vec::new();
        }
    }

    /// The table's rows from before `time` no longer need their receipts.
    pub fn expire_receipts(&mut self, oid: u32, time: Timestamp) {
        self.edit(oid, |entry| {
            entry.horizon.iter_mut().for_each(|it| it.horizon.time = it.horizon.time.max(time));
            entry.exemptions.retain(|it| !it.precedes(time));
        });
        if let Some(period) = &mut self.registry_mut().receipts {
            period.expired_before = period.expired_before.max(Some(time));
        }
    }

    /// Call this before a table's entry is removed, so that no other table accepts its receipts.
    pub fn retire(&mut self, oid: u32) {
        if let Some((entry, _)) = self.entry(oid).zip(self.registry.receipts) {
            let name = entry.name.to_string();
            self.registry_mut().retired.insert(oid, name);
        }
    }

    /// An SQL condition for the rows of `table` that need a receipt, by the entry `oid`. Never NULL.
    pub fn needs_receipt(&self, oid: u32, table: &Table) -> String {
        let Some((entry, horizon)) = self.entry(oid).zip(self.horizon(oid, table)) else {
            return "false".to_owned();
        };
        let not_exempt: String =
            entry.exemptions.iter().map(|it| format!(" AND NOT {}", it.rows(table))).collect();
        format!("({}{not_exempt})", horizon.later_rows(table))
    }

    /// The time before which every committed row counts as published. `None` if no table has a horizon.
    pub fn published_until(&self) -> Option<Timestamp> {
        let entries = || self.registry.tables.values();
        let is_known =
            entries().any(|it| it.horizon.is_some()) && entries().all(|it| it.pin.is_none());
        time_micros(self.checkpoint.at.as_ref().filter(|_| is_known)?.as_bytes())
            .map(Timestamp::from_micros)
    }

    /// Gives `now` to every table that can have a horizon, but has none.
    pub fn set_missing_horizons(&mut self, now: Horizon, catalog: &Catalog) {
        for table in catalog.tables.values() {
            if self.lacks_horizon(table) {
                self.edit(table.oid, |entry| entry.horizon = entry.horizon_at(now, table));
            }
        }
    }

    pub fn lacks_horizon(&self, table: &Table) -> bool {
        let can_have = |(entry, period): (&Entry, ReceiptPeriod)| {
            entry.horizon_at(period.horizon, table).is_some()
        };
        self.entry(table.oid).zip(self.registry.receipts).is_some_and(can_have)
            && self.horizon(table.oid, table).is_none()
    }

    /// The horizon of the entry `oid`, which is that of `table` or of a relative, if it applies to `table`.
    pub fn horizon(&self, oid: u32, table: &Table) -> Option<Horizon> {
        let entry = self.entry(oid).filter(|_| self.registry.receipts.is_some())?;
        let stored = entry.horizon.as_ref()?;
        (entry.horizon_at(stored.horizon, table).as_ref() == Some(stored)).then_some(stored.horizon)
    }

    /// Takes over the latest horizons of the shards that this one replaces.
    pub fn inherit_horizons(&mut self, old: &[&Self]) {
        let periods: Option<Vec<_>> = old.iter().map(|it| it.registry.receipts).collect();
        let horizon = periods.into_iter().flatten().map(|it| it.horizon).reduce(Horizon::max);
        let registry = self.registry_mut();
        let expired_before = old.iter().filter_map(|it| it.registry.receipts?.expired_before).max();
        registry.receipts =
            horizon.map(|horizon| ReceiptPeriod { horizon, timeline: None, expired_before });
        registry.retired.extend(old.iter().flat_map(|it| it.registry.retired.clone()));
        for (oid, entry) in &mut registry.tables {
            let each: Option<Vec<_>> =
                old.iter().map(|it| it.entry(*oid)?.horizon.clone()).collect();
            let latest = |all: TableHorizon, next: TableHorizon| TableHorizon {
                horizon: all.horizon.max(next.horizon),
                ..all
            };
            let inherited = each.into_iter().flatten().reduce(latest);
            entry.horizon = inherited.map(|it| TableHorizon { filter: entry.filter.clone(), ..it });
            let exemptions =
                old.iter().filter_map(|it| it.entry(*oid)).flat_map(|it| &it.exemptions);
            exemptions.for_each(|it| entry.exempt(it.clone()));
        }
    }

    /// Transaction IDs and timelines mean nothing in a logical copy of the database.
    pub(super) fn keep_only_horizon_times(&mut self) {
        let registry = self.registry_mut();
        let tables = registry.tables.values_mut().filter_map(|entry| entry.horizon.as_mut());
        tables.for_each(|it| it.horizon.xid = 0);
        for exemption in registry.tables.values_mut().flat_map(|entry| &mut entry.exemptions) {
            exemption.after.iter_mut().for_each(|it| *it = Progress::default());
            exemption.before.iter_mut().for_each(|it| it.xid = 0);
        }
        if let Some(period) = &mut registry.receipts {
            period.horizon.xid = 0;
            period.timeline = None;
        }
    }
}

impl Entry {
    /// `None` for a polled status column, in which others can mark rows as sent.
    pub(super) fn horizon_at(&self, horizon: Horizon, table: &Table) -> Option<TableHorizon> {
        let columns = table.receipt_columns().filter(|_| self.mark.is_none())?;
        Some(TableHorizon { horizon, columns, filter: self.filter.clone() })
    }
}

impl Horizon {
    /// An SQL condition for the rows that need a receipt. Never NULL.
    pub fn later_rows(self, table: &Table) -> String {
        let Some(created) = table.creation_time() else { return "false".to_owned() };
        // A horizon from another server can be ahead of this one.
        let is_recent = format!(
            "({} OR (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint < {}))",
            Progress { horizon: self.xid, ..Progress::default() }.is_recent(),
            self.xid
        );
        let time = literal(&created.surely_after(self.time).to_string());
        format!("({0} IS NOT NULL AND {0} >= {time}::timestamptz AND {is_recent})", created.sql)
    }
}
