//! The resender as a pure state machine. It completes each key that it begins, or records the key as incomplete.
//!
//! ```text
//!  for each batch of keys:  watch ─▶ list the rows ─▶ reserve, read and send pages ─▶ repeat the noted live events
//! ```
//!
//! | part | owns |
//! |---|---|
//! | [`run`] | the phases of a job, and when it is stored |
//! | [`range`] | the table, the cursor and the started keys |
//! | [`batch`] | the events in flight, and the choice of the next page within the limits of [`pacing`] |
//! | [`key`] | one key's rows and retries |
//! | [`completeness`] | which destinations lack a key's newest event |
//! | [`list`] | the incomplete keys, which outlive the job |

mod interface;
mod pacing;
mod completeness;
mod key;
mod list;
mod range;
mod batch;
mod run;

use tokio::time::Instant;
use tracing::warn;

use self::batch::RETRY;
pub use self::interface::{
    BATCH_KEYS, ReadRow, ResendKey, ResendLimits, ResendRow, ResendStep, SelectedTable,
};
use self::list::IncompleteList;
pub use self::pacing::PAGE_BYTES;
use self::range::JobRange;
use self::run::JobRun;
use crate::postgres::store::incomplete::IncompleteEntry;
use crate::postgres::store::resend_job::{JobState, ResendJob};
use crate::primitives::clock::Now;
use crate::primitives::failure::Failure;
use crate::relay::resend::{ResendPage, ResendReport, ResendTicket, WatchedKeys};

#[derive(Debug)]
pub struct ResendMachine {
    slot: String,
    limits: ResendLimits,
    run: Option<JobRun>,
    list: IncompleteList,
    tickets: ResendTicket,
    must_load: bool,
    /// The core has keys or events of an ended job, or an outdated list.
    must_unwatch: bool,
    /// The current step reads or writes the stored state, not an outbox table.
    uses_store: bool,
    store_errors: u32,
    retry_at: Instant,
}

impl ResendMachine {
    /// `job` and `entries` are what is stored when the session starts.
    pub fn new(
        slot: String,
        limits: ResendLimits,
        job: Option<ResendJob>,
        entries: Vec<IncompleteEntry>,
        now: Instant,
    ) -> Self {
        Self {
            run: job
                .filter(ResendJob::is_open)
                .map(|job| JobRun::new(JobRange::new(job, slot.clone(), true), limits, now)),
            slot,
            limits,
            list: IncompleteList { entries, edits: Vec::new() },
            tickets: 0,
            must_load: false,
            must_unwatch: false,
            uses_store: false,
            store_errors: 0,
            retry_at: now,
        }
    }

    pub fn next_step(&mut self, now: Now) -> ResendStep {
        let step = match &mut self.run {
            _ if self.must_unwatch => ResendStep::Watch(Vec::new()),
            _ if now.instant < self.retry_at => ResendStep::Wait(Some(self.retry_at)),
            Some(run) => run.next_step(&mut self.list, now).unwrap_or_else(|| {
                ResendStep::Save(Some(run.range.stored_form().into()), self.list.edits.clone())
            }),
            None if !self.list.edits.is_empty() => ResendStep::Save(None, self.list.edits.clone()),
            None if self.must_load => ResendStep::Load,
            None => ResendStep::Wait(None),
        };
        self.uses_store = matches!(step, ResendStep::Load | ResendStep::Save(..));
        step
    }

    /// For [`WatchRequest::incomplete`](crate::relay::resend::WatchRequest::incomplete).
    pub fn incomplete_keys(&self) -> Vec<(u64, String)> {
        self.list.awaited()
    }

    /// An operator may have submitted or canceled a job.
    pub fn on_wake(&mut self) {
        self.must_load = true;
        self.run.iter_mut().for_each(|it| it.range.must_save = true);
    }

    pub fn on_report(&mut self, report: ResendReport, now: Instant) {
        if let ResendReport::LiveAck(key, destination) = &report {
            self.list.on_live_ack(*key, destination);
        }
        if let Some(run) = &mut self.run {
            run.on_report(report, now);
        }
    }

    pub fn on_loaded(
        &mut self,
        job: Option<ResendJob>,
        entries: Vec<IncompleteEntry>,
        now: Instant,
    ) {
        self.list.load(entries);
        self.run = job
            .filter(ResendJob::is_open)
            .map(|job| JobRun::new(JobRange::new(job, self.slot.clone(), false), self.limits, now));
        (self.must_load, self.must_unwatch, self.store_errors) = (false, true, 0);
    }

    pub fn on_tables(&mut self, database: String, tables: Vec<SelectedTable>) {
        if let Some(run) = &mut self.run {
            run.on_tables(database, tables, &mut self.list);
        }
    }

    pub fn on_keys(&mut self, keys: Vec<ResendKey>) {
        if let Some(run) = &mut self.run {
            run.on_keys(keys, &mut self.list);
        }
    }

    pub fn on_watched(&mut self, watched: WatchedKeys) {
        if !std::mem::take(&mut self.must_unwatch)
            && let Some(run) = &mut self.run
        {
            run.on_watched(watched);
        }
    }

    pub fn on_rows(&mut self, rows: Vec<ResendRow>, is_all: bool) {
        if let Some(run) = &mut self.run {
            run.on_rows(rows, is_all, &self.list);
        }
    }

    /// Returns the page for the core.
    pub fn on_read(&mut self, rows: Vec<Option<ReadRow>>, now: Instant) -> ResendPage {
        self.run
            .as_mut()
            .and_then(|it| it.on_read(rows, &mut self.tickets, now))
            .unwrap_or_default()
    }

    pub fn on_saved(&mut self, state: JobState, now: Instant) {
        self.list.edits.clear();
        self.store_errors = 0;
        if self.run.take_if(|it| !it.on_saved(state, now)).is_some() {
            (self.must_load, self.must_unwatch) = (true, true);
        }
    }

    pub fn on_error(&mut self, failure: &Failure, now: Instant) {
        if let Some(run) = self.run.as_mut().filter(|_| !self.uses_store) {
            return run.on_error(failure, now);
        }
        if self.store_errors == 0 {
            warn!(%failure, "cannot access the state of a resend; retrying");
        }
        (self.retry_at, self.store_errors) =
            (now + RETRY.whole(self.store_errors), self.store_errors + 1);
    }
}
