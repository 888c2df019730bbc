//! Derives what a relay's next session does from its stored state, its configuration and the catalog.
//!
//! The stored source says whether the relay currently reads the slot or the tables, which can differ from the configured mode.
//! A backfill can start once it has a *target*: the measured range of rows that it will read. It sorts them by the table's
//! *order column*, an identity or serial column.
//!
//! A pin's `Repair` is the kind of read that removes it: a poll, an automatic backfill, or a requested one. A table has a
//! `fingerprint` only while the publication covers it, and `may_select` says whether the relay's role can read all its rows.

use super::{BackfillTarget, Repair, Source, State};
use crate::config::{Origin, PostgresConfig, SourceMode};
use crate::postgres::table::{Catalog, Table};
use crate::primitives::sabotage::{self, Fault};

/// What a session does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionAction {
    /// Stream from the slot.
    Stream,
    /// Stream what the slot retains, and then switch to polling.
    Drain,
    /// Read pinned tables while the slot retains everything later.
    Backfill,
    /// Poll the tables. A relay in WAL mode does this only until it has a new slot.
    Poll,
}

impl State {
    pub fn action(&self, source: &PostgresConfig, catalog: &Catalog) -> SessionAction {
        let is_backfill_ready = |table: &Table| self.backfill_target(source, table).is_some();
        match (self.checkpoint.source, source.mode) {
            (Source::Tables, _) => SessionAction::Poll,
            _ if catalog.tables.values().any(|table| is_backfill_ready(table)) => {
                SessionAction::Backfill
            }
            (Source::Slot, SourceMode::Wal) => SessionAction::Stream,
            (Source::Slot, SourceMode::Table) => SessionAction::Drain,
        }
    }

    /// Whether the relay backfills the table without an operator, and holds its later rows back until then.
    pub fn will_backfill(&self, source: &PostgresConfig, table: &Table) -> bool {
        let Some(pin) = self.pin_of(table.oid) else { return false };
        match self.checkpoint.source {
            // While the relay polls, the remaining kind of pin needs no backfill, because an ordinary poll removes it.
            Source::Tables => matches!(pin.repair, Repair::Backfill | Repair::Requested),
            Source::Slot => {
                // A backfill is unsafe in two cases, and then runs only on request. Without an order column, it would reorder events.
                // With `origin: none`, it would send rows that the slot filters out, because a table does not record their origin.
                let is_safe = table.order_column.is_some() && source.origin == Origin::Any;
                // The sabotage starts even an unsafe backfill without a request.
                let is_wanted = is_safe
                    || pin.repair == Repair::Requested
                    || sabotage::active(Fault::BackfillUnordered);
                let is_published = table.fingerprint.is_some();
                // `check_shape` fails if events cannot be built from the table's current columns.
                is_wanted && table.may_select() && is_published && table.check_shape().is_ok()
            }
        }
    }

    /// Whether a pinned table whose backfill cannot start yet is expected to get one, once an operator has repaired its publication,
    /// columns or grant. The stream then holds the table's later rows back, so that they do not overtake the backfill.
    ///
    /// That always requires an order column. The other requirements, which are no origin filter and the privilege to read all rows,
    /// are tested only once the publication covers the table.
    pub fn awaits_backfill(&self, source: &PostgresConfig, table: &Table) -> bool {
        let is_published = table.fingerprint.is_some();
        let expects_privilege = table.may_select() || self.awaits_grant(table);
        let can_read_rows = source.origin == Origin::Any && expects_privilege;
        table.order_column.is_some() && (!is_published || can_read_rows)
    }

    /// Returns the target of the table's backfill, if that can run now.
    pub fn backfill_target(
        &self,
        source: &PostgresConfig,
        table: &Table,
    ) -> Option<&BackfillTarget> {
        let target = self.pin_of(table.oid)?.target.as_ref()?;
        self.will_backfill(source, table).then_some(target)
    }

    /// Stores the target of a table's backfill. If it has no rows, the backfill is complete at once.
    pub fn set_backfill_target(&mut self, oid: u32, target: &BackfillTarget) {
        let mut target = target.clone();
        // A backfill omits the rows whose status column is neither the configured `unsent` nor `sent` value, but for example `failed`.
        // These *leftovers* may be undelivered, so they must not be marked or deleted. The target is discarded after the backfill, so
        // its record of them moves to the table's permanent entry in the state.
        if let Some(leftovers) = target.leftovers.take() {
            self.edit_entry(oid, |entry| leftovers.add_to(&mut entry.leftovers));
        }

        if target.is_empty() {
            // `target.progress` is the progress that the table has once the backfill is done.
            self.complete_backfill(oid, &target.progress);
        } else {
            self.edit_pin(oid, |pin| {
                pin.target = Some(target);
                pin.error = None;
            });
        }
    }
}
