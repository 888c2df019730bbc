//! Recognizes the streamed events that a backfill has already settled (rule 10).

use std::collections::HashSet;

use crate::outbox::OutboxEvent;
use crate::postgres::store::state::{Entry, GapStage};
use crate::postgres::table::{Digests, PgSnapshot, digest};
use crate::primitives::lsn::Lsn;
use crate::primitives::sabotage::{self, Fault};
use crate::relay::parked::{Fate, ParkedEvent};
use crate::relay::source::Change;
use crate::routing::ordering_hash;

/// WAL records are aligned, whereas a backfill numbers its events just below one.
const RECORD_ALIGNMENT: u64 = 8;

#[derive(Clone, Debug, Default)]
pub struct BackfillOverlap {
    /// Delivered or parked.
    settled: Digests,
    /// Skipped or dead-lettered.
    discarded: Digests,
    /// From this position on, the slot has none of them.
    pub(super) until: Lsn,
}

impl BackfillOverlap {
    pub fn new(settled: Digests, until: Lsn) -> Self {
        Self { settled, discarded: Digests::default(), until }
    }

    /// Takes each stored event that precedes the stream, in order. `repeated_keys` collects the keys whose last parked event
    /// was streamed.
    pub fn add_stored(&mut self, stored: &ParkedEvent, repeated_keys: &mut HashSet<u64>) {
        let digest = digest(&stored.event);
        let shape = &stored.event.shape;
        self.settled.remove(digest);
        if stored.fate != Fate::Parked || stored.letter().is_some() {
            return self.discarded.insert(digest);
        }
        self.settled.insert(digest);
        let Some(parts) = &stored.key else { return };
        let key = ordering_hash(&shape.schema, &shape.table, parts);
        if stored.place.commit_lsn.as_u64().is_multiple_of(RECORD_ALIGNMENT) {
            repeated_keys.insert(key);
        } else {
            repeated_keys.remove(&key);
        }
    }

    pub(super) fn contains(&self, event: &OutboxEvent) -> bool {
        self.settled.contains(event) || self.discarded.contains(event)
    }

    /// `None` for an event that must never be sent. That the backfill's snapshot saw the transaction would not do: the row may
    /// have been deleted before the scan.
    pub(super) fn classify(&mut self, event: OutboxEvent, commit_lsn: Lsn) -> Option<Change> {
        if commit_lsn >= self.until {
            if self.until != Lsn::ZERO {
                *self = Self::default();
            }
            return Some(Change::Event(event));
        }
        if self.discarded.take(&event) || sabotage::active(Fault::DiscardOverlap) {
            return None;
        }
        Some(match self.settled.distinct() {
            0 => Change::Event(event),
            _ => Change::Overlap { is_backfilled: self.settled.take(&event), event },
        })
    }
}

/// What the reader needs of a table's [`Entry::closed_gap`] (rule 16).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GapWatch {
    pub(super) oid: u32,
    pub(super) is_nested: bool,
    closed_by: Option<u64>,
    backfilled: PgSnapshot,
    stage: GapStage,
}

impl GapWatch {
    pub(super) fn of(oid: u32, entry: &Entry) -> Option<Self> {
        let gap = entry.closed_gap.as_ref()?;
        let backfilled = entry.progress.snapshot.clone();
        Some(Self {
            oid,
            is_nested: gap.is_nested,
            closed_by: gap.closed_by,
            backfilled,
            stage: gap.stage,
        })
    }

    /// The stage after a row of this transaction is sent, if that changes it.
    pub(super) fn next_stage(&self, xid: u64) -> Option<GapStage> {
        let stage =
            match Some(xid) <= self.closed_by && !sabotage::active(Fault::NeverRepeatBackfill) {
                true => Some(GapStage::MustRepeat),
                false => self.backfilled.sees(xid).then_some(GapStage::Rewound),
            };
        stage.filter(|it| *it > self.stage)
    }
}
