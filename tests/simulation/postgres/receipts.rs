//! Plays the backend's and the audit's part for receipts. A row's creation time is its ID.

use std::rc::Rc;

use pgoutbox::internals::progress::{Horizon, Source, State};
use pgoutbox::internals::relay::ReceiptBatch;
use pgoutbox::internals::timestamp::Timestamp;

use super::checks::Reached;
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
        let server = &self.server;
        let now = Horizon {
            xid: server.progress().snapshot.xmax,
            time: Timestamp::from_micros(server.rows.len() as i64),
        };
        let timeline = (state.checkpoint.source == Source::Slot).then_some(server.timeline);
        state.expect_receipts(now, timeline, &self.catalog(state));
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
        let mut store = MemoryStore::clone(&self.server.data.parked);
        store.record(batches);
        self.server.execute(Change::Parked(Rc::new(store)));
        Ok(())
    }

    /// The writer has discarded receipts, and can store them again.
    pub fn restart_receipts(&mut self) {
        let mut state = self.server.data.state.clone();
        let timeline = state.registry.receipts.and_then(|it| it.timeline);
        state.expect_no_receipts();
        self.prepare_receipts(&mut state);
        state.registry_mut().receipts.iter_mut().for_each(|it| it.timeline = timeline);
        self.server.execute(Change::State(state, self.server.data.epoch));
        self.coverage.mark(Reached::DiscardedReceipts);
    }

    /// `Horizon::later_rows`, which is SQL, for a row without a receipt.
    pub fn lacks_receipt(&self, state: &State, (id, xmin): (RowId, u64)) -> bool {
        let (server, table) = (&self.server, self.server.rows[id].table);
        let is_later = |horizon: Horizon| {
            id as i64 >= horizon.time.as_micros()
                && (xmin >= horizon.xid || server.progress().snapshot.xmax < horizon.xid)
        };
        !server.data.parked.has_receipt(id)
            && state
                .horizon(table.oid(), &table.describe(server.data.tables[table as usize]))
                .is_some_and(is_later)
    }
}
