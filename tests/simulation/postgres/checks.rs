//! Checks the guarantees in the PostgreSQL simulation, by comparing the model's rows and stored
//! state with the deliveries.
//!
//! The server lists each row as its ID and its `xmin`. A row `is_streamed` if the publication
//! included it when it was inserted. `server.rows` describes every row ever written, whereas
//! `server.data` is the database's current content, including the IDs of the deleted rows.
//! `last_records` has the row that was delivered last for each table and key.

use pgoutbox_relay::parked::{ParkedEvent, ParkedState};

use super::actions::{RowKind, TableId};
use super::server::RowId;
use super::world::World;
use crate::checks::{Checked, ensure};
use crate::coverage::situations;

// The generated histories must reach each of these situations, which become the enum `Reached`.
situations! {
    // Each comment describes the names on the line below it, in order.
    //
    // A backfill read rows, resumed from a stored cursor, or parked events.
    Backfilled, BackfillResumed, BackfillParked,
    // A backfill continued with a new slot, lost that slot too, or was erased by an earlier release.
    BackfillKept, BackfillKeptAgain, BackfillErased,
    // A parked event was removed because a backfill reads its row, or the slot repeated a
    // backfilled event.
    CopyReleased, Overlap,
    // The table without an order column was unpinned while streaming, or an operator ran `recover`.
    Rejoined, Recovered,
    // That table was backfilled automatically, or a session parked its events behind its gap.
    BackfilledByTime, ParkedBehindGap,
    // The relay created a slot, found its slot replaced, or drained it before polling.
    NewSlot, ReplacedSlot, Drain,
    // The publication did not cover a table, a pinned table's row had to wait, or a session found
    // a table renamed.
    Gap, Held, Renamed,
    // A backfill began while the publication did not cover another table.
    BackfilledDuringGap,
    // The relay confirmed a tagged position, instead of first writing the position to the stored
    // state.
    Tagged,
    // The source stopped on an error (such as fencing), a state write had an unknown outcome, or a
    // failover lost commits.
    Fenced, UncertainWrite, LaggingFailover,
    // A row waited for a synchronous standby, a stream stored its final checkpoint, or a survey
    // waited for writers.
    AwaitedStandby, CleanStop, BlockedSurvey,
    // Receipts could not be written, or a session lost its source and left its unwritten receipts
    // to the next session.
    DiscardedReceipts, CarriedReceipts,
    // The reader discarded a large transaction without events, fell back to pgoutput protocol 1, or
    // returned to 2.
    DiscardedLarge, FellBack, ReturnedToProtocol2,
    // The relay recovered from an invalidated slot.
    InvalidatedSlot,
    // A stream started at the stored position, ahead of the slot, or the takeover rejected that
    // position. A snapshot of the server's file system was restored.
    ResumedFromState, RejectedResume, RestoredSnapshot,
}

/// What the simulation knows about one row.
#[derive(Clone, Copy, Debug, Default)]
pub struct RowFacts {
    pub is_delivered: bool,
    /// The slot will not deliver the row, through no fault of the relay.
    pub is_only_in_table: bool,
    /// The row's latest delivery was a repeat by a release that ignores the position `streamed`.
    pub was_replayed_by_old_release: bool,
    /// If the row's latest delivery was a repeat, this is the epoch of the session that sent it.
    pub repeated_in_epoch: Option<u32>,
    /// The server has since lost the start of that session, and with it every trace of the repeat.
    pub is_repeat_forgotten: bool,
    /// The row may be delivered out of order. Either the application deleted it, so that a
    /// backfill cannot read it, or its table has no order column, and one of these applies: it has
    /// no creation time either, an older release has erased its guard, or the row is parked ahead
    /// of a deleted one.
    pub is_unordered: bool,
}

pub fn row_id(event: &ParkedEvent) -> RowId {
    event.id.parse().unwrap()
}

impl World<'_> {
    /// Checks that no row counts as processed before it is settled, and that the audit raises no
    /// false alarm.
    pub fn check_processed_rows(&self) -> Checked {
        let server = &self.server;
        let state = self.stored_state();
        let is_parked = |id| {
            server
                .data
                .parked
                .rows
                .values()
                .any(|event| event.state == ParkedState::Parked && row_id(event) == id)
        };
        for table in TableId::ALL {
            let progress = state.progress(table.oid());
            for row @ (id, _) in
                server.visible(table).filter(|row| server.is_processed(&progress, *row))
            {
                if server.rows[id].kind == RowKind::Filtered || is_parked(id) {
                    continue;
                }
                let is_delivered = self.facts[id].is_delivered;
                // An undelivered row that counts as processed is always a violation (`Published`).
                // It is a worse one (`Deleted`) if the audit does not see a missing
                // receipt, because nothing then keeps retention from deleting the row.
                let lacks_receipt = self.lacks_receipt(&state, row);
                ensure!(
                    Deleted,
                    is_delivered || lacks_receipt,
                    "row {id} of {table:?} is not settled, but retention may delete it"
                );
                ensure!(
                    Published,
                    is_delivered,
                    "row {id} of {table:?} is not settled, but {progress:?} covers it"
                );
                ensure!(
                    Receipt,
                    !lacks_receipt,
                    "row {id} of {table:?} is delivered, but the audit reports it"
                );
            }
        }

        // The relay sets `replaced_at` when it concludes that someone else has replaced or moved
        // its slot. Unless the simulation has really done so, or has failed over, that is a
        // false alarm, whose backfill would send needless duplicates.
        ensure!(
            Duplicate,
            self.was_slot_disturbed || state.checkpoint.replaced_at.is_none(),
            "the relay takes its own slot for a replaced one"
        );
        Ok(())
    }

    /// Records that the broker has stored the row's event, and checks that its first delivery is in
    /// order. `epoch` is that of the session which sent it.
    pub fn observe_delivery(&mut self, id: RowId, epoch: u32) -> Checked {
        self.trace(("delivered", id));
        ensure!(
            Visibility,
            !self.server.awaits_standby(id),
            "row {id} is delivered while its commit waits for a synchronous standby"
        );
        let rows = &self.server.rows;
        if self.has_erased_gap_guard && rows[id].table == TableId::Legacy {
            self.facts[id].is_unordered = true;
        }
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

        let is_repeat = self.facts[id].is_delivered;
        self.facts[id].was_replayed_by_old_release = is_repeat && !self.knows_streamed;
        self.facts[id].repeated_in_epoch = is_repeat.then_some(epoch);
        self.facts[id].is_repeat_forgotten = false;
        self.facts[id].is_delivered = true;
        self.last_records.insert((rows[id].table.oid(), rows[id].key), id);
        Ok(())
    }

    /// Records that a failover or a restore has just lost WAL records.
    pub fn observe_lost_commits(&mut self) {
        self.has_lost_commits = true;
        let surviving_epoch = self.server.data.epoch;
        for facts in &mut self.facts {
            if facts.repeated_in_epoch.is_some_and(|epoch| epoch > surviving_epoch) {
                facts.is_repeat_forgotten = true;
            }
        }
    }

    /// Checks, once the relay is idle, that every event is delivered and every row counts as
    /// processed.
    pub fn check_complete(&self) -> Checked {
        let server = &self.server;
        // A deleted row must be delivered too, provided that the slot has it.
        let from_slot =
            |id: &RowId| server.rows[*id].is_streamed() && !self.facts[*id].is_only_in_table;
        let expected = server
            .data
            .rows
            .iter()
            .map(|(id, _)| *id)
            .chain(server.data.deleted.iter().copied().filter(from_slot));
        for id in expected.filter(|id| server.rows[*id].kind != RowKind::Filtered) {
            ensure!(Delivery, self.facts[id].is_delivered, "row {id} is lost");
        }

        for table in TableId::ALL {
            let progress = server.data.state.progress(table.oid());
            let left = server.visible(table).find(|row| !server.is_processed(&progress, *row));
            // The violation `Drain` means that the relay has not finished its work, although all
            // faults have ended.
            ensure!(Drain, left.is_none(), "row {left:?} stays unprocessed");
        }
        self.check_last_records()
    }

    /// Checks that each key's last delivery, counting duplicates, is its newest event. A receiver
    /// that deduplicates sees only the first deliveries, whose order [`Self::observe_delivery`]
    /// checks.
    fn check_last_records(&self) -> Checked {
        let rows = &self.server.rows;
        let data = &self.server.data;
        for &last in self.last_records.values() {
            // After a server crash, an old release replays its slot from far back. Only that slot
            // can complete the keys that it has rewound, so nothing can if it is lost meanwhile.
            if self.facts[last].was_replayed_by_old_release && self.was_slot_disturbed {
                continue;
            }

            // Guarantee 18 excludes this case. No relay can complete a repeat that nothing records.
            if self.facts[last].is_repeat_forgotten {
                continue;
            }

            let table = rows[last].table;
            let key = rows[last].key;
            // A failover may have lost the commit of a row that was already delivered.
            let is_committed =
                data.deleted.contains(&last) || data.rows.iter().any(|(id, _)| *id == last);
            // With an order column, the relay can repeat a key's newer rows after a row that
            // arrived out of order. So this check then applies even to `is_unordered` rows.
            let is_ordered = |id: RowId| table.has_order_column() || !self.facts[id].is_unordered;
            // If the slot delivers an old row after newer ones were backfilled, the relay stores
            // that it must repeat the backfill. A failover can lose that write. The
            // newer rows that only a backfill can deliver are then not expected again.
            let was_forgotten = |id: RowId| self.has_lost_commits && !rows[id].is_streamed();
            let newer = self.server.visible(table).map(|(id, _)| id).find(|&id| {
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
