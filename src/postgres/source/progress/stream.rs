//! The reader's side: notes the positions of a replication stream, and applies the tracker's permit to it.

mod streamed;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use self::streamed::Blocks;
use super::overlap::BackfillOverlap;
use super::permit::{MAX_WITNESSED, Permit, Protocol, StreamReport, Urgency};
use crate::outbox::{OutboxEvent, Shape, Transaction};
use crate::postgres::store::state::GapStage;
use crate::postgres::table::digest;
use crate::primitives::lsn::Lsn;
use crate::primitives::sabotage::{self, Fault};
use crate::relay::source::Change;

/// How long to wait for a streamed transaction to become visible. It may itself be waiting for a synchronous standby.
const VISIBILITY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct StreamState {
    permit: Arc<Permit>,
    report: StreamReport,
    request: Option<Urgency>,
    /// The latest position that the relay was given, by a commit or as an idle position.
    forwarded: Lsn,
    /// The latest position that was reported to the server.
    flushed: Lsn,
    /// Relations without a row since their last Relation message.
    unchecked: BTreeSet<u32>,
    overlap: BackfillOverlap,
    blocks: Blocks,
}

impl StreamState {
    pub fn new(start: Lsn, protocol: Protocol, permit: Arc<Permit>) -> Self {
        Self {
            overlap: permit.overlap.as_deref().cloned().unwrap_or_default(),
            permit,
            report: StreamReport { received: start, protocol, ..StreamReport::default() },
            request: None,
            blocks: Blocks::default(),
            forwarded: Lsn::ZERO,
            flushed: Lsn::ZERO,
            unchecked: BTreeSet::new(),
        }
    }

    pub fn permit(&self) -> &Permit {
        &self.permit
    }

    pub fn set_permit(&mut self, permit: Arc<Permit>) {
        if let (None, Some(overlap)) = (&self.permit.overlap, &permit.overlap) {
            self.overlap.clone_from(overlap);
        }
        self.permit = permit;
    }

    /// Replaces `shared`, and returns the check that the tracker must then be asked for.
    pub fn publish(&mut self, shared: &mut StreamReport) -> Option<Urgency> {
        let mut witnessed = std::mem::take(&mut shared.witnessed);
        witnessed.append(&mut self.report.witnessed);
        witnessed.truncate(MAX_WITNESSED);
        *shared = StreamReport { witnessed, ..self.report };
        self.request.take()
    }

    pub fn received(&self) -> Lsn {
        self.report.received
    }

    pub fn request_check(&mut self, urgency: Urgency) {
        self.request = self.request.max(Some(urgency));
    }

    pub fn keepalive(&mut self, wal_end: Lsn, in_transaction: bool) {
        self.report.received = self.report.received.max(wal_end);
        if !in_transaction && !self.is_in_block() {
            self.note_idle(wal_end);
        }
    }

    /// Whether to read the transaction. If not, a drain has reached its end, and nothing further may be read.
    pub fn begin(&mut self, commit_lsn: Lsn, now: impl FnOnce() -> Instant) -> bool {
        let is_drained = self.permit.drain_end.is_some_and(|end| commit_lsn >= end);
        if is_drained {
            self.note_idle(commit_lsn);
            self.report.blocked_since = Some(now());
        }
        !is_drained
    }

    pub fn commit(&mut self, end: Lsn, has_events: bool) {
        self.report.received = self.report.received.max(end);
        self.forwarded = self.forwarded.max(end);
        if has_events {
            self.report.transactions += 1;
            self.report.last_event_end = end;
        }
    }

    /// A Relation message. PostgreSQL repeats it when the table or its publication has changed.
    pub fn relation(&mut self, relation: u32) {
        if self.permit.has_state && !sabotage::active(Fault::SkipGate) {
            self.unchecked.insert(relation);
        }
        self.request_check(Urgency::Routine);
    }

    /// Whether the relation's next row must pass [`StreamState::admit`].
    pub fn is_gated(&self, relation: u32, event: &OutboxEvent, transaction: &Transaction) -> bool {
        // A table whose backfill must be repeated becomes held without a new Relation message.
        self.unchecked.contains(&relation)
            || self.permit.held.contains(&relation)
            || self.report.rewinds.is_some()
            || self.rewound_table(relation, event, transaction).is_some()
    }

    /// The table and its new stage, if this row would be sent after its backfill, and the state does not say so yet (rule 16).
    fn rewound_table(
        &self,
        relation: u32,
        event: &OutboxEvent,
        transaction: &Transaction,
    ) -> Option<(u32, GapStage)> {
        let gap = self.permit.closed_gaps.get(&relation)?;
        let (snapshot, _) = self.permit.catalog_check.as_ref()?;
        let stage = gap.next_stage(snapshot.whole(transaction.xid))?;
        let is_sent = !self.permit.held.contains(&relation)
            && transaction.commit_lsn < self.overlap.until
            && (gap.is_nested || !self.overlap.contains(event));
        is_sent.then_some((gap.oid, stage))
    }

    /// Whether the catalog was checked after the open transaction, and the relation has no backfill ahead (rule 9).
    /// If not, the reader is blocked, and asks again with the next permit.
    pub fn admit(
        &mut self,
        now: Instant,
        relation: u32,
        event: &OutboxEvent,
        transaction: &Transaction,
    ) -> bool {
        let since = *self.report.blocked_since.get_or_insert(now);
        let is_checked = self.permit.catalog_check.as_ref().is_some_and(|(snapshot, began)| {
            snapshot.sees(snapshot.whole(transaction.xid)) || *began > since + VISIBILITY
        });
        let rewound = self.rewound_table(relation, event, transaction);
        let is_new = std::mem::replace(&mut self.report.rewinds, rewound) != rewound;
        if !is_checked || is_new {
            self.request_check(Urgency::Immediate);
        }
        let is_admitted = is_checked && rewound.is_none() && !self.permit.held.contains(&relation);
        if is_admitted {
            self.report.blocked_since = None;
            self.unchecked.remove(&relation);
        }
        is_admitted
    }

    /// Whether an admitted row has another table name than the catalog. The name is part of its ordering key.
    pub fn has_stale_name(&self, relation: u32, shape: &Shape) -> bool {
        let table = self.permit.catalog.as_ref().and_then(|catalog| catalog.tables.get(&relation));
        table.is_some_and(|it| (&it.name.schema, &it.name.table) != (&shape.schema, &shape.table))
    }

    /// Notes a row, and returns what the core gets for it.
    pub fn insert(&mut self, relation: u32, event: OutboxEvent, commit_lsn: Lsn) -> Option<Change> {
        if self.permit.watched.contains(&relation) {
            self.report.witnessed.push(digest(&event));
        }
        self.overlap.classify(event, commit_lsn)
    }

    /// The next idle position for the relay, once a later check has found the publication complete (guarantee 2). Newer
    /// positions wait: in a busy cluster they arrive faster than any check.
    pub fn take_idle(&mut self) -> Option<Lsn> {
        let position = self.report.idle.min(self.permit.covered);
        let is_new = position > self.forwarded;
        self.forwarded = self.forwarded.max(position);
        is_new.then_some(position)
    }

    /// The position to report to the slot if the relay has confirmed `confirmed`. It never goes back, and never passes
    /// what this connection has received, since the server would believe it and skip events.
    /// `lacks_receipts` while the state does not record some discarded receipts.
    pub fn flush_position(&mut self, confirmed: Lsn, lacks_receipts: bool) -> Lsn {
        // The server ignores zero. Any other position could move a replaced slot back, and so hide the replacement.
        if !self.is_verified() {
            return Lsn::ZERO;
        }
        if self.permit.gap.is_some() {
            return self.flushed;
        }
        let allowed =
            self.permit.slot_position(confirmed.min(self.report.received), lacks_receipts);
        if allowed.is_none() {
            self.request_check(Urgency::Routine);
        }
        allowed.unwrap_or(self.permit.stored).max(self.flushed)
    }

    pub fn flushed(&self) -> Lsn {
        self.flushed
    }

    pub fn set_flushed(&mut self, position: Lsn) {
        self.flushed = self.flushed.max(position);
    }

    fn note_idle(&mut self, position: Lsn) {
        self.report.idle = self.report.idle.max(position);
        self.request_check(Urgency::Routine);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::primitives::failure::Failure;

    fn stream() -> StreamState {
        StreamState::new(Lsn::ZERO, Protocol::V1, Arc::new(Permit::new(true, None)))
    }

    fn permit(stream: &mut StreamState) -> &mut Permit {
        Arc::make_mut(&mut stream.permit)
    }

    #[test]
    fn a_reported_position_is_stored_or_tagged_and_never_goes_back() {
        let flush =
            |stream: &mut StreamState, at| stream.flush_position(Lsn::new(at), false).as_u64();
        let stream = &mut stream();
        stream.keepalive(Lsn::new(50), true);
        permit(stream).barrier = Lsn::new(48);
        permit(stream).stored = Lsn::new(32);
        assert_eq!([24, 40, 48].map(|at| flush(stream, at)), [24, 32, 47]);
        permit(stream).is_unwritable = true;
        assert_eq!(flush(stream, 40), 39);
        permit(stream).stored = Lsn::new(100);
        assert_eq!(flush(stream, 60), 50);
        stream.set_flushed(Lsn::new(40));
        assert_eq!(flush(stream, 20), 40);
        permit(stream).gap = Some(Failure::fixable("a table is missing"));
        assert_eq!(flush(stream, 50), 40);
        permit(stream).gap = None;
        assert_eq!(flush(stream, 50), 50);
    }

    #[test]
    fn an_idle_position_waits_until_it_is_covered_and_is_forwarded_once() {
        let stream = &mut stream();
        stream.keepalive(Lsn::new(10), false);
        assert_eq!(stream.take_idle(), None);
        permit(stream).covered = Lsn::new(10);
        assert_eq!(stream.take_idle(), Some(Lsn::new(10)));
        stream.keepalive(Lsn::new(10), false);
        permit(stream).covered = Lsn::new(99);
        assert_eq!(stream.take_idle(), None);
    }

    #[test]
    fn a_newer_position_does_not_delay_an_older_one() {
        let stream = &mut stream();
        stream.keepalive(Lsn::new(10), false);
        stream.keepalive(Lsn::new(20), false);
        permit(stream).covered = Lsn::new(10);
        assert_eq!(stream.take_idle(), Some(Lsn::new(10)));
        assert_eq!(stream.take_idle(), None);
        permit(stream).covered = Lsn::new(20);
        assert_eq!(stream.take_idle(), Some(Lsn::new(20)));
    }

    #[test]
    fn a_commit_replaces_an_earlier_idle_position() {
        let stream = &mut stream();
        stream.keepalive(Lsn::new(10), false);
        stream.commit(Lsn::new(15), false);
        permit(stream).covered = Lsn::new(10);
        assert_eq!(stream.take_idle(), None);
    }
}
