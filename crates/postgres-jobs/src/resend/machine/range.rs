//! Maintains a resend job's stored state: its table, its cursor, and its open range.
//!
//! ```text
//!   finished keys │ begun keys │ reserved keys │ untouched keys
//!               cursor   last_begun_key     started
//! ```
//!
//! A key is reserved by storing it or a later key in `job.progress.started`. After a restart, every
//! reserved key counts as begun. The cursor passes a key only once it is complete, certainly
//! untouched, or recorded as incomplete.
//!
//! An earlier release stores `started` only after sending, so further keys may have begun.
//! `layout.is_lagging` is set until this relay has found and reserved those keys.
//!
//! [`tables`] moves the range from table to table, and [`entries`] records the keys that it leaves
//! incomplete.

mod entries;
mod tables;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use pgoutbox_postgres_store::extra_row::incomplete::{IncompleteCause, MissingEvents};
use pgoutbox_postgres_store::resend_job::{RejectedRow, ResendJob, ResendLayout};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::resend::{FailedAttempt, message_with_fix};
use pgoutbox_report::resend::ResendCursor;

use super::cursor::{JobCursor, decode_last_key};
use super::interface::{ResendRow, SelectedTable};
use super::key::KeyReplay;
use super::list::IncompleteList;

/// A job with its cursor and open range. Every change to what is stored about the job goes through
/// this type.
#[derive(Debug)]
pub(super) struct JobRange {
    job: ResendJob,
    /// What is stored beside the cursor: the table and routes that it refers to, and the
    /// undelivered events of the open range. This is the working copy, which replaces
    /// `job.layout` when the job is stored.
    layout: ResendLayout,
    /// The last key of the current table of which an event may have been sent.
    last_begun_key: Option<i64>,
    /// Whether the job must be stored before anything more is sent.
    must_save: bool,
    /// The failure that kept a canceled job from completing its begun keys.
    cancellation_failure: Option<String>,
    /// The slot of the relay that runs the job. It identifies that relay's entries in the list of
    /// incomplete keys.
    slot: String,
    /// The current table, and those that follow it.
    tables: VecDeque<SelectedTable>,
}

/// Whether a job is older than the current session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobOrigin {
    /// The job was open when the session started, so an earlier release may have run it.
    Inherited,
    /// The job was submitted during this session.
    Submitted,
}

impl JobRange {
    pub(super) fn new(job: ResendJob, slot: String, origin: JobOrigin) -> Self {
        // There is no current layout for a new job, or for one that an earlier release has
        // advanced. Only an inherited job can be of the second kind.
        let layout = job.current_layout().cloned().unwrap_or_else(|| ResendLayout {
            is_lagging: origin == JobOrigin::Inherited,
            ..ResendLayout::default()
        });
        // The stored key can be a sentinel for "before the first key", which decodes to `None`.
        let last_begun_key =
            job.progress.started.as_ref().and_then(|(_table_name, key)| decode_last_key(*key));
        Self {
            job,
            layout,
            last_begun_key,
            must_save: false,
            cancellation_failure: None,
            slot,
            tables: VecDeque::new(),
        }
    }

    pub(super) fn job(&self) -> &ResendJob {
        &self.job
    }

    /// Returns the job as it must be stored. The layout gets copies of the cursor and `started`,
    /// which later reveal whether an earlier release has advanced the job without updating the
    /// layout.
    pub(super) fn stored_form(&self) -> ResendJob {
        let layout = ResendLayout {
            cursor: self.job.progress.cursor.clone(),
            started: self.job.progress.started.clone(),
            ..self.layout.clone()
        };
        ResendJob { layout: Some(layout), ..self.job.clone() }
    }

    pub(super) fn must_save(&self) -> bool {
        self.must_save
    }

    pub(super) fn request_save(&mut self) {
        self.must_save = true;
    }

    pub(super) fn on_saved(&mut self) {
        self.must_save = false;
    }

    pub(super) fn stored_cursor(&self) -> ResendCursor {
        self.job.progress.cursor.clone().unwrap_or_default()
    }

    /// Returns the decoded cursor, or `None` until the job has reached its first table.
    fn cursor(&self) -> Option<JobCursor> {
        self.job.progress.cursor.as_ref().map(JobCursor::decode)
    }

    /// Returns whether the cursor has passed some, but not all, rows of the key with this number.
    pub(super) fn is_cursor_within(&self, number: i64) -> bool {
        matches!(self.cursor(), Some(JobCursor::Within { key, .. }) if key == number)
    }

    /// Returns the events of the current key that the cursor has passed although their destination
    /// has not acknowledged them.
    pub(super) fn missing_before_cursor(&self) -> &[MissingEvents] {
        &self.layout.missing
    }

    pub(super) fn has_begun(&self, key: i64) -> bool {
        self.last_begun_key.is_some_and(|last| key <= last)
    }

    /// Whether an earlier release may have begun keys that are not reserved yet.
    pub(super) fn is_lagging(&self) -> bool {
        self.layout.is_lagging
    }

    /// Whether any key may have begun that the cursor has not passed.
    pub(super) fn has_unfinished_keys(&self) -> bool {
        if self.layout.is_lagging {
            return true;
        }
        match self.cursor() {
            None | Some(JobCursor::TableEnd) => false,
            Some(JobCursor::TableStart) => self.last_begun_key.is_some(),
            Some(JobCursor::Within { .. }) => true,
            Some(JobCursor::After { key }) => self.last_begun_key.is_some_and(|last| last > key),
        }
    }

    pub(super) fn begin_key(&mut self, key: i64) {
        if !self.has_begun(key) {
            self.last_begun_key = Some(key);
        }
    }

    /// Reserves the keys that an earlier release may have begun, and treats them as begun. Does
    /// nothing if no such release ran the job.
    ///
    /// `last_key` is the last key of the next batch. The earlier release may have been sending the
    /// first batch that has keys beyond `started`, so all of that batch counts as begun.
    pub(super) fn extend_inherited_range(&mut self, last_key: i64) {
        if self.layout.is_lagging {
            // If this batch ends at or before `started`, the batch after it may have begun too, so
            // the flag stays set.
            self.layout.is_lagging = self.is_reserved(last_key);
            self.last_begun_key = Some(last_key);
            self.reserve(last_key);
        }
    }

    pub(super) fn is_reserved(&self, key: i64) -> bool {
        // `started` is a table's name and a key, and such pairs are compared in that order.
        let position = (self.stored_cursor().table, key);
        self.job.progress.started.as_ref().is_some_and(|started| position <= *started)
    }

    /// Reserves all keys up to and including `key`. They may begin once the job is stored.
    pub(super) fn reserve(&mut self, key: i64) {
        if !self.is_reserved(key) {
            self.job.progress.started = Some((self.stored_cursor().table, key));
            self.must_save = true;
        }
    }

    /// Moves the cursor to `place` within an unfinished key. The layout remembers that key and its
    /// undelivered events so far, so that they can still be recorded as incomplete after a
    /// restart.
    pub(super) fn checkpoint(&mut self, replay: &KeyReplay, place: i64) {
        self.set_cursor(JobCursor::Within { key: replay.number(), place });
        // `ordering_key` is `None` for an event that has no ordering key.
        if replay.key().ordering_key.is_some() {
            self.layout.key = Some(replay.key().identity());
        }
        self.layout.missing = replay.missing_events().cloned().collect();
    }

    /// Moves the cursor past the begun keys. The caller has found that none of them has rows left.
    pub(super) fn pass_begun_keys(&mut self) {
        let cursor = match self.last_begun_key {
            Some(key) => JobCursor::After { key },
            None => JobCursor::TableStart,
        };
        self.set_cursor(cursor);
    }

    /// Moves the cursor, and forgets what was stored about the keys and rows that it has passed.
    fn set_cursor(&mut self, cursor: JobCursor) {
        if let Some(stored) = self.job.progress.cursor.take() {
            self.job.progress.cursor = Some(cursor.encode(stored.table));
        }
        let layout = &mut self.layout;
        layout.key = None;
        layout.missing.clear();
        // `rerouted` is the last key that began before the routes changed.
        layout.rerouted.take_if(|last_key| cursor.has_passed_key(*last_key));
        while layout.rejected.first().is_some_and(|row| cursor.has_passed_row(row.key, row.place)) {
            layout.rejected.pop_first();
        }
    }

    /// Stores a rejection, so that the row is omitted after a restart. A receiver that deduplicates
    /// could otherwise accept the row at the second attempt, but discard the key's later events
    /// as duplicates. It would be left with an old event.
    pub(super) fn add_rejection(&mut self, row: RejectedRow) {
        self.layout.rejected.insert(row);
        self.must_save = true;
    }

    pub(super) fn rejection_count(&self) -> usize {
        self.layout.rejected.len()
    }

    /// Returns the stored rejection of `row`, if there is one.
    pub(super) fn earlier_rejection(&self, row: &ResendRow) -> Option<&RejectedRow> {
        // `is_discarded` is the last field in the sort order, so a search from `false` finds the
        // row with either value.
        let lower_bound =
            RejectedRow { key: row.key, place: row.place, id: row.id.clone(), is_discarded: false };
        let found = self.layout.rejected.range(lower_bound..).next()?;
        let is_same_row = found.key == row.key && found.place == row.place && found.id == row.id;
        (is_same_row && !sabotage::active(Fault::RetryRejected)).then_some(found)
    }

    /// Advances `replay` past its leading rows that have a final outcome, and counts them in the
    /// job's progress. If the next row has failed and nothing is in flight, returns its
    /// failure. The caller must then schedule a retry or give up on the key.
    pub(super) fn finish_rows(&mut self, replay: &mut KeyReplay) -> Option<FailedAttempt> {
        replay.finish(&mut self.job.progress)
    }

    pub(super) fn has_wait_reason(&self) -> bool {
        self.job.progress.waits.is_some()
    }

    /// Tells the operator why the job makes no progress.
    pub(super) fn set_wait_reason(&mut self, failure: &Failure) {
        self.job.progress.waits = Some(message_with_fix(failure));
    }

    pub(super) fn clear_wait_reason(&mut self) {
        self.job.progress.waits = None;
    }

    pub(super) fn cancel(&mut self) {
        self.job.is_canceled = true;
    }

    /// Records why a canceled job cannot complete one of its keys.
    pub(super) fn set_cancellation_failure(&mut self, failure: &Failure) {
        self.cancellation_failure = Some(failure.to_string());
    }

    /// Records the table as incomplete, because a canceled job cannot read the rows of its
    /// unfinished keys.
    pub(super) fn abandon_unfinished_keys(&mut self, list: &mut IncompleteList) {
        self.record_incomplete_table(IncompleteCause::Canceled, list);
        // The wait reason says why the rows cannot be read.
        self.cancellation_failure = self.job.progress.waits.take();
    }

    /// Records the end of the job. If a canceled job could not complete its begun keys, the cause
    /// is kept as the wait reason.
    pub(super) fn end_job(&mut self, list: &IncompleteList, now: Timestamp) {
        if let Some(failure) = &self.cancellation_failure {
            warn!(
                failure,
                "cannot complete the keys of a canceled resend; they may end with old events"
            );
        }
        // Recording a whole table as incomplete does not increase `stopped`, the count of failed
        // keys. The count is therefore raised to at least 1, or the job would appear to have
        // succeeded.
        if self.has_own_entries(list) {
            self.job.progress.stopped = self.job.progress.stopped.max(1);
        }
        self.job.progress.waits = self.cancellation_failure.take();
        self.job.progress.ended_at = Some(now);
    }
}
