//! Drives the production `ResendMachine` in the core's simulation, and answers its queries from the
//! committed events.
//!
//! A resend has the core log all new events, and lists the next rows. For each batch of their keys,
//! it has the core *watch* the keys, and then reads and sends the rows in pages. Rows are ordered
//! by their key's number, which in production is a hash of the key, and then by their `place`,
//! which here means the value of the table's order column. With `world.routing.has_short_key`, the
//! ordering key omits the aggregate type.
//!
//! [`waits`] delays a query until recent commits are visible, and its result until the earlier
//! events are confirmed.

mod waits;

use std::collections::BTreeSet;

use pgoutbox_postgres_jobs::resend::machine::{
    ListLimits, ReadRow, ResendKey, ResendLimits, ResendMachine, ResendRow, ResendStep, RowList,
    SelectedTable,
};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_store::extra_row::incomplete::IncompleteEntry;
use pgoutbox_postgres_store::resend_job::{JobState, ResendJob, ResendLayout, TableLayout};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::core::Input;
use pgoutbox_relay::resend::{MAX_RESEND_UPDATES, ResendOrder, ResendUpdate, WatchRequest};
use pgoutbox_routing::ordering_hash;
use tokio::sync::{mpsc, oneshot};

use self::waits::{Awaited, PendingStep};
use crate::actions::{Key, NO_KEY};
use crate::checks::{Checked, ensure};
use crate::coverage::Reached;
use crate::fixtures::key_parts;
use crate::incomplete::ResendFacts;
use crate::session::Session;
use crate::world::World;

// Pages, batches and lists are small, so that even a short resend has several.
const MAX_PAGE_ROWS: usize = 3;
const LIST_LIMITS: ListLimits = ListLimits { bytes: 700, batch_keys: 3, batch_rows: 9 };
/// No simulation has enough events to overflow the core's log. A batch of several keys is told of
/// an overflow whenever the number of actions so far is a multiple of this.
const LOG_OVERFLOW_PERIOD: usize = 4;
/// A resender that takes this many steps without waiting is considered stuck in a loop, which fails
/// the simulation.
pub const MAX_RESEND_STEPS: usize = 2000;

/// The state of resends that outlives a session: what PostgreSQL stores, and what the checks need
/// to know about deletions.
#[derive(Default)]
pub struct StoredResend {
    pub job: Option<ResendJob>,
    pub incomplete: Vec<IncompleteEntry>,
    /// The events whose rows the application has deleted.
    pub deleted: BTreeSet<usize>,
    /// The deleted events whose rows were already gone when a resend listed their key. The resend
    /// cannot know of them, so the checks allow it to leave an older event as the key's last
    /// record.
    pub deleted_before_listing: BTreeSet<usize>,
    /// The rows whose deletion need not make the resend record their key as incomplete. When a
    /// batch continues a key from the previous batch, it adds that key's listed rows here, except
    /// the last. Such a batch does not know which destinations got the key's older events, so it
    /// cannot tell that one of them needed the deleted row.
    pub rows_of_continued_keys: BTreeSet<usize>,
}

/// The resend worker of one session.
pub struct Resender {
    machine: ResendMachine,
    update_sender: mpsc::Sender<ResendUpdate>,
    updates: mpsc::Receiver<ResendUpdate>,
    /// A page of events or a watch request that has not reached the core yet.
    order: Option<ResendOrder>,
    /// A step that is waiting for commits to become visible, or for earlier events to be
    /// confirmed.
    pending: Option<PendingStep>,
    pub fails_next_query: bool,
}

impl Resender {
    pub fn new(world: &World) -> Self {
        let limits = ResendLimits {
            max_rate: None,
            window_events: world.config.source.limits().window_events,
        };
        let StoredResend { job, incomplete, .. } = &world.resend;
        let slot_name = String::new();
        let machine = ResendMachine::new(
            slot_name,
            limits,
            job.clone(),
            incomplete.clone(),
            world.now.instant,
        );
        let (sender, updates) = mpsc::channel(MAX_RESEND_UPDATES);
        // The first request only gives the core the incomplete keys, so its reply is not needed.
        let (reply, _) = oneshot::channel();
        let watch = WatchRequest {
            keys: Vec::new(),
            incomplete: machine.incomplete_keys(),
            updates: sender.clone(),
            reply,
        };
        Self {
            machine,
            update_sender: sender,
            updates,
            order: Some(ResendOrder::Watch(watch)),
            pending: None,
            fails_next_query: false,
        }
    }
}

impl StoredResend {
    pub fn is_open(&self) -> bool {
        self.job.as_ref().is_some_and(ResendJob::is_open)
    }
}

impl Session<'_, '_> {
    /// Requests a resend of `key` if it is even, and of all keys if it is odd. One random number
    /// thus produces both kinds of resend.
    pub fn request_resend(&mut self, key: Key) {
        // The request time identifies a resend, so it must be unique. The number of simulated
        // actions so far serves as its seconds.
        let asked_at = Timestamp::from_micros(self.world.actions_taken as i64 * 1_000_000);
        // The job's `layout` will record the table and routes that its progress refers to, and
        // starts empty.
        let mut job = ResendJob {
            asked_at,
            lsn: self.world.wal.end().lsn(),
            layout: Some(ResendLayout::default()),
            ..ResendJob::default()
        };
        job.filter.key = key.is_multiple_of(2).then(|| key.to_string());
        self.world.resend.job = Some(job);
        self.world.resend_facts = ResendFacts::new(self.world.wal.visible_events());
        self.world.observe_resend_request();
        self.resender.machine.on_wake();
    }

    pub fn cancel_resend(&mut self) {
        if let Some(job) = &mut self.world.resend.job {
            job.is_canceled = true;
        }
        self.resender.machine.on_wake();
    }

    /// Lets the resender take up to `steps` steps, or fewer if it has to wait.
    pub fn run_resender(&mut self, steps: usize) -> Checked {
        for step in 1..=steps {
            ensure!(Drain, step < MAX_RESEND_STEPS, "the resender never waits");
            if let Some(order) = self.resender.order.take() {
                self.step(Input::Resend(order))?;
            } else if !self.is_running() || !self.step_resender()? {
                break;
            }
        }
        Ok(())
    }

    /// Takes one step, and returns whether the resender can continue without waiting.
    fn step_resender(&mut self) -> Checked<bool> {
        if let Some(pending) = self.resender.pending.take() {
            return self.continue_wait(pending);
        }
        while let Ok(update) = self.resender.updates.try_recv() {
            // `Noted` lists the new events that the core has seen for a watched key.
            self.world.coverage.record_if(
                Reached::ResendCaughtUp,
                matches!(&update, ResendUpdate::Noted(_, Some(events)) if !events.is_empty()),
            );
            self.resender.machine.on_update(update, self.world.now.instant);
        }

        let step = self.resender.machine.next_step(self.world.now);
        match &step {
            // These queries must first wait until the streamed transactions `xids` are visible, or
            // they would miss rows.
            ResendStep::ListRows { xids, .. } | ResendStep::Read { xids, .. } => {
                self.begin_wait(Awaited::Visibility { xids: xids.clone(), step })
            }
            _ => self.execute_resend_step(step),
        }
    }

    /// Carries out `step`, and gives the machine the result. Returns whether the resender can
    /// continue without waiting.
    fn execute_resend_step(&mut self, step: ResendStep) -> Checked<bool> {
        if matches!(step, ResendStep::Load) {
            self.step(Input::Resend(ResendOrder::StopLog))?;
        }
        // Once another process has taken over, this session may no longer store the resend's
        // progress.
        let is_owner = self.is_owner();
        let world = &mut *self.world;
        let now = world.now.instant;
        let Resender { machine, update_sender: sender, order, fails_next_query, .. } =
            &mut self.resender;

        match step {
            ResendStep::Wait(_) => return Ok(false),
            ResendStep::Save(..) if !is_owner => return Ok(false),
            ResendStep::StartLog => {
                let (reply, mut recent_xids) = oneshot::channel();
                self.step(Input::Resend(ResendOrder::StartLog(reply)))?;
                let Ok(recent_xids) = recent_xids.try_recv() else { return Ok(false) };
                self.resender.machine.on_log_started(recent_xids);
                return Ok(true);
            }
            ResendStep::Watch(keys) => {
                let overflows =
                    keys.len() > 1 && world.actions_taken.is_multiple_of(LOG_OVERFLOW_PERIOD);
                let (reply, mut watched) = oneshot::channel();
                let watch = WatchRequest {
                    keys,
                    incomplete: machine.incomplete_keys(),
                    updates: sender.clone(),
                    reply,
                };
                // A stopped log looks the same as one that has overflowed.
                if overflows {
                    self.step(Input::Resend(ResendOrder::StopLog))?;
                }
                self.step(Input::Resend(ResendOrder::Watch(watch)))?;
                let Ok(answer) = watched.try_recv() else { return Ok(false) };
                self.resender.machine.on_watched(answer);
                return Ok(true);
            }
            // All remaining steps are queries.
            _ if std::mem::take(fails_next_query) => {
                machine.on_error(&Failure::transient("connection lost"), now);
            }
            ResendStep::Load => {
                machine.on_loaded(world.resend.job.clone(), world.resend.incomplete.clone(), now);
            }
            ResendStep::Describe(job) => {
                world.coverage.record_if(Reached::ResendRestarted, job.may_have_partial_keys());
                let name = TableName { schema: "public".to_owned(), table: "outbox".to_owned() };
                let layout = TableLayout {
                    oid: 1,
                    name,
                    // The machine compares this text to detect a changed ordering key, so it only
                    // has to differ between the short and the full ordering key.
                    signature: world.routing.has_short_key.to_string(),
                };
                // The first argument identifies the database in which the OID is valid.
                machine.on_tables(
                    "database".to_owned(),
                    vec![SelectedTable {
                        layout,
                        routes: world.routing.route_hashes(),
                        has_all_rows: job.filter.key.is_none(),
                    }],
                );
            }
            ResendStep::ListRows { cursor, awaits_backlog, .. } => {
                let rows =
                    world.select_rows(|row| (row.key, row.place) > (cursor.key, cursor.place));
                // The cursor's key continues from the previous batch. Record all its rows but the
                // last.
                let continued = Vec::from_iter(rows.iter().filter(|row| row.key == cursor.key));
                for row in continued.iter().rev().skip(1) {
                    world.resend.rows_of_continued_keys.insert(row.id.parse().unwrap());
                }
                let mut list = RowList::new(LIST_LIMITS);
                for row in &rows {
                    list.push(row.key, row.place, &row.id, || world.resend_key(row));
                }
                // With `awaits_backlog`, the machine gets the result only once the earlier events
                // are confirmed.
                let awaits_backlog = awaits_backlog && !list.is_empty();
                return self.finish_listing(list, awaits_backlog);
            }
            ResendStep::Read { rows, .. } => {
                for row in rows.iter().take(MAX_PAGE_ROWS) {
                    world.observe_resend_read(row);
                }
                let rows = rows
                    .iter()
                    .take(MAX_PAGE_ROWS)
                    .map(|row| world.read_row(row.id.parse().unwrap()));
                *order = Some(ResendOrder::Send(machine.on_read(rows.collect(), now)));
            }
            ResendStep::Save(job, edits) => {
                // `edits` change the stored list of incomplete keys. Verify them against what the
                // simulation has observed.
                world.check_resend_save(job.as_deref(), &edits)?;
                let stored = &mut world.resend;
                let before = stored.incomplete.len();
                for edit in &edits {
                    edit.apply(&mut stored.incomplete);
                }
                world.coverage.record_if(Reached::KeyRepaired, stored.incomplete.len() < before);

                // Saving the job must not undo a cancellation that the machine has not seen yet.
                let is_canceled = stored.job.as_ref().is_some_and(|it| it.is_canceled);
                if let Some(job) = job {
                    stored.job = Some(ResendJob { is_canceled, ..*job });
                }
                machine
                    .on_saved(if is_canceled { JobState::Canceled } else { JobState::Open }, now);
            }
        }
        Ok(true)
    }
}

impl World<'_> {
    /// Returns the event's row as a resend lists it. Every two adjacent events share a place, to
    /// exercise ties.
    fn row(&self, id: usize) -> ResendRow {
        let key = self.wal.events[id].key;
        // Each event without a key needs a key number of its own. `NO_KEY` is above all real keys,
        // so adding the ID gives an unused one.
        let keyless_offset = if key == NO_KEY { id as i64 } else { 0 };
        // A changed ordering key must change every number, which the model does by negating them.
        // They start at 1 for that reason.
        let number = i64::from(key) + 1 + keyless_offset;
        ResendRow {
            key: if self.routing.has_short_key { -number } else { number },
            place: id as i64 / 2,
            id: id.to_string(),
        }
    }

    /// Returns the visible rows that match the job's filter and `condition`, in resend order.
    /// Deleted rows are left out, and recorded in `StoredResend::deleted_before_listing`.
    fn select_rows(&mut self, condition: impl Fn(&ResendRow) -> bool) -> Vec<ResendRow> {
        let wanted =
            self.resend.job.as_ref().and_then(|job| job.filter.key.as_ref()?.parse::<Key>().ok());
        let ids = (0..self.wal.visible_events()).filter(|id| {
            wanted.is_none_or(|key| key == self.wal.events[*id].key) && condition(&self.row(*id))
        });
        let (deleted, present): (Vec<_>, Vec<_>) =
            ids.partition(|id| self.resend.deleted.contains(id));
        self.resend.deleted_before_listing.extend(deleted);
        let mut rows: Vec<_> = present.into_iter().map(|id| self.row(id)).collect();
        rows.sort_by_key(|it| it.key);
        rows
    }

    /// Describes the ordering key of `row`, which must be the first row to resend for that key.
    fn resend_key(&self, row: &ResendRow) -> ResendKey {
        let parts = key_parts(self.wal.events[row.id.parse::<usize>().unwrap()].key);
        // The short ordering key omits the first part, which is the aggregate type.
        let first_part = if self.routing.has_short_key { 1 } else { 0 };
        let parts = parts.as_ref().map(|parts| &parts[first_part..]);
        ResendKey {
            key: row.key,
            ordering_key: parts.map(|it| ordering_hash("public", "outbox", it)),
            parts: parts
                .into_iter()
                .flatten()
                .map(|part| String::from_utf8(part.as_ref()?.to_vec()).ok())
                .collect(),
            first_place: row.place,
        }
    }

    /// Reads the event's row, or returns `None` if it is deleted or not visible yet.
    fn read_row(&self, id: usize) -> Option<ReadRow> {
        if id >= self.wal.visible_events() || self.resend.deleted.contains(&id) {
            return None;
        }
        let event = &self.wal.events[id];
        Some(ReadRow {
            event: event.row.clone(),
            xid: 0,
            place: self.row(id).place,
            stored_state: self.store.rows.get(&event.place).map(|row| row.state),
        })
    }
}
