//! One round through the tables: all rows that one snapshot sees and an earlier one does not, or that lack their mark.
//!
//! Snapshots, not numbers, say what is new: a row with a low number may be committed long after one with a high number.
//! The shared snapshot advances once every table has been read or pinned.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::places::RowPlaces;
use crate::postgres::store::state::{RoundCursor, State};
use crate::postgres::table::{Catalog, PgSnapshot};

#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) to: PgSnapshot,
    /// When `to` was taken, as PostgreSQL prints it.
    pub(super) at: Option<String>,
    /// The tables still to read, in OID order.
    pub(super) tables: VecDeque<u32>,
    /// How far the first of them is read.
    pub(super) after: Option<i64>,
    pub(super) places: RowPlaces,
    pub(super) has_events: bool,
    pub(super) began: Option<Instant>,
}

impl Round {
    /// Continues the round of an earlier session.
    pub(super) fn resume(state: &State, catalog: &Catalog) -> Option<Self> {
        let RoundCursor { to, oid, after } = state.checkpoint.round.clone()?;
        let later = catalog.tables.keys().copied().filter(|other| *other > oid);
        let tables = after.map(|_| oid).into_iter().chain(later).collect();
        Some(Self { to, tables, after, has_events: true, ..Self::default() })
    }

    /// Reads the current table from its start if its order column was replaced.
    pub(super) fn follow(&mut self, old: &Catalog, new: &Catalog) {
        let order = |catalog: &Catalog| catalog.get(*self.tables.front()?)?.order_number();
        if order(old) != order(new) {
            (self.after, self.places) = (None, RowPlaces::default());
        }
    }

    pub(super) fn next_table(&mut self) {
        self.tables.pop_front();
        (self.after, self.places) = (None, RowPlaces::default());
    }
}
