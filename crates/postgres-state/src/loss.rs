//! Records the incidents in which events may have been lost for good, until an operator
//! acknowledges them.
//!
//! A backfill repairs a gap only if the rows still exist. The relay therefore keeps a
//! [`DeletionWatch`] for each table that its slot streams, and records a [`PossibleLoss`] if
//! something other than retention has deleted rows around the time of a gap.

use std::collections::BTreeMap;

use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::{Catalog, MAX_STATISTICS_DELAY_SECONDS, Table, TableStatistics};
use pgoutbox_primitives::timestamp::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Source, State};

/// How long a replaced slot is reported if the state has only its time, `replaced_at`. Earlier
/// releases store nothing else, and expect no acknowledgement, so their incident can be years old.
const UNLISTED_LOSS_REPORT_SECONDS: f64 = 3600.0;

/// An incident in which events may have been lost.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct PossibleLoss {
    pub cause: PossibleLossCause,
    /// The affected table, or `None` if the incident concerns the whole slot.
    pub table: Option<TableName>,
    pub detected_at: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum PossibleLossCause {
    /// PostgreSQL invalidated the slot, and the relay replaced it.
    SlotInvalidated,
    /// Another client recreated or advanced the slot.
    SlotReplaced,
    /// The table had a gap, and rows were deleted meanwhile.
    DeletedInGap,
    /// The table had a gap, and the statistics cannot tell whether rows were deleted meanwhile.
    UnknownDeletions,
    /// Rows keep being inserted into a polled table and deleted, and the relay has seen none.
    DeletedBeforePoll,
}

/// What is needed to tell whether rows of one table are deleted during a gap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct DeletionWatch {
    /// The [`TableStatistics::period`] of `deleted`. It is `None` if the counts are unknown.
    period: Option<i32>,
    /// The deletions that are known to be harmless or are already reported, by the OID of the
    /// table's member. A count of 0 is left out.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    deleted: BTreeMap<u32, i64>,
    /// Whether a session has streamed the table. Until then, it is only being added, and instances
    /// whose configuration lacks it are expected.
    is_streamed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    gap: Option<WatchedGap>,
}

/// A gap during which any deletion may lose an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum WatchedGap {
    Open,
    /// The gap was found repaired at this time, but the statistics may lack its last deletions.
    RepairedAt(Timestamp),
}

impl State {
    /// Returns the incidents that no operator has acknowledged.
    pub fn possible_losses(&self, now: Timestamp) -> Vec<PossibleLoss> {
        let Some(detected_at) = self.checkpoint.replaced_at else { return Vec::new() };
        let is_recent = now.seconds_since(detected_at) < UNLISTED_LOSS_REPORT_SECONDS;
        if self.registry.possible_losses.is_empty() && is_recent {
            let cause = match self.checkpoint.was_invalidated {
                true => PossibleLossCause::SlotInvalidated,
                false => PossibleLossCause::SlotReplaced,
            };
            return vec![PossibleLoss { cause, table: None, detected_at }];
        }
        self.registry.possible_losses.clone()
    }

    /// Records an incident. The slot keeps only its latest one. A table keeps the first of each
    /// cause, because its deletions can be found again and again.
    pub fn record_possible_loss(&mut self, loss: PossibleLoss) {
        if loss.table.is_none() {
            self.registry_mut().possible_losses.retain(|known| known.table.is_some());
            self.checkpoint.was_invalidated = loss.cause == PossibleLossCause::SlotInvalidated;
        }
        let is_same = |known: &PossibleLoss| known.cause == loss.cause && known.table == loss.table;
        if !self.registry.possible_losses.iter().any(is_same) {
            self.checkpoint.replaced_at = Some(loss.detected_at);
            self.registry_mut().possible_losses.push(loss);
        }
    }

    pub fn acknowledge_possible_losses(&mut self) {
        self.checkpoint.replaced_at = None;
        self.registry_mut().possible_losses.clear();
    }

    /// Whether the deletions of a table of `catalog` must be read again, even on an idle server.
    pub fn awaits_deletion_counts(&self, catalog: &Catalog) -> bool {
        let mut watches = self.registry.deletions.iter();
        watches.any(|(oid, watch)| watch.gap.is_some() && catalog.tables.contains_key(oid))
    }

    /// Records that a session streams the configured tables of `catalog`. The slot then passes the
    /// rows of any other table, so one that was streamed before has a gap.
    pub fn note_streamed_tables(&mut self, catalog: &Catalog) {
        for oid in self.table_oids() {
            // The rows of a table that was only renamed are still streamed under its former name.
            let is_left_out = self.pin_of(oid).is_some_and(|pin| !pin.is_rename_only);
            let Some(watch) = self.registry_mut().deletions.get_mut(&oid) else { continue };
            if catalog.tables.contains_key(&oid) {
                watch.is_streamed = true;
            } else if watch.is_streamed && is_left_out {
                watch.gap = Some(WatchedGap::Open);
            }
        }
    }

    /// Records a possible loss for each table whose rows may have been deleted since the state
    /// `stored` was written. Call it if the slot was lost meanwhile, which is a gap in every table.
    pub fn record_deletions_since(
        &mut self,
        stored: &Self,
        tables: &[&Table],
        statistics: &TableStatistics,
    ) {
        for table in tables.iter().filter(|table| stored.entry(table.oid).is_some()) {
            let watch = stored.registry.deletions.get(&table.oid).cloned().unwrap_or_default();
            if let Some(cause) = watch.find_loss(table, statistics) {
                let table = Some(table.name.clone());
                let detected_at = statistics.read_at;
                self.record_possible_loss(PossibleLoss { cause, table, detected_at });
            }
        }
    }

    /// Compares each configured table's deletions with its watch, and records a possible loss if
    /// they have risen during a gap. The entries must not reflect `catalog` yet. `predecessors`
    /// has the new tables that have taken another's name.
    pub(super) fn watch_deletions(&mut self, catalog: &Catalog, predecessors: &BTreeMap<u32, u32>) {
        let has_slot = self.checkpoint.source == Source::Slot;
        self.registry_mut().deletions.retain(|oid, _| has_slot && catalog.get(*oid).is_some());
        let Some(statistics) = catalog.statistics.as_ref().filter(|_| has_slot) else { return };

        for table in catalog.tables.values() {
            let mut watch = self.registry.deletions.get(&table.oid).cloned().unwrap_or_default();
            let is_published = table.fingerprint.is_some();
            let has_new_gap = match self.entry(table.oid) {
                Some(entry) => {
                    entry.fingerprint.is_some() && entry.fingerprint != table.fingerprint
                }
                None if predecessors.contains_key(&table.oid) => {
                    // Any deletion from a successor can concern a row that the slot has missed.
                    watch.period = statistics.period;
                    table.is_published_late || !is_published
                }
                None => false,
            };
            if has_new_gap {
                watch.gap = Some(WatchedGap::Open);
            }

            let cause = watch.gap.and_then(|_| watch.find_loss(table, statistics));
            let is_repaired = !has_new_gap && self.pin_of(table.oid).is_none();
            if cause.is_some() && is_published {
                // The slot has the table's new rows again. Their deletion must not bring back an
                // alert that the operator has acknowledged.
                watch.gap = None;
            } else if is_repaired {
                watch.gap = watch.gap.and_then(|gap| gap.after_repair(statistics.read_at));
            }
            watch.accept_deletions(table, statistics);
            self.registry_mut().deletions.insert(table.oid, watch);

            if let Some(cause) = cause {
                let table = Some(table.name.clone());
                let detected_at = statistics.read_at;
                self.record_possible_loss(PossibleLoss { cause, table, detected_at });
            }
        }
    }
}

impl DeletionWatch {
    /// Returns why rows may have been deleted since the watch last accepted the counts, if so.
    fn find_loss(&self, table: &Table, statistics: &TableStatistics) -> Option<PossibleLossCause> {
        if !self.is_comparable_with(statistics) {
            return Some(PossibleLossCause::UnknownDeletions);
        }
        let members = statistics.of(table);
        let has_risen = members.iter().any(|(oid, now)| now.deleted > self.accepted(*oid));
        has_risen.then_some(PossibleLossCause::DeletedInGap)
    }

    /// Makes the current counts those with which later ones are compared.
    fn accept_deletions(&mut self, table: &Table, statistics: &TableStatistics) {
        let mut deleted = BTreeMap::new();
        for (oid, now) in statistics.of(table) {
            // A count is too low while the statistics lack retention's latest deletions. If that
            // value were accepted, those deletions would later look like somebody else's.
            let count = match self.is_comparable_with(statistics) {
                true => now.deleted.max(self.accepted(oid)),
                false => now.deleted,
            };
            if count != 0 {
                deleted.insert(oid, count);
            }
        }
        self.deleted = deleted;
        self.period = statistics.period;
    }

    fn is_comparable_with(&self, statistics: &TableStatistics) -> bool {
        self.period.is_some() && self.period == statistics.period
    }

    fn accepted(&self, member_oid: u32) -> i64 {
        self.deleted.get(&member_oid).copied().unwrap_or(0)
    }
}

impl WatchedGap {
    /// Returns what remains of a repaired gap once the statistics of the time `now` are compared.
    fn after_repair(self, now: Timestamp) -> Option<Self> {
        match self {
            Self::Open => Some(Self::RepairedAt(now)),
            Self::RepairedAt(at) if now.seconds_since(at) < MAX_STATISTICS_DELAY_SECONDS => {
                Some(self)
            }
            Self::RepairedAt(_) => None,
        }
    }
}

#[cfg(test)]
mod tests;
