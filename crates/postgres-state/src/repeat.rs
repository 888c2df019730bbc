//! Decides when a completed backfill must be repeated, so that every key ends on its newest event.
//!
//! After a backfill, the slot may stream some of the same rows again. Within this overlap, the
//! relay suppresses the duplicates that it remembers, but any other duplicate *rewinds* its key:
//! consumers receive an old event last. This is harmless if the slot then sends the rest of the
//! key. The rest can be missing if the slot is lost, or if there was a *publication gap*, a period
//! in which the publication did not cover the table. The backfill is then repeated.
//!
//! A backfill closes a gap, so its record is a [`ClosedGap`]. The record goes through these stages:
//!
//! | From | Event | To |
//! |---|---|---|
//! | | A backfill starts | `Overlapping` |
//! | `Overlapping` | A key is rewound | `Rewound` |
//! | `Overlapping`, `Rewound` | A key is rewound by a row from before a publication gap | `MustRepeat` |
//! | `Rewound` | The slot is lost, replaced or advanced | `MustRepeat` |
//! | Any | The overlap ends | `Passed`, or the record is removed |
//!
//! If the overlap ends in `MustRepeat`, the table is pinned again. The transitions for streamed
//! rows are made in `source::progress`.
//!
//! Two `Progress` values can be combined: `max` takes the later snapshot, and `min` covers only the
//! rows that both cover. A pin's field `inherited` has separate progress for the partitions or
//! children that were once outbox tables of their own.

use pgoutbox_postgres_table::{PgSnapshot, Progress, Table};
use pgoutbox_primitives::sabotage::{self, Fault};
use serde::{Deserialize, Serialize};

use super::{Pin, Selection, Source, State};

const REPEAT_REASON: &str = "the slot sent only some of its rows again after its backfill";

/// The record of a table's latest backfill, which has what is needed to repeat it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ClosedGap {
    /// The progress from which a repeat starts. At first, this is the table's progress before the
    /// backfill.
    pub progress: Progress,
    /// The pin that caused the backfill. Its `selections` are the SQL conditions that limited the
    /// rows to send.
    pub pin: Pin,
    /// The transaction that ended a publication gap by publishing the table again, or `None` if
    /// there was no such gap.
    pub closed_by: Option<u64>,
    pub stage: GapStage,
    /// Whether the backfill began within the overlap of an earlier one, which may have rewound
    /// keys. The relay suppresses no duplicate of a rewound key, because its newer events must
    /// follow the old one. Even a remembered duplicate can then rewind its key.
    pub is_nested: bool,
}

/// How close a backfill is to being repeated, in ascending order. A streamed row that raises the
/// stage is not sent until the new stage is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum GapStage {
    /// The overlap has ended.
    Passed,
    /// The slot has repeated none of the backfill's rows yet.
    Overlapping,
    /// The slot has repeated a row, and will also send the later rows of its key.
    Rewound,
    /// The slot has repeated a row, and may lack the rest of that key.
    MustRepeat,
}

impl ClosedGap {
    fn is_in_overlap(&self) -> bool {
        self.stage > GapStage::Passed
    }
}

impl State {
    /// Returns the table's latest backfill if it may still have to be repeated: one of its keys is
    /// rewound, or the slot may yet send a row from before a publication gap.
    pub fn backfill_that_may_repeat(&self, oid: u32) -> Option<&ClosedGap> {
        let gap = self.entry(oid)?.closed_gap.as_deref()?;
        if self.checkpoint.source != Source::Slot {
            return None;
        }
        let is_rewound = gap.stage >= GapStage::Rewound;
        let overlaps_publication_gap = gap.is_in_overlap() && gap.closed_by.is_some();
        (is_rewound || overlaps_publication_gap).then_some(gap)
    }

    /// Records the start of the table's backfill. `now` is a snapshot that was taken after `table`
    /// was read from the catalog.
    pub fn record_backfill_start(&mut self, table: &Table, now: &PgSnapshot) {
        let Some(entry) = self.entry(table.oid) else { return };
        let is_polled_by_status_column = entry.mark.is_some();
        // A repeat goes back to an earlier progress and restores the order of the rows. That is
        // impossible if a status column defines what is processed, or if the table has no sort
        // column.
        if is_polled_by_status_column || !table.has_sort_column() {
            return;
        }
        let (Some(pin), Source::Slot) = (&entry.pin, self.checkpoint.source) else { return };

        // These transactions wrote the catalog rows that put the table in the publication. If one
        // of them committed after the table's stored progress, the table may have been
        // unpublished until then, so the latest such transaction ended a publication gap.
        let coverage_xids = table.coverage_xids.iter().map(|xid| now.widen_xid(*xid));
        let closed_by =
            coverage_xids.filter(|xid| now.sees(*xid) && !entry.progress.snapshot.sees(*xid)).max();

        let is_nested = self.checkpoint.position < self.checkpoint.overlap_until;
        let gap = match entry.closed_gap.as_deref().filter(|it| it.is_in_overlap()) {
            // A repeat must cover the earlier backfill too, so it keeps that starting point.
            Some(earlier) => ClosedGap {
                closed_by: closed_by.max(earlier.closed_by),
                is_nested,
                ..earlier.clone()
            },
            None => ClosedGap {
                progress: entry.progress.clone(),
                pin: Pin {
                    reason: REPEAT_REASON.to_owned(),
                    is_rename_only: false,
                    error: None,
                    extent: None,
                    ..pin.clone()
                },
                closed_by,
                stage: GapStage::Overlapping,
                is_nested,
            },
        };
        self.edit_entry(table.oid, |entry| entry.closed_gap = Some(gap.into()));
    }

    /// Records that a parked event will be delivered after the table's backfilled rows, although it
    /// may be older.
    ///
    /// That rewinds the event's key, just as if the slot had sent the event after the backfill. If
    /// the slot is lost before it has sent the rest of the key, the backfill must therefore be
    /// repeated.
    pub fn note_overtaken_event(&mut self, oid: u32) {
        self.edit_entry(oid, |entry| {
            if let Some(gap) = &mut entry.closed_gap
                && gap.stage == GapStage::Overlapping
            {
                gap.stage = GapStage::Rewound;
            }
        });
    }

    /// Records that the slot was lost, replaced or advanced. It will not complete the keys that it
    /// has rewound, so their backfills must be repeated.
    pub(super) fn interrupt_overlap(&mut self) {
        let streamed = self.checkpoint.progress.clone();
        let gaps = self.registry_mut().tables.values_mut().filter_map(|it| it.closed_gap.as_mut());
        for gap in gaps {
            if gap.stage != GapStage::Rewound || sabotage::active(Fault::NeverRepeatBackfill) {
                continue;
            }
            gap.stage = GapStage::MustRepeat;
            // The repeat can omit what the slot has streamed, provided that there was no
            // publication gap, or that the stream had already passed it.
            if gap.closed_by.is_none_or(|xid| streamed.snapshot.sees(xid)) {
                gap.progress = gap.progress.max(&streamed);
            }
        }
    }

    /// Ends the overlap, because the slot has sent all that the backfills have read, or is being
    /// dropped. Each table whose backfill must be repeated is pinned at its earlier progress.
    pub fn end_overlap(&mut self) {
        let has_slot = self.checkpoint.source == Source::Slot;
        // Without a slot, every record ends. With a slot, only those in an overlap do, and a table
        // that has meanwhile been pinned again keeps its record, so that its next backfill
        // can extend it.
        let entries =
            self.registry.tables.iter().filter(|(_, entry)| entry.pin.is_none() || !has_slot);
        let gaps = entries.filter_map(|(oid, entry)| Some((*oid, entry.closed_gap.as_deref()?)));
        let ended: Vec<_> = gaps
            .filter(|(_, gap)| gap.is_in_overlap() || !has_slot)
            .map(|(oid, gap)| (oid, gap.clone()))
            .collect();

        for (oid, gap) in ended {
            if gap.stage == GapStage::MustRepeat {
                self.pin(oid, gap.pin.repair, REPEAT_REASON);
                // The repeat reuses the selections of the original backfill, but they must not
                // exclude rows that were committed since. A selection applies only to the rows that
                // its field `scope` covers, so cap that field at the table's current progress.
                let processed = self.progress(oid);
                let scoped = |selection: &Selection| {
                    let scope = selection.scope.as_ref().unwrap_or(&processed).min(&processed);
                    Selection { scope: Some(scope), ..selection.clone() }
                };
                self.edit_entry(oid, |entry| entry.progress = processed.min(&gap.progress));
                self.edit_pin(oid, |pin| {
                    pin.selections.extend(gap.pin.selections.iter().map(scoped));
                    pin.inherited.extend(gap.pin.inherited.clone());
                    // The repeat goes back to the start of the original gap.
                    pin.guard.clone_from(&gap.pin.guard);
                });
            }

            // After a publication gap, the record is kept, because a server crash can move the slot
            // back into the overlap. A table's first backfill, which starts from an
            // empty snapshot, is an exception. Every newly published table seems to have had a
            // publication gap, so with thousands of new tables, such as one per tenant,
            // the records would bloat the state.
            let is_first_backfill = gap.progress.snapshot.is_empty();
            let keeps_record = has_slot && gap.closed_by.is_some() && !is_first_backfill;
            let kept = keeps_record.then(|| ClosedGap { stage: GapStage::Passed, ..gap }.into());
            self.edit_entry(oid, |entry| entry.closed_gap = kept);
        }
    }
}
