//! Runs the jobs of `pgoutbox resend`, as a pure state machine.
//!
//! A consumer that receives a key's old events again has outdated state until the newest one
//! follows. So once a job has sent any event of an ordering key, it either *completes* the key by
//! sending all later ones, or records it as *incomplete* for the operator.
//!
//! The worker calls [`ResendMachine::next_step`], performs that step, and passes its result back.
//!
//! ```text
//!         woken             an open job is stored
//!  idle ─────────▶ load ───────────────────────────▶ run the job
//!   ▲              │  ▲                                   │
//!   └── no job ────┘  └────────── its end is stored ──────┘
//! ```
//!
//! A job *lists* the keys and row IDs of a large part of a table with one query. It works off that
//! list in *batches* of keys, whose rows it reads and sends in *pages*. A *replay* is the resend of
//! one key within a batch.
//!
//! Live events can overtake the resent ones. The core therefore *logs* the IDs of all live events
//! from just before the query. It also *watches* the batch's keys: it *notes* their logged and
//! further live events, which the job repeats after the old ones.
//!
//! A key has *begun* once one of its events may have been sent, and is *unfinished* until the
//! cursor passes it. Before it begins, it is *reserved* in the stored job, so that a restart knows
//! which keys may have been partly sent. The [parent module](super) defines the other terms.
//!
//! | Module | Owns |
//! |---|---|
//! | [`interface`] | the steps, and the types of their results |
//! | [`run`] | the phases of a job, and when it is stored |
//! | [`range`] | the table, the [`cursor`] and the keys that may have been partly sent |
//! | [`row_list`] | the listed rows, and their division into batches |
//! | [`batch`] | the events in flight, and the choice of the next page within the limits of [`pacing`] |
//! | [`key`] | one key's rows and retries |
//! | [`completeness`] | which destinations lack a key's newest event |
//! | [`list`] | the incomplete keys, which outlive the job |

mod interface;
#[cfg(test)]
mod fixture;
mod cursor;
mod pacing;
mod completeness;
mod key;
mod list;
mod range;
mod row_list;
mod batch;
mod run;

use pgoutbox_postgres_store::extra_row::incomplete::IncompleteEntry;
use pgoutbox_postgres_store::resend_job::{JobState, ResendJob};
use pgoutbox_primitives::clock::Now;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_relay::resend::{ResendPage, ResendTicket, ResendUpdate, WatchedKeys};
use tokio::time::Instant;

use self::batch::RETRY_BACKOFF;
pub use self::interface::{ReadRow, ResendKey, ResendLimits, ResendRow, ResendStep, SelectedTable};
use self::list::IncompleteList;
pub use self::pacing::MAX_PAGE_BYTES;
use self::range::{JobOrigin, JobRange};
pub use self::row_list::{ListLimits, RowList};
use self::run::JobRun;

/// Runs the resend jobs of one slot, one at a time.
#[derive(Debug)]
pub struct ResendMachine {
    slot: String,
    limits: ResendLimits,
    run: Option<JobRun>,
    incomplete_list: IncompleteList,
    /// The sequence number of the last event that was handed to the core, which reports each
    /// outcome under that number.
    last_ticket: ResendTicket,
    /// The latest [`ResendUpdate::SkipCount`].
    skip_count: u64,
    /// Whether a new job may have been stored since the last load.
    must_load: bool,
    /// Whether the next step must be a `Watch` without keys. That makes the core drop the watched
    /// keys and queued events of an ended job, and gives it the current list of incomplete
    /// keys.
    must_reset_watch: bool,
    /// Whether the current step accesses the stored state, as opposed to an outbox table.
    step_uses_store: bool,
    /// How many loads or saves have failed in a row.
    store_errors: u32,
    store_retry_at: Instant,
}

impl ResendMachine {
    /// Creates the machine from the `job` and the `entries` of incomplete keys that are stored when
    /// the session starts.
    pub fn new(
        slot: String,
        limits: ResendLimits,
        job: Option<ResendJob>,
        entries: Vec<IncompleteEntry>,
        now: Instant,
    ) -> Self {
        let mut machine = Self {
            slot,
            limits,
            run: None,
            incomplete_list: IncompleteList::default(),
            last_ticket: 0,
            skip_count: 0,
            must_load: false,
            must_reset_watch: false,
            step_uses_store: false,
            store_errors: 0,
            store_retry_at: now,
        };
        machine.incomplete_list.load(entries);
        machine.run = machine.run_if_open(job, JobOrigin::Inherited, now);
        machine
    }

    /// Prepares to run the stored job, unless there is none or it has ended.
    fn run_if_open(
        &self,
        job: Option<ResendJob>,
        origin: JobOrigin,
        now: Instant,
    ) -> Option<JobRun> {
        let job = job.filter(ResendJob::is_open)?;
        let range = JobRange::new(job, self.slot.clone(), origin);
        Some(JobRun::new(range, self.limits, now))
    }

    /// Decides what the worker must do next.
    pub fn next_step(&mut self, now: Now) -> ResendStep {
        let step = if self.must_reset_watch {
            ResendStep::Watch(Vec::new())
        } else if now.instant < self.store_retry_at {
            ResendStep::Wait(Some(self.store_retry_at))
        } else if let Some(run) = &mut self.run {
            run.next_step(&mut self.incomplete_list, now)
        } else if !self.incomplete_list.unsaved_edits().is_empty() {
            // There is no job to store, but the incomplete keys have changed.
            ResendStep::Save(None, self.incomplete_list.unsaved_edits().to_vec())
        } else if self.must_load {
            ResendStep::Load
        } else {
            ResendStep::Wait(None)
        };
        self.step_uses_store = matches!(step, ResendStep::Load | ResendStep::Save(..));
        step
    }

    /// Returns the hashes of the incomplete ordering keys, each with the destination at which a
    /// live event would complete it.
    pub fn incomplete_keys(&self) -> Vec<(u64, String)> {
        self.incomplete_list.awaiting_live_events()
    }

    /// Schedules a check of the stored state, because an operator may have submitted or canceled a
    /// job.
    pub fn on_wake(&mut self) {
        self.must_load = true;
        // A running job learns of its cancellation when it is saved.
        if let Some(run) = &mut self.run {
            run.request_save();
        }
    }

    /// Takes the core's update about a resent or live event.
    pub fn on_update(&mut self, update: ResendUpdate, now: Instant) {
        // The destination has acknowledged a live event, so it has the key's newest event, and the
        // key is no longer incomplete there.
        if let ResendUpdate::LiveAck(key, destination) = &update {
            self.incomplete_list.on_live_ack(*key, destination);
        }
        if let ResendUpdate::SkipCount(count) = &update {
            self.skip_count = *count;
        }
        if let Some(run) = &mut self.run {
            run.on_update(update, now);
        }
    }

    /// Takes the stored job and the stored incomplete keys.
    pub fn on_loaded(
        &mut self,
        job: Option<ResendJob>,
        entries: Vec<IncompleteEntry>,
        now: Instant,
    ) {
        self.incomplete_list.load(entries);
        self.run = self.run_if_open(job, JobOrigin::Submitted, now);
        self.must_load = false;
        self.must_reset_watch = true;
        self.store_errors = 0;
    }

    /// Takes the job's tables. `database` identifies the database in which their OIDs are valid.
    pub fn on_tables(&mut self, database: String, tables: Vec<SelectedTable>) {
        if let Some(run) = &mut self.run {
            run.on_tables(database, tables, &mut self.incomplete_list);
        }
    }

    /// Takes the core's reply to a `StartLog` step, which has the recently streamed transactions.
    pub fn on_log_started(&mut self, recent_xids: Vec<u32>) {
        if let Some(run) = &mut self.run {
            run.on_log_started(recent_xids);
        }
    }

    /// Takes the next rows to resend. An empty list means that the table is finished.
    pub fn on_list(&mut self, list: RowList) {
        if let Some(run) = &mut self.run {
            run.on_list(list, &mut self.incomplete_list);
        }
    }

    /// Takes the core's reply to a `Watch` step.
    pub fn on_watched(&mut self, watched: WatchedKeys) {
        if self.must_reset_watch {
            self.must_reset_watch = false;
        } else if let Some(run) = &mut self.run {
            run.on_watched(watched, &self.incomplete_list);
        }
    }

    /// Takes the rows that a `Read` step has fetched, with `None` for a deleted one, and returns
    /// the page for the core.
    pub fn on_read(&mut self, rows: Vec<Option<ReadRow>>, now: Instant) -> ResendPage {
        let page = match &mut self.run {
            Some(run) => run.on_read(rows, &mut self.last_ticket, now),
            None => ResendPage::default(),
        };
        ResendPage { skip_count: Some(self.skip_count), ..page }
    }

    /// Handles a successful save. `state` says whether the save found the stored job running,
    /// canceled by an operator, or ended.
    pub fn on_saved(&mut self, state: JobState, now: Instant) {
        self.incomplete_list.on_saved();
        self.store_errors = 0;
        let Some(run) = &mut self.run else { return };
        if run.on_saved(state, now) == JobState::Ended {
            self.run = None;
            self.must_load = true;
            self.must_reset_watch = true;
        }
    }

    /// Handles a failed step. The job handles failed queries on its tables, and a load or save is
    /// retried with backoff.
    pub fn on_error(&mut self, failure: &Failure, now: Instant) {
        if !self.step_uses_store
            && let Some(run) = &mut self.run
        {
            run.on_error(failure, now);
            return;
        }
        if self.store_errors == 0 {
            warn!(%failure, "cannot access the state of a resend; retrying");
        }
        self.store_retry_at = now + RETRY_BACKOFF.delay(self.store_errors);
        self.store_errors += 1;
    }
}
