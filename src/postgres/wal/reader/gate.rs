//! Coordinates streamed rows with backfills: none may overtake a gap, and none is sent twice needlessly.

use std::time::Duration;

use tokio::time::Instant;

use super::Reader;
use crate::outbox::{OutboxEvent, Transaction};
use crate::postgres::table::digest;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage::{self, Fault};

/// How long to wait for a streamed transaction to become visible. It may itself be waiting for a synchronous standby.
const VISIBILITY: Duration = Duration::from_secs(1);
/// How many rows of pinned tables are remembered.
const WATCHED: usize = 100_000;

impl Reader {
    /// Waits until the catalog was checked after the open transaction, and the relation has no backfill ahead.
    /// PostgreSQL repeats the Relation message when a table rejoins the publication, so later rows need no check.
    ///
    /// Halts the reader if the session ends first.
    pub(super) fn admit(&mut self, relation: u32) -> Result<(), Failure> {
        if self.subscription.checkpointed_slot().is_none() || sabotage::active(Fault::SkipGate) {
            return Ok(());
        }
        let (xid, since) =
            (self.transaction.map_or(0, |open| open.transaction.xid), Instant::now());
        let mut gate = self.channels.marks.gate.subscribe();
        *self.channels.marks.stopped_at.lock() = Some(since);
        while self.ending()?.is_none() {
            let (is_checked, is_held) = {
                let gate = gate.borrow_and_update();
                let is_checked = gate
                    .checked
                    .as_ref()
                    .is_some_and(|(it, at)| it.sees(it.whole(xid)) || *at > since + VISIBILITY);
                self.watched.clone_from(&gate.watched);
                (is_checked, gate.held.contains(&relation))
            };
            if is_checked && !is_held {
                *self.channels.marks.stopped_at.lock() = None;
                return Ok(());
            }
            if !is_checked {
                self.channels.marks.look_now.notify_one();
            }
            if !self.changes.is_empty() {
                self.hand_over();
            }
            self.deaf()?;
            self.report_if_due()?;
            self.wait(async { drop(gate.changed().await) });
        }
        self.halted = true;
        Ok(())
    }

    /// Remembers a row of a pinned table.
    pub(super) fn witness(&self, relation: u32, event: &OutboxEvent) {
        if !self.watched.is_empty() && self.watched.contains(&relation) {
            let mut streamed = self.channels.marks.streamed.lock();
            if streamed.distinct() < WATCHED {
                streamed.insert(digest(event));
            }
        }
    }

    /// Whether a backfill has settled this very event. That its snapshot saw the transaction would not do: the row may
    /// have been deleted before the scan.
    pub(super) fn was_backfilled(&self, event: &OutboxEvent, transaction: &Transaction) -> bool {
        let marks = &self.channels.marks;
        let until = marks.overlap_until.get();
        if transaction.commit_lsn < until {
            return marks.overlap.lock().take(event) || sabotage::active(Fault::DiscardOverlap);
        }
        if until != Default::default() {
            marks.overlap_until.set(Default::default());
            *marks.overlap.lock() = Default::default();
        }
        false
    }
}
