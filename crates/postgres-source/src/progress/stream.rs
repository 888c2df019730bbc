//! Tracks the positions of a replication stream for the WAL reader, and applies the tracker's
//! permit to each message.
//!
//! It ensures that no row overtakes one that the slot has missed, and that the slot is told only
//! what the permit allows.
//!
//! The stored state has a [`GapStage`] for each completed backfill, which says whether the slot has
//! since rewound one of its keys. A row that causes a rewind waits at the gate until the new stage
//! is stored, so that the rewind is still known after a crash. The submodule `streamed` handles the
//! large transactions of pgoutput protocol 2.

mod streamed;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_outbox::{OutboxEvent, Shape, Transaction};
use pgoutbox_postgres_replication::slot::untagged;
use pgoutbox_postgres_state::GapStage;
use pgoutbox_postgres_table::digest;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_relay::source::Change;
use tokio::time::Instant;

use self::streamed::Blocks;
use super::held_shapes::HeldShapes;
use super::overlap::BackfillOverlap;
use super::permit::{MAX_WATCHED_DIGESTS, Permit, Protocol, ReaderProgress, Urgency};

/// How long to wait until a check's snapshot sees a transaction that the slot has already sent. The
/// slot sends a commit before it becomes visible.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct StreamState {
    permit: Arc<Permit>,
    reader_progress: ReaderProgress,
    /// The most urgent check that was requested since the progress was last shared.
    request: Option<Urgency>,
    /// The latest position that the relay was given, by a commit or as an idle position.
    forwarded: Lsn,
    /// The latest position that was reported to the server.
    flushed: Lsn,
    /// The slot's position when the stream started.
    slot_start: Lsn,
    /// The OIDs of the relations that have had a Relation message, and whose next row has yet to
    /// pass the gate.
    unchecked: BTreeSet<u32>,
    overlap: BackfillOverlap,
    held_shapes: HeldShapes,
    /// The state of the large transactions that protocol 2 streams in blocks.
    blocks: Blocks,
}

impl StreamState {
    /// `start` is the requested position, which can be before or after the slot's own,
    /// `slot_start`.
    pub fn new(start: Lsn, slot_start: Lsn, protocol: Protocol, permit: Arc<Permit>) -> Self {
        Self {
            overlap: permit.overlap.as_deref().cloned().unwrap_or_default(),
            permit,
            reader_progress: ReaderProgress {
                received: start,
                protocol,
                ..ReaderProgress::default()
            },
            held_shapes: HeldShapes::default(),
            request: None,
            blocks: Blocks::default(),
            forwarded: Lsn::ZERO,
            flushed: Lsn::ZERO,
            slot_start,
            unchecked: BTreeSet::new(),
        }
    }

    pub fn permit(&self) -> &Permit {
        &self.permit
    }

    pub fn set_permit(&mut self, permit: Arc<Permit>) {
        // Copy the overlap only from the first permit that has one. The reader removes each event
        // from its copy once the slot has streamed it, and copying again would bring those
        // events back.
        if let (None, Some(overlap)) = (&self.permit.overlap, &permit.overlap) {
            self.overlap.clone_from(overlap);
        }
        self.permit = permit;
    }

    /// Copies the progress into `shared`, which the tracker reads. Digests in `shared` that the
    /// tracker has not taken yet are kept. Returns the urgency of the check that the caller
    /// must request, if any.
    pub fn share_progress(&mut self, shared: &mut ReaderProgress) -> Option<Urgency> {
        let mut digests = std::mem::take(&mut shared.watched_digests);
        digests.append(&mut self.reader_progress.watched_digests);
        digests.truncate(MAX_WATCHED_DIGESTS);
        *shared = ReaderProgress { watched_digests: digests, ..self.reader_progress };
        self.request.take()
    }

    /// Returns the latest position that the server has sent.
    pub fn received(&self) -> Lsn {
        self.reader_progress.received
    }

    pub fn request_check(&mut self, urgency: Urgency) {
        self.request = Some(self.request.map_or(urgency, |earlier| earlier.max(urgency)));
    }

    pub fn on_keepalive(&mut self, wal_end: Lsn, in_transaction: bool) {
        self.reader_progress.received = self.reader_progress.received.max(wal_end);
        if !in_transaction && !self.is_in_block() {
            self.note_idle(wal_end);
        }
    }

    /// Handles a Begin message. Returns `false` if the stream has reached [`Permit::stream_until`],
    /// so that nothing further may be read.
    pub fn admit_transaction(&mut self, commit_lsn: Lsn, now: impl FnOnce() -> Instant) -> bool {
        let is_slot_finished = self.permit.stream_until.is_some_and(|end| commit_lsn >= end);
        if is_slot_finished {
            // The reader stops before this transaction. It has read everything earlier, so this
            // position can be confirmed like an idle one.
            self.note_idle(commit_lsn);
            self.reader_progress.blocked_since = Some(now());
        }
        !is_slot_finished
    }

    pub fn on_commit(&mut self, end: Lsn, has_events: bool) {
        self.reader_progress.received = self.reader_progress.received.max(end);
        self.forwarded = self.forwarded.max(end);
        if has_events {
            self.reader_progress.transactions += 1;
            self.reader_progress.last_event_end = end;
        }
    }

    /// Handles a Relation message. PostgreSQL repeats it when the table or its publication has
    /// changed, so a check is needed.
    pub fn on_relation(&mut self, relation: u32) {
        // A session without stored state cannot backfill, so its rows never wait at the gate. The
        // sabotage lets rows pass unchecked.
        if self.permit.has_state && !sabotage::active(Fault::SkipGate) {
            self.unchecked.insert(relation);
        }
        self.request_check(Urgency::Routine);
    }

    /// Whether the relation's next row must pass [`StreamState::admit`].
    pub fn needs_admission(
        &self,
        relation: u32,
        event: &OutboxEvent,
        transaction: &Transaction,
    ) -> bool {
        // `unchecked` does not cover all gated tables: one whose backfill must be repeated becomes
        // gated without a new Relation message. `admit` must also run again to clear a
        // `pending_rewind`.
        self.unchecked.contains(&relation)
            || self.permit.gated_relations.contains(&relation)
            || self.reader_progress.pending_rewind.is_some()
            || self.rewound_table(relation, event, transaction).is_some()
    }

    /// Returns the table's OID and the stage to store, if this row would cause a rewind that the
    /// state does not record yet.
    fn rewound_table(
        &self,
        relation: u32,
        event: &OutboxEvent,
        transaction: &Transaction,
    ) -> Option<(u32, GapStage)> {
        let backfill = self.permit.closed_gaps.get(&relation)?;
        // The stream has 32-bit transaction IDs, which the snapshot of the last check extends to 64
        // bits.
        let (snapshot, _) = self.permit.catalog_check.as_ref()?;
        let stage = backfill.next_stage(snapshot.widen_xid(transaction.xid))?;
        // A row can rewind its key only if it is sent, and was committed before `overlap.until`.
        // From that position on, the slot repeats nothing that the backfill has settled.
        //
        // An event that the backfill has settled is normally not sent again. But once a key is
        // rewound, the core sends all its events, so that the newest comes last. With `is_nested`,
        // the key may already have been rewound after an earlier backfill.
        let may_be_sent = !self.permit.gated_relations.contains(&relation)
            && transaction.commit_lsn < self.overlap.until
            && (backfill.is_nested || !self.overlap.contains(event, transaction));
        may_be_sent.then_some((backfill.oid, stage))
    }

    /// Returns whether a row passes the gate: the catalog was checked after its transaction, its
    /// relation is not gated, and no rewind remains to be stored. Otherwise the reader is
    /// blocked, and must ask again with the next permit.
    pub fn admit(
        &mut self,
        now: Instant,
        relation: u32,
        event: &OutboxEvent,
        transaction: &Transaction,
    ) -> bool {
        let blocked_since = *self.reader_progress.blocked_since.get_or_insert(now);
        // A check came after the transaction if its snapshot sees the commit. If the commit stays
        // invisible, any check that began after the timeout is accepted instead.
        let is_checked =
            self.permit.catalog_check.as_ref().is_some_and(|(snapshot, check_began)| {
                snapshot.sees(snapshot.widen_xid(transaction.xid))
                    || *check_began > blocked_since + VISIBILITY_TIMEOUT
            });

        let rewound = self.rewound_table(relation, event, transaction);
        let has_rewind_changed = self.reader_progress.pending_rewind != rewound;
        self.reader_progress.pending_rewind = rewound;
        if !is_checked || has_rewind_changed {
            self.request_check(Urgency::Immediate);
        }

        let is_gated = self.permit.gated_relations.contains(&relation);
        self.reader_progress.gated_relation = is_gated.then_some(relation);
        let is_admitted = is_checked && rewound.is_none() && !is_gated;
        if is_admitted {
            self.reader_progress.blocked_since = None;
            self.unchecked.remove(&relation);
        }
        is_admitted
    }

    /// Whether the table name in a row's `shape` differs from the table's current name. The name is
    /// part of the ordering key.
    pub fn has_stale_name(&self, relation: u32, shape: &Shape) -> bool {
        let table = self.permit.catalog.as_ref().and_then(|catalog| catalog.tables.get(&relation));
        table.is_some_and(|table| {
            (&table.name.schema, &table.name.table) != (&shape.schema, &shape.table)
        })
    }

    /// Handles an admitted row, and returns the change for the core. Returns `None` if a backfill
    /// has already read the row, and its event was then skipped or became a dead letter.
    pub fn on_insert(
        &mut self,
        relation: u32,
        mut event: OutboxEvent,
        transaction: &Transaction,
    ) -> Option<Change> {
        self.reader_progress.events += 1;
        if self.permit.watched.contains(&relation) {
            self.reader_progress.watched_digests.push(digest(&event));
        }
        if self.permit.held_relations.contains(&relation) {
            self.held_shapes.mark(relation, &mut event);
        }
        self.overlap.classify(event, transaction)
    }

    /// Counts a logical message that is an event.
    pub fn on_logical_message(&mut self) {
        self.reader_progress.events += 1;
    }

    /// Returns the next idle position for the relay, up to the point at which a check has verified
    /// the publication. It does not wait for the newest position to be verified: on a busy
    /// server, positions arrive faster than any check.
    pub fn take_idle_position(&mut self) -> Option<Lsn> {
        let position = self.reader_progress.idle_position.min(self.permit.covered_until);
        let is_new = position > self.forwarded;
        self.forwarded = self.forwarded.max(position);
        is_new.then_some(position)
    }

    /// Returns the position to report to the slot if the relay has confirmed `confirmed`. It never
    /// goes back, and never passes what this connection has received, since the server would
    /// believe it and skip events.
    ///
    /// `lacks_receipts` is as in [`Permit::slot_position`].
    pub fn flush_position(&mut self, confirmed: Lsn, lacks_receipts: bool) -> Lsn {
        // Another client may have recreated the slot during a reconnect. Until a check has ruled
        // that out, report zero, which the server ignores. Any other position could move
        // the new slot back to where the old one was, and so hide the replacement.
        if !self.is_connection_verified() {
            return Lsn::ZERO;
        }
        // The position stands still while the publication omits something that the relay needs.
        if self.permit.coverage_gap.is_some() {
            return self.flushed;
        }

        // `None` means that the position may not be reported yet.
        let allowed =
            self.permit.slot_position(confirmed.min(self.reader_progress.received), lacks_receipts);
        if allowed.is_none() {
            // The tracker must store the position first.
            self.request_check(Urgency::Routine);
        }
        let position = allowed.unwrap_or(self.permit.stored).max(self.flushed);
        // Some server versions would move the slot back to a position that is before its own.
        if untagged(position) < self.slot_start { Lsn::ZERO } else { position }
    }

    /// Returns the latest position that was reported to the server.
    pub fn flushed(&self) -> Lsn {
        self.flushed
    }

    pub fn set_flushed(&mut self, position: Lsn) {
        self.flushed = self.flushed.max(position);
    }

    /// Records an idle position, and requests the check that must precede its confirmation.
    fn note_idle(&mut self, position: Lsn) {
        self.reader_progress.idle_position = self.reader_progress.idle_position.max(position);
        self.request_check(Urgency::Deferred);
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_primitives::failure::Failure;

    use super::*;

    const IN_TRANSACTION: bool = true;
    const BETWEEN_TRANSACTIONS: bool = false;

    fn stream() -> StreamState {
        let has_state = true;
        let stream_until = None;
        StreamState::new(
            Lsn::ZERO,
            Lsn::ZERO,
            Protocol::V1,
            Arc::new(Permit::new(has_state, stream_until)),
        )
    }

    fn permit(stream: &mut StreamState) -> &mut Permit {
        Arc::make_mut(&mut stream.permit)
    }

    #[test]
    fn a_stream_that_requests_a_position_before_the_slot_does_not_report_it() {
        let start = Lsn::new(24);
        let slot_start = Lsn::new(48);
        let stream = &mut StreamState::new(start, slot_start, Protocol::V1, stream().permit);
        permit(stream).stored = Lsn::new(64);
        let lacks_receipts = false;
        assert_eq!(stream.flush_position(start, lacks_receipts), Lsn::ZERO);

        stream.on_keepalive(slot_start, IN_TRANSACTION);
        assert_eq!(stream.flush_position(slot_start, lacks_receipts), slot_start);
    }

    #[test]
    fn a_reported_position_is_stored_or_tagged_and_never_goes_back() {
        let lacks_receipts = false;
        let flush = |stream: &mut StreamState, confirmed| {
            stream.flush_position(Lsn::new(confirmed), lacks_receipts).as_u64()
        };
        let stream = &mut stream();
        stream.on_keepalive(Lsn::new(50), IN_TRANSACTION);

        // 24 precedes the stored position, and is reported unchanged. 40 lies between that position
        // and the pin barrier, and is capped at 32. 48 has reached the pin barrier, and is reported
        // as a tagged position.
        permit(stream).pin_barrier = Lsn::new(48);
        permit(stream).stored = Lsn::new(32);
        assert_eq!([24, 40, 48].map(|at| flush(stream, at)), [24, 32, 47]);

        // The pin barrier does not apply if the state cannot be written, so 40 is tagged too.
        permit(stream).is_unwritable = true;
        assert_eq!(flush(stream, 40), 39);

        // The position never passes the received one.
        permit(stream).stored = Lsn::new(100);
        assert_eq!(flush(stream, 60), 50);

        // It never goes back.
        stream.set_flushed(Lsn::new(40));
        assert_eq!(flush(stream, 20), 40);

        // It stands still while the publication omits a table.
        permit(stream).coverage_gap = Some(Failure::fixable("a table is missing"));
        assert_eq!(flush(stream, 50), 40);
        permit(stream).coverage_gap = None;
        assert_eq!(flush(stream, 50), 50);
    }

    #[test]
    fn an_idle_position_waits_until_it_is_covered_and_is_forwarded_once() {
        let stream = &mut stream();
        stream.on_keepalive(Lsn::new(10), BETWEEN_TRANSACTIONS);
        assert_eq!(stream.take_idle_position(), None);
        permit(stream).covered_until = Lsn::new(10);
        assert_eq!(stream.take_idle_position(), Some(Lsn::new(10)));
        stream.on_keepalive(Lsn::new(10), BETWEEN_TRANSACTIONS);
        permit(stream).covered_until = Lsn::new(99);
        assert_eq!(stream.take_idle_position(), None);
    }

    #[test]
    fn a_newer_position_does_not_delay_an_older_one() {
        let stream = &mut stream();
        stream.on_keepalive(Lsn::new(10), BETWEEN_TRANSACTIONS);
        stream.on_keepalive(Lsn::new(20), BETWEEN_TRANSACTIONS);
        permit(stream).covered_until = Lsn::new(10);
        assert_eq!(stream.take_idle_position(), Some(Lsn::new(10)));
        assert_eq!(stream.take_idle_position(), None);
        permit(stream).covered_until = Lsn::new(20);
        assert_eq!(stream.take_idle_position(), Some(Lsn::new(20)));
    }

    #[test]
    fn a_commit_replaces_an_earlier_idle_position() {
        let stream = &mut stream();
        stream.on_keepalive(Lsn::new(10), BETWEEN_TRANSACTIONS);
        let has_events = false;
        stream.on_commit(Lsn::new(15), has_events);
        permit(stream).covered_until = Lsn::new(10);
        assert_eq!(stream.take_idle_position(), None);
    }
}
