//! Holds the state of a polling round.
//!
//! Each round takes a PostgreSQL snapshot, and reads the rows that this snapshot sees and the
//! previous round's does not. In a table that is polled by its status column, it reads the unmarked
//! rows instead. The sort column only sorts the rows. It cannot tell what is new, because a low
//! value may commit long after a high one.
//!
//! All unpinned tables share one stored progress. It advances to the round's snapshot once every
//! table has been read or pinned.

use std::collections::{HashMap, VecDeque};

use pgoutbox_postgres_state::{BackfillCursor, RoundCursor, State};
use pgoutbox_postgres_table::{Catalog, PgSnapshot};
use tokio::time::Instant;

use super::places::RowPlaces;

#[derive(Debug, Default)]
pub(super) struct Round {
    /// The snapshot up to which the round reads.
    pub(super) to: PgSnapshot,
    /// The server's time when `to` was taken, as PostgreSQL prints it. It is `None` for a resumed
    /// round.
    pub(super) snapshot_time: Option<String>,
    /// The tables still to read, in OID order.
    pub(super) tables: VecDeque<u32>,
    /// Where to find the current table's next rows. They are listed in advance, so that each page
    /// need not search for them again.
    pub(super) listed_rows: RowPlaces,
    /// Whether the round has sent events, so that its progress should be stored promptly.
    pub(super) has_events: bool,
    /// When the round began. It is `None` for a round that was resumed from an earlier session.
    pub(super) began: Option<Instant>,
}

impl Round {
    /// Continues the unfinished round of an earlier session, if there is one.
    pub(super) fn resume(state: &State, catalog: &Catalog) -> Option<Self> {
        let RoundCursor { to, oid, after } = state.checkpoint.round.clone()?;
        let later = catalog.tables.keys().copied().filter(|other| *other > oid);
        // The round stopped in the table `oid`. `after` is the last sort key that
        // it read there, or `None` if it finished that table.
        let unfinished_table = after.is_some().then_some(oid);
        let tables = unfinished_table.into_iter().chain(later).collect();
        // The earlier session may have sent events in this round.
        Some(Self { to, tables, has_events: true, ..Self::default() })
    }

    pub(super) fn next_table(&mut self) {
        self.tables.pop_front();
        self.listed_rows = RowPlaces::default();
    }
}

/// The point at which an interrupted read of a table continues.
///
/// Starting over could break a key's order. Suppose that the key's row 1 was delivered, and its row
/// 2 is parked. A new read would return row 1 again, but omit row 2 as already parked. Row 1 would
/// then queue behind row 2, and consumers would receive it last.
#[derive(Clone, Debug)]
pub(super) enum ReadCursor {
    /// A round's snapshot, and the last sort key that was read.
    Round(PgSnapshot, i64),
    Backfill(BackfillCursor),
}

impl ReadCursor {
    /// Returns the cursors that an earlier session has stored, by table OID.
    pub(super) fn resume(state: &State) -> HashMap<u32, Self> {
        let mut cursors = HashMap::new();
        if let Some(RoundCursor { to, oid, after: Some(after) }) = &state.checkpoint.round {
            cursors.insert(*oid, Self::Round(to.clone(), *after));
        }
        for cursor in state.backfill_cursors() {
            cursors.insert(cursor.oid, Self::Backfill(cursor.clone()));
        }
        cursors
    }
}
