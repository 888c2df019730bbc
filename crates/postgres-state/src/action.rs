//! Derives what a relay's next session does from its stored state, its configuration and the
//! catalog.
//!
//! The stored source says whether the relay currently reads the slot or the tables, which can
//! differ from the configured mode.

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_table::{Catalog, Table};

use super::{BackfillExtent, Source, State, TablePlan};

/// What a session does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionAction {
    /// Stream from the slot.
    Stream,
    /// Stream what the slot retains, and then switch to polling.
    FinishSlot,
    /// Read pinned tables while the slot retains all later changes.
    Backfill,
    /// Poll the tables. A relay in WAL mode creates its slot instead.
    Poll,
}

impl State {
    pub fn action(&self, source: &PostgresConfig, catalog: &Catalog) -> SessionAction {
        let is_backfill_ready =
            |table: &Table| matches!(self.plan_for(source, catalog, table), TablePlan::Backfill(_));
        match (self.checkpoint.source, source.mode) {
            (Source::Tables, _) => SessionAction::Poll,
            _ if catalog.tables.values().any(|table| is_backfill_ready(table)) => {
                SessionAction::Backfill
            }
            (Source::Slot, SourceMode::Wal) => SessionAction::Stream,
            (Source::Slot, SourceMode::Table) => SessionAction::FinishSlot,
        }
    }

    /// Stores the extent of a table's backfill. If the extent has no rows, the backfill is complete
    /// at once.
    pub fn set_backfill_extent(&mut self, oid: u32, extent: &BackfillExtent) {
        let mut extent = extent.clone();
        // Leftovers may be undelivered, so they must not be marked or deleted. The extent is
        // discarded after the backfill, so its record of them moves to the table's permanent entry
        // in the state.
        if let Some(leftovers) = extent.leftovers.take() {
            self.edit_entry(oid, |entry| leftovers.add_to(&mut entry.leftovers));
        }

        if extent.is_empty() {
            // `extent.progress` is the progress that the table has once the backfill is done.
            self.complete_backfill(oid, &extent.progress);
        } else {
            self.edit_pin(oid, |pin| {
                pin.extent = Some(extent);
                // Forget the failure of an earlier read, if there was one.
                pin.error = None;
            });
        }
    }
}
