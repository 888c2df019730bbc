//! Runs one history of the PostgreSQL simulation, and holds everything that outlives a relay
//! process.
//!
//! [`World`] applies the actions of the application, the server and the operator, and restarts the
//! relay's processes and sessions. The drain must finish in a limited number of rounds.
//!
//! `server.slot_positions` lists every position that the slot has had, and is empty if there is no
//! usable slot. The *epoch* is a counter in the stored state that each takeover raises.
//! `server.execute(Change::State(state, epoch))` commits a write of that state, and
//! `prepare_receipts` records in a state from when rows need receipts. "The checks" in this file
//! are those of the module `checks`, which compare the relay's behavior with its guarantees.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::panic::catch_unwind;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_postgres_state::{Repair, Source, State, StreamPosition};
use pgoutbox_postgres_store::receipts::DiscardedReceipts;
use pgoutbox_postgres_table::{Catalog, Progress, ServerRun};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::core::{Dispatch, Now, Pipeline};
use pgoutbox_relay::status::journal::Journal;
use pgoutbox_sink::Sink;
use tokio::time::Instant;

use super::actions::{Action, RowKind, TableId};
use super::checks::{Reached, RowFacts};
use super::schema::{Definition, Settings};
use super::server::{Change, RowId, Server, record_at};
use super::session::{Exit, Session};
use crate::actions::{Broker, Key};
use crate::checks::{Check, Checked, Violation};
use crate::coverage::Coverage;
use crate::fixtures::{METRICS, nth_wrapping};
use crate::sinks::{Conditions, SharedClient};

/// One round of the drain. The wait, in milliseconds, is the relay's longest backoff.
const DRAIN_ROUND: [Action; 4] = [Action::Heal, Action::Run, Action::Wait(600_000), Action::Run];
const MAX_DRAIN_ROUNDS: usize = 40;

// These tell `Server::alter` whether a DDL statement needs an exclusive lock.
const EXCLUSIVE_LOCK: bool = true;
const NO_EXCLUSIVE_LOCK: bool = false;

// These tell `Server::end_transaction` how a transaction ends.
const COMMIT: bool = true;
const ROLLBACK: bool = false;

pub struct World<'h> {
    pub now: Now,
    pub server: Server,
    pub settings: Settings,
    /// How the simulated broker behaves.
    pub conditions: Conditions,
    /// What the checks know about each row, indexed by its ID.
    pub facts: Vec<RowFacts>,
    /// The row that was delivered last, by table OID and key.
    pub last_records: BTreeMap<(u32, Key), RowId>,
    /// Whether the walsender sends only what the standby has, as `synchronized_standby_slots`
    /// ensures. Parked events survive a failover only with that setting. It is therefore on in
    /// every history that writes poison events, which get parked.
    pub is_synchronized: bool,
    /// The slot was replaced, moved or invalidated, or the server has failed over. Only then may
    /// the relay distrust the slot's position.
    pub was_slot_disturbed: bool,
    /// A failover or a restored snapshot has lost WAL records.
    pub has_lost_commits: bool,
    /// A session has parked the events of `Legacy` behind its gap.
    pub has_held_legacy: bool,
    /// An older release has erased the guard of a gap in `Legacy`, so that new events overtake it.
    pub has_erased_gap_guard: bool,
    /// Another client will advance the slot during the reader's next reconnect.
    pub moves_slot_at_reconnect: bool,
    /// Whether the running release knows the checkpoint's field `streamed`.
    pub knows_streamed: bool,
    /// How many actions pass while the next process starts.
    start_delay: usize,
    pub stores_receipts: bool,
    pub fails_next_receipt_write: bool,
    /// The time between the tracker's checks while few or no events arrive.
    pub quiet_pause: Duration,
    /// The receipts that the current process could not write, and whose rows the stored state does
    /// not exempt yet.
    pub discarded_receipts: DiscardedReceipts,
    /// The current process has discarded receipts at some time.
    pub has_discarded_receipts: bool,
    /// The noteworthy situations that this run has reached.
    pub coverage: Coverage<Reached>,
    /// The end of the WAL at the switch to polling. The relay must stream up to here before it
    /// drops the slot.
    polls_from: Lsn,
    history: &'h [Action],
    actions_taken: usize,
    /// The running hash that becomes [`Summary::trace`].
    trace: DefaultHasher,
    prints_trace: bool,
}

/// What a process keeps between its sessions.
#[derive(Default)]
pub struct Process {
    /// The hashes of the events that its consecutive sessions have backfilled, by which it
    /// recognizes them if the slot repeats them.
    pub backfilled_digests: VecDeque<u64>,
    /// The fencing epoch of its last session, and the run of the server (the period between two
    /// restarts) in which that took place.
    pub last_session: Option<(u32, ServerRun)>,
    /// The stored position that the process read before its start was delayed.
    pub outdated_resume_point: Option<StreamPosition>,
}

pub struct Summary {
    pub coverage: Coverage<Reached>,
    /// A hash of what happened, with which tests check that a run is deterministic.
    pub trace: u64,
}

/// Runs a history and its drain, and fails at the first violated check. A panic also counts as a
/// violation.
pub fn run(history: &[Action], prints_trace: bool) -> Checked<Summary> {
    let run = || {
        let mut world = World::new(history, prints_trace);
        while world.run_process()? != Exit::Drained {}
        Ok(Summary { coverage: world.coverage, trace: world.trace.finish() })
    };
    catch_unwind(run)
        .unwrap_or_else(|_| Err(Violation { check: Check::Panic, detail: "see above".to_owned() }))
}

impl<'h> World<'h> {
    fn new(history: &'h [Action], prints_trace: bool) -> Self {
        let writes_poison = |action: &Action| {
            matches!(
                action,
                Action::Insert(.., RowKind::Poison) | Action::Write(.., RowKind::Poison)
            )
        };
        let mut world = Self {
            now: Now { instant: Instant::now(), wall: Timestamp::from_micros(0) },
            server: Server::new(),
            settings: Settings {
                // `Bulk` writes so many rows that pgoutput streams the transaction before its
                // commit.
                streams_large_transactions: history.iter().any(|it| matches!(it, Action::Bulk(_))),
                ..Settings::default()
            },
            moves_slot_at_reconnect: false,
            conditions: Conditions { partitions: 1, ..Conditions::default() },
            facts: Vec::new(),
            last_records: BTreeMap::new(),
            is_synchronized: history.iter().any(writes_poison),
            was_slot_disturbed: false,
            has_lost_commits: false,
            has_held_legacy: false,
            has_erased_gap_guard: false,
            knows_streamed: true,
            start_delay: 0,
            stores_receipts: true,
            fails_next_receipt_write: false,
            quiet_pause: Duration::from_millis(300),
            discarded_receipts: DiscardedReceipts::default(),
            has_discarded_receipts: false,
            coverage: Coverage::default(),
            polls_from: Lsn::ZERO,
            history,
            actions_taken: 0,
            trace: DefaultHasher::new(),
            prints_trace,
        };
        world.init();
        world
    }

    /// Sets up the publication, the slot and the stored state, as `pgoutbox init` does.
    fn init(&mut self) {
        self.publish(TableId::Orders);
        self.publish(TableId::Legacy);
        let lacks_time = self.history.contains(&Action::OmitCreationTime);
        self.server.alter(TableId::Legacy, EXCLUSIVE_LOCK, |it, _| it.lacks_time = lacks_time);
        let mut state = State::default();
        state.checkpoint.position = self.server.create_slot();
        state.reconcile(self.settings.config().source.postgres().unwrap(), &self.catalog(&state));
        // `reconcile` has registered the tables in the state. New tables start pinned, but these
        // are empty and need no backfill.
        for oid in state.table_oids() {
            state.unpin(oid, &self.server.current_progress());
        }
        self.prepare_receipts(&mut state);
        let epoch = 0;
        self.server.execute(Change::State(state, epoch));
        // The standby has all of the setup, so no failover can undo it.
        self.server.replicated_records = self.server.wal.len();
    }

    /// Starts a relay process, and opens sessions as its supervisor would. Returns `Exit::Process`
    /// when the process ends, or `Exit::Drained` when the drain is complete. `Exit::Session`
    /// only ends one session, after which the next is opened.
    fn run_process(&mut self) -> Checked<Exit> {
        self.discarded_receipts = DiscardedReceipts::default();
        self.has_discarded_receipts = false;
        let outdated_resume_point = self.delay_start()?;

        let config = self.settings.config();
        let journal = Journal::default();
        let metrics = METRICS.with(Arc::clone);
        let client = SharedClient::new(Broker::RabbitMq, self.conditions);
        let sink: Sink = Box::new(client.clone());
        let mailbox = client.0.lock().mailbox.clone();
        let max_rate = None;
        let seed = 0;
        let mut dispatch = Dispatch::new(max_rate, journal.clone(), seed);
        let sink_metrics = metrics.sink("rabbitmq").unwrap().clone();
        dispatch.add_sink("rabbitmq".to_owned(), sink, mailbox, sink_metrics, self.now.instant);
        let mut pipeline = Pipeline::new(&config, dispatch, metrics, journal);

        let mut process = Process { outdated_resume_point, ..Process::default() };
        let settings = self.settings;
        loop {
            self.repair_slot();
            if self.settings != settings {
                return Ok(Exit::Process);
            }
            let exit = match Session::open(self, &mut process, &mut pipeline, &client) {
                Some(session) => session.run()?,
                // The preflight check fails, and the supervisor retries.
                None => {
                    let action = self.next_action("the relay cannot start")?;
                    self.apply(action).unwrap_or(Exit::Session)
                }
            };
            self.check_processed_rows()?;
            if exit != Exit::Session {
                return Ok(exit);
            }
        }
    }

    /// Applies the actions that pass while a process starts, and returns the stored position from
    /// before them. Returns `None` if the start is not delayed.
    fn delay_start(&mut self) -> Checked<Option<StreamPosition>> {
        let actions = std::mem::take(&mut self.start_delay);
        if actions == 0 {
            return Ok(None);
        }
        let resume_point = self.stored_state().checkpoint.resume_point();
        for _ in 0..actions {
            let action = self.next_action("the relay does not start")?;
            // No session runs yet, so the action has none to end.
            self.apply(action);
        }
        Ok(resume_point)
    }

    /// Applies an action of the application, the server or the operator. Returns an [`Exit`] if it
    /// ends the relay's process.
    pub fn apply(&mut self, action: Action) -> Option<Exit> {
        let server = &mut self.server;
        let settings = self.settings;
        match action {
            Action::Insert(connection, table, key, kind) => {
                server.insert(Some(connection), table, key, kind);
            }
            // Without a connection, the insert commits immediately.
            Action::Write(table, key, kind) => server.insert(None, table, key, kind),
            Action::Bulk(connection) => server.write_bulk(connection),
            Action::MoveSlotAtReconnect => self.moves_slot_at_reconnect = true,
            Action::Commit(connection) => server.end_transaction(connection, COMMIT),
            Action::Rollback(connection) => server.end_transaction(connection, ROLLBACK),
            Action::StartCommit(connection) => server.start_commit(connection),
            Action::SetSynchronous(is_set) => server.set_synchronous_standbys(is_set),
            Action::Delete(nth) => {
                // `nth` counts from the end of the visible rows, and wraps around if there are
                // fewer.
                let rows: Vec<_> = TableId::ALL.iter().flat_map(|it| server.visible(*it)).collect();
                if let Some((id, _)) = nth_wrapping(rows.into_iter().rev(), nth) {
                    server.execute(Change::Delete(id));
                    // A backfill cannot read a deleted row, so the checks allow later rows to
                    // overtake it.
                    self.facts[id].is_unordered = true;
                }
            }
            Action::Unrelated => _ = server.execute(Change::Other),
            Action::Publish(table) => self.publish(table),
            Action::Unpublish(table) => {
                _ = server.alter(table, NO_EXCLUSIVE_LOCK, |it, _| it.published_by = None);
            }
            Action::CreateTenant => {
                _ = server.alter(TableId::Tenant, NO_EXCLUSIVE_LOCK, |it, _| it.exists = true);
            }
            Action::Rename(TableId::Legacy) => {}
            Action::Rename(table) => {
                _ = server.alter(table, EXCLUSIVE_LOCK, |it, _| it.is_renamed = !it.is_renamed);
            }
            // The relay cannot find a renamed column, so for the relay the table lacks it.
            Action::RenameColumn(table) => {
                _ = server.alter(table, EXCLUSIVE_LOCK, |it, _| it.lacks_column = !it.lacks_column);
            }
            Action::ToggleGrant => {
                _ = server.alter(TableId::Orders, NO_EXCLUSIVE_LOCK, |it, _| {
                    it.lacks_grant = !it.lacks_grant;
                });
            }
            // A rewrite gives every row a new `xmin`. Raising `version` only makes `alter` see a
            // changed table.
            Action::Rewrite(table) => {
                if server.alter(table, EXCLUSIVE_LOCK, |it, _| it.version += 1) {
                    server.execute(Change::Rewrite(table));
                }
            }
            Action::OmitCreationTime => {}
            Action::CrashServer(lost_updates) => {
                // The slot loses its latest confirmations, but keeps the position at which it was
                // created. The argument of `restart` is the number of WAL records
                // that survive, which here is all of them.
                server
                    .slot_positions
                    .truncate(server.slot_positions.len().saturating_sub(lost_updates).max(1));
                server.restart(server.wal.len());
            }
            Action::Failover(lag, has_slot) => {
                // The standby lacks the last `lag` WAL records, except for those that are known to
                // be replicated.
                let records = server.wal.len().saturating_sub(lag).max(server.replicated_records);
                let loses_commits = records < server.wal.len();
                self.coverage.record_if(Reached::LaggingFailover, loses_commits);
                if !has_slot {
                    server.slot_positions.clear();
                }
                server.restart(records);
                if loses_commits {
                    self.observe_lost_commits();
                }
                // The promoted standby's slot can be ahead of its stored state, so the relay may
                // think that another client moved the slot.
                self.was_slot_disturbed = true;
                // If a switch to polling is pending, the relay need no longer stream up to
                // `polls_from`, because that is a position of the old primary.
                self.polls_from = Lsn::ZERO;
            }
            Action::Restore => {
                server.restore();
                return Some(Exit::Process);
            }
            Action::TakeSnapshot => server.take_snapshot(),
            Action::RestoreSnapshot(has_slot) => {
                if server.restore_snapshot(has_slot) {
                    self.observe_lost_commits();
                    self.polls_from = Lsn::ZERO;
                    self.coverage.record(Reached::RestoredSnapshot);
                }
            }
            Action::ReplaceSlot => {
                server.create_slot();
                self.was_slot_disturbed = true;
                self.record_rows_missed_by_slot_from(Lsn::ZERO);
                return Some(Exit::Process);
            }
            Action::InvalidateSlot => {
                server.slot_positions.clear();
                let mut state = self.stored_state();
                state.recover_invalidated_slot(self.server.wal_end(), self.now.wall);
                self.take_over(state);
                self.was_slot_disturbed = true;
                self.coverage.record(Reached::InvalidatedSlot);
                return Some(Exit::Process);
            }
            Action::ToggleLegacy => self.settings.omits_legacy = !settings.omits_legacy,
            // The operator updates the configuration to the name that `Orders` has now.
            Action::FollowRename => {
                self.settings.lists_new_name =
                    server.data.tables[TableId::Orders as usize].is_renamed;
            }
            Action::SwitchToPolling if settings.polls => {}
            Action::SwitchToPolling => {
                let has_slot = server.data.state.checkpoint.source == Source::Slot;
                self.settings.polls = true;
                self.polls_from = if has_slot { server.wal_end() } else { Lsn::ZERO };
            }
            Action::Recover => self.recover(),
            Action::ToggleReceipts => {
                self.stores_receipts = !self.stores_receipts;
                return Some(Exit::Process);
            }
            Action::ToggleResume => {
                self.knows_streamed = !self.knows_streamed;
                return Some(Exit::Process);
            }
            Action::RollBack => {
                // No release writes a restored state before `recover` has run.
                if !server.data.is_restored {
                    let mut state = self.stored_state();
                    let erased = state.checkpoint.interrupted_backfill.take();
                    self.coverage.record_if(Reached::BackfillErased, erased.is_some());
                    if state.pin_of(TableId::Legacy.oid()).is_some() {
                        self.has_erased_gap_guard = true;
                    }
                    state.remove_gap_guards();
                    self.take_over(state);
                }
                return Some(Exit::Process);
            }
            Action::SendAllRows => {
                server.slot_positions.clear();
                let mut state = self.stored_state();
                state.abandon_slot("the slot was dropped");
                for oid in state.table_oids() {
                    state.pin(oid, Repair::Requested, "all rows were requested");
                    state.edit_entry(oid, |entry| entry.progress = Progress::default());
                }
                self.take_over(state);
                self.was_slot_disturbed = true;
                return Some(Exit::Process);
            }
            Action::DelayStart(actions) => self.start_delay = actions,
            Action::FailReceipts => self.fails_next_receipt_write = true,
            Action::UseQuietPause => {
                self.quiet_pause = Duration::from_secs(2);
                return Some(Exit::Process);
            }
            Action::Wait(millis) => {
                self.now.instant += Duration::from_millis(millis);
                self.now.wall =
                    Timestamp::from_micros(self.now.wall.as_micros() + millis as i64 * 1000);
            }
            Action::AcceptPoison(accepts) => self.conditions.accepts_poison = accepts,
            Action::Crash => return Some(Exit::Process),
            Action::Heal => self.heal(),
            // The session applies these actions.
            Action::Read(_)
            | Action::Flush
            | Action::Query(_)
            | Action::Check
            | Action::CheckUntilWrite
            | Action::Survey => {}
            Action::RunSink
            | Action::RunStore
            | Action::ReportDurable
            | Action::Run
            | Action::LoseSource
            | Action::Stop => {}
        }

        self.facts.resize(self.server.rows.len(), RowFacts::default());
        // A changed configuration restarts the process.
        (self.settings != settings).then_some(Exit::Process)
    }

    pub fn catalog(&self, state: &State) -> Catalog {
        self.settings.catalog(&self.server.data.tables, &state.table_oids())
    }

    /// Returns the stored state as every command reads it: without its progress if it was restored
    /// from a dump.
    pub fn stored_state(&self) -> State {
        let state = &self.server.data.state;
        let is_original_database = !self.server.data.is_restored;
        if State::is_trusted(is_original_database) {
            state.clone()
        } else {
            state.for_logical_copy(&self.catalog(state))
        }
    }

    /// Writes the state under a new epoch, which fences any running session. Returns the ID of that
    /// transaction.
    pub fn take_over(&mut self, mut state: State) -> u64 {
        if !self.knows_streamed {
            state.checkpoint.streamed = None;
        }
        self.server.execute(Change::State(state, self.server.data.epoch + 1))
    }

    /// Requests a backfill of every pinned table, as `pgoutbox recover` does. Does nothing without
    /// a usable slot.
    pub fn recover(&mut self) {
        let mut state = self.stored_state();
        if !self.server.slot_positions.is_empty()
            && state.table_oids().iter().any(|oid| state.pin_of(*oid).is_some())
        {
            for oid in state.table_oids() {
                state.edit_pin(oid, |pin| pin.repair = Repair::Requested);
            }
            self.take_over(state);
            self.coverage.record(Reached::Recovered);
        }
    }

    /// Gives the relay a new slot if it has none, before it reads any table. `pgoutbox recover`
    /// does that for a missing slot, and the relay itself for an invalidated one.
    ///
    /// The relay also creates a slot if it has switched to polling. Polling itself is not modeled,
    /// so the relay switches back immediately.
    fn repair_slot(&mut self) {
        let mut state = self.stored_state();
        let was_lost = self.server.slot_positions.is_empty();
        let is_created_by_command = was_lost && state.checkpoint.source == Source::Slot;
        if is_created_by_command {
            let was_kept = state.checkpoint.interrupted_backfill.is_some();
            self.coverage.record_if(Reached::BackfillKeptAgain, was_kept);
            state.abandon_slot("the slot is lost");
        }
        if state.checkpoint.source == Source::Slot {
            return;
        }

        self.settings.polls = false;
        state.reconcile(self.settings.config().source.postgres().unwrap(), &self.catalog(&state));
        if !is_created_by_command {
            // The relay creates the slot in a session of its own. Like every session without a
            // stream, that one leaves the end of the overlap open, which `u64::MAX` says.
            state.checkpoint.overlap_until = Lsn::new(u64::MAX);
            self.prepare_receipts(&mut state);
        }
        // The state is written twice: before the slot is created, and then with the new slot's
        // position.
        self.take_over(state.clone());
        state.attach_slot(self.server.create_slot());
        self.take_over(state);
        // A lost slot may have missed any row. A slot that was dropped for polling must have
        // delivered the rows before the switch.
        self.record_rows_missed_by_slot_from(if was_lost { Lsn::ZERO } else { self.polls_from });
        self.coverage.record(Reached::NewSlot);
    }

    /// Records that the slot will not deliver the rows committed from `position` on, so the checks
    /// excuse their loss if the application deletes them.
    pub fn record_rows_missed_by_slot_from(&mut self, position: Lsn) {
        for record in self.server.wal.iter().skip(record_at(position)) {
            if let Change::Inserts(ids) = &record.change {
                for id in ids {
                    self.facts[*id].is_only_in_table = true;
                }
            }
        }
    }

    /// Adds the table to the publication, and creates it first if necessary.
    fn publish(&mut self, table: TableId) {
        let publish = |definition: &mut Definition, statement| {
            definition.exists = true;
            definition.published_by = definition.published_by.or(Some(statement));
        };
        self.server.alter(table, NO_EXCLUSIVE_LOCK, publish);
    }

    /// Ends all faults, and repairs the tables, the publication and the configuration.
    fn heal(&mut self) {
        self.server.commit_all();
        for table in TableId::ALL {
            if self.server.data.tables[table as usize].exists {
                self.server.alter(table, EXCLUSIVE_LOCK, |it, _| it.lacks_column = false);
                self.server.alter(table, NO_EXCLUSIVE_LOCK, |it, _| it.lacks_grant = false);
                self.publish(table);
            }
        }
        self.conditions.accepts_poison = true;
        self.fails_next_receipt_write = false;
        self.settings.omits_legacy = false;
        self.settings.lists_new_name = self.server.data.tables[TableId::Orders as usize].is_renamed;
    }

    /// Whether the last action has completed a round of the drain.
    pub fn has_ended_round(&self) -> bool {
        let drained = self.actions_taken.saturating_sub(self.history.len());
        drained > 0 && drained.is_multiple_of(DRAIN_ROUND.len())
    }

    /// Returns the next action of the history or the drain. Fails with `unfinished_reason` if the
    /// drain takes too long.
    pub fn next_action(&mut self, unfinished_reason: &str) -> Checked<Action> {
        let action = match self.actions_taken.checked_sub(self.history.len()) {
            None => self.history[self.actions_taken],
            Some(nth) if nth < MAX_DRAIN_ROUNDS * DRAIN_ROUND.len() => {
                DRAIN_ROUND[nth % DRAIN_ROUND.len()]
            }
            Some(_) => {
                return Err(Violation {
                    check: Check::Drain,
                    detail: unfinished_reason.to_owned(),
                });
            }
        };
        self.actions_taken += 1;
        if self.prints_trace {
            println!("{action:?}");
        }
        Ok(action)
    }

    /// Adds `entry` to the hash of the run, and prints it if the trace is enabled.
    pub fn trace(&mut self, entry: impl Hash + Debug) {
        entry.hash(&mut self.trace);
        self.print(entry);
    }

    pub fn print(&self, entry: impl Debug) {
        if self.prints_trace {
            println!("    {entry:?}");
        }
    }
}
