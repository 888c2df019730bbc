//! Keeps the new events of a table without an order column from overtaking its gap.
//!
//! Such a table is backfilled by its creation time, unless its survey finds a [`BackfillHazard`].
//! The table is then *held*: its events are parked under the table-wide key, while the other tables
//! keep streaming. The hold ends when a requested backfill starts, usually after `recover`, or when
//! the slot turns out to have missed no row.
//!
//! ```text
//! NoKnownGap ── a gap is found ──▶ BackfillFirst ── the survey finds a hazard ──▶ Hold
//! ```

use std::collections::BTreeSet;

use pgoutbox_config::{Origin, PostgresConfig, SourceMode};
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::sabotage::{self, Fault};
use serde::{Deserialize, Serialize};

use super::{Pin, Repair, Source, State, TablePlan};

/// What the new events of a pinned table wait for, if the table has no order column.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum GapGuard {
    /// They need not wait, because nothing suggests that the slot has missed a row. A backfill
    /// could only lose their commit order.
    NoKnownGap,
    /// They wait for an automatic backfill. Every row that was committed before `since` was
    /// processed. That time is in PostgreSQL's text format, and is `None` if it is unknown.
    BackfillFirst { since: Option<String> },
    /// They are parked until an operator requests the backfill.
    Hold(BackfillHazard),
}

/// Why the backfill of a table without an order column needs an operator's consent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum BackfillHazard {
    /// The table has no creation time either, so its rows would be sent in physical order.
    NoOrder,
    /// A rewrite, a copy or an update has given old rows a new `xmin`, so that they look
    /// unprocessed.
    HistoryLooksNew,
}

/// What a survey needs in order to look for a [`BackfillHazard`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HazardCheck {
    /// See [`GapGuard::BackfillFirst`].
    pub since: Option<String>,
    /// The OIDs of the table and its partitions, as far as any of their rows can have been
    /// processed before the gap.
    pub members_with_history: Vec<u32>,
}

impl GapGuard {
    /// Whether the table's new events wait for its backfill.
    pub(super) fn delays_events(&self) -> bool {
        *self != Self::NoKnownGap
    }
}

impl Pin {
    /// Whether the table has no history. A table that has absorbed or replaced another can have
    /// that one's delivered rows.
    fn is_of_new_table(&self) -> bool {
        let reasons = [Self::REASON_NEW_TABLE, Self::REASON_NEW_AND_LACKED_COLUMN];
        reasons.contains(&self.reason.as_str())
            && self.inherited.is_empty()
            && self.predecessor.is_none()
    }

    /// Whether the table's events have been parked, and wait for its backfill.
    fn records_hold(&self) -> bool {
        let reasons = [Self::REASON_LACKED_COLUMN, Self::REASON_NEW_AND_LACKED_COLUMN];
        matches!(self.guard, Some(GapGuard::Hold(_))) || reasons.contains(&self.reason.as_str())
    }
}

impl State {
    /// Returns the OIDs of the tables that await their first backfill, and are published with every
    /// column that their events need. Another table's publication gap need not delay them.
    pub fn new_published_tables(&self, catalog: &Catalog) -> BTreeSet<u32> {
        let is_new_and_published = |table: &Table| {
            self.pin_of(table.oid).is_some_and(Pin::is_of_new_table)
                && table.fingerprint.is_some()
                && !table.resolver.uses_unpublished_column()
        };
        let tables = catalog.tables.values().filter(|table| is_new_and_published(table));
        tables.map(|table| table.oid).collect()
    }

    /// Makes sure that a table which has never had its ID or payload is backfilled once it has.
    ///
    /// Events that are parked without that value cannot stand in for their rows. The pin keeps the
    /// rows unprocessed, so that they are neither marked nor deleted.
    pub(super) fn guard_table_without_required_column(&mut self, table: &Table) {
        // The shape's hold is much cheaper to test than the columns.
        let lacks_column =
            table.shape.bindings.hold.is_some() && table.resolver.lacks_required_column();
        if self.checkpoint.source != Source::Slot || !lacks_column {
            return;
        }
        if self.pin_of(table.oid).is_none() {
            self.pin(table.oid, Repair::Backfill, Pin::REASON_LACKED_COLUMN);
        }
        self.edit_pin(table.oid, |pin| {
            if pin.reason == Pin::REASON_NEW_TABLE {
                Pin::REASON_NEW_AND_LACKED_COLUMN.clone_into(&mut pin.reason);
            }
            if pin.guard == Some(GapGuard::NoKnownGap) {
                pin.guard = Some(GapGuard::BackfillFirst { since: None });
            }
        });
    }

    /// Returns the check that the table's backfill must pass, or `None` if it needs none.
    pub fn hazard_check(&self, table: &Table) -> Option<HazardCheck> {
        let pin = self.pin_of(table.oid)?;
        let Some(GapGuard::BackfillFirst { since }) = &pin.guard else { return None };
        let is_automatic = self.checkpoint.source == Source::Slot && pin.repair < Repair::Requested;
        if !is_automatic
            || table.order_column.is_some()
            || sabotage::active(Fault::BackfillUnordered)
        {
            return None;
        }
        let members_with_history = if self.progress(table.oid).snapshot.is_empty() {
            // A new table has no history, except in the outbox tables that it has absorbed.
            let absorbed = pin.inherited.iter().filter(|it| !it.progress.snapshot.is_empty());
            absorbed.flat_map(|it| it.members.iter().copied()).collect()
        } else {
            table.member_oids.clone()
        };
        Some(HazardCheck { since: since.clone(), members_with_history })
    }

    /// Returns the time before which the table's rows count as its delivered history, or `None` if
    /// that is unknown.
    pub(super) fn end_of_history(&self, oid: u32) -> Option<String> {
        match self.pin_of(oid).and_then(|pin| pin.guard.as_ref()) {
            Some(GapGuard::BackfillFirst { since }) => since.clone(),
            _ => self.checkpoint.at.clone(),
        }
    }

    /// Gives a new table the [end of the history](Self::end_of_history) of a table that it has
    /// replaced or absorbed, because it can have that table's delivered rows.
    pub(super) fn inherit_history(&mut self, oid: u32, end: Option<String>) {
        self.edit_pin(oid, |pin| {
            if let Some(GapGuard::BackfillFirst { since: since @ None }) = &mut pin.guard {
                *since = end;
            }
        });
    }

    /// Records that the table's survey has found a hazard.
    pub fn hold_table(&mut self, oid: u32, hazard: BackfillHazard) {
        self.edit_pin(oid, |pin| {
            pin.guard = Some(GapGuard::Hold(hazard));
            pin.error = None;
        });
    }

    /// Pins a table whose rows the slot has probably not missed. Unless it has a gap already, its
    /// new events do not wait.
    pub(super) fn pin_without_known_gap(&mut self, oid: u32, reason: &str) {
        let guard = self.pin_of(oid).map_or(Some(GapGuard::NoKnownGap), |pin| pin.guard.clone());
        self.pin(oid, Repair::Backfill, reason);
        self.edit_pin(oid, |pin| pin.guard = guard);
    }

    /// Records that the stream has not brought all of the table's unprocessed rows.
    ///
    /// If a new table is held for its lack of an order, this requests its backfill. It has no
    /// delivered events that could be repeated or overtaken, so an operator has nothing to decide.
    pub fn confirm_gap(&mut self, oid: u32) {
        self.edit_pin(oid, |pin| {
            pin.error = None;
            let lacks_order = pin.guard == Some(GapGuard::Hold(BackfillHazard::NoOrder));
            if lacks_order && pin.is_of_new_table() {
                pin.repair = Repair::Requested;
            }
        });
    }

    /// Returns the OIDs of the tables whose events must be parked.
    pub fn held_tables(&self, source: &PostgresConfig, catalog: &Catalog) -> BTreeSet<u32> {
        let is_held = |table: &Table| match self.plan_for(source, catalog, table) {
            TablePlan::Held(_) => true,
            // The survey may find that the rows of the parked events have been deleted.
            TablePlan::Survey => self.has_hold(source, table.oid),
            _ => false,
        };
        catalog.tables.values().filter(|table| is_held(table)).map(|table| table.oid).collect()
    }

    /// Whether the table is held, or its backfill ends a hold. A polling relay holds no table.
    pub fn has_hold(&self, source: &PostgresConfig, oid: u32) -> bool {
        let is_polling =
            source.mode == SourceMode::Table && self.checkpoint.source == Source::Tables;
        !is_polling && self.pin_of(oid).is_some_and(Pin::records_hold)
    }

    /// Removes the guards of all pins, because they describe gaps of an earlier release.
    pub fn remove_gap_guards(&mut self) {
        for oid in self.table_oids() {
            self.edit_pin(oid, |pin| pin.guard = None);
        }
    }

    /// Removes the guard of a table that streams past its gap because no backfill can run. Its new
    /// events are then delivered, and an automatic backfill would later repeat them all.
    pub(super) fn remove_futile_gap_guard(&mut self, source: &PostgresConfig, table: &Table) {
        let guard = self.pin_of(table.oid).and_then(|pin| pin.guard.as_ref());
        let awaits_backfill = matches!(guard, Some(GapGuard::BackfillFirst { .. }));
        let streams_unreadable = table.fingerprint.is_some() && !table.may_select();
        if awaits_backfill && (streams_unreadable || source.origin == Origin::None) {
            self.edit_pin(table.oid, |pin| pin.guard = None);
        }
    }

    /// Returns the guard for a table that the relay has just discovered.
    pub(super) fn guard_of_new_table(&self, table: &Table) -> GapGuard {
        // The slot has all rows of a table that was published from its creation on, unless the slot
        // was replaced. A table that is configured by name can be older than the configuration.
        let was_always_streamed = !table.is_named
            && table.fingerprint.is_some()
            && !table.is_published_late
            && self.checkpoint.replaced_at.is_none();
        if was_always_streamed {
            GapGuard::NoKnownGap
        } else {
            GapGuard::BackfillFirst { since: None }
        }
    }
}
