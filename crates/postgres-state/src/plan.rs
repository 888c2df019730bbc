//! Decides what the relay does with each table: whether it reads it as usual, backfills it, gates
//! it, parks its events or leaves its gap open.
//!
//! The tracker, the poller and the reports for operators all match on the [`TablePlan`] from
//! [`State::plan_for`], so they cannot disagree. A plan depends only on the state, the
//! configuration and the catalog. A session may still delay it for reasons that only the session
//! knows, such as the backoff after a failed read, or the unsettled events of a
//! [predecessor](super::replacement).

use pgoutbox_config::{Origin, PostgresConfig};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::{Catalog, Table};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::sabotage::{self, Fault};

use super::observe::is_listed;
use super::{BackfillExtent, BackfillHazard, GapGuard, Pin, Repair, Source, State, TableEntry};

/// What the relay does with one table. A table is *gated* if the stream stops at its next row, so
/// that the row cannot overtake a gap.
#[derive(Debug)]
pub enum TablePlan<'a> {
    /// The table is not pinned, and is streamed or polled as usual.
    Current,
    /// The relay polls, and an ordinary round removes the table's pin.
    Poll,
    /// The table is gated while a survey measures the extent of its backfill.
    Survey,
    /// The table is gated until the rows of this extent are backfilled.
    Backfill(&'a BackfillExtent),
    /// The table is gated until an operator removes the obstacle, and is then backfilled.
    ///
    /// The stream cannot skip new rows and leave them to the backfill: by then they may be deleted
    /// or have lost columns, and their commit order is unknown. Parking them would lose that order
    /// too, because a backfill replaces the parked events of the rows that it reads.
    Gated(BackfillObstacle),
    /// The table's events are parked under the table-wide key, because an automatic backfill would
    /// be unsafe. The pin is removed as under [`Self::Watch`], or by a requested backfill.
    ///
    /// A table of a pattern is also held while it has never had its ID or payload. It is then
    /// backfilled like any other.
    Held(BackfillObstacle),
    /// The table keeps streaming, and is not backfilled automatically. The relay compares its
    /// unprocessed rows with the streamed ones, and removes the pin if the slot has missed none.
    Watch(BackfillObstacle),
    /// The table keeps streaming, and stays pinned. The relay expects no backfill, and cannot
    /// compare its rows either.
    StreamWithGap(BackfillObstacle),
    /// The table was renamed to a name that is not configured while it had a gap. It is gated,
    /// because its rows in the slot still carry the configured `former_name`.
    GatedRenamed { former_name: &'a TableName },
    /// The table is no longer configured, but is polled to its end before the `successor` that has
    /// taken its name.
    FinishReplaced { successor: &'a Table },
    /// The table is no longer configured, and is not read.
    Unconfigured,
}

/// Why the backfill of a table does not start. If there are several obstacles, the first in this
/// order is reported.
#[derive(Debug)]
pub enum BackfillObstacle {
    /// The publication does not cover the table.
    Unpublished,
    /// The relay's role cannot read all rows.
    NoSelect,
    /// Events cannot be built from the table's current columns.
    Columns(Failure),
    /// With `origin: none`, a backfill would send rows that the slot filters out, because only the
    /// WAL records a row's origin.
    OriginFilter,
    /// The table has no order column, and its survey has found this hazard.
    Unsafe(BackfillHazard),
    /// The table has no order column, and its new events do not wait; see [`Pin::guard`].
    NoOrderColumn,
}

impl State {
    /// Returns what the relay does with `table`, which is one of the configured or unconfigured
    /// tables of `catalog`.
    pub fn plan_for<'a>(
        &'a self,
        source: &PostgresConfig,
        catalog: &'a Catalog,
        table: &Table,
    ) -> TablePlan<'a> {
        if !catalog.tables.contains_key(&table.oid) {
            return self.plan_for_unconfigured(source, catalog, table);
        }
        let Some(pin) = self.pin_of(table.oid) else { return TablePlan::Current };
        match (self.checkpoint.source, pin.repair) {
            (Source::Slot, _) => self.plan_for_gap_in_slot(source, table, pin),
            // A polling relay attempts every read, and suspends the table if that fails.
            (Source::Tables, Repair::Poll) => TablePlan::Poll,
            (Source::Tables, Repair::Backfill | Repair::Requested) => {
                self.next_backfill_step(table)
            }
        }
    }

    fn plan_for_gap_in_slot(
        &self,
        source: &PostgresConfig,
        table: &Table,
        pin: &Pin,
    ) -> TablePlan<'_> {
        let has_order_column = table.order_column.is_some();
        let filters_origin = source.origin == Origin::None;
        let is_guarded = pin.guard.as_ref().is_some_and(GapGuard::delays_events);
        let awaits_backfill = has_order_column || is_guarded && !filters_origin;

        // These obstacles prevent even a requested backfill. A table has no `fingerprint` while the
        // publication does not cover it.
        let obstacle = match table.fingerprint {
            None => Some(BackfillObstacle::Unpublished),
            Some(_) => BackfillObstacle::of_unreadable(table),
        };
        // A hold lasts until the requested backfill can run.
        if let Some(GapGuard::Hold(hazard)) = pin.guard
            && (pin.repair != Repair::Requested || obstacle.is_some())
        {
            let obstacle = obstacle.unwrap_or(BackfillObstacle::Unsafe(hazard));
            // The sabotage lets newer rows overtake the gap.
            return if sabotage::active(Fault::StreamPastBlockedGap) {
                TablePlan::StreamWithGap(obstacle)
            } else {
                TablePlan::Held(obstacle)
            };
        }
        if let Some(obstacle) = obstacle {
            // The gate would stop the other tables of the pattern until someone supplies the
            // column.
            if matches!(obstacle, BackfillObstacle::Columns(_))
                && table.resolver.lacks_required_column()
            {
                return TablePlan::Held(obstacle);
            }
            // Gate the table only if a backfill can follow, because the gate stops the whole
            // stream.
            let expects_backfill = match obstacle {
                // The origin filter and the privileges count only once the table is covered.
                BackfillObstacle::Unpublished => awaits_backfill,
                // Do not hold the table for a privilege that nobody is expected to grant. The
                // module `grant` decides that.
                BackfillObstacle::NoSelect if !has_order_column || !self.awaits_grant(table) => {
                    false
                }
                _ => awaits_backfill && !filters_origin,
            };
            // The sabotage lets newer rows overtake the gap.
            return if expects_backfill && !sabotage::active(Fault::StreamPastBlockedGap) {
                TablePlan::Gated(obstacle)
            } else {
                TablePlan::StreamWithGap(obstacle)
            };
        }

        if pin.repair == Repair::Requested {
            self.next_backfill_step(table)
        } else if filters_origin {
            TablePlan::Watch(BackfillObstacle::OriginFilter)
        } else if !awaits_backfill {
            TablePlan::Watch(BackfillObstacle::NoOrderColumn)
        } else {
            self.next_backfill_step(table)
        }
    }

    /// Returns the next step of a backfill that nothing prevents.
    fn next_backfill_step(&self, table: &Table) -> TablePlan<'_> {
        self.backfill_extent(table.oid).map_or(TablePlan::Survey, TablePlan::Backfill)
    }

    fn plan_for_unconfigured<'a>(
        &'a self,
        source: &PostgresConfig,
        catalog: &'a Catalog,
        table: &Table,
    ) -> TablePlan<'a> {
        if let Some(successor) = self.waiting_successor(source, catalog, table.oid) {
            return TablePlan::FinishReplaced { successor };
        }
        let Some(TableEntry { name, pin, fingerprint, .. }) = self.entry(table.oid) else {
            return TablePlan::Unconfigured;
        };

        // A table's `fingerprint` summarizes how it is published, so a change means that the slot
        // may have missed rows. The exception is a table whose name a new one has taken, because it
        // usually leaves the publication after its last insert.
        let is_replaced = catalog.tables.values().any(|it| it.name == *name);
        let was_always_covered =
            is_replaced || fingerprint.is_some() && *fingerprint == table.fingerprint;
        // A pin that records only the rename implies no gap.
        let has_gap = !was_always_covered || pin.as_ref().is_some_and(|pin| !pin.is_rename_only);
        // The rows in the slot carry the former `name`, which the configuration may still list.
        let is_streamed = self.checkpoint.source == Source::Slot && is_listed(source, name);
        // As for a configured table, the stream waits only if a backfill can precede its rows.
        let is_guarded = pin.as_ref().is_none_or(|pin| pin.guard.is_some())
            && source.origin != Origin::None
            && table.may_select();
        let must_hold = is_streamed && has_gap && (table.order_column.is_some() || is_guarded);
        // The sabotage lets the table's rows stream ahead of the backfill.
        if must_hold && !sabotage::active(Fault::StreamRenamedGap) {
            TablePlan::GatedRenamed { former_name: name }
        } else {
            TablePlan::Unconfigured
        }
    }
}

impl<'a> TablePlan<'a> {
    /// Whether the relay backfills the table without an operator, now or after a survey.
    pub fn will_backfill(&self) -> bool {
        matches!(self, Self::Survey | Self::Backfill(_))
    }

    /// Returns the extent of the table's backfill, if that can run now.
    pub fn backfill_extent(&self) -> Option<&'a BackfillExtent> {
        match self {
            Self::Backfill(extent) => Some(*extent),
            _ => None,
        }
    }
}

impl BackfillObstacle {
    /// Returns what keeps the relay from reading events from the table with a query, if anything.
    pub fn of_unreadable(table: &Table) -> Option<Self> {
        if !table.may_select() {
            return Some(Self::NoSelect);
        }
        table.check_shape().err().map(Self::Columns)
    }
}

#[cfg(test)]
mod tests;
