//! The phases of one job, and when its progress is stored.

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use super::batch::{CANCELED_ATTEMPTS, KeyBatch, RETRY};
use super::interface::{
    BATCH_KEYS, ReadRow, ResendKey, ResendLimits, ResendRow, ResendStep, SelectedTable,
};
use super::list::IncompleteList;
use super::pacing::Pacing;
use super::range::JobRange;
use crate::postgres::store::incomplete::IncompleteCause;
use crate::postgres::store::resend_job::JobState;
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;
use crate::primitives::sabotage::{self, Fault};
use crate::relay::resend::{ResendPage, ResendReport, ResendTicket, WatchedKeys, with_fix};
use crate::report::resend::ResendProgress;

/// A write also learns of a cancellation.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct JobRun {
    pub(super) range: JobRange,
    phase: JobPhase,
    pacing: Pacing,
    max_keys: usize,
    /// The key of each row that is being read.
    reading: Vec<i64>,
    save_at: Instant,
    /// The events read so far, halved after each save interval.
    recent_events: usize,
    /// Failed queries since the last page.
    errors: u32,
    retry_at: Instant,
}

#[derive(Debug)]
enum JobPhase {
    Describe,
    FindKeys,
    Watch(Vec<ResendKey>),
    ListRows(Vec<ResendKey>, WatchedKeys),
    Send(Box<KeyBatch>),
}

impl JobRun {
    pub(super) fn new(range: JobRange, limits: ResendLimits, now: Instant) -> Self {
        info!(
            events = range.job.events,
            sent = range.job.progress.sent,
            "resending events at an operator's request"
        );
        Self {
            pacing: Pacing::new(range.job.rate.filter(|_| !range.job.is_canceled), limits, now),
            range,
            phase: JobPhase::Describe,
            max_keys: BATCH_KEYS,
            reading: Vec::new(),
            save_at: now + SAVE_INTERVAL,
            recent_events: 0,
            errors: 0,
            retry_at: now,
        }
    }

    /// `None` if the job must be stored.
    pub(super) fn next_step(&mut self, list: &mut IncompleteList, now: Now) -> Option<ResendStep> {
        self.advance(list, now);
        let (now, job) = (now.instant, &self.range.job);
        if self.range.must_save || !job.is_open() || now >= self.save_at {
            return None;
        } else if now < self.retry_at {
            return Some(ResendStep::Wait(Some(self.retry_at.min(self.save_at))));
        }
        let oid = self.range.oid().unwrap_or_default();
        let awaits_backlog = !job.is_canceled && !sabotage::active(Fault::IgnoreBacklog);
        Some(match &mut self.phase {
            JobPhase::Describe => ResendStep::Describe(self.range.stored_form().into()),
            JobPhase::FindKeys => ResendStep::FindKeys {
                oid,
                cursor: self.range.cursor(),
                awaits_backlog: awaits_backlog && !job.only,
            },
            JobPhase::Watch(keys) => {
                ResendStep::Watch(keys.iter().filter_map(|it| it.ordering_key).collect())
            }
            // The events that were sent before the watch must be among the rows.
            JobPhase::ListRows(keys, watched) => {
                let mut xids = watched.recent.clone();
                if sabotage::active(Fault::ListBeforeVisible) {
                    xids.clear();
                }
                let awaits_backlog = awaits_backlog && job.only;
                ResendStep::ListRows { oid, keys: keys.clone(), xids, awaits_backlog }
            }
            JobPhase::Send(batch) => {
                let Some(rows) = batch.select(&self.range, self.pacing.budget(now), now) else {
                    let timers =
                        [self.save_at, self.pacing.due()].into_iter().filter(|it| *it > now);
                    return Some(ResendStep::Wait(timers.chain(batch.next_retry(now)).min()));
                };
                if let Some(last) = rows.last().filter(|it| {
                    !self.range.is_reserved(it.key) && !sabotage::active(Fault::SendUnreserved)
                }) {
                    // About one second of work.
                    self.range.reserve(batch.key_after(
                        last.key,
                        (self.recent_events + rows.len()).min(self.pacing.rate()),
                    ));
                    return None;
                }
                self.reading = rows.iter().map(|row| row.key).collect();
                let mut xids = std::mem::take(&mut batch.xids);
                if sabotage::active(Fault::ReadBeforeVisible) {
                    xids.clear();
                }
                ResendStep::Read { oid, rows, xids }
            }
        })
    }

    /// Moves the cursor, and ends the batch or the job.
    fn advance(&mut self, list: &mut IncompleteList, now: Now) {
        let range = &mut self.range;
        if let JobPhase::Send(batch) = &mut self.phase {
            batch.advance(range, list);
            if !batch.has_failures() && self.errors == 0 {
                range.job.progress.waits = None;
            }
            if !batch.is_over() {
                return;
            }
            self.phase = if batch.is_draining { JobPhase::Describe } else { JobPhase::FindKeys };
        }
        let is_stuck = self.errors >= CANCELED_ATTEMPTS && range.layout.table.is_some();
        let is_complete = matches!(self.phase, JobPhase::FindKeys) && range.oid().is_none();
        if !range.job.is_open()
            || !(is_complete || range.job.is_canceled && (is_stuck || !range.has_begun_keys()))
        {
            return;
        }
        if !is_complete && range.has_begun_keys() {
            range.abandon(IncompleteCause::Canceled, list);
            range.gave_up = range.job.progress.waits.take();
        }
        if let Some(failure) = &range.gave_up {
            warn!(
                failure,
                "cannot complete the keys of a canceled resend; they may end with old events"
            );
        }
        let (has_entries, progress) = (range.has_entries(list), &mut range.job.progress);
        progress.stopped = progress.stopped.max(has_entries.into());
        (progress.waits, progress.ended_at) = (range.gave_up.take(), Some(now.wall));
    }

    pub(super) fn on_tables(
        &mut self,
        database: String,
        tables: Vec<SelectedTable>,
        list: &mut IncompleteList,
    ) {
        self.range.on_tables(database, tables, list);
        self.phase = JobPhase::FindKeys;
    }

    pub(super) fn on_keys(&mut self, mut keys: Vec<ResendKey>, list: &mut IncompleteList) {
        let range = &mut self.range;
        range.require_continuation(keys.first().map(|it| it.key), list);
        let Some(last) = keys.last() else { return range.finish_table(list) };
        range.on_keys(last);
        // Keys that differ only in SQL go into different batches.
        let mut seen = HashSet::new();
        let fits = |it: &&ResendKey| {
            (it.key <= range.begun || !range.job.is_canceled)
                && it.ordering_key.is_none_or(|it| seen.insert(it))
        };
        keys.truncate(keys.iter().take(self.max_keys).take_while(fits).count());
        match keys.is_empty() {
            true => range.set_cursor(range.begun, i64::MAX),
            false => self.phase = JobPhase::Watch(keys),
        }
    }

    pub(super) fn on_watched(&mut self, watched: WatchedKeys) {
        if let JobPhase::Watch(keys) = &mut self.phase {
            self.phase = JobPhase::ListRows(std::mem::take(keys), watched);
        }
    }

    pub(super) fn on_rows(&mut self, rows: Vec<ResendRow>, is_all: bool, list: &IncompleteList) {
        if let JobPhase::ListRows(keys, watched) = &mut self.phase {
            self.phase = JobPhase::Send(
                KeyBatch::new(
                    std::mem::take(keys),
                    rows,
                    is_all,
                    &watched.parked,
                    &self.range,
                    list,
                )
                .into(),
            );
        }
    }

    pub(super) fn on_read(
        &mut self,
        rows: Vec<Option<ReadRow>>,
        tickets: &mut ResendTicket,
        now: Instant,
    ) -> Option<ResendPage> {
        let JobPhase::Send(batch) = &mut self.phase else { return None };
        (self.errors, self.recent_events) = (0, self.recent_events + rows.len());
        Some(batch.on_read((&self.reading, rows), &mut self.range, &mut self.pacing, tickets, now))
    }

    pub(super) fn on_report(&mut self, report: ResendReport, now: Instant) {
        let JobPhase::Send(batch) = &mut self.phase else { return };
        match report {
            ResendReport::Outcome(ticket, outcome) => {
                batch.on_outcome(ticket, outcome, &mut self.range, &mut self.pacing, now);
            }
            ResendReport::Noted(key, Some(events)) => {
                batch.on_noted(key, events, &mut self.range, now);
            }
            ResendReport::Noted(_, None) => {
                (batch.is_draining, self.max_keys) = (true, (batch.size() / 2).max(1));
            }
            ResendReport::LiveAck(key, destination) => batch
                .watched(key)
                .into_iter()
                .for_each(|it| it.completeness.on_live_ack(&destination)),
        }
    }

    /// The table may have changed, so it is described again.
    pub(super) fn on_error(&mut self, failure: &Failure, now: Instant) {
        if self.errors == 0 {
            warn!(%failure, "cannot resend events; retrying");
        }
        (self.retry_at, self.errors) = (now + RETRY.whole(self.errors), self.errors + 1);
        self.range.job.progress.waits = Some(with_fix(failure));
        match &mut self.phase {
            JobPhase::Send(batch) => batch.is_draining = true,
            phase => *phase = JobPhase::Describe,
        }
    }

    /// Returns whether the job continues.
    pub(super) fn on_saved(&mut self, state: JobState, now: Instant) -> bool {
        self.range.must_save = false;
        if now >= self.save_at {
            (self.save_at, self.recent_events) = (now + SAVE_INTERVAL, self.recent_events / 2);
        }
        if state == JobState::Canceled && !std::mem::replace(&mut self.range.job.is_canceled, true)
        {
            self.pacing.remove_rate();
            (self.errors, self.retry_at) = (0, now);
        }
        let continues = self.range.job.is_open() && state != JobState::Ended;
        if !continues {
            let ResendProgress { sent, not_sent, left_out, .. } = self.range.job.progress;
            info!(sent, not_sent, keys_left_out = left_out, "resend finished");
        }
        continues
    }
}
