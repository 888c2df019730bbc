//! Runs the PostgreSQL resender on the simulated table, whose rows are the committed events.

mod waits;

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::parked::TableName;
use pgoutbox::internals::relay::{Input, MAX_REPORTS, ResendOrder, ResendReport, WatchRequest};
use pgoutbox::internals::resend::{
    IncompleteEntry, JobState, ReadRow, ResendJob, ResendKey, ResendLayout, ResendLimits,
    ResendMachine, ResendRow, ResendStep, SelectedTable, TableLayout,
};
use pgoutbox::internals::routing::ordering_hash;
use pgoutbox::internals::timestamp::Timestamp;
use tokio::sync::{mpsc, oneshot};

use self::waits::{Awaited, Listing, PendingStep};
use crate::actions::{Key, NO_KEY};
use crate::checks::{Checked, ensure};
use crate::coverage::Reached;
use crate::fixtures::key_parts;
use crate::incomplete::ResendFacts;
use crate::session::Session;
use crate::world::World;

const PAGE: usize = 3;
const BATCH_KEYS: usize = 3;
const BATCH_ROWS: usize = 9;
/// A resender that takes more steps without waiting is in a loop.
pub const MAX_STEPS: usize = 2000;

/// What PostgreSQL keeps.
#[derive(Default)]
pub struct StoredResend {
    pub job: Option<ResendJob>,
    pub incomplete: Vec<IncompleteEntry>,
    /// The events whose rows the application has deleted.
    pub deleted: BTreeSet<usize>,
    /// Those that were already gone when a job listed their key, which is an exception to the guarantee.
    pub unlisted: BTreeSet<usize>,
    /// Rows in the middle of a key that continues in a new batch, which has forgotten the earlier destinations. Deleting one
    /// is an exception too.
    pub continued: BTreeSet<usize>,
}

pub struct Resender {
    machine: ResendMachine,
    sender: mpsc::Sender<ResendReport>,
    reports: mpsc::Receiver<ResendReport>,
    /// A page that has not reached the core yet.
    order: Option<ResendOrder>,
    pending: Option<PendingStep>,
    pub fails_next_query: bool,
    cursor_key: Option<i64>,
}

impl Resender {
    pub fn new(world: &World) -> Self {
        let limits = ResendLimits {
            max_rate: None,
            window_events: world.config.source.limits().window_events,
        };
        let StoredResend { job, incomplete, .. } = &world.resend;
        let machine = ResendMachine::new(
            String::new(),
            limits,
            job.clone(),
            incomplete.clone(),
            world.now.instant,
        );
        let (sender, reports) = mpsc::channel(MAX_REPORTS);
        let watch = WatchRequest {
            keys: Vec::new(),
            incomplete: machine.incomplete_keys(),
            reports: sender.clone(),
            reply: oneshot::channel().0,
        };
        Self {
            machine,
            sender,
            reports,
            order: Some(ResendOrder::Watch(watch)),
            pending: None,
            fails_next_query: false,
            cursor_key: None,
        }
    }
}

impl StoredResend {
    pub fn is_open(&self) -> bool {
        self.job.as_ref().is_some_and(ResendJob::is_open)
    }
}

impl Session<'_, '_> {
    /// An even key stands for itself, and an odd one for all.
    pub fn request_resend(&mut self, key: Key) {
        let asked_at = Timestamp::from_micros(self.world.actions_taken as i64 * 1_000_000);
        let mut job = ResendJob {
            asked_at,
            lsn: self.world.wal.end().lsn(),
            layout: Some(ResendLayout::default()),
            ..ResendJob::default()
        };
        job.filter.key = key.is_multiple_of(2).then(|| key.to_string());
        self.world.resend.job = Some(job);
        self.world.resend_facts = ResendFacts::new(self.world.wal.visible_events());
        self.resender.machine.on_wake();
    }

    pub fn cancel_resend(&mut self) {
        self.world.resend.job.iter_mut().for_each(|it| it.is_canceled = true);
        self.resender.machine.on_wake();
    }

    pub fn run_resender(&mut self, steps: usize) -> Checked {
        for step in 1..=steps {
            ensure!(Drain, step < MAX_STEPS, "the resender never waits");
            if let Some(order) = self.resender.order.take() {
                self.step(Input::Resend(order))?;
            } else if !self.is_running() || !self.step_resender()? {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether it has more to do now.
    fn step_resender(&mut self) -> Checked<bool> {
        if let Some(pending) = self.resender.pending.take() {
            return self.continue_wait(pending);
        }
        while let Ok(report) = self.resender.reports.try_recv() {
            self.world.coverage.mark_if(
                Reached::ResendCaughtUp,
                matches!(&report, ResendReport::Noted(_, Some(events)) if !events.is_empty()),
            );
            self.resender.machine.on_report(report, self.world.now.instant);
        }
        let step = self.resender.machine.next_step(self.world.now);
        match &step {
            ResendStep::ListRows { xids, .. } | ResendStep::Read { xids, .. } => {
                self.begin_wait(Awaited::Visibility { xids: xids.clone(), step })
            }
            _ => self.execute_resend_step(step),
        }
    }

    /// Returns whether the resender has more to do now.
    fn execute_resend_step(&mut self, step: ResendStep) -> Checked<bool> {
        let is_owner = self.is_owner();
        let world = &mut *self.world;
        let now = world.now.instant;
        let Resender { machine, sender, order, fails_next_query, cursor_key, .. } =
            &mut self.resender;
        match step {
            ResendStep::Wait(_) => return Ok(false),
            ResendStep::Save(..) if !is_owner => return Ok(false),
            ResendStep::Watch(keys) => {
                let (reply, mut watched) = oneshot::channel();
                let watch = WatchRequest {
                    keys,
                    incomplete: machine.incomplete_keys(),
                    reports: sender.clone(),
                    reply,
                };
                self.step(Input::Resend(ResendOrder::Watch(watch)))?;
                return Ok(watched
                    .try_recv()
                    .map(|it| self.resender.machine.on_watched(it))
                    .is_ok());
            }
            _ if std::mem::take(fails_next_query) => {
                machine.on_error(&Failure::transient("connection lost"), now);
            }
            ResendStep::Load => {
                machine.on_loaded(world.resend.job.clone(), world.resend.incomplete.clone(), now);
            }
            ResendStep::Describe(job) => {
                world.coverage.mark_if(Reached::ResendRestarted, job.has_open_range());
                let name = TableName { schema: "public".to_owned(), table: "outbox".to_owned() };
                let layout = TableLayout {
                    oid: 1,
                    name,
                    signature: world.routing.has_short_key.to_string(),
                };
                machine.on_tables(
                    "database".to_owned(),
                    vec![SelectedTable {
                        layout,
                        routes: world.routing.route_hashes(),
                        has_all_rows: job.filter.key.is_none(),
                    }],
                );
            }
            ResendStep::FindKeys { cursor, awaits_backlog, .. } => {
                *cursor_key = Some(cursor.key);
                let mut keys = BTreeMap::new();
                for row in world.select_rows(|it| (it.key, it.place) > (cursor.key, cursor.place)) {
                    keys.entry(row.key).or_insert_with(|| world.resend_key(&row));
                }
                let keys: Vec<_> = keys.into_values().take(BATCH_KEYS).collect();
                let awaits_backlog = awaits_backlog && !keys.is_empty();
                return self.finish_listing(Listing::Keys(keys), awaits_backlog);
            }
            ResendStep::ListRows { keys, awaits_backlog, .. } => {
                let mut rows = world.select_rows(|row| {
                    keys.iter().any(|it| it.key == row.key && it.first <= row.place)
                });
                let last = rows.get(BATCH_ROWS - 1).map(|it| (it.key, it.place));
                rows.retain(|it| last.is_none_or(|last| (it.key, it.place) <= last));
                for pair in rows
                    .windows(2)
                    .filter(|it| it[0].key == it[1].key && Some(it[0].key) == *cursor_key)
                {
                    world.resend.continued.insert(pair[0].id.parse().unwrap());
                }
                let result = Listing::Rows { rows, is_all: last.is_none() };
                return self.finish_listing(result, awaits_backlog);
            }
            ResendStep::Read { rows, .. } => {
                rows.iter().take(PAGE).for_each(|row| world.observe_resend_read(row));
                let rows = rows.iter().take(PAGE).map(|it| world.read_row(it.id.parse().unwrap()));
                *order = Some(ResendOrder::Send(machine.on_read(rows.collect(), now)));
            }
            ResendStep::Save(job, edits) => {
                world.check_resend_save(job.as_deref(), &edits)?;
                let stored = &mut world.resend;
                let before = stored.incomplete.len();
                edits.iter().for_each(|it| it.apply(&mut stored.incomplete));
                world.coverage.mark_if(Reached::KeyRepaired, stored.incomplete.len() < before);
                let is_canceled = stored.job.as_ref().is_some_and(|it| it.is_canceled);
                stored.job = job.map(|it| ResendJob { is_canceled, ..*it }).or(stored.job.take());
                machine
                    .on_saved(if is_canceled { JobState::Canceled } else { JobState::Open }, now);
            }
        }
        Ok(true)
    }
}

impl World<'_> {
    /// Another ordering key gives the keys other numbers. Adjacent events share a place.
    fn row(&self, id: usize) -> ResendRow {
        let key = self.wal.events[id].key;
        let number = i64::from(key) + 1 + if key == NO_KEY { id as i64 } else { 0 };
        ResendRow {
            key: if self.routing.has_short_key { -number } else { number },
            place: id as i64 / 2,
            id: id.to_string(),
        }
    }

    fn select_rows(&mut self, condition: impl Fn(&ResendRow) -> bool) -> Vec<ResendRow> {
        let wanted =
            self.resend.job.as_ref().and_then(|it| it.filter.key.as_ref()?.parse::<Key>().ok());
        let ids = (0..self.wal.visible_events()).filter(|id| {
            wanted.is_none_or(|it| it == self.wal.events[*id].key) && condition(&self.row(*id))
        });
        let (deleted, present): (Vec<_>, Vec<_>) =
            ids.partition(|id| self.resend.deleted.contains(id));
        self.resend.unlisted.extend(deleted);
        let mut rows: Vec<_> = present.into_iter().map(|id| self.row(id)).collect();
        rows.sort_by_key(|it| it.key);
        rows
    }

    fn resend_key(&self, row: &ResendRow) -> ResendKey {
        let parts = key_parts(self.wal.events[row.id.parse::<usize>().unwrap()].key);
        let parts = parts.as_ref().map(|it| &it[usize::from(self.routing.has_short_key)..]);
        ResendKey {
            key: row.key,
            ordering_key: parts.map(|it| ordering_hash("public", "outbox", it)),
            parts: parts
                .into_iter()
                .flatten()
                .map(|it| String::from_utf8(it.as_ref()?.to_vec()).ok())
                .collect(),
            first: row.place,
        }
    }

    fn read_row(&self, id: usize) -> Option<ReadRow> {
        if id >= self.wal.visible_events() || self.resend.deleted.contains(&id) {
            return None;
        }
        let event = &self.wal.events[id];
        Some(ReadRow {
            event: event.row.clone(),
            xid: 0,
            place: self.row(id).place,
            is_stored: self.store.rows.contains_key(&event.place),
        })
    }
}
