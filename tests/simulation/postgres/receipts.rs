//! Models receipts and their audit for the PostgreSQL simulation.
//!
//! If a write of receipts fails permanently, the relay *discards* them, and must exempt their rows
//! from the audit. In the model, a row's creation time in microseconds is its ID.
//!
//! `server.data.parked` holds both the parked events and the receipts, and `Change::Parked`
//! replaces it. `Change::State` writes the relay's state with its fencing epoch.

use std::rc::Rc;

use pgoutbox_outbox::Place;
use pgoutbox_postgres_state::{Exemption, LossCause, ReceiptHorizon, ReceiptLoss, Source, State};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::receipt::ReceiptBatch;

use super::checks::{Reached, row_id};
use super::server::{Change, RowId};
use super::world::World;
use crate::checks::{Checked, ensure};
use crate::store::{MemoryStore, receipt_key};

impl World<'_> {
    /// Records in `state`, at the start of a session, whether and from when rows need receipts.
    pub fn prepare_receipts(&self, state: &mut State) {
        if !self.stores_receipts {
            state.expect_no_receipts();
            return;
        }
        // A changed timeline reveals a failover, in which the slot may have passed events whose
        // receipts were lost. Without a slot, that cannot happen, so no timeline is
        // recorded.
        let timeline = (state.checkpoint.source == Source::Slot).then_some(self.server.timeline);
        state.expect_receipts(self.current_receipt_horizon(), timeline, &self.catalog(state));
    }

    /// Returns a receipt horizon that lies after all rows committed so far.
    fn current_receipt_horizon(&self) -> ReceiptHorizon {
        ReceiptHorizon {
            xid: self.server.current_progress().snapshot.xmax,
            time: creation_time(self.server.rows.len()),
        }
    }

    /// Checks that each receipt belongs to a delivered row. Then stores the receipts, or discards
    /// them if this write is to fail.
    pub fn store_receipts(&mut self, batches: &[ReceiptBatch]) -> Checked {
        if batches.is_empty() {
            return Ok(());
        }
        for receipt in batches.iter().flat_map(ReceiptBatch::receipts) {
            let is_delivered =
                |id: RowId| self.facts[id].is_delivered && receipt_key(id) == receipt.key;
            ensure!(
                Receipt,
                (0..self.facts.len()).any(is_delivered),
                "an undelivered row has a receipt"
            );
        }

        if std::mem::take(&mut self.fails_next_receipt_write) {
            self.discarded_receipts
                .add(ReceiptLoss::at(LossCause::WriteFailure, self.now.wall), batches);
            self.has_discarded_receipts = true;
            self.coverage.record(Reached::DiscardedReceipts);
            return Ok(());
        }

        let mut store = MemoryStore::clone(&self.server.data.parked);
        store.record_receipts(batches);
        self.server.execute(Change::Parked(Rc::new(store)));
        Ok(())
    }

    /// Adds the exemptions for discarded receipts to the state that is about to be written, as
    /// every write in production does.
    pub fn add_exemptions(&self, next: &mut State) {
        // `pending` has the exemptions that are not stored yet. `apply` adds them to `next`, and
        // `clear_stored` then forgets them.
        let pending = self.discarded_receipts.pending();
        let stored = &self.server.data.state;
        pending.apply(stored, next, self.current_receipt_horizon());
        self.discarded_receipts.clear_stored(&pending);
    }

    /// Exempts the parked events at `places` from the audit, if this process has discarded
    /// receipts, which may include theirs. Call it before removing those events, because the
    /// audit would then find processed rows that are neither parked nor have a receipt.
    pub fn exempt_parked(&mut self, places: &[Place]) {
        if !self.has_discarded_receipts {
            return;
        }
        let mut state = self.server.data.state.clone();
        let loss = ReceiptLoss::at(LossCause::WriteFailure, self.now.wall);
        for id in
            places.iter().filter_map(|place| self.server.data.parked.rows.get(place)).map(row_id)
        {
            state.exempt_parked(
                self.server.rows[id].table.oid(),
                loss,
                self.current_receipt_horizon(),
                &[creation_time(id)],
            );
        }
        self.server.execute(Change::State(state, self.server.data.epoch));
    }

    /// Returns whether the row needs a receipt but has none, so that the audit would report it.
    /// This models the audit's SQL.
    pub fn lacks_receipt(&self, state: &State, (id, xmin): (RowId, u64)) -> bool {
        let server = &self.server;
        let table = self.server.rows[id].table;
        // A row follows a horizon if both its creation time and its `xmin` do. If the server has
        // not reached the horizon's transaction ID, as can happen after a failover, that ID
        // is meaningless, and the time alone decides.
        let is_after_horizon = |horizon: ReceiptHorizon| {
            creation_time(id) >= horizon.time
                && (xmin >= horizon.xid || server.current_progress().snapshot.xmax < horizon.xid)
        };
        // The exempt rows lie between the lower bound `after` and the upper bound `before`, which
        // enclose the loss of receipts. `created` can narrow that down to ranges of creation times.
        let exempts = |exemption: &Exemption| {
            let precedes_loss = exemption
                .after
                .as_ref()
                .is_some_and(|progress| server.is_processed(progress, (id, xmin)));
            let follows_loss = exemption.before.is_some_and(is_after_horizon);
            let matches_creation_time = exemption.created.as_ref().is_none_or(|ranges| {
                ranges.iter().any(|(first, last)| (*first..=*last).contains(&creation_time(id)))
            });
            !precedes_loss && !follows_loss && matches_creation_time
        };

        if server.data.parked.has_receipt(id) {
            return false;
        }
        let description = table.describe(server.data.tables[table as usize]);
        let follows_receipt_horizon =
            state.receipt_horizon(table.oid(), &description).is_some_and(is_after_horizon);
        follows_receipt_horizon && !state.entry(table.oid()).unwrap().exemptions.iter().any(exempts)
    }
}

fn creation_time(id: RowId) -> Timestamp {
    Timestamp::from_micros(id as i64)
}
