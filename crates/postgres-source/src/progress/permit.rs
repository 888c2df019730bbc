//! Defines the two messages between the WAL reader and the tracker. The reader writes the
//! [`ReaderProgress`], the tracker writes the [`Permit`], and each new message replaces the
//! previous one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_postgres_replication::slot;
use pgoutbox_postgres_state::GapStage;
use pgoutbox_postgres_table::{Catalog, PgSnapshot};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use tokio::time::Instant;

use super::overlap::{BackfillOverlap, GapWatch};

/// A blocked reader counts as stalled after this time.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// The most digests that [`ReaderProgress::watched_digests`] keeps.
pub(super) const MAX_WATCHED_DIGESTS: usize = 100_000;

/// The reader's progress through the stream.
#[derive(Clone, Debug, Default)]
pub struct ReaderProgress {
    /// The latest position received from the server.
    pub received: Lsn,
    /// The latest idle position.
    pub idle_position: Lsn,
    /// The end of the latest transaction with events.
    pub last_event_end: Lsn,
    /// How many transactions with events the reader has read.
    pub transactions: u64,
    /// How many events the reader has read.
    pub events: u64,
    /// Since when the reader has been waiting at the gate, or at [`Permit::stream_until`].
    pub blocked_since: Option<Instant>,
    /// The OID of the relation whose row waits at the gate, if that relation is among
    /// [`Permit::gated_relations`].
    pub gated_relation: Option<u32>,
    /// The digests of the streamed rows of [`Permit::watched`] that the tracker has not taken yet.
    pub watched_digests: Vec<u64>,
    /// This is set while a row waits at the gate because it would rewind its key. It has the
    /// table's OID, and the [`GapStage`] that records the rewind, which must be stored before the
    /// row passes.
    pub pending_rewind: Option<(u32, GapStage)>,
    pub protocol: Protocol,
    /// How often the reader has reconnected to change the protocol.
    pub reconnects: u32,
}

/// The version of pgoutput's protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    #[default]
    V1,
    /// This version streams large transactions before they commit.
    V2,
}

/// A *stable period*, in which every check has found the same tables and publication.
#[derive(Clone, Copy, Debug)]
pub(super) struct StableCatalog {
    /// The transactions from this ID on began within the period.
    pub(super) first_xid: u64,
    /// Whether a partition, or a table that matches a pattern, could be created and dropped
    /// unnoticed between two checks. If so, a late check ends the period, and a large transaction
    /// that rolls back a savepoint is read again.
    pub(super) can_hide_changes: bool,
}

/// The limits on what the reader may pass to the relay and report to the slot.
#[derive(Clone, Debug, Default)]
pub struct Permit {
    /// Whether the session stores its progress. It does not with a temporary slot, and then
    /// neither the gate nor `pin_barrier` applies.
    pub(super) has_state: bool,
    /// If the session finishes the slot, the transactions that commit from this position on are
    /// left to polling.
    pub(super) stream_until: Option<Lsn>,
    /// Idle positions up to here may be confirmed, because a later check found that the
    /// publication covers all tables.
    pub(super) covered_until: Lsn,
    /// Describes what the publication omits, if anything. No new position is reported meanwhile.
    pub coverage_gap: Option<Failure>,
    /// The position in the stored state. Later ones are reported to the slot as tagged positions.
    pub stored: Lsn,
    /// The WAL position just after the last write that changed the stored list of tables or their
    /// pins.
    ///
    /// The reader may report a position before the pin barrier only once that position is in the
    /// stored state. Otherwise a failover could keep the slot's position but lose the write,
    /// and with it the record that the slot has missed rows. A later position is safe, because
    /// a server that has reached it also has the write.
    pub(super) pin_barrier: Lsn,
    /// Whether the stored state currently cannot be written. The pin barrier is then ignored,
    /// because waiting for a write would keep the slot from releasing any WAL.
    pub(super) is_unwritable: bool,
    /// The snapshot and the start time of the last check that verified the catalog.
    pub(super) catalog_check: Option<(PgSnapshot, Instant)>,
    /// The catalog as of that check.
    pub catalog: Option<Arc<Catalog>>,
    /// The period without catalog changes up to that check. It is tracked only with
    /// `large_transactions: stream`.
    pub(super) stable_catalog: Option<StableCatalog>,
    /// The value of [`ReaderProgress::reconnects`] for which a check has verified that no other
    /// client moved the slot while the reader was disconnected.
    pub(super) verified_reconnects: u32,
    /// Lets the reader return to protocol 2 after a [fallback](super::protocol) to protocol 1. The
    /// value identifies that fallback by its [`ReaderProgress::reconnects`], so that the
    /// permission cannot also end a later one.
    pub(super) end_fallback_at_reconnects: Option<u32>,
    /// The OIDs of the relations whose rows wait at the gate until the session ends, for example
    /// for a backfill.
    pub(super) gated_relations: BTreeSet<u32>,
    /// The gated relations whose backfill waits for the events of a table that they have replaced.
    pub(super) waiting_successors: BTreeSet<u32>,
    pub(super) watched: BTreeSet<u32>,
    /// The OIDs of the relations whose events are parked behind their table's gap.
    pub(super) held_relations: BTreeSet<u32>,
    /// Lets the reader notice a streamed row that would rewind its key. A backfilled relation has
    /// an entry, by OID, for as long as the slot may stream its rows again.
    pub(super) closed_gaps: BTreeMap<u32, GapWatch>,
    /// The problem that delays the backfill of a gated relation.
    pub(super) backfill_delay: Option<Failure>,
    /// The reason why the last check did not complete.
    pub failure: Option<Failure>,
    /// The failure that operators see: a copy of `failure`, once that has recurred and proved to
    /// be lasting.
    pub state_error: Option<Failure>,
    /// The events that a backfill has settled, which the reader suppresses if they are streamed.
    pub(super) overlap: Option<Arc<BackfillOverlap>>,
    /// This is set if the session must end, so that a new one can start.
    pub reopen: Option<ReopenReason>,
    /// This is set if another session has taken over or the server has restarted, so that this
    /// session must end.
    pub fenced: Option<Failure>,
}

/// Why the next step needs a new session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReopenReason {
    /// A backfill is ready to start.
    Backfill,
    /// A table or its columns were renamed, and its parked events need the new names.
    Rename,
    /// A table's hold has begun or ended, which applies to its parked events too.
    Hold,
    /// The slot's remaining events are settled, so polling can start.
    SlotFinished,
}

/// How soon a check is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The WAL has advanced without an event, so only the slot's position waits for the check.
    Deferred,
    Routine,
    /// The reader is waiting for the check, or a survey has a new outcome.
    Immediate,
}

impl ReaderProgress {
    /// Returns a copy for the tracker, and moves `watched_digests` into it.
    pub fn take(&mut self) -> Self {
        Self { watched_digests: std::mem::take(&mut self.watched_digests), ..*self }
    }

    /// Returns the position before which every event is settled, given that the relay has confirmed
    /// up to `confirmed`. If that covers the last event, the result extends to `idle_position`,
    /// because no event lies in between.
    pub(super) fn settled(&self, confirmed: Lsn) -> Lsn {
        // `confirmed` may be newer than this value. The tracker must have the `watched_digests`
        // of all rows before the result, so the result may not exceed what the reader has
        // received.
        let confirmed = confirmed.min(self.received);
        if self.last_event_end <= confirmed { confirmed.max(self.idle_position) } else { confirmed }
    }

    /// Whether the reader is blocked, and either all events that it has read are confirmed or
    /// [`STALL_THRESHOLD`] has passed.
    ///
    /// The time limit is needed for parked events. Such an event is confirmed only once the stream
    /// has passed the write that parked it, and a blocked reader never gets that far.
    pub(super) fn is_blocked_and_settled(&self, now: Instant, confirmed: Lsn) -> bool {
        self.blocked_since
            .is_some_and(|since| self.last_event_end <= confirmed || now >= since + STALL_THRESHOLD)
    }
}

impl Permit {
    /// The value of `pin_barrier` while a write that changes the stored tables or pins may be in
    /// flight, so that its WAL position is unknown. Every position precedes this value, and
    /// must therefore be stored before it is reported.
    pub(super) const UNKNOWN_PIN_BARRIER: Lsn = Lsn::new(u64::MAX);

    /// The permit before the first check. With stored state, it lets no row pass.
    pub fn new(has_state: bool, stream_until: Option<Lsn>) -> Self {
        // Without stored state, every position counts as stored, and so is reported as it is.
        let stored = if has_state { Lsn::ZERO } else { Lsn::new(u64::MAX) };
        Self {
            has_state,
            stream_until,
            stored,
            pin_barrier: Self::UNKNOWN_PIN_BARRIER,
            ..Self::default()
        }
    }

    /// Whether the session's first check has succeeded, so that it has taken over the stored state
    /// and verified the catalog.
    pub fn has_checked(&self) -> bool {
        self.catalog_check.is_some()
    }

    /// Whether nothing more is read until all events are settled: a session that finishes the slot
    /// has read its last transaction, or the reader has reached a table that waits for the
    /// events of the one that it has replaced.
    pub fn is_exhausted(&self, reader_progress: &ReaderProgress) -> bool {
        self.stream_until.is_some_and(|end| reader_progress.idle_position >= end)
            || reader_progress
                .gated_relation
                .is_some_and(|oid| self.waiting_successors.contains(&oid))
    }

    /// Returns the problem that has kept the reader blocked for [`STALL_THRESHOLD`] or longer, if
    /// any.
    pub fn stall(&self, now: Instant, reader_progress: &ReaderProgress) -> Option<Failure> {
        let blocked_since = reader_progress.blocked_since?;
        if now < blocked_since + STALL_THRESHOLD {
            return None;
        }
        self.failure.as_ref().or(self.backfill_delay.as_ref()).cloned()
    }

    /// Returns the position to report to the slot for `confirmed`, or `None` if the tracker must
    /// store it first.
    ///
    /// `lacks_receipts` says that the relay has discarded receipts, and has not recorded that loss
    /// in the stored state yet. The position then gets a different tag, from which the next
    /// session learns of the loss.
    pub(super) fn slot_position(&self, confirmed: Lsn, lacks_receipts: bool) -> Option<Lsn> {
        if confirmed <= self.stored {
            return Some(confirmed);
        }
        let may_report_unstored = confirmed >= self.pin_barrier
            || self.is_unwritable
            || sabotage::active(Fault::SkipBarrier);
        let tag = if lacks_receipts { slot::tagged_without_receipts } else { slot::tagged };
        may_report_unstored.then(|| tag(confirmed))
    }
}
