//! Recognizes the streamed events of the overlap.
//!
//! The slot retains its WAL during a backfill, so it may stream the same rows afterwards. The
//! reader matches them by their digest. An event is suppressed only if the backfill settled that
//! very event.

use std::collections::HashSet;

use pgoutbox_outbox::{OutboxEvent, Transaction};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_state::{GapStage, TableEntry};
use pgoutbox_postgres_store::parked::RowStates;
use pgoutbox_postgres_table::{Digests, PgSnapshot, digest};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_relay::parked::{ParkedEvent, ParkedState};
use pgoutbox_relay::source::Change;
use pgoutbox_routing::ordering_hash;

/// WAL records are aligned to this many bytes, whereas a backfill gives its events an artificial
/// commit LSN, one byte before the slot's position. An aligned commit LSN therefore shows that an
/// event came from the stream.
const RECORD_ALIGNMENT_BYTES: u64 = 8;

#[derive(Clone, Debug, Default)]
pub struct BackfillOverlap {
    /// The events that were settled by being delivered or parked.
    settled: Digests,
    /// The other settled events, which were skipped or became dead letters.
    discarded: Digests,
    /// The erased events of each table. They are discarded too, but have no digests.
    erased: Vec<(TableName, RowStates)>,
    /// The overlap ends at this position. It is zero if there is no overlap.
    pub(super) until: Lsn,
    /// The digests of the held tables' events that earlier sessions have parked. The tracker takes
    /// them at its start, and counts them as streamed.
    pub(super) held_digests: Vec<u64>,
}

impl BackfillOverlap {
    pub fn new(settled: Digests, until: Lsn) -> Self {
        Self { settled, until, ..Self::default() }
    }

    pub fn set_erased(&mut self, erased: Vec<(TableName, RowStates)>) {
        self.erased = erased;
    }

    /// Remembers an event from `pgoutbox.parked` if it waits for its table's gap. Call this for
    /// each stored event that the slot will not stream again.
    pub fn add_held(&mut self, stored: &ParkedEvent) {
        if stored.event.waits_for_gap() {
            self.held_digests.push(digest(&stored.event));
        }
    }

    /// Adds an event from `pgoutbox.parked`, so that it is recognized if the slot streams its row
    /// too. Call this for each stored event whose place precedes the start of this session's
    /// stream, in the order of their places.
    ///
    /// `repeated_keys` collects the hashes of the keys whose streamed events must not be
    /// suppressed. These are the keys whose last parked event came from the stream. For example,
    /// the backfill has sent event 2, and the stream has then parked the older event 1. Event 2
    /// must be sent again after event 1, so that the key ends on its newest event.
    pub fn add_stored(&mut self, stored: &ParkedEvent, repeated_keys: &mut HashSet<u64>) {
        let digest = digest(&stored.event);
        let shape = &stored.event.shape;
        // `Digests` counts occurrences. If the backfill has recorded this event too, remove that
        // occurrence, so that it counts only once.
        self.settled.remove(digest);
        let is_skipped_or_dead =
            stored.state != ParkedState::Parked || stored.dead_letter_cause().is_some();
        if is_skipped_or_dead {
            self.discarded.insert(digest);
            return;
        }
        self.settled.insert(digest);

        let Some(key_parts) = &stored.key else { return };
        let key = ordering_hash(&shape.schema, &shape.table, key_parts);
        let came_from_stream =
            stored.place.commit_lsn.as_u64().is_multiple_of(RECORD_ALIGNMENT_BYTES);
        if came_from_stream {
            repeated_keys.insert(key);
        } else {
            repeated_keys.remove(&key);
        }
    }

    pub(super) fn contains(&self, event: &OutboxEvent, transaction: &Transaction) -> bool {
        self.settled.contains(event)
            || self.discarded.contains(event)
            || self.is_erased(event, transaction)
    }

    fn is_erased(&self, event: &OutboxEvent, transaction: &Transaction) -> bool {
        self.erased.iter().any(|(name, events)| {
            (&name.schema, &name.table) == (&event.shape.schema, &event.shape.table)
                && events.has_streamed(event, transaction)
        })
    }

    /// Returns the change that the core gets for a streamed event, or `None` if the event was
    /// discarded and must never be sent. For a `Change::Overlap`, the core decides whether it
    /// can suppress the event without breaking its key's order.
    ///
    /// It would not suffice to test whether the backfill's snapshot saw the event's transaction.
    /// The row may have been deleted before the backfill reached it, so only a digest proves
    /// that the event was settled.
    pub(super) fn classify(
        &mut self,
        event: OutboxEvent,
        transaction: &Transaction,
    ) -> Option<Change> {
        if transaction.commit_lsn >= self.until {
            if self.until != Lsn::ZERO {
                // The overlap has ended, so free its digests.
                *self = Self::default();
            }
            return Some(Change::Event(event));
        }
        if self.is_erased(&event, transaction) {
            self.settled.remove_event(&event);
            return None;
        }
        // The sabotage drops every event in the overlap, even if the backfill has never sent it.
        if self.discarded.remove_event(&event) || sabotage::active(Fault::DiscardOverlap) {
            return None;
        }
        // No backfilled event is left to suppress, so the core can treat this as an ordinary event.
        if self.settled.distinct_count() == 0 {
            return Some(Change::Event(event));
        }
        let is_backfilled = self.settled.remove_event(&event);
        Some(Change::Overlap { is_backfilled, event })
    }
}

/// Lets the reader notice a streamed row that was committed before the snapshot of its table's
/// latest backfill. Such a row can rewind its key, so the stored state must record that as a
/// [`GapStage`] before the row is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct GapWatch {
    pub(super) oid: u32,
    /// Whether this backfill is *nested*: it began before the overlap of an earlier backfill had
    /// ended. The earlier overlap may have rewound a key, whose later events must then all be sent
    /// again. The reader therefore cannot assume that a row with a known digest will be
    /// suppressed.
    pub(super) is_nested: bool,
    /// The ID of the transaction that added the table to the publication again, if a change of
    /// the publication caused the gap.
    closed_by: Option<u64>,
    /// The snapshot up to which the table was backfilled.
    backfilled: PgSnapshot,
    /// The stage in the stored state.
    stage: GapStage,
}

impl GapWatch {
    /// Returns `None` if the table's stored entry records no backfill.
    pub(super) fn of(oid: u32, entry: &TableEntry) -> Option<Self> {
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

    /// Returns the stage to store before a row of transaction `xid` is sent, or `None` if the
    /// stored stage suffices.
    pub(super) fn next_stage(&self, xid: u64) -> Option<GapStage> {
        // A row from before the table was published again requires a repeat of the backfill. The
        // later rows of its key may have been written while the table was unpublished, so the slot
        // would never send them. The sabotage ignores this, so that a key can end on an old event.
        let predates_gap = self.closed_by.is_some_and(|closed_by| xid <= closed_by);
        let stage = if predates_gap && !sabotage::active(Fault::NeverRepeatBackfill) {
            GapStage::MustRepeat
        } else if self.backfilled.sees(xid) {
            GapStage::Rewound
        } else {
            return None;
        };
        (stage > self.stage).then_some(stage)
    }
}
