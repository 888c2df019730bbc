//! The rules of `docs/internals/design.md`, judged by what the server and the broker have.

use pgoutbox::internals::parked::{Fate, ParkedEvent};

use super::actions::{RowKind, TableId};
use super::server::RowId;
use super::world::World;
use crate::checks::{Checked, ensure};
use crate::coverage::situations;

situations! {
    Backfilled, BackfillResumed, BackfillParked, CopyReleased, Overlap, Rejoined, Recovered, NewSlot, ReplacedSlot, Drain,
    Gap, Held, Renamed, Tagged, Fenced, UncertainWrite, LaggingFailover, Resumed, CleanStop, BlockedSurvey,
    DiscardedReceipts, CarriedReceipts, DiscardedLarge, FellBack, ReturnedToProtocol2, InvalidatedSlot,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct RowFacts {
    pub is_delivered: bool,
    /// The slot will not bring it, through no fault of the relay.
    pub is_only_in_table: bool,
    /// No guarantee orders it: it was deleted early, or was in a gap of a table without an order column.
    pub is_unordered: bool,
}

pub fn row_id(event: &ParkedEvent) -> RowId {
    event.id.parse().unwrap()
}

impl World<'_> {
    /// No row counts as published before it is settled, and the audit raises no false alarm.
    pub fn check_published(&self) -> Checked {
        let server = &self.server;
        let state = self.stored_state();
        let is_parked = |id| {
            server.data.parked.rows.values().any(|it| it.fate == Fate::Parked && row_id(it) == id)
        };
        for table in TableId::ALL {
            let progress = state.progress(table.oid());
            for row @ (id, _) in
                server.visible(table).filter(|row| server.is_published(&progress, *row))
            {
                if server.rows[id].kind == RowKind::Filtered || is_parked(id) {
                    continue;
                }
                let is_delivered = self.facts[id].is_delivered;
                let is_kept = self.lacks_receipt(&state, row);
                ensure!(
                    Deleted,
                    is_delivered || is_kept,
                    "row {id} of {table:?} is not settled, but retention may delete it"
                );
                ensure!(
                    Published,
                    is_delivered,
                    "row {id} of {table:?} is not settled, but {progress:?} covers it"
                );
                ensure!(
                    Receipt,
                    !is_kept,
                    "row {id} of {table:?} is delivered, but the audit reports it"
                );
            }
        }
        ensure!(
            Duplicate,
            self.was_slot_disturbed || state.checkpoint.replaced_at.is_none(),
            "the relay takes its own slot for a replaced one"
        );
        Ok(())
    }

    /// The broker has stored the event.
    pub fn observe_delivery(&mut self, id: RowId) -> Checked {
        self.trace(("delivered", id));
        let rows = &self.server.rows;
        let is_ordered = |id: RowId| !self.facts[id].is_unordered;
        let overtook = (id + 1..rows.len()).find(|later| {
            (rows[*later].table, rows[*later].key) == (rows[id].table, rows[id].key)
                && self.facts[*later].is_delivered
                && is_ordered(*later)
        });
        ensure!(
            Order,
            overtook.is_none() || self.facts[id].is_delivered || !is_ordered(id),
            "row {overtook:?} has overtaken row {id}"
        );
        self.facts[id].is_delivered = true;
        self.last_records.insert((rows[id].table.oid(), rows[id].key), id);
        Ok(())
    }

    /// Once the relay is idle, every event is delivered and every row may be deleted.
    pub fn check_complete(&self) -> Checked {
        let server = &self.server;
        let from_slot =
            |id: &RowId| server.rows[*id].is_streamed() && !self.facts[*id].is_only_in_table;
        let owed = server
            .data
            .rows
            .iter()
            .map(|(id, _)| *id)
            .chain(server.data.deleted.iter().copied().filter(from_slot));
        for id in owed.filter(|id| server.rows[*id].kind != RowKind::Filtered) {
            ensure!(Delivery, self.facts[id].is_delivered, "row {id} is lost");
        }
        for table in TableId::ALL {
            let progress = server.data.state.progress(table.oid());
            let left = server.visible(table).find(|row| !server.is_published(&progress, *row));
            ensure!(Drain, left.is_none(), "row {left:?} stays unpublished");
        }
        self.check_last_records()
    }

    /// Each key ends on its newest event. A receiver that deduplicates sees only the first deliveries, whose order is checked above.
    fn check_last_records(&self) -> Checked {
        let rows = &self.server.rows;
        let data = &self.server.data;
        for &last in self.last_records.values() {
            let table = rows[last].table;
            let key = rows[last].key;
            let is_committed =
                data.deleted.contains(&last) || data.rows.iter().any(|it| it.0 == last);
            let is_ordered = |id: RowId| table.is_ordered() || !self.facts[id].is_unordered;
            // A failover can lose the record that a backfill must be repeated.
            let was_forgotten = |id: RowId| self.has_lost_commits && !rows[id].is_streamed();
            let newer = self.server.visible(table).map(|it| it.0).find(|&id| {
                id > last
                    && rows[id].key == key
                    && self.facts[id].is_delivered
                    && is_ordered(id)
                    && !was_forgotten(id)
            });
            ensure!(
                LastRecord,
                newer.is_none() || !is_committed || !is_ordered(last),
                "a key ends on row {last} instead of {newer:?}"
            );
        }
        Ok(())
    }
}
