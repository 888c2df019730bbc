//! Derives what a relay does next from its state, its configuration and the catalog.

use super::{Repair, Source, State, Target};
use crate::config::{Origin, PostgresConfig, SourceMode};
use crate::postgres::table::{Catalog, Table};
use crate::primitives::sabotage::{self, Fault};

/// The kind of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Stream,
    /// Stream what the slot retains, and then switch to polling.
    Drain,
    /// Read pinned tables while the slot retains everything later.
    Backfill,
    /// Read the tables; in WAL mode, until a new slot exists.
    Poll,
}

impl State {
    pub fn action(&self, source: &PostgresConfig, catalog: &Catalog) -> Action {
        let is_ready = |table: &Table| self.target(source, table).is_some();
        match (self.checkpoint.source, source.mode) {
            (Source::Tables, _) => Action::Poll,
            _ if catalog.tables.values().any(|table| is_ready(table)) => Action::Backfill,
            (Source::Slot, SourceMode::Wal) => Action::Stream,
            (Source::Slot, SourceMode::Table) => Action::Drain,
        }
    }

    /// Whether the relay backfills the table without an operator, and holds its later rows back until then.
    pub fn backfills(&self, source: &PostgresConfig, table: &Table) -> bool {
        let Some(pin) = self.pin_of(table.oid) else { return false };
        match self.checkpoint.source {
            Source::Tables => pin.repair > Repair::Poll,
            Source::Slot => {
                let is_safe = table.order.is_some() && source.origin == Origin::Any;
                let is_wanted = is_safe
                    || pin.repair == Repair::Requested
                    || sabotage::active(Fault::BackfillUnordered);
                is_wanted
                    && table.may_select()
                    && table.fingerprint.is_some()
                    && table.check_shape().is_ok()
            }
        }
    }

    /// Whether a pinned table is backfilled once its publication or its columns are repaired. Its later rows wait for that.
    pub fn awaits_backfill(source: &PostgresConfig, table: &Table) -> bool {
        table.order.is_some()
            && (table.fingerprint.is_none() || source.origin == Origin::Any && table.may_select())
    }

    /// The extent of the table's backfill, if that can run now.
    pub fn target(&self, source: &PostgresConfig, table: &Table) -> Option<&Target> {
        self.pin_of(table.oid)?.target.as_ref().filter(|_| self.backfills(source, table))
    }

    /// Stores the extent of a backfill. An empty one is complete.
    pub fn set_target(&mut self, oid: u32, target: &Target) {
        let mut target = target.clone();
        if let Some(leftovers) = target.leftovers.take() {
            self.edit(oid, |entry| leftovers.add_to(&mut entry.leftovers));
        }
        match target.is_empty() {
            true => self.backfilled(oid, &target.progress),
            false => {
                self.edit_pin(oid, |pin| (pin.target, pin.error) = (Some(target), None));
            }
        }
    }
}
