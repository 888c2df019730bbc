//! One round through the tables: all rows that one snapshot sees and an earlier one does not, or that lack their mark.
//!
//! Snapshots, not numbers, say what is new: a row with a low number may be committed long after one with a high number.
//! The shared snapshot advances once every table has been read or pinned.

use std::collections::{HashMap, VecDeque};

use tokio::time::Instant;

use super::places::RowPlaces;
use crate::postgres::store::state::{BackfillCursor, RoundCursor, State};
use crate::postgres::table::{Catalog, PgSnapshot};

#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) to: PgSnapshot,
    /// When `to` was taken, as PostgreSQL prints it.
    pub(super) at: Option<String>,
    /// The tables still to read, in OID order.
    pub(super) tables: VecDeque<u32>,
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
        Some(Self { to, tables, has_events: true, ..Self::default() })
    }

    pub(super) fn next_table(&mut self) {
        self.tables.pop_front();
        self.places = RowPlaces::default();
    }
}

/// Where the read of a table continues. Starting over would repeat the rows before a parked event without that event.
#[derive(Clone, Debug)]
pub(super) enum ReadCursor {
    /// A round's snapshot, and the last value of the order column.
    Round(PgSnapshot, i64),
    Backfill(BackfillCursor),
}

impl ReadCursor {
    /// The cursors of an earlier session, by table.
    pub(super) fn resume(State { checkpoint, .. }: &State) -> HashMap<u32, Self> {
        let round =
            checkpoint.round.clone().and_then(|it| Some((it.oid, Self::Round(it.to, it.after?))));
        round
            .into_iter()
            .chain(checkpoint.backfill.clone().map(|it| (it.oid, Self::Backfill(it))))
            .collect()
    }
}
