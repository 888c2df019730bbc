//! Everything that outlives a relay process: the server, the broker and the operator.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::panic::catch_unwind;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox::internals::outbox::Position;
use pgoutbox::internals::progress::{
    Catalog, DiscardedReceipts, Incarnation, Repair, Source, State,
};
use pgoutbox::internals::relay::{Dispatch, Journal, Now, Pipeline};
use pgoutbox::internals::sink::Sink;
use pgoutbox::internals::timestamp::Timestamp;
use pgoutbox::lsn::Lsn;
use tokio::time::Instant;

use super::actions::{Action, RowKind, TableId};
use super::checks::{Reached, RowFacts};
use super::schema::{Definition, Settings};
use super::server::{Change, RowId, Server, record_at};
use super::session::{Exit, Session};
use crate::actions::{Broker, Key};
use crate::checks::{Check, Checked, Violation};
use crate::coverage::Coverage;
use crate::fixtures::{METRICS, select};
use crate::sinks::{Conditions, SharedClient};

/// Repeated after a history until the relay is idle. The wait is the longest backoff.
const DRAIN_ROUND: [Action; 4] = [Action::Heal, Action::Run, Action::Wait(600_000), Action::Run];
const DRAIN_ROUNDS: usize = 40;

pub struct World<'h> {
    pub now: Now,
    pub server: Server,
    pub settings: Settings,
    pub conditions: Conditions,
    /// Indexed by row.
    pub facts: Vec<RowFacts>,
    /// By table OID and key.
    pub last_records: BTreeMap<(u32, Key), RowId>,
    /// The walsender sends only what the standby has, as `synchronized_standby_slots` ensures. Guarantee 3 needs that.
    pub is_synchronized: bool,
    /// The slot may be at a position that the stored state cannot explain.
    pub was_slot_disturbed: bool,
    pub has_lost_commits: bool,
    /// See [`Action::MoveSlotAtReconnect`].
    pub moves_slot: bool,
    pub stores_receipts: bool,
    pub fails_receipts: bool,
    /// Those of the current process.
    pub discarded: DiscardedReceipts,
    pub has_discarded: bool,
    pub coverage: Coverage<Reached>,
    /// The position up to which the slot must be drained before it is dropped.
    polls_from: Lsn,
    history: &'h [Action],
    actions_taken: usize,
    trace: DefaultHasher,
    prints_trace: bool,
}

/// What a process keeps between its sessions.
#[derive(Default)]
pub struct Process {
    /// The digests of what its consecutive sessions have backfilled, and the last of these sessions.
    pub overlap: VecDeque<u64>,
    pub last_session: Option<(u32, Incarnation)>,
    pub resume: Option<Resume>,
}

/// How far a lost stream had come.
pub struct Resume {
    pub timeline: u32,
    pub epoch: u32,
    pub stored: Lsn,
    pub position: Position,
}

pub struct Summary {
    pub coverage: Coverage<Reached>,
    pub trace: u64,
}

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
        let parks = |action: &Action| {
            matches!(
                action,
                Action::Insert(.., RowKind::Poison) | Action::Write(.., RowKind::Poison)
            )
        };
        let mut world = Self {
            now: Now { instant: Instant::now(), wall: Timestamp::from_micros(0) },
            server: Server::new(),
            settings: Settings {
                streams: history.iter().any(|it| matches!(it, Action::Bulk(_))),
                ..Settings::default()
            },
            moves_slot: false,
            conditions: Conditions { partitions: 1, ..Conditions::default() },
            facts: Vec::new(),
            last_records: BTreeMap::new(),
            is_synchronized: history.iter().any(parks),
            was_slot_disturbed: false,
            has_lost_commits: false,
            stores_receipts: true,
            fails_receipts: false,
            discarded: DiscardedReceipts::default(),
            has_discarded: false,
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

    fn init(&mut self) {
        self.publish(TableId::Orders);
        self.publish(TableId::Legacy);
        let mut state = State::default();
        state.checkpoint.position = self.server.create_slot();
        state.observe(self.settings.config().source.postgres().unwrap(), &self.catalog(&state));
        state.oids().into_iter().for_each(|oid| state.rejoin(oid, &self.server.progress()));
        self.prepare_receipts(&mut state);
        self.server.execute(Change::State(state, 0));
        self.server.replicated = self.server.wal.len();
    }

    /// Plays the supervisor's part, until the process ends or the history has drained.
    fn run_process(&mut self) -> Checked<Exit> {
        (self.discarded, self.has_discarded) = Default::default();
        let config = self.settings.config();
        let journal = Journal::default();
        let metrics = METRICS.with(Arc::clone);
        let client = SharedClient::new(Broker::RabbitMq, self.conditions);
        let (sink, mailbox) = (Box::new(client.clone()) as Sink, client.0.lock().mailbox.clone());
        let mut dispatch = Dispatch::new(None, journal.clone(), 0);
        let sink_metrics = metrics.sink("rabbitmq").unwrap().clone();
        dispatch.add_sink("rabbitmq".to_owned(), sink, mailbox, sink_metrics, self.now.instant);
        let mut pipeline = Pipeline::new(&config, dispatch, metrics, journal, Vec::new());
        let mut process = Process::default();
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
            self.check_published()?;
            if exit != Exit::Session {
                return Ok(exit);
            }
        }
    }

    /// Applies an action of the application, the server or the operator. Returns what that ends.
    pub fn apply(&mut self, action: Action) -> Option<Exit> {
        let server = &mut self.server;
        let settings = self.settings;
        match action {
            Action::Insert(connection, table, key, kind) => {
                server.insert(Some(connection), table, key, kind);
            }
            Action::Write(table, key, kind) => server.insert(None, table, key, kind),
            Action::Bulk(connection) => server.bulk(connection),
            Action::MoveSlotAtReconnect => self.moves_slot = true,
            Action::Commit(connection) => server.end_transaction(connection, true),
            Action::Rollback(connection) => server.end_transaction(connection, false),
            Action::StartCommit(connection) => server.start_commit(connection),
            Action::Delete(nth) => {
                let rows: Vec<_> = TableId::ALL.iter().flat_map(|it| server.visible(*it)).collect();
                if let Some((id, _)) = select(rows.into_iter().rev(), nth) {
                    server.execute(Change::Delete(id));
                    self.facts[id].is_unordered = true;
                }
            }
            Action::Unrelated => _ = server.execute(Change::Other),
            Action::Publish(table) => self.publish(table),
            Action::Unpublish(table) => {
                _ = server.alter(table, false, |it, _| it.published_by = None);
            }
            Action::CreateTenant => {
                _ = server.alter(TableId::Tenant, false, |it, _| it.exists = true);
            }
            Action::Rename(TableId::Legacy) => {}
            Action::Rename(table) => _ = server.alter(table, true, |it, _| it.is_renamed ^= true),
            Action::RenameColumn(table) => {
                _ = server.alter(table, true, |it, _| it.lacks_column ^= true);
            }
            Action::Rewrite(table) => {
                if server.alter(table, true, |it, _| it.version += 1) {
                    server.execute(Change::Rewrite(table));
                }
            }
            Action::CrashServer(lost) => {
                server.slot.truncate(server.slot.len().saturating_sub(lost).max(1));
                server.restart(server.wal.len());
            }
            Action::Failover(lag, has_slot) => {
                let records = server.wal.len().saturating_sub(lag).max(server.replicated);
                self.has_lost_commits |= records < server.wal.len();
                self.coverage.mark_if(Reached::LaggingFailover, records < server.wal.len());
                server.slot.retain(|_| has_slot);
                server.restart(records);
                // The standby may have the slot's position, but not the checkpoint that stores it.
                self.was_slot_disturbed = true;
                self.polls_from = Lsn::ZERO;
            }
            Action::Restore => {
                server.restore();
                return Some(Exit::Process);
            }
            Action::ReplaceSlot => {
                server.create_slot();
                self.was_slot_disturbed = true;
                self.forfeit_deleted(Lsn::ZERO);
                return Some(Exit::Process);
            }
            Action::InvalidateSlot => {
                server.slot.clear();
                let mut state = self.stored_state();
                state.recover_invalidated_slot(self.server.wal_end(), self.now.wall);
                self.take_over(state);
                self.was_slot_disturbed = true;
                self.coverage.mark(Reached::InvalidatedSlot);
                return Some(Exit::Process);
            }
            Action::ToggleLegacy => self.settings.omits_legacy ^= true,
            Action::FollowRename => self.settings.lists_new_name = server.data.tables[0].is_renamed,
            Action::SwitchToPolling if settings.polls => {}
            Action::SwitchToPolling => {
                let has_slot = server.data.state.checkpoint.source == Source::Slot;
                self.settings.polls = true;
                self.polls_from = if has_slot { server.wal_end() } else { Lsn::ZERO };
            }
            Action::Recover => self.recover(),
            Action::ToggleReceipts => {
                self.stores_receipts ^= true;
                return Some(Exit::Process);
            }
            Action::FailReceipts => self.fails_receipts = true,
            Action::Wait(millis) => {
                self.now.instant += Duration::from_millis(millis);
                self.now.wall =
                    Timestamp::from_micros(self.now.wall.as_micros() + millis as i64 * 1000);
            }
            Action::AcceptPoison(accepts) => self.conditions.accepts_poison = accepts,
            Action::Crash => return Some(Exit::Process),
            Action::Heal => self.heal(),
            // These need a session.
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
        (self.settings != settings).then_some(Exit::Process)
    }

    pub fn catalog(&self, state: &State) -> Catalog {
        self.settings.catalog(&self.server.data.tables, &state.oids())
    }

    /// The stored state, as every command reads it.
    pub fn stored_state(&self) -> State {
        let state = &self.server.data.state;
        if State::is_trusted(!self.server.data.is_copy) {
            state.clone()
        } else {
            state.in_copy(&self.catalog(state))
        }
    }

    /// Writes the state under a new epoch, which fences any running session.
    pub fn take_over(&mut self, state: State) -> u64 {
        self.server.execute(Change::State(state, self.server.data.epoch + 1))
    }

    /// Requests a backfill of every pinned table.
    pub fn recover(&mut self) {
        let mut state = self.stored_state();
        if !self.server.slot.is_empty()
            && state.oids().iter().any(|oid| state.pin_of(*oid).is_some())
        {
            state
                .oids()
                .into_iter()
                .for_each(|oid| state.edit_pin(oid, |pin| pin.repair = Repair::Requested));
            self.take_over(state);
            self.coverage.mark(Reached::Recovered);
        }
    }

    /// Runs `recover` for a missing slot, and plays a polling session that does nothing but replace the slot.
    fn repair_slot(&mut self) {
        let mut state = self.stored_state();
        if self.server.slot.is_empty() && state.checkpoint.source == Source::Slot {
            state.abandon_slot("the slot is lost");
        }
        if state.checkpoint.source == Source::Slot {
            return;
        }
        let was_lost = self.server.slot.is_empty();
        self.settings.polls = false;
        state.observe(self.settings.config().source.postgres().unwrap(), &self.catalog(&state));
        state.checkpoint.overlap_until = Lsn::new(u64::MAX);
        self.prepare_receipts(&mut state);
        self.take_over(state.clone());
        state.attach_slot(self.server.create_slot());
        self.take_over(state);
        self.forfeit_deleted(if was_lost { Lsn::ZERO } else { self.polls_from });
        self.coverage.mark(Reached::NewSlot);
    }

    /// The rows committed from `position` on can now come only from their tables, so deleting them loses them.
    pub fn forfeit_deleted(&mut self, position: Lsn) {
        for record in self.server.wal.iter().skip(record_at(position)) {
            if let Change::Inserts(ids) = &record.change {
                ids.iter().for_each(|id| self.facts[*id].is_only_in_table = true);
            }
        }
    }

    fn publish(&mut self, table: TableId) {
        let publish = |it: &mut Definition, statement| {
            (it.exists, it.published_by) = (true, it.published_by.or(Some(statement)));
        };
        self.server.alter(table, false, publish);
    }

    fn heal(&mut self) {
        self.server.commit_all();
        for table in TableId::ALL {
            if self.server.data.tables[table as usize].exists {
                self.server.alter(table, true, |it, _| it.lacks_column = false);
                self.publish(table);
            }
        }
        self.conditions.accepts_poison = true;
        self.fails_receipts = false;
        self.settings.omits_legacy = false;
        self.settings.lists_new_name = self.server.data.tables[0].is_renamed;
    }

    /// Whether the last action has completed a round of the drain.
    pub fn has_ended_round(&self) -> bool {
        let drained = self.actions_taken.saturating_sub(self.history.len());
        drained > 0 && drained.is_multiple_of(DRAIN_ROUND.len())
    }

    /// Fails with `unfinished` if the drain takes too long.
    pub fn next_action(&mut self, unfinished: &str) -> Checked<Action> {
        let action = match self.actions_taken.checked_sub(self.history.len()) {
            None => self.history[self.actions_taken],
            Some(nth) if nth < DRAIN_ROUNDS * DRAIN_ROUND.len() => {
                DRAIN_ROUND[nth % DRAIN_ROUND.len()]
            }
            Some(_) => {
                return Err(Violation { check: Check::Drain, detail: unfinished.to_owned() });
            }
        };
        self.actions_taken += 1;
        if self.prints_trace {
            println!("{action:?}");
        }
        Ok(action)
    }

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
