//! Receipts that this process has discarded, until the stored state exempts their rows.
//!
//! The writer adds them before the relay may confirm their events, and the state's owner includes them in its next write. So
//! stored progress never passes such an event without its exemption.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::postgres::replication::quote::TableName;
use crate::postgres::store::state::{CreatedRange, Exemption, Horizon, ReceiptLoss, State};
use crate::primitives::sabotage::{self, Fault};
use crate::relay::receipt::ReceiptBatch;

/// Shared by the sessions of a process.
#[derive(Clone, Debug, Default)]
pub struct DiscardedReceipts(Arc<Mutex<PendingExemptions>>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingExemptions {
    tables: BTreeMap<TableName, (ReceiptLoss, Option<CreatedRange>)>,
    /// Counts the additions.
    generation: u64,
}

impl DiscardedReceipts {
    pub fn add(&self, loss: ReceiptLoss, batches: &[ReceiptBatch]) {
        let mut pending = self.0.lock();
        pending.generation += 1;
        // Logical messages have no rows.
        for batch in batches.iter().filter(|it| !it.schema.is_empty()) {
            let name = TableName { schema: batch.schema.clone(), table: batch.table.clone() };
            let (known, created) = pending.tables.entry(name).or_insert((loss, batch.created));
            known.until = loss.until;
            *created = created.zip(batch.created).map(|(a, b)| (a.0.min(b.0), a.1.max(b.1)));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().tables.is_empty()
    }

    pub fn pending(&self) -> PendingExemptions {
        self.0.lock().clone()
    }

    /// `stored` is part of the stored state now. If more were added meanwhile, the next write repeats it.
    pub fn remove(&self, stored: &PendingExemptions) {
        let mut pending = self.0.lock();
        if pending.generation == stored.generation {
            pending.tables.clear();
        }
    }
}

impl PendingExemptions {
    /// Whether [`PendingExemptions::apply`] has anything to do.
    pub fn affects(&self, state: &State) -> bool {
        !self.tables.is_empty() || state.exemptions().any(|it| it.before.is_none())
    }

    /// Completes `next`, which is about to replace the state `stored`. `now` must have been read after `self`.
    pub fn apply(&self, stored: &State, next: &mut State, now: Horizon) {
        if sabotage::active(Fault::OmitExemption) {
            return;
        }
        for (name, (loss, created)) in &self.tables {
            for oid in entries_named(next, name) {
                let after = Some(stored.least_progress(oid));
                let created = created.map(|it| vec![it]);
                next.exempt(oid, Exemption { loss: *loss, after, before: Some(now), created });
            }
        }
        next.close_exemptions(now);
    }
}

/// The entries that an event of this table can belong to. After a rename, that is any of them.
pub(super) fn entries_named(state: &State, name: &TableName) -> Vec<u32> {
    let mut oids = state.oids();
    oids.retain(|oid| state.entry(*oid).is_some_and(|it| it.name == *name));
    let is_retired = || state.registry.retired.values().any(|it| *it == name.to_string());
    if oids.is_empty() && !is_retired() { state.oids() } else { oids }
}
