//! The two messages between the reader and the tracker. Each has one author and is replaced whole.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::overlap::BackfillOverlap;
use super::overlap::GapWatch;
use crate::postgres::replication::slot;
use crate::postgres::store::state::GapStage;
use crate::postgres::table::{Catalog, PgSnapshot};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::sabotage::{self, Fault};

/// A blocked reader counts as stalled after this time.
const STALLED: Duration = Duration::from_secs(2);
/// How many streamed rows of pinned tables are remembered.
pub(super) const MAX_WITNESSED: usize = 100_000;

/// How far the reader has come.
#[derive(Clone, Debug, Default)]
pub struct StreamReport {
    /// The latest position received from the server.
    pub received: Lsn,
    /// The latest keepalive position received while no transaction was open.
    pub idle: Lsn,
    /// The end of the latest transaction with events, and the number of such transactions.
    pub last_event_end: Lsn,
    pub transactions: u64,
    /// Since when the reader has been waiting at the gate, or at the end of a drain.
    pub blocked_since: Option<Instant>,
    /// The digests of the rows of [`Permit::watched`] that the tracker has not taken yet.
    pub witnessed: Vec<u64>,
    /// The table and the stage to store before the row that waits at the gate.
    pub rewinds: Option<(u32, GapStage)>,
    pub protocol: Protocol,
    /// How often the reader has reconnected to change the protocol.
    pub reconnects: u32,
}

/// The version of pgoutput's protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    #[default]
    V1,
    /// With streaming of large transactions.
    V2,
}

/// A period in which every check has found the same tables and publication.
#[derive(Clone, Copy, Debug)]
pub(super) struct StableCatalog {
    /// Transactions from this ID on began within it.
    pub(super) first_xid: u64,
    /// A partition or a matching table could come and go between two checks.
    pub(super) can_hide_changes: bool,
}

/// What the reader may pass to the relay and report to the slot.
#[derive(Clone, Debug, Default)]
pub struct Permit {
    /// False for a temporary slot and for state format 0, which have no gate and no barrier.
    pub(super) has_state: bool,
    /// Transactions that commit from here on are left to polling.
    pub(super) drain_end: Option<Lsn>,
    /// The publication is known to cover the idle positions up to here (guarantee 2).
    pub(super) covered: Lsn,
    /// What the publication omits. No position is reported meanwhile.
    pub gap: Option<Failure>,
    /// The position in the checkpoint. Later ones are [tagged](slot::tagged).
    pub stored: Lsn,
    /// The end of the last write of the registry. Earlier positions are reported only once they are stored: a standby
    /// could otherwise have the slot's position without the pins that justify it.
    pub(super) barrier: Lsn,
    /// The state cannot be written. Only a confirmation frees WAL, so the barrier does not apply.
    pub(super) is_unwritable: bool,
    /// The snapshot and the start of the last catalog check.
    pub(super) catalog_check: Option<(PgSnapshot, Instant)>,
    /// The catalog as of that check.
    pub(super) catalog: Option<Arc<Catalog>>,
    /// The period up to that check. Only with `large_transactions: stream`.
    pub(super) stable_catalog: Option<StableCatalog>,
    /// The slot was found unchanged after this many [reconnects](StreamReport::reconnects).
    pub(super) verified_reconnects: u32,
    /// The connection after this many reconnects may be replaced by one with protocol 2.
    pub(super) ends_fallback: Option<u32>,
    /// Relations whose rows wait for the next session.
    pub(super) held: BTreeSet<u32>,
    /// Relations that are pinned but keep streaming.
    pub(super) watched: BTreeSet<u32>,
    /// By relation, until the slot has passed the backfills.
    pub(super) closed_gaps: BTreeMap<u32, GapWatch>,
    /// What delays the backfill.
    pub(super) delay: Option<Failure>,
    /// Why the last check did not complete.
    pub failure: Option<Failure>,
    /// The same, once it has proved to be lasting.
    pub state_error: Option<Failure>,
    pub(super) overlap: Option<Arc<BackfillOverlap>>,
    pub reopen: Option<ReopenReason>,
    /// The session has lost its epoch or its server.
    pub fenced: Option<Failure>,
}

/// Why the next step needs a new session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReopenReason {
    Backfill,
    Rename,
    Drained,
    Migration,
}

/// How soon a check is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    Routine,
    /// The reader is waiting for it, or a survey has a new outcome.
    Immediate,
}

impl StreamReport {
    /// A copy for the tracker, which takes the witnessed rows along.
    pub fn take(&mut self) -> Self {
        Self { witnessed: std::mem::take(&mut self.witnessed), ..*self }
    }

    /// The position before which every event is settled. Idle positions count before the relay has confirmed them.
    pub(super) fn settled(&self, confirmed: Lsn) -> Lsn {
        // A later position could include witnessed rows that this report lacks.
        let confirmed = confirmed.min(self.received);
        if self.last_event_end <= confirmed { confirmed.max(self.idle) } else { confirmed }
    }

    /// Whether the reader is blocked, and the earlier transactions have had time to settle. Parked ones cannot: they wait
    /// for a later position.
    pub(super) fn is_blocked_and_settled(&self, now: Instant, confirmed: Lsn) -> bool {
        self.blocked_since
            .is_some_and(|since| self.last_event_end <= confirmed || now >= since + STALLED)
    }
}

impl Permit {
    /// The barrier while a write of the registry may be in flight.
    pub(super) const UNKNOWN_BARRIER: Lsn = Lsn::new(u64::MAX);

    /// The permit before the first check. With stored state, it lets no row pass.
    pub fn new(has_state: bool, drain_end: Option<Lsn>) -> Self {
        let stored = if has_state { Lsn::ZERO } else { Lsn::new(u64::MAX) };
        Self { has_state, drain_end, stored, barrier: Self::UNKNOWN_BARRIER, ..Self::default() }
    }

    /// Whether the session owns its state and has checked the catalog.
    pub fn has_checked(&self) -> bool {
        self.catalog_check.is_some()
    }

    /// Whether a drain has read its last transaction.
    pub fn is_exhausted(&self, report: &StreamReport) -> bool {
        self.drain_end.is_some_and(|end| report.idle >= end)
    }

    /// What has kept the reader blocked for some time.
    pub fn stall(&self, now: Instant, report: &StreamReport) -> Option<Failure> {
        report
            .blocked_since
            .filter(|since| now >= *since + STALLED)
            .and(self.failure.as_ref().or(self.delay.as_ref()))
            .cloned()
    }

    /// The position that stands for `confirmed` in the slot; `None` until the tracker has stored it (rule 7).
    pub(super) fn slot_position(&self, confirmed: Lsn, lacks_receipts: bool) -> Option<Lsn> {
        if confirmed <= self.stored {
            return Some(confirmed);
        }
        let is_free =
            confirmed >= self.barrier || self.is_unwritable || sabotage::active(Fault::SkipBarrier);
        let tag = if lacks_receipts { slot::tagged_without_receipts } else { slot::tagged };
        is_free.then(|| tag(confirmed))
    }
}
