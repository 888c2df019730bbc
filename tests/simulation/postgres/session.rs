//! Replaces the relay's driver in the PostgreSQL simulation: connects the production core to the
//! modeled source, sink and store.
//!
//! A session applies the simulation's actions one at a time, and checks the stored progress
//! whenever the database changes.
//!
//! A stream's `guard` runs the production `Tracker`. A check may store a *checkpoint*, which is the
//! relay's progress. `run_next_query` runs one query of a check, and returns whether more follow.

mod open;

use std::collections::VecDeque;
use std::iter;
use std::rc::Rc;

use pgoutbox_outbox::Position;
use pgoutbox_postgres_replication::slot::untagged;
use pgoutbox_postgres_state::SessionAction;
use pgoutbox_postgres_state::{GapGuard, Repair};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::window::Window;
use pgoutbox_relay::core::{Core, Effects, Input, SessionEnd};
use pgoutbox_relay::source::{Batch, Change, Health};
use pgoutbox_relay::store::{StoreAnswer, StoreJob};

use super::actions::{Action, Execution, TableId};
use super::backfill::Backfill;
use super::checks::{Reached, row_id};
use super::guard::Fence;
use super::server;
use super::stream::Stream;
use super::world::{Process, World};
use crate::checks::{Checked, ensure};
use crate::sinks::{Observation, SharedClient};
use crate::store::{Lease, Log, MemoryStore, is_write};

/// A limit on messages that usually lets one read reach the end of the WAL.
const LARGE_READ_MESSAGES: usize = 50;
/// Pages are small, so that even short backfills have several.
const MAX_BACKFILL_PAGE_ROWS: usize = 3;
/// How often the guard and the reader take turns to store the final checkpoint.
const CLOSE_ROUNDS: usize = 4;

/// One round of work for every component. [`Action::Run`] performs three.
const RUN_ROUND: [Action; 7] = [
    Action::Read(LARGE_READ_MESSAGES),
    Action::RunSink,
    Action::RunStore,
    Action::Survey,
    Action::Wait(300),
    Action::Check,
    Action::Flush,
];

/// What ends when a session returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Only the session ends, and the process opens another.
    Session,
    /// The process ends, and a new one starts.
    Process,
    /// The drain is complete, which ends the simulation.
    Drained,
}

enum Source {
    Stream(Box<Stream>),
    Backfill(Box<Backfill>),
}

/// The position that must be durable before the events of a store job may be confirmed.
///
/// The in-memory store expects a [`Log`], to which it appends each write and which it then asks for
/// the barrier. Here the session writes the WAL record itself after the job, so this type ignores
/// the append, and returns a position that was computed in advance.
struct Barrier(Position);

pub struct Session<'a, 'h> {
    world: &'a mut World<'h>,
    process: &'a mut Process,
    /// The simulated sink client. Its field `0` is the mutex around it.
    client: &'a SharedClient,
    core: Core<'a>,
    effects: Effects,
    window: Window,
    source: Source,
    /// Whether this session streams, backfills, or empties the slot before a switch to polling.
    mode: SessionAction,
    /// Detects that another session has taken over, or that the server has restarted.
    fence: Fence,
    /// The session's right to write to the in-memory store.
    lease: Lease,
    jobs: VecDeque<StoreJob>,
    /// Batches that the core has not accepted yet.
    batches: VecDeque<Vec<Change>>,
    /// The length of the WAL at the end of the last round of the drain.
    wal_length: usize,
}

impl Log for Barrier {
    fn append(&mut self) {}

    fn barrier(&self) -> Option<Position> {
        Some(self.0)
    }
}

impl Barrier {
    /// Returns the end of the WAL after the next store job, which adds one record if `is_write`.
    /// Only an ordinary streaming session waits for barriers, so the others get position zero.
    fn for_next_job(action: SessionAction, world: &World<'_>, is_write: bool) -> Self {
        let end = server::record_lsn(world.server.wal.len() + usize::from(is_write));
        Self(if action == SessionAction::Stream { end } else { Lsn::ZERO }.into())
    }
}

impl Session<'_, '_> {
    pub fn run(mut self) -> Checked<Exit> {
        // This is reported if the drain takes too long.
        let mut unfinished_reason = "sessions keep ending";
        loop {
            let action = self.world.next_action(unfinished_reason)?;
            if let Some(exit) = self.apply(action)? {
                return Ok(exit);
            } else if let Some(end) = self.effects.end.take() {
                return self.finish(&end);
            } else if self.world.has_ended_round() {
                // The action was the last one of a round of the drain.
                match self.end_drain_round() {
                    Some(reason) => unfinished_reason = reason,
                    None => return self.check_complete().map(|()| Exit::Drained),
                }
            }
        }
    }

    /// Applies one action. Returns an [`Exit`] if the action itself ends the session, as a crash
    /// does.
    fn apply(&mut self, action: Action) -> Checked<Option<Exit>> {
        let wal_length = self.world.server.wal.len();
        let restarts = self.world.server.restarts;
        // The world applies the action to the server and the clock first. The `match` below then
        // applies it to the relay.
        if let Some(exit) = self.world.apply(action) {
            return Ok(Some(exit));
        }

        let world = &mut *self.world;
        match (action, &mut self.source) {
            (Action::Run, _) => {
                for action in RUN_ROUND.repeat(3) {
                    if self.effects.end.is_none() {
                        self.apply(action)?;
                    }
                }
            }
            (Action::Read(limit), _) => self.read(limit)?,
            (Action::Flush, _) => self.flush(),
            (Action::Query(execution), Source::Stream(stream)) => {
                _ = stream.guard.run_next_query(world, execution);
            }
            (Action::Check, Source::Stream(stream)) => {
                while stream.guard.run_next_query(world, Execution::Complete) {}
            }
            (Action::CheckUntilWrite, Source::Stream(stream)) => {
                while !stream.guard.is_writing()
                    && stream.guard.run_next_query(world, Execution::Complete)
                {}
            }
            (Action::Survey, Source::Stream(stream)) => stream.guard.step_surveys(world),
            // The model leaves out the delay until the guard's next check notices the change.
            (Action::SetSynchronous(_), Source::Stream(stream)) => stream.sample_standbys(world),
            (Action::RunSink, _) => self.run_sink()?,
            (Action::RunStore, _) => self.run_store()?,
            // The database's standby receives the whole WAL, and the store reports that position to
            // the core as durable. This applies only with `is_synchronized`, which
            // means that the walsender sends only what the standby has.
            (Action::ReportDurable, Source::Stream(_))
                if world.is_synchronized && self.fence.permits_writes(&world.server) =>
            {
                world.server.replicated_records = world.server.wal.len();
                let position = server::record_lsn(world.server.replicated_records).into();
                self.step(Input::Store(StoreAnswer::Durable(position)))?;
            }
            (Action::Wait(_), _) => self.tick()?,
            (Action::LoseSource, _) => self.lose_source()?,
            (Action::Stop, _) if self.core.accepts_stop() => self.step(Input::Stop)?,
            // The reader halts at rows of a table that the configuration does not name. `Heal` has
            // just ended all faults and repaired the configuration, so the operator
            // restarts the relay.
            (Action::Heal, Source::Stream(stream)) if stream.is_halted => {
                return Ok(Some(Exit::Process));
            }
            (Action::Heal, Source::Stream(stream)) if !stream.is_connected(world) => {
                self.lose_source()?;
            }
            _ => {}
        }

        if let Source::Stream(stream) = &mut self.source {
            // If a check has been requested and the guard is idle, pass the request on to the
            // tracker.
            stream.guard.forward_check_request(self.world);
            // While the publication omits a table, the checkpoint need not keep up, so
            // `check_complete` must ignore the events so far.
            if stream.guard.permit.coverage_gap.is_some() {
                stream.last_event_end = None;
            }
        }

        let server = &self.world.server;
        // Check the rows if the database may have changed. A `Commit` can make rows visible without
        // adding to the WAL, because `StartCommit` may have written its record already.
        let may_differ = (wal_length, restarts) != (server.wal.len(), server.restarts)
            || matches!(action, Action::Commit(_) | Action::SetSynchronous(_));
        if may_differ {
            self.world.check_processed_rows()?;
        }
        Ok(None)
    }

    /// Passes one input to the core, unless it has ended the session, and carries out the effects.
    fn step(&mut self, input: Input<'_>) -> Checked {
        if self.effects.end.is_none() {
            self.core.step(self.world.now, input, &mut self.effects);
            self.core.check_invariants();
            self.jobs.extend(self.effects.store_jobs.drain(..));
            match &mut self.source {
                Source::Stream(stream) => stream.guard.confirmed = self.effects.confirm.lsn(),
                Source::Backfill(backfill) => backfill.confirmed = self.effects.confirm,
            }
        }
        self.observe_sink()
    }

    fn read_source(&mut self, limit: usize) {
        let changes = match &mut self.source {
            Source::Stream(stream) => stream.read(self.world, limit),
            Source::Backfill(backfill) => {
                backfill.read(self.world, limit.min(MAX_BACKFILL_PAGE_ROWS))
            }
        };
        if !changes.is_empty() {
            self.batches.push_back(changes);
        }
    }

    /// Reads from the source, and gives the core as many batches as it accepts. A batch must hold a
    /// share of the window, but sizes are not modeled, so each reserves one byte.
    fn read(&mut self, limit: usize) -> Checked {
        self.read_source(limit);
        while self.effects.end.is_none()
            && self.core.accepts_batch()
            && let Some(changes) = self.batches.pop_front()
        {
            let batch = Batch { changes, share: self.window.try_reserve(1).unwrap() };
            self.step(Input::Batches(&mut iter::once(batch)))?;
        }
        Ok(())
    }

    fn flush(&mut self) {
        match &mut self.source {
            Source::Stream(stream) => stream.flush(self.world),
            Source::Backfill(backfill) => backfill.flush(self.world, self.process),
        }
    }

    /// Fires the core's timer if it is due, and reports the source's health to the core.
    fn tick(&mut self) -> Checked {
        if self.effects.wake_at.is_some_and(|at| at <= self.world.now.instant) {
            self.step(Input::Wake)?;
        }

        let (needs_reopen, coverage_gap, has_failed) = match &self.source {
            Source::Stream(stream) => {
                let permit = &stream.guard.permit;
                (
                    permit.reopen.is_some(),
                    permit.coverage_gap.clone(),
                    permit.fenced.is_some() || stream.has_failed,
                )
            }
            Source::Backfill(backfill) => (backfill.is_complete, None, backfill.has_failed),
        };

        self.world.coverage.record_if(Reached::Fenced, has_failed);
        self.step(Input::Tick(Health { needs_reopen, coverage_gap, ..Health::default() }))?;
        if has_failed { self.lose_source() } else { Ok(()) }
    }

    fn lose_source(&mut self) -> Checked {
        if !self.core.is_connected() {
            return Ok(());
        }
        self.step(Input::SourceEnded(Failure::transient("connection lost")))
    }

    /// Lets the broker write and acknowledge the messages in flight, oldest first, and gives the
    /// core the updates.
    fn run_sink(&mut self) -> Checked {
        let mut client = self.client.0.lock();
        // `conditions` are the faults that are in effect, such as an outage of the broker.
        client.update(self.world.conditions);
        let oldest = 0;
        for _ in 0..client.in_flight() {
            client.write(oldest);
            client.ack(oldest);
        }
        client.poll();
        let has_updates = client.has_updates();
        drop(client);
        self.observe_sink()?;
        if has_updates { self.step(Input::SinkUpdates) } else { Ok(()) }
    }

    /// Tells the world which events the broker has written since the last call, so that it can
    /// check their delivery.
    fn observe_sink(&mut self) -> Checked {
        for observation in self.client.0.lock().observations.drain(..) {
            if let Observation::Written(message) = observation {
                self.world.observe_delivery(message.event, self.fence.epoch)?;
            }
        }
        Ok(())
    }

    /// Executes the pending store jobs, and gives the core their answers.
    fn run_store(&mut self) -> Checked {
        for job in std::mem::take(&mut self.jobs) {
            let answer = if let StoreJob::WriteReceipts(batches) = &job {
                self.world.store_receipts(batches)?;
                Some(StoreAnswer::ReceiptsWritten)
            } else if self.fence.permits_writes(&self.world.server) {
                if let StoreJob::Remove(places, _) = &job {
                    // If receipts were lost, these events must become exempt from the audit before
                    // their parked rows disappear.
                    self.world.exempt_parked(places);
                }
                // The job changes a copy of the store, which is then committed as a WAL record.
                let mut store = MemoryStore::clone(&self.world.server.data.parked);
                let answer = store.execute(
                    self.lease,
                    &job,
                    &mut Barrier::for_next_job(self.mode, self.world, is_write(&job)),
                );
                let is_backfill = self.mode == SessionAction::Backfill;
                self.world.coverage.record_if(
                    Reached::BackfillParked,
                    is_backfill && matches!(job, StoreJob::Park(_)),
                );
                if is_write(&job) {
                    self.world.print((
                        "parked",
                        store.rows.values().map(|it| (row_id(it), it.place)).collect::<Vec<_>>(),
                    ));
                    self.world.server.execute(server::Change::Parked(Rc::new(store)));
                }
                answer
            } else {
                Some(StoreAnswer::Fenced(Failure::definite("fenced")))
            };
            if let Some(answer) = answer {
                self.step(Input::Store(answer))?;
            }
        }
        Ok(())
    }

    /// Returns why the drain needs another round, or `None` if it is complete. Also runs `pgoutbox
    /// recover` if the table `Legacy` has a gap that the relay does not backfill automatically.
    fn end_drain_round(&mut self) -> Option<&'static str> {
        let server = &self.world.server;
        let is_idle = self.wal_length == server.wal.len();
        self.wal_length = server.wal.len();
        let pin = server.data.state.pin_of(TableId::Legacy.oid());
        // `Repair::Requested` means that `recover` has already asked for the table's backfill.
        let needs_operator = pin.is_some_and(|pin| {
            pin.repair != Repair::Requested
                && !matches!(pin.guard, Some(GapGuard::BackfillFirst { .. }))
        });
        // A relay with held events is never idle, because it records each retry.
        let is_held = pin.is_some_and(|pin| matches!(pin.guard, Some(GapGuard::Hold(_))));
        if needs_operator && (is_idle || is_held) {
            self.world.recover();
        }

        let server = &self.world.server;
        let state = &self.world.server.data.state;
        let reasons = [
            (!is_idle, "the relay keeps writing"),
            (
                self.mode != SessionAction::Stream || !self.core.is_running(),
                "the session does not end",
            ),
            (
                state.table_oids().into_iter().any(|oid| state.pin_of(oid).is_some()),
                "a table stays pinned",
            ),
            (self.core.unsettled() > 0 || !server.data.parked.rows.is_empty(), "events remain"),
            (
                server.slot_positions.last().copied().map(untagged) != Some(server.wal_end()),
                "the slot does not advance",
            ),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// Checks after the drain that the checkpoint is not older than the last event, and that every
    /// row is delivered.
    fn check_complete(&self) -> Checked {
        if let Source::Stream(stream) = &self.source {
            // The model uses the end of the WAL as its clock, so the checkpoint's time is an LSN.
            let checkpoint = &self.world.server.data.state.checkpoint;
            let at = checkpoint.at.as_ref().map(|time| time.parse::<Lsn>().unwrap());
            let is_current =
                stream.last_event_end.is_none_or(|end| at.is_some_and(|time| time >= end));
            ensure!(Published, is_current, "the checkpoint's time {at:?} precedes the last event");
        }
        self.world.check_complete()
    }

    /// Ends the session as the core has decided. After a lost source, the process keeps nothing.
    fn finish(&mut self, end: &SessionEnd) -> Checked<Exit> {
        if let SessionEnd::SourceLost(_) = end {
            *self.process = Process::default();
            // The core also returns the receipts that are not stored yet. The backend stores
            // them before the next session starts.
            let (_, unrecorded_receipts) = self.core.resume_point();
            self.world
                .coverage
                .record_if(Reached::CarriedReceipts, !unrecorded_receipts.is_empty());
            self.world.store_receipts(&unrecorded_receipts)?;
            return Ok(Exit::Session);
        }

        self.close()?;
        self.flush();
        Ok(if matches!(end, SessionEnd::Reopen) { Exit::Session } else { Exit::Process })
    }

    /// Stores the final checkpoint. That write adds to the WAL, so the core then gets final
    /// batches, which only advance its position.
    fn close(&mut self) -> Checked {
        let Source::Stream(stream) = &mut self.source else { return Ok(()) };
        stream.guard.close(self.world);
        for _ in 0..CLOSE_ROUNDS {
            let Source::Stream(stream) = &mut self.source else { unreachable!() };
            // The tracker sets `final_position`, the last position to confirm, once it is ready for
            // a clean stop.
            while stream.guard.effects.final_position.is_none()
                && stream.guard.run_next_query(self.world, Execution::Complete)
            {}
            self.world
                .coverage
                .record_if(Reached::CleanStop, stream.guard.effects.final_position.is_some());
            self.read_source(LARGE_READ_MESSAGES);
        }

        while (self.core.is_idle() || self.core.awaits_barrier())
            && let Some(changes) = self.batches.pop_front()
        {
            self.step(Input::FinalBatch(Batch {
                changes,
                share: self.window.try_reserve(1).unwrap(),
            }))?;
        }
        Ok(())
    }
}
