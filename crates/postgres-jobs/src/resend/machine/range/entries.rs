//! Updates the list of incomplete keys as a job's cursor moves. The job adds an *entry* for each
//! such key, and removes those that it has *repaired* by delivering the missing events. An entry
//! names the job that added it by `asked_at`, the time of the request.
//!
//! A job with `--only` neither adds nor removes entries, because it resends just the selected
//! events, without the later ones.
//!
//! `self.layout` belongs to the stored cursor, whereas the `layout` of one of `self.tables`
//! describes that table as it is now. The first of `self.tables` is the current table.

use pgoutbox_postgres_store::extra_row::incomplete::{
    IncompleteCause, IncompleteEntry, IncompleteKey, MissingEvents,
};
use pgoutbox_postgres_store::resend_job::TableLayout;
use pgoutbox_primitives::sabotage::{self, Fault};

use super::super::cursor::JobCursor;
use super::super::key::KeyReplay;
use super::super::list::IncompleteList;
use super::JobRange;

impl JobRange {
    /// Moves the cursor past a finished key, and records what became of it.
    pub fn pass_key(&mut self, replay: &KeyReplay, list: &mut IncompleteList) {
        list.remove(|entry| replay.repairs(entry) && self.can_repair(entry));

        // The operator sees two counts: `stopped` for keys that kept failing or are incomplete, and
        // `left_out` for keys that were not resent because they have parked events.
        let mut counts_as_stopped = replay.stop_cause() == Some(IncompleteCause::Failed);
        // A row without an ordering key has no order to restore.
        let must_be_complete = !self.job.only && replay.key().ordering_key.is_some();
        if must_be_complete && let Some(table) = self.tables.front() {
            let rerouted = self.missing_at_former_destination(replay);
            for missing in replay.missing_events().cloned().chain(rerouted) {
                list.add(self.key_entry(&table.layout, replay.key().identity(), missing));
                counts_as_stopped = true;
            }
            // This sabotage lists every key as incomplete, even if all its events were delivered.
            if sabotage::active(Fault::InventIncompleteKey) {
                let missing = MissingEvents::unknown(IncompleteCause::Failed);
                list.add(self.key_entry(&table.layout, replay.key().identity(), missing));
            }
        }

        // Count each key only once. If one of its events violated a schema, the key was already
        // added to `stopped` at that time.
        if counts_as_stopped && !replay.is_counted_as_stopped() {
            self.job.progress.stopped += 1;
        }
        if replay.stop_cause() == Some(IncompleteCause::Parked) {
            self.job.progress.left_out += 1;
        }
        self.set_cursor(JobCursor::After { key: replay.number() });
    }

    /// Records the cursor's key as incomplete and moves past it, if its remaining rows were
    /// deleted. `next_key` is the key of the first row after the cursor. If it differs from the
    /// cursor's key, those rows are gone.
    pub fn pass_key_if_deleted(&mut self, next_key: Option<i64>, list: &mut IncompleteList) {
        if self.job.only {
            return;
        }
        // `layout.key` is set only while the cursor is within an unfinished key.
        let Some(key) = self.layout.key.take_if(|key| Some(key.number) != next_key) else { return };
        let Some(table) = self.tables.front() else { return };

        let after_key = JobCursor::After { key: key.number };
        let missing = MissingEvents {
            // The missing events begin right after the cursor.
            place: self.stored_cursor().place.saturating_add(1),
            ..MissingEvents::unknown(IncompleteCause::Deleted)
        };
        list.add(self.key_entry(&table.layout, key, missing));
        self.job.progress.stopped += 1;
        self.set_cursor(after_key);
    }

    /// Whether `entry` stands for the whole current table, and this job repairs it by resending all
    /// of its rows.
    pub fn repairs_table(&self, entry: &IncompleteEntry) -> bool {
        // A job cannot repair an entry that it has added itself, because it does not go back to the
        // affected keys. The exception is `TableChanged`, after which the job starts the
        // table again.
        let is_own_failure = entry.asked_at == self.job.asked_at
            && entry.missing.cause != IncompleteCause::TableChanged;
        entry.key.is_none()
            && !is_own_failure
            && self.can_repair(entry)
            && self.tables.front().is_some_and(|table| table.has_all_rows)
    }

    /// Records the whole table as incomplete, because the job can neither finish nor identify the
    /// keys that it has partly sent.
    pub(super) fn record_incomplete_table(
        &self,
        cause: IncompleteCause,
        list: &mut IncompleteList,
    ) {
        if !self.job.only
            && let Some(table) = &self.layout.table
        {
            // `layout.rerouted` is set if the routes changed while keys were partly sent. Their
            // former destinations may then lack events too.
            if self.layout.rerouted.is_some() {
                list.add(self.table_entry(table, IncompleteCause::Rerouted));
            }
            list.add(self.table_entry(table, cause));
        }
    }

    /// Whether this job has left anything incomplete.
    pub(super) fn has_own_entries(&self, list: &IncompleteList) -> bool {
        list.entries()
            .iter()
            .any(|entry| entry.asked_at == self.job.asked_at && entry.slot == self.slot)
    }

    /// Returns whether this job can deliver the entry's missing events. It must be resending the
    /// same table with the same `--to`, and the events must not be missing at a destination that
    /// the routes no longer use.
    fn can_repair(&self, entry: &IncompleteEntry) -> bool {
        let Some(table) = self.tables.front() else { return false };
        // A renamed table keeps its OID, which is valid only within one database. A restored or
        // recreated table keeps only its name.
        let has_same_oid = table.layout.oid == entry.oid && self.layout.database == entry.database;
        let is_same_table = has_same_oid || table.layout.name == entry.table;
        is_same_table && !self.job.only && !entry.is_rerouted() && entry.to == self.job.to
    }

    /// Returns the events that the key's former destination may lack, or `None` unless the routes
    /// changed after its resend had begun. `layout.rerouted` is the number of the last key that
    /// had begun at that change.
    fn missing_at_former_destination(&self, replay: &KeyReplay) -> Option<MissingEvents> {
        let last_rerouted_key = self.layout.rerouted?;
        if replay.number() > last_rerouted_key {
            return None;
        }
        let event = replay.rows().first()?.id.clone();
        Some(MissingEvents { event, ..MissingEvents::unknown(IncompleteCause::Rerouted) })
    }

    fn table_entry(&self, table: &TableLayout, cause: IncompleteCause) -> IncompleteEntry {
        self.job.incomplete_table_entry(table, &self.layout.database, &self.slot, cause)
    }

    fn key_entry(
        &self,
        table: &TableLayout,
        key: IncompleteKey,
        missing: MissingEvents,
    ) -> IncompleteEntry {
        let entry = self.table_entry(table, missing.cause);
        IncompleteEntry { key: Some(key), missing, ..entry }
    }
}
