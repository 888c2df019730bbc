//! Remembers which receipts this process could not store, until the stored state exempts their rows
//! from the audit.
//!
//! The receipt writer adds them here before the relay may confirm their events, and the next write
//! of the relay's state turns them into exemptions. So stored progress never passes such an event
//! without its exemption.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_state::{CreatedRange, Exemption, ReceiptHorizon, ReceiptLoss, State};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_relay::receipt::ReceiptBatch;

/// A shared handle to the exemptions that have yet to be stored. It outlives sessions, so the
/// exemptions survive a session's failure.
#[derive(Clone, Debug, Default)]
pub struct DiscardedReceipts(Arc<Mutex<PendingExemptions>>);

/// The exemptions that the next write of the state must add.
///
/// A stored [`Exemption`] does not list its rows, but describes them by three bounds:
///
/// - `after` is the table's stored progress before the loss. Rows that were already processed then
///   are not exempt.
/// - `before` is the upper bound: a transaction ID and a time that the rows precede. It is `None`
///   until that bound is known.
/// - `created` has the ranges of the rows' creation times, if they are known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PendingExemptions {
    /// For each table, the period in which receipts were discarded, and the oldest and newest
    /// creation time of their rows. The range is `None` if a creation time is unknown.
    tables: BTreeMap<TableName, (ReceiptLoss, Option<CreatedRange>)>,
    /// Counts the calls of [`DiscardedReceipts::add`], so that `clear_stored` can tell whether
    /// more were made during a write of the state.
    generation: u64,
}

impl DiscardedReceipts {
    /// Records that `batches` were discarded during the period `loss`.
    pub fn add(&self, loss: ReceiptLoss, batches: &[ReceiptBatch]) {
        let mut pending = self.0.lock();
        pending.generation += 1;
        // An empty schema stands for logical messages, which have no rows to exempt.
        for batch in batches.iter().filter(|it| !it.schema.is_empty()) {
            let name = TableName { schema: batch.schema.clone(), table: batch.table.clone() };
            let (known_loss, created) = pending.tables.entry(name).or_insert((loss, batch.created));
            known_loss.until = loss.until;
            // Widen the range to include the batch. If either range is unknown, so is the result.
            *created = created.zip(batch.created).map(
                |((oldest, newest), (batch_oldest, batch_newest))| {
                    (oldest.min(batch_oldest), newest.max(batch_newest))
                },
            );
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().tables.is_empty()
    }

    pub fn pending(&self) -> PendingExemptions {
        self.0.lock().clone()
    }

    /// Clears the pending exemptions after `stored`, a result of [`Self::pending`], has been
    /// written. If more were added meanwhile, all of them stay, and the next write repeats
    /// them.
    pub fn clear_stored(&self, stored: &PendingExemptions) {
        let mut pending = self.0.lock();
        if pending.generation == stored.generation {
            pending.tables.clear();
        }
    }
}

impl PendingExemptions {
    /// Whether [`Self::apply`] has anything to do: an exemption is pending, or one in `state` has
    /// no upper bound yet.
    pub fn affects(&self, state: &State) -> bool {
        !self.tables.is_empty() || state.exemptions().any(|it| it.before.is_none())
    }

    /// Adds the exemptions to `next`, which is about to replace the state `stored`. Each covers the
    /// rows after the table's stored progress and before `now`. Earlier exemptions without an
    /// upper bound end at `now` too.
    ///
    /// `now` is the server's current time and transaction ID, in the form of a receipt horizon.
    /// It must have been read after `self` was cloned, so that it follows every event whose receipt
    /// was discarded.
    pub fn apply(&self, stored: &State, next: &mut State, now: ReceiptHorizon) {
        if sabotage::active(Fault::OmitExemption) {
            return;
        }
        for (name, (loss, created)) in &self.tables {
            for oid in candidate_table_oids(next, name) {
                // A table's partitions can differ in their progress, so the exemption starts at the
                // partition that is furthest behind.
                let after = Some(stored.least_progress(oid));
                let created = created.map(|it| vec![it]);
                next.add_exemption(
                    oid,
                    Exemption { loss: *loss, after, before: Some(now), created },
                );
            }
        }
        next.close_exemptions(now);
    }
}

/// Returns the OIDs of the relay's tables that an event with this table name can belong to.
///
/// If no table has the name, the event's table has been renamed and could be any of them, so all
/// are returned. However, the result is empty for the name of a retired table.
pub(super) fn candidate_table_oids(state: &State, name: &TableName) -> Vec<u32> {
    let mut oids = state.table_oids();
    oids.retain(|oid| state.entry(*oid).is_some_and(|entry| entry.name == *name));
    let is_retired =
        || state.registry.retired.values().any(|retired_name| *retired_name == name.to_string());
    if oids.is_empty() && !is_retired() { state.table_oids() } else { oids }
}
