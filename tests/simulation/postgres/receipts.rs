//! Plays the backend's and the audit's part for receipts. A row's creation time is its ID.

use std::rc::Rc;

use pgoutbox::internals::parked::Place;
use pgoutbox::internals::progress::{Exemption, Horizon, LossCause, ReceiptLoss, Source, State};
use pgoutbox::internals::relay::ReceiptBatch;
use pgoutbox::internals::timestamp::Timestamp;

use super::checks::{Reached, row_id};
use super::server::{Change, RowId};
use super::world::World;
use crate::checks::{Checked, ensure};
use crate::store::{MemoryStore, receipt_key};

impl World<'_> {
    /// At the start of a session.
    pub fn prepare_receipts(&self, state: &mut State) {
        if !self.stores_receipts {
            return state.expect_no_receipts();
        }
        let timeline = (state.checkpoint.source == Source::Slot).then_some(self.server.timeline);
        state.expect_receipts(self.horizon(), timeline, &self.catalog(state));
    }

    fn horizon(&self) -> Horizon {
        Horizon { xid: self.server.progress().snapshot.xmax, time: created(self.server.rows.len()) }
    }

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
        if std::mem::take(&mut self.fails_receipts) {
            self.discarded.add(ReceiptLoss::at(LossCause::WriteFailure, self.now.wall), batches);
            self.has_discarded = true;
            self.coverage.mark(Reached::DiscardedReceipts);
            return Ok(());
        }
        let mut store = MemoryStore::clone(&self.server.data.parked);
        store.record(batches);
        self.server.execute(Change::Parked(Rc::new(store)));
        Ok(())
    }

    /// `Owner::update`: completes the state that is about to be written.
    pub fn add_exemptions(&self, next: &mut State) {
        let pending = self.discarded.pending();
        let stored = &self.server.data.state;
        pending.apply(stored, next, self.horizon());
        self.discarded.remove(&pending);
    }

    /// `ReceiptWriter::before_removal`.
    pub fn exempt_parked(&mut self, places: &[Place]) {
        if !self.has_discarded {
            return;
        }
        let mut state = self.server.data.state.clone();
        let loss = ReceiptLoss::at(LossCause::WriteFailure, self.now.wall);
        for id in places.iter().filter_map(|it| self.server.data.parked.rows.get(it)).map(row_id) {
            state.exempt_parked(
                self.server.rows[id].table.oid(),
                loss,
                self.horizon(),
                &[created(id)],
            );
        }
        self.server.execute(Change::State(state, self.server.data.epoch));
    }

    /// `State::needs_receipt`, which is SQL, for a row without a receipt.
    pub fn lacks_receipt(&self, state: &State, (id, xmin): (RowId, u64)) -> bool {
        let server = &self.server;
        let table = self.server.rows[id].table;
        let is_later = |horizon: Horizon| {
            created(id) >= horizon.time
                && (xmin >= horizon.xid || server.progress().snapshot.xmax < horizon.xid)
        };
        let exempts = |it: &Exemption| {
            !it.after.as_ref().is_some_and(|after| server.is_published(after, (id, xmin)))
                && !it.before.is_some_and(is_later)
                && it.created.as_ref().is_none_or(|ranges| {
                    ranges.iter().any(|(a, b)| (*a..=*b).contains(&created(id)))
                })
        };
        !server.data.parked.has_receipt(id)
            && state
                .horizon(table.oid(), &table.describe(server.data.tables[table as usize]))
                .is_some_and(is_later)
            && !state.entry(table.oid()).unwrap().exemptions.iter().any(exempts)
    }
}

fn created(id: RowId) -> Timestamp {
    Timestamp::from_micros(id as i64)
}
