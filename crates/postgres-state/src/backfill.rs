//! Records how far a backfill has come, and keeps that when the relay gets a new slot.
//!
//! A slot retains WAL during a backfill, so a long backfill can lose its slot. If it then started
//! over, it might never end. The *interrupted* backfill therefore continues at its cursor, within
//! its old extent. The new slot lacks the rows that were committed after that extent was measured,
//! so the table stays pinned, and a second backfill sends them.

use pgoutbox_primitives::sabotage::{self, Fault};
use serde::{Deserialize, Serialize};

use super::{BackfillCursor, BackfillExtent, Pin, Repair, Source, State};

/// A backfill whose extent was measured before the relay lost its slot, or got a new one.
///
/// The extent and the cursor are stored here, and not in their usual fields, because an earlier
/// release would remove the pin at the end of this extent, and so skip the later rows. Such a
/// release ignores this record, finds a pin without an extent, and starts the backfill over.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct InterruptedBackfill {
    pub extent: BackfillExtent,
    pub cursor: BackfillCursor,
    /// Whether some pages were read while the relay polled; see [`State::omits_later_rows`].
    pub was_polled: bool,
}

impl State {
    /// Returns the extent of the table's unfinished backfill, once that has been measured.
    pub fn backfill_extent(&self, oid: u32) -> Option<&BackfillExtent> {
        let pin = self.pin_of(oid)?;
        self.interrupted_backfill(oid).map(|it| &it.extent).or(pin.extent.as_ref())
    }

    /// Returns the cursors of the unfinished backfills. An interrupted backfill comes first.
    pub fn backfill_cursors(&self) -> impl Iterator<Item = &BackfillCursor> {
        let interrupted = self.checkpoint.interrupted_backfill.iter().map(|it| &it.cursor);
        interrupted.chain(&self.checkpoint.backfill)
    }

    pub fn backfill_cursor(&self, oid: u32) -> Option<&BackfillCursor> {
        self.backfill_cursors().find(|cursor| cursor.oid == oid)
    }

    /// Whether the table's backfill omits the rows that lie within its range, but were committed
    /// after its snapshot. A polling relay leaves those rows to its next read. A backfill that has
    /// omitted some must also omit the rest, which would otherwise overtake them.
    pub fn omits_later_rows(&self, oid: u32) -> bool {
        self.checkpoint.source == Source::Tables
            || self.interrupted_backfill(oid).is_some_and(|it| it.was_polled)
    }

    /// Records that a page of the table's backfill of `extent` is settled. `next` is the cursor
    /// after that page, or `None` if it was the last one.
    ///
    /// This has no effect if the state no longer has `extent`, as after an earlier release has
    /// rewritten it. The table then stays pinned.
    pub fn record_backfill_page(
        &mut self,
        oid: u32,
        extent: &BackfillExtent,
        next: Option<&BackfillCursor>,
    ) {
        if self.backfill_extent(oid) != Some(extent) {
            return;
        }
        let checkpoint = &mut self.checkpoint;
        let is_polling = checkpoint.source == Source::Tables;
        let interrupted =
            checkpoint.interrupted_backfill.as_mut().filter(|it| it.cursor.oid == oid);
        match (interrupted, next) {
            (None, Some(cursor)) => checkpoint.backfill = Some(cursor.clone()),
            (None, None) => self.complete_backfill(oid, &extent.progress),
            (Some(interrupted), Some(cursor)) => {
                interrupted.cursor = cursor.clone();
                interrupted.was_polled = interrupted.was_polled || is_polling;
            }
            (Some(_), None) => self.complete_interrupted_backfill(oid, extent),
        }
    }

    /// Pins all tables because the slot is gone or new. Unlike [`State::pin_all`], this lets the
    /// backfill that is under way continue.
    pub(super) fn pin_all_keeping_backfill(&mut self, repair: Repair, reason: &str) {
        let under_way = self.checkpoint.backfill.as_ref().and_then(|cursor| {
            Some(InterruptedBackfill {
                extent: self.backfill_extent(cursor.oid)?.clone(),
                cursor: cursor.clone(),
                was_polled: self.omits_later_rows(cursor.oid),
            })
        });
        let kept = under_way.or_else(|| self.checkpoint.interrupted_backfill.clone());
        self.pin_all(repair, reason);
        self.checkpoint.interrupted_backfill = kept;
    }

    pub(super) fn drop_backfill_cursor(&mut self, oid: u32) {
        self.checkpoint.backfill.take_if(|cursor| cursor.oid == oid);
        self.checkpoint.interrupted_backfill.take_if(|it| it.cursor.oid == oid);
    }

    fn interrupted_backfill(&self, oid: u32) -> Option<&InterruptedBackfill> {
        self.checkpoint.interrupted_backfill.as_ref().filter(|it| it.cursor.oid == oid)
    }

    /// Advances the table's progress to the end of `extent`, and keeps its pin for the second
    /// backfill.
    fn complete_interrupted_backfill(&mut self, oid: u32, extent: &BackfillExtent) {
        // The new progress also holds for the partitions that had their own, in `inherited`.
        let pin = self.pin_of(oid).map(|pin| Pin { inherited: Vec::new(), ..pin.clone() });
        self.complete_backfill(oid, &extent.progress);
        if !sabotage::active(Fault::SkipSecondBackfill) {
            self.edit_entry(oid, |entry| entry.pin = pin);
        }
    }
}
