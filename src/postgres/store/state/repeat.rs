//! Repeats a backfill if the slot then sends a row from before the gap (rule 16). The slot lacks the rest of that row's key.

use super::{ClosedGap, Pin, Selection, Source, State};
use crate::postgres::table::{PgSnapshot, Table};

const REASON: &str = "the slot sent rows from before its gap after its backfill";

impl ClosedGap {
    fn is_pending(&self) -> bool {
        self.must_repeat || !self.is_passed
    }
}

impl State {
    /// The table's last backfill, while it may still be repeated. A first backfill counts only once that is certain.
    pub fn pending_repeat(&self, oid: u32) -> Option<&ClosedGap> {
        let gap = self
            .entry(oid)?
            .closed_gap
            .as_deref()
            .filter(|_| self.checkpoint.source == Source::Slot)?;
        (gap.must_repeat || !gap.is_passed && !gap.progress.snapshot.is_empty()).then_some(gap)
    }

    /// Notes the start of a backfill, if the table's publication has changed since its progress. `now` is a later snapshot.
    pub fn note_gap(&mut self, table: &Table, now: &PgSnapshot) {
        let Some(entry) =
            self.entry(table.oid).filter(|it| it.mark.is_none() && table.order.is_some())
        else {
            return;
        };
        let writers = table.covered_by.iter().map(|xid| now.whole(*xid));
        let closed_by =
            writers.filter(|xid| now.sees(*xid) && !entry.progress.snapshot.sees(*xid)).max();
        let (Some(closed_by), Some(pin), Source::Slot) =
            (closed_by, &entry.pin, self.checkpoint.source)
        else {
            return;
        };
        let pin = Pin { reason: REASON.to_owned(), error: None, target: None, ..pin.clone() };
        let is_nested = self.checkpoint.position < self.checkpoint.overlap_until;
        let new = ClosedGap {
            progress: entry.progress.clone(),
            pin,
            closed_by,
            must_repeat: false,
            is_passed: false,
            is_nested,
        };
        self.edit(table.oid, |entry| {
            let pending = entry.closed_gap.take().filter(|it| it.is_pending());
            entry.closed_gap =
                Some(ClosedGap { closed_by, is_nested, ..pending.map_or(new, |it| *it) }.into());
        });
    }

    /// The slot has sent all that the backfills have read, or is dropped. A gap stays known, because a crash can rewind the slot.
    pub fn end_overlap(&mut self) {
        let has_slot = self.checkpoint.source == Source::Slot;
        let entries = self.registry.tables.iter().filter(|(_, it)| it.pin.is_none() || !has_slot);
        let gaps = entries.filter_map(|(oid, it)| Some((*oid, it.closed_gap.as_deref()?)));
        let due: Vec<_> = gaps
            .filter(|(_, it)| it.is_pending() || !has_slot)
            .map(|(oid, it)| (oid, it.clone()))
            .collect();
        for (oid, gap) in due {
            if gap.must_repeat {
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
            let kept = (has_slot && !gap.progress.snapshot.is_empty())
                .then(|| ClosedGap { must_repeat: false, is_passed: true, ..gap }.into());
            self.edit(oid, |entry| entry.closed_gap = kept);
        }
    }
}
