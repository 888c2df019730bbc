//! Takes one resend job through its phases, and decides when its progress is stored.
//!
//! ```text
//!  Describe ──▶ StartLog ──▶ ListRows ──▶ Watch ──▶ Send
//!     ▲            ▲                        ▲        │
//!     │            │                        └────────┤ the list has another batch
//!     │            └─────────────────────────────────┤ the list is finished
//!     └──────────────────────────────────────────────┘ the batch was aborted
//! ```
//!
//! If `Watch` finds that the core's log has overflowed, the list may lack a key's newest event. The
//! job then lists again while the batch's keys stay watched, and goes from `ListRows` directly to
//! `Send`. It thus finishes at least one batch per list, however fast the application writes.
//!
//! A failed query aborts the batch, or returns directly to `Describe` if there is none. The job
//! ends when `StartLog` has no table left, or when it is canceled and has dealt with its unfinished
//! keys.

use std::collections::HashSet;
use std::time::Duration;

use pgoutbox_postgres_store::resend_job::JobState;
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_relay::resend::{ResendPage, ResendTicket, ResendUpdate, WatchedKeys};
use pgoutbox_report::resend::ResendProgress;
use tokio::time::Instant;

use super::batch::{KeyBatch, MAX_ATTEMPTS_WHEN_CANCELED, RETRY_BACKOFF};
use super::interface::{ReadRow, ResendKey, ResendLimits, ResendStep, SelectedTable};
use super::list::IncompleteList;
use super::pacing::Pacing;
use super::range::JobRange;
use super::row_list::RowList;

/// How often the progress is stored. Each write also finds out whether the job was canceled.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// A job while this relay works on it.
#[derive(Debug)]
pub(super) struct JobRun {
    range: JobRange,
    phase: JobPhase,
    /// The latest list. The cursor says how much of it is finished.
    list: RowList,
    pacing: Pacing,
    /// Reduces the size of a batch once its keys have had too many live events.
    max_batch_keys: usize,
    save_at: Instant,
    /// A rough estimate of the events per second. It counts the events that are read, and is
    /// halved after each save interval.
    recent_events: usize,
    /// How many queries have failed since the last page was read.
    failed_queries: u32,
    retry_at: Instant,
}

#[derive(Debug)]
enum JobPhase {
    /// The job looks up its tables in the catalog.
    Describe,
    /// The job asks the core to log all live events, because the list will lack them.
    StartLog(Option<WatchedBatch>),
    /// The job lists the next rows after the cursor, once queries see these transactions.
    ListRows { recent_xids: Vec<u32>, watched: Option<WatchedBatch> },
    /// The job asks the core to note the live events of these keys.
    Watch(Vec<ResendKey>),
    /// The job reads and sends their rows in pages.
    Send(Box<KeyBatch>),
}

/// A batch whose keys are already watched, but whose rows must be listed again.
#[derive(Debug)]
struct WatchedBatch {
    numbers: HashSet<i64>,
    /// See [`WatchedKeys::parked`].
    parked: HashSet<u64>,
}

impl JobRun {
    pub(super) fn new(range: JobRange, limits: ResendLimits, now: Instant) -> Self {
        let job = range.job();
        info!(events = job.events, sent = job.progress.sent, "resending events");
        // A canceled job only completes its unfinished keys, and does so without a rate limit.
        let rate = if job.is_canceled { None } else { job.rate };
        Self {
            range,
            phase: JobPhase::Describe,
            list: RowList::default(),
            pacing: Pacing::new(rate, limits, now),
            max_batch_keys: usize::MAX,
            save_at: now + SAVE_INTERVAL,
            recent_events: 0,
            failed_queries: 0,
            retry_at: now,
        }
    }

    pub(super) fn request_save(&mut self) {
        self.range.request_save();
    }

    /// Returns what the job must do next. A save comes first if it is due or the job has ended.
    pub(super) fn next_step(
        &mut self,
        incomplete_list: &mut IncompleteList,
        now: Now,
    ) -> ResendStep {
        self.advance_batch(incomplete_list);
        self.end_job_if_done(incomplete_list, now);

        let now = now.instant;
        if self.range.must_save() || !self.range.job().is_open() || now >= self.save_at {
            self.save_step(incomplete_list)
        } else if now < self.retry_at {
            ResendStep::Wait(Some(self.retry_at.min(self.save_at)))
        } else {
            self.phase_step(incomplete_list, now)
        }
    }

    fn save_step(&self, incomplete_list: &IncompleteList) -> ResendStep {
        ResendStep::Save(
            Some(self.range.stored_form().into()),
            incomplete_list.unsaved_edits().to_vec(),
        )
    }

    fn phase_step(&mut self, incomplete_list: &IncompleteList, now: Instant) -> ResendStep {
        let job = self.range.job();
        let oid = self.range.table_oid().unwrap_or_default();
        match &mut self.phase {
            JobPhase::Describe => ResendStep::Describe(self.range.stored_form().into()),
            JobPhase::StartLog(_) => ResendStep::StartLog,
            JobPhase::ListRows { recent_xids, .. } => {
                // The core has not logged the events that it sent before the log began, so the
                // query must find their rows. It waits for their transactions, because a slot can
                // stream a commit before queries see it.
                let mut xids = recent_xids.clone();
                if sabotage::active(Fault::ListBeforeVisible) {
                    xids.clear();
                }
                // A resend must not overtake the *backlog*, the rows that still await their first
                // delivery. A canceled job does not wait for them.
                let awaits_backlog = !job.is_canceled && !sabotage::active(Fault::IgnoreBacklog);
                // The list must include the whole batch that an earlier release may have begun, so
                // no estimate may narrow its scan.
                let expected_rows = if self.range.is_lagging() { 0 } else { job.events };
                let cursor = self.range.stored_cursor();
                ResendStep::ListRows { oid, cursor, expected_rows, xids, awaits_backlog }
            }
            JobPhase::Watch(keys) => {
                ResendStep::Watch(keys.iter().filter_map(|key| key.ordering_key).collect())
            }
            JobPhase::Send(batch) => {
                let Some(rows) = batch.select_page(&self.range, self.pacing.budget(now), now)
                else {
                    // Nothing can be sent now, so the job waits for the earliest of its timers.
                    let timers = [self.save_at, self.pacing.next_read_at()]
                        .into_iter()
                        .filter(|due| *due > now);
                    return ResendStep::Wait(timers.chain(batch.next_retry(now)).min());
                };

                // A key must be reserved before it is sent, or nothing would show after a crash
                // that it may be incomplete. One write reserves the keys for about one second of
                // work, starting at `last.key`.
                if let Some(last) = rows.last()
                    && !self.range.is_reserved(last.key)
                    && !sabotage::active(Fault::SendUnreserved)
                {
                    let events_per_second =
                        (self.recent_events + rows.len()).min(self.pacing.rate());
                    let last_key_to_reserve = batch.last_key_within(last.key, events_per_second);
                    self.range.reserve(last_key_to_reserve);
                    return self.save_step(incomplete_list);
                }

                // The read waits until queries see these transactions of the noted live events.
                let mut xids = batch.begin_read(&rows);
                if sabotage::active(Fault::ReadBeforeVisible) {
                    xids.clear();
                }
                ResendStep::Read { oid, rows, xids }
            }
        }
    }

    /// Moves the cursor, and leaves the `Send` phase once its batch is over.
    fn advance_batch(&mut self, incomplete_list: &mut IncompleteList) {
        let JobPhase::Send(batch) = &mut self.phase else { return };
        batch.advance_cursor(&mut self.range, incomplete_list);
        if !batch.has_failures() && self.failed_queries == 0 {
            self.range.clear_wait_reason();
        }
        if batch.is_over() {
            self.phase =
                if batch.is_aborted() { JobPhase::Describe } else { self.phase_after_batch() };
        }
    }

    /// Continues with the next keys of the list, or else with a new list.
    fn phase_after_batch(&self) -> JobPhase {
        let cursor_key = self.range.stored_cursor().key;
        // `on_list` deals with a partly sent key, and with the keys that a canceled job or an
        // earlier release has begun.
        let needs_new_list = self.range.is_cursor_within(cursor_key)
            || self.range.job().is_canceled
            || self.range.is_lagging();
        if needs_new_list {
            return JobPhase::StartLog(None);
        }
        let keys = self.leading_keys_for_batch(self.list.keys_after(Some(cursor_key)));
        if keys.is_empty() { JobPhase::StartLog(None) } else { JobPhase::Watch(keys) }
    }

    fn end_job_if_done(&mut self, incomplete_list: &mut IncompleteList, now: Now) {
        let range = &mut self.range;
        if matches!(self.phase, JobPhase::Send(_)) || !range.job().is_open() {
            return;
        }
        let is_canceled = range.job().is_canceled;
        // After `Describe`, there is a current table until the last one is finished.
        let is_complete =
            matches!(self.phase, JobPhase::StartLog(_)) && range.table_oid().is_none();
        // A canceled job gives up after several failed queries. It must know its current table, to
        // record that as incomplete.
        let is_table_unreadable =
            self.failed_queries >= MAX_ATTEMPTS_WHEN_CANCELED && range.has_stored_table();

        if is_complete || (is_canceled && !range.has_unfinished_keys()) {
            range.end_job(incomplete_list, now.wall);
        } else if is_canceled && is_table_unreadable {
            range.abandon_unfinished_keys(incomplete_list);
            range.end_job(incomplete_list, now.wall);
        }
    }

    /// Takes the result of `Describe`, and finds the job's position among `tables`. `database`
    /// identifies where their OIDs are valid.
    pub(super) fn on_tables(
        &mut self,
        database: String,
        tables: Vec<SelectedTable>,
        incomplete_list: &mut IncompleteList,
    ) {
        self.range.on_tables(database, tables, incomplete_list);
        self.phase = JobPhase::StartLog(None);
    }

    pub(super) fn on_log_started(&mut self, recent_xids: Vec<u32>) {
        if let JobPhase::StartLog(watched) = &mut self.phase {
            self.phase = JobPhase::ListRows { recent_xids, watched: watched.take() };
        }
        // The previous list is freed before the next one is read, so that only one takes memory.
        self.list = RowList::default();
    }

    /// Takes the next rows after the cursor, and starts a batch with their first keys. If there are
    /// none, the table is finished.
    pub(super) fn on_list(&mut self, list: RowList, incomplete_list: &mut IncompleteList) {
        let JobPhase::ListRows { watched, .. } = &mut self.phase else { return };
        let watched = watched.take();
        self.phase = JobPhase::StartLog(None);
        self.list = list;

        let keys = self.list.keys_after(None);
        // If the cursor is within a key that is not the first of `keys`, that key's remaining rows
        // were deleted, so it is incomplete.
        self.range.pass_key_if_deleted(keys.first().map(|first| first.key), incomplete_list);
        let Some(last) = keys.last() else {
            self.range.finish_table(incomplete_list);
            return;
        };
        // An earlier release sends keys without reserving them. If such a release has run this job,
        // these keys are treated as begun.
        self.range.extend_inherited_range(last.key);

        let mut batch_keys = self.leading_keys_for_batch(keys);
        if batch_keys.is_empty() {
            // The job is canceled, and none of the remaining keys has begun. Move the cursor past
            // the begun keys, so that the job can end.
            self.range.pass_begun_keys();
        } else if let Some(WatchedBatch { numbers, parked }) = watched
            && batch_keys.iter().any(|key| numbers.contains(&key.key))
        {
            // The job may pass over an unwatched key among these. That key had no selected row at
            // the time of the previous list, so its rows are newer than the request.
            batch_keys.retain(|key| numbers.contains(&key.key));
            self.start_batch(batch_keys, &parked, incomplete_list);
        } else {
            self.phase = JobPhase::Watch(batch_keys);
        }
    }

    /// Returns the longest prefix of `keys` that can form one batch.
    fn leading_keys_for_batch(&self, keys: Vec<ResendKey>) -> Vec<ResendKey> {
        let mut batch_keys = Vec::new();
        let mut ordering_keys = HashSet::new();
        for key in keys.into_iter().take(self.max_batch_keys) {
            if self.range.job().is_canceled && !self.range.has_begun(key.key) {
                break;
            }
            // Two keys with different numbers can share the core's hash, `ordering_key`. They go
            // into different batches, because a batch assigns the core's updates to its keys by
            // that hash.
            if let Some(ordering_key) = key.ordering_key
                && !ordering_keys.insert(ordering_key)
            {
                break;
            }
            batch_keys.push(key);
        }
        batch_keys
    }

    pub(super) fn on_watched(&mut self, watched: WatchedKeys, incomplete_list: &IncompleteList) {
        let JobPhase::Watch(keys) = &mut self.phase else { return };
        let keys = std::mem::take(keys);
        // A job with `--only` repeats no live events, so it does not need the log.
        if watched.has_logged_events || self.range.job().only {
            self.start_batch(keys, &watched.parked, incomplete_list);
        } else {
            let numbers = keys.iter().map(|key| key.key).collect();
            self.phase = JobPhase::StartLog(Some(WatchedBatch { numbers, parked: watched.parked }));
        }
    }

    /// Starts to send the listed rows of `keys`. `parked` has the keys that the batch must leave
    /// out, because it would overtake their held or parked events.
    fn start_batch(
        &mut self,
        keys: Vec<ResendKey>,
        parked: &HashSet<u64>,
        incomplete_list: &IncompleteList,
    ) {
        let (rows, has_all_rows) = self.list.rows_of(&keys);
        let batch = KeyBatch::new(keys, rows, has_all_rows, parked, &self.range, incomplete_list);
        self.phase = JobPhase::Send(Box::new(batch));
    }

    /// Turns the rows that were read, with `None` for a deleted one, into a page for the core.
    pub(super) fn on_read(
        &mut self,
        rows: Vec<Option<ReadRow>>,
        last_ticket: &mut ResendTicket,
        now: Instant,
    ) -> ResendPage {
        let JobPhase::Send(batch) = &mut self.phase else { return ResendPage::default() };
        self.failed_queries = 0;
        self.recent_events += rows.len();
        batch.on_read(rows, &mut self.range, &mut self.pacing, last_ticket, now)
    }

    pub(super) fn on_update(&mut self, update: ResendUpdate, now: Instant) {
        let JobPhase::Send(batch) = &mut self.phase else { return };
        match update {
            ResendUpdate::Outcome(ticket, outcome) => {
                batch.on_outcome(ticket, outcome, &mut self.range, &mut self.pacing, now);
            }
            ResendUpdate::Noted(key, Some(events)) => {
                batch.on_noted(key, events, &mut self.range, now);
            }
            // The core had too many live events to note, so the job tries again with fewer keys.
            ResendUpdate::Noted(_, None) => {
                batch.abort();
                self.max_batch_keys = (batch.key_count() / 2).max(1);
            }
            ResendUpdate::LiveAck(key, destination) => batch.on_live_ack(key, &destination),
            ResendUpdate::SkipCount(_) => {}
        }
    }

    /// Handles a failed query. The table may have changed, so it is described again after a
    /// backoff.
    pub(super) fn on_error(&mut self, failure: &Failure, now: Instant) {
        if self.failed_queries == 0 {
            warn!(%failure, "cannot resend events; retrying");
        }
        self.retry_at = now + RETRY_BACKOFF.delay(self.failed_queries);
        self.failed_queries += 1;
        self.range.set_wait_reason(failure);
        match &mut self.phase {
            JobPhase::Send(batch) => batch.abort(),
            phase => *phase = JobPhase::Describe,
        }
    }

    /// Handles a successful save, and returns the job's state after it. `found` is the state that
    /// the stored job had before the save, which shows whether an operator has canceled it.
    pub(super) fn on_saved(&mut self, found: JobState, now: Instant) -> JobState {
        self.range.on_saved();
        if now >= self.save_at {
            self.save_at = now + SAVE_INTERVAL;
            self.recent_events /= 2;
        }

        // A canceled job completes its unfinished keys as fast as it can.
        if found == JobState::Canceled && !self.range.job().is_canceled {
            self.range.cancel();
            self.pacing.remove_rate_limit();
            self.failed_queries = 0;
            self.retry_at = now;
        }

        let state = if self.range.job().is_open() { found } else { JobState::Ended };
        if state == JobState::Ended {
            let ResendProgress { sent, not_sent, left_out, .. } = self.range.job().progress;
            info!(sent, not_sent, keys_left_out = left_out, "resend finished");
        }
        state
    }
}
