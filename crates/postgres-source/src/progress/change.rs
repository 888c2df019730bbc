//! Describes one write of the stored state, which the tracker builds and its driver applies.

use std::sync::Arc;

use pgoutbox_postgres_state::{GapStage, State};
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;

use super::backfill::PinChange;
use super::{TrackerConfig, WalSnapshot};

/// A change of the stored state. It is idempotent, and stays valid if a command has changed the
/// state meanwhile.
#[derive(Debug)]
pub struct StateChange {
    pub(super) config: Arc<TrackerConfig>,
    /// The current descriptions of the outbox tables.
    pub(super) catalog: Arc<Catalog>,
    /// Whether the stored state does not reflect `catalog` yet.
    pub(super) has_new_catalog: bool,
    /// The server's time, which starts and ends a pinned table's wait for the `SELECT` privilege.
    pub(super) server_time: Timestamp,
    /// The results of the surveys of pinned tables, each with the table's OID.
    pub(super) pins: Vec<(u32, PinChange)>,
    /// A snapshot whose rows are all settled. It becomes the progress of the tables that are not
    /// pinned.
    pub(super) settled_snapshot: Option<WalSnapshot>,
    /// This is set while the reader waits to send a row that rewinds its key. It has the table's
    /// OID and the [`GapStage`] to store first, which says whether the table's backfill may have
    /// to be repeated so that the key ends on its newest event.
    pub(super) pending_rewind: Option<(u32, GapStage)>,
    /// Whether the stream is settled past the overlap.
    pub(super) ends_overlap: bool,
    /// The position before which all events are settled.
    pub(super) position: Lsn,
    /// The position that the relay has confirmed, which can be before or after `position`.
    pub(super) confirmed: Lsn,
}

impl StateChange {
    pub fn apply(&self, state: &mut State) {
        // This comes first, so that a table whose publication has changed is pinned before the
        // progress advances.
        if self.has_new_catalog {
            state.reconcile(&self.config.source, &self.catalog);
            state.note_streamed_tables(&self.catalog);
        }
        state.update_grant_waits(&self.catalog, self.server_time);
        for (oid, change) in &self.pins {
            change.apply(state, *oid);
        }

        if let Some((oid, stage)) = self.pending_rewind {
            state.edit_entry(oid, |entry| {
                if let Some(gap) = &mut entry.closed_gap {
                    // `closed_gap` is the record of the table's latest backfill. Its stage may only
                    // rise, so that a stored `MustRepeat` is not lost.
                    gap.stage = gap.stage.max(stage);
                }
            });
        }
        if self.ends_overlap {
            // This also pins each table whose backfill must be repeated.
            state.end_overlap();
        }

        if let Some(WalSnapshot { progress, at: snapshot_time, .. }) = &self.settled_snapshot {
            state.advance(progress);
            if snapshot_time.is_some() {
                state.checkpoint.at.clone_from(snapshot_time);
            }
            // The final snapshot is now settled, so the relay no longer needs the slot.
            if self.config.final_snapshot.is_some() {
                state.detach_slot();
            }
        }
        state.checkpoint.position = state.checkpoint.position.max(self.position);
        // The next process may start here, so this must not pass what the slot may be told.
        state.checkpoint.advance_stream(self.position.min(self.confirmed));
    }
}
