//! Repeats a backfill if the slot then sends one of its rows again, but not the rest of that row's key (rule 16).

use serde::{Deserialize, Serialize};

use super::{Pin, Selection, Source, State};
use crate::postgres::table::{PgSnapshot, Progress, Table};
use crate::primitives::sabotage::{self, Fault};

const REASON: &str = "the slot sent only some of its rows again after its backfill";

/// A table's latest backfill, which may have to be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ClosedGap {
    /// Where a repeat starts, and which rows it selects.
    pub progress: Progress,
    pub pin: Pin,
    /// The transaction that published the table again, if its publication had changed.
    pub closed_by: Option<u64>,
    pub stage: GapStage,
    /// It began within the overlap of another backfill, whose repeated keys are not suppressed.
    pub is_nested: bool,
}

/// Ordered by the need for a repeat. A row waits until its stage is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum GapStage {
    /// The slot has passed the backfill.
    Passed,
    /// The slot has repeated none of its rows yet.
    Overlapping,
    /// The slot has repeated a row, and has the rest of that key.
    Rewound,
    /// The slot has repeated a row, and may lack the rest of that key.
    MustRepeat,
}

impl ClosedGap {
    fn is_pending(&self) -> bool {
        self.stage > GapStage::Passed
    }
}

impl State {
    /// The table's last backfill, while one of its keys is rewound, or a row from before its gap may follow.
    pub fn pending_repeat(&self, oid: u32) -> Option<&ClosedGap> {
        let gap = self
            .entry(oid)?
            .closed_gap
            .as_deref()
            .filter(|_| self.checkpoint.source == Source::Slot)?;
        (gap.stage >= GapStage::Rewound || gap.is_pending() && gap.closed_by.is_some())
            .then_some(gap)
    }

    /// Notes the start of a backfill. `now` is a later snapshot.
    pub fn note_gap(&mut self, table: &Table, now: &PgSnapshot) {
        let Some(entry) =
            self.entry(table.oid).filter(|it| it.mark.is_none() && table.order.is_some())
        else {
            return;
        };
        let (Some(pin), Source::Slot) = (&entry.pin, self.checkpoint.source) else { return };
        let writers = table.covered_by.iter().map(|xid| now.whole(*xid));
        let closed_by =
            writers.filter(|xid| now.sees(*xid) && !entry.progress.snapshot.sees(*xid)).max();
        let is_nested = self.checkpoint.position < self.checkpoint.overlap_until;
        let gap = match entry.closed_gap.as_deref().filter(|it| it.is_pending()) {
            Some(earlier) => ClosedGap {
                closed_by: closed_by.max(earlier.closed_by),
                is_nested,
                ..earlier.clone()
            },
            None => ClosedGap {
                progress: entry.progress.clone(),
                pin: Pin { reason: REASON.to_owned(), error: None, target: None, ..pin.clone() },
                closed_by,
                stage: GapStage::Overlapping,
                is_nested,
            },
        };
        self.edit(table.oid, |entry| entry.closed_gap = Some(gap.into()));
    }

    /// Records that the table's backfill is queued ahead of a parked event, which may be older than the backfilled rows.
    ///
    /// That rewinds the event's key, just as if the slot had sent the event after the backfill. If the slot is lost before it
    /// has sent the rest of the key, the backfill must therefore be repeated.
    pub fn note_overtaken_event(&mut self, oid: u32) {
        self.edit(oid, |entry| {
            if let Some(gap) = &mut entry.closed_gap
                && gap.stage == GapStage::Overlapping
            {
                gap.stage = GapStage::Rewound;
            }
        });
    }

    /// The slot was lost, replaced or advanced, so the tables must complete the keys that it has rewound.
    pub(super) fn interrupt_overlap(&mut self) {
        let streamed = self.checkpoint.progress.clone();
        let gaps = self.registry_mut().tables.values_mut().filter_map(|it| it.closed_gap.as_mut());
        for gap in gaps.filter(|it| {
            it.stage == GapStage::Rewound && !sabotage::active(Fault::NeverRepeatBackfill)
        }) {
            gap.stage = GapStage::MustRepeat;
            if gap.closed_by.is_none_or(|xid| streamed.snapshot.sees(xid)) {
                gap.progress = gap.progress.max(&streamed);
            }
        }
    }

    /// The slot has sent all that the backfills have read, or is dropped. A publication gap stays known, because a crash can rewind the slot.
    pub fn end_overlap(&mut self) {
        let has_slot = self.checkpoint.source == Source::Slot;
        let entries = self.registry.tables.iter().filter(|(_, it)| it.pin.is_none() || !has_slot);
        let gaps = entries.filter_map(|(oid, it)| Some((*oid, it.closed_gap.as_deref()?)));
        let due: Vec<_> = gaps
            .filter(|(_, it)| it.is_pending() || !has_slot)
            .map(|(oid, it)| (oid, it.clone()))
            .collect();
        for (oid, gap) in due {
            if gap.stage == GapStage::MustRepeat {
                self.pin(oid, gap.pin.repair, REASON);
                // The earlier selections must exclude no row that is unpublished now.
                let published = self.progress(oid);
                let scoped = |it: &Selection| Selection {
                    scope: Some(it.scope.as_ref().unwrap_or(&published).min(&published)),
                    ..it.clone()
                };
                self.edit(oid, |entry| entry.progress = published.min(&gap.progress));
                self.edit_pin(oid, |pin| {
                    pin.selections.extend(gap.pin.selections.iter().map(scoped));
                    pin.inherited.extend(gap.pin.inherited.clone());
                });
            }
            // Thousands of new tenants would otherwise each keep one.
            let kept = (has_slot && gap.closed_by.is_some() && !gap.progress.snapshot.is_empty())
                .then(|| ClosedGap { stage: GapStage::Passed, ..gap }.into());
            self.edit(oid, |entry| entry.closed_gap = kept);
        }
    }
}
