//! Runs one simulation. [`World`] has the state that outlives a relay process, and restarts
//! processes and sessions. The same history always has the same result.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::panic::catch_unwind;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::Config;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::core::{Dispatch, Now, Pipeline};
use pgoutbox_relay::status::journal::Journal;
use pgoutbox_sink::{LaneLimit, Sink};
use pgoutbox_sink_kafka::tails::IdHeaders;
use tokio::time::Instant;

use crate::actions::{Action, Broker, ConfigEdit, History, Kind, Setting};
use crate::checks::{Check, Checked, EventFacts, Violation};
use crate::coverage::{Coverage, Reached};
use crate::fixtures::{self, METRICS};
use crate::incomplete::{AbandonedKey, ResendFacts};
use crate::registry::LoadedSchema;
use crate::resender::StoredResend;
use crate::routing::Routing;
use crate::session::{Exit, Session};
use crate::sinks::{Conditions, Message, SharedClient};
use crate::source::Wal;
use crate::store::MemoryStore;

/// The actions that the drain repeats until nothing is left to do. `Heal` ends all faults, and
/// `Run` lets the source, the sinks and the store answer. The wait, in milliseconds, is the longest
/// backoff. Finally, an operator skips the events that can never be delivered.
const DRAIN_ROUND: [Action; 7] = [
    Action::Heal,
    Action::Run,
    Action::Run,
    Action::Wait(600_000),
    Action::Run,
    Action::Run,
    Action::SkipUndeliverable,
];
/// The limit on the rounds of a drain. It is high because, if the history sets `max_rate`, each
/// round may deliver only one event.
const MAX_DRAIN_ROUNDS: usize = 500;

/// The simulated clock, database and brokers, and what the checks have recorded about them.
pub struct World<'h> {
    pub config: Rc<Config>,
    pub now: Now,
    /// The simulated source. Its `slot` is the confirmed position, and its `table_read` is an
    /// unfinished backfill.
    pub wal: Wal,
    pub store: MemoryStore,
    /// The state of the resend job, as the database would store it.
    pub resend: StoredResend,
    /// What the checks have recorded about the current resend.
    pub resend_facts: ResendFacts,
    /// The keys that a resend has listed as incomplete without naming them, through one entry for
    /// their whole table. The checks treat them as if they were named.
    pub abandoned_keys: BTreeSet<AbandonedKey>,
    /// The brokers' current state and faults.
    pub conditions: Conditions,
    /// Whether an operator has paused each sink, indexed by [`Broker`].
    pub is_paused: [bool; 2],
    /// How the history has changed the sink names, routes and ordering key so far.
    pub routing: Routing,
    /// What the brokers have stored, in order.
    pub messages: Vec<Message>,
    /// The length of `messages` when the last session began.
    pub message_count_at_session_start: usize,
    /// What the checks know about each committed event, indexed by its ID.
    pub facts: Vec<EventFacts>,
    /// The number of events that precede the confirmed position.
    pub confirmed_events: usize,
    /// The number of relay processes that were superseded, and will resume when their successor
    /// exits.
    pub superseded_processes: usize,
    /// The situations that this simulation has reached.
    pub coverage: Coverage,
    history: &'h History,
    /// The number of actions so far, including those of the drain.
    pub actions_taken: usize,
    /// The running hash that becomes [`Summary::trace`].
    trace: DefaultHasher,
    prints_trace: bool,
}

/// The result of a simulation that has passed all checks.
#[derive(Debug)]
pub struct Summary {
    pub coverage: Coverage,
    /// A hash of the core's effects and the brokers' messages, which shows whether two runs
    /// behaved identically.
    pub trace: u64,
}

/// Simulates `history` and the drain. The error is the first violated check, or a panic.
pub fn run(history: &History) -> Checked<Summary> {
    let prints_trace = false;
    simulate(history, prints_trace)
}

/// Simulates `history` like [`run`], and prints each action and its effects.
pub fn run_verbose(history: &History) -> Checked<Summary> {
    let prints_trace = true;
    simulate(history, prints_trace)
}

fn simulate(history: &History, prints_trace: bool) -> Checked<Summary> {
    let run = || {
        let mut world = World::new(history, prints_trace);
        // A simulated backfill places its events at the LSN just below the slot's, so the slot must
        // not start at 0. `advance` appends an empty transaction, and returns the position
        // after it.
        world.wal.slot = world.wal.advance();
        // Start a new relay process whenever one stops or crashes.
        while world.run_process()? != Exit::Drained {}
        Ok(Summary { coverage: world.coverage, trace: world.trace.finish() })
    };
    catch_unwind(run)
        .unwrap_or_else(|_| Err(Violation { check: Check::Panic, detail: "see above".to_owned() }))
}

impl<'h> World<'h> {
    fn new(history: &'h History, prints_trace: bool) -> Self {
        Self {
            config: fixtures::config(&history.settings),
            now: Now { instant: Instant::now(), wall: Timestamp::from_micros(0) },
            wal: Wal::default(),
            store: MemoryStore::default(),
            resend: StoredResend::default(),
            resend_facts: ResendFacts::default(),
            abandoned_keys: BTreeSet::new(),
            conditions: Conditions {
                partitions: 1,
                is_webhook: history.settings.contains(&Setting::Webhook),
                has_request_batches: history.settings.contains(&Setting::RequestBatches),
                has_kafka_batches: history.settings.contains(&Setting::KafkaBatches),
                producer_expiry_minutes: history.settings.iter().find_map(
                    |setting| match setting {
                        Setting::ProducerExpiryMinutes(minutes) => Some(*minutes),
                        _ => None,
                    },
                ),
                // A *leaky* Kafka client reports messages as purged from its queue, and sends them
                // anyway.
                sends_withdrawn_messages: history.settings.contains(&Setting::LeakyClient),
                ..Conditions::default()
            },
            is_paused: [false; 2],
            routing: Routing::default(),
            messages: Vec::new(),
            message_count_at_session_start: 0,
            facts: Vec::new(),
            confirmed_events: 0,
            superseded_processes: 0,
            coverage: Coverage::default(),
            history,
            actions_taken: 0,
            trace: DefaultHasher::new(),
            prints_trace,
        }
    }

    /// Starts a relay process and runs its sessions as the supervisor would, until it exits or the
    /// drain is complete.
    pub fn run_process(&mut self) -> Checked<Exit> {
        let journal = Journal::default();
        let metrics = METRICS.with(Arc::clone);
        let clients = Broker::ALL.map(|broker| SharedClient::new(broker, self.conditions));
        if self.has_setting(Setting::KafkaTails) {
            let id_headers = IdHeaders::of_routes(&self.config.routes);
            clients[Broker::Kafka as usize].0.lock().enable_tails(id_headers, self.now);
        }
        let random_seed = 0;
        let mut dispatch = Dispatch::new(self.config.max_rate, journal.clone(), random_seed);
        let sink_names = Broker::ALL.map(|broker| self.routing.sink_name(broker));
        for (name, client) in sink_names.into_iter().zip(&clients) {
            let sink: Sink = Box::new(client.clone());
            let SharedClient(client_state) = client;
            let mailbox = client_state.lock().mailbox.clone();
            // Only Kafka's client has this kind of lane limit, and only its sink uses adaptive
            // batching.
            let is_kafka = sink.capabilities().lane_limit == LaneLimit::SlowStart;
            dispatch.add_sink(
                name.to_owned(),
                sink,
                mailbox,
                metrics.sink(name).unwrap().clone(),
                self.now.instant,
            );
            if is_kafka {
                dispatch.batch_adaptively(self.config.max_sink_delay());
            }
        }

        // With a simulated schema registry, the routes validate payloads against the versions that
        // this process has loaded.
        let mut schema = LoadedSchema::new(self.now.instant);
        let config = match self.has_setting(Setting::Registry) {
            true => schema.attach(&self.config).into(),
            false => Rc::clone(&self.config),
        };
        let mut pipeline = Pipeline::new(&config, dispatch, metrics, journal);

        let mut start = self.wal.slot;
        loop {
            self.trace(("session", start));
            // A commit that waits for a synchronous standby is already streamed, but is still
            // invisible to queries, so a resend must wait for it. The core knows only the commits
            // of its own session, and the real backend finds older ones in `pg_locks`. The model
            // has no such query, and instead makes the commits of earlier sessions visible here.
            self.wal.reveal_commits();
            self.prepare_store();
            self.message_count_at_session_start = self.messages.len();
            // The new session will not learn the outcome of the messages that are still in flight.
            for SharedClient(client_state) in &clients {
                client_state.lock().abandon_in_flight();
            }

            start = match Session::open(self, &mut pipeline, &clients, &mut schema, start).run()? {
                // A backfill resumes at its stored cursor, which the model keeps in `wal.slot`.
                Exit::Reconnect(_) if self.wal.table_read.is_some() => self.wal.slot,
                Exit::Reconnect(position) => position,
                Exit::Reopen => {
                    // New Kafka partitions move keys to other lanes, so they take effect only here,
                    // between two sessions.
                    pipeline.dispatch.apply_new_lanes();
                    self.wal.slot
                }
                exit @ (Exit::Process | Exit::Drained) => return Ok(exit),
            };
        }
    }

    /// Changes the configuration for the next process.
    pub fn reconfigure(&mut self, edit: ConfigEdit) {
        let mut earlier_actions = self.history.actions.iter().take(self.actions_taken);
        let follows_takeover = earlier_actions.any(|action| *action == Action::Takeover);
        self.coverage.record_if(Reached::ReconfiguredAfterTakeover, follows_takeover);

        self.routing.apply(edit);
        self.resend_facts.was_reconfigured = true;
        self.config = fixtures::config_with_routing(&self.history.settings, self.routing);
        // Any event, however old, may have lost its route, so the checks update their facts about
        // all events.
        let first_event_id = 0;
        self.observe_routes(first_event_id);
        self.resolve_columns(first_event_id);
    }

    /// Updates the shape of each migrated row whose event ID is at least `first`, to match the
    /// current configuration, both in the WAL and in the store. The real backend does that whenever
    /// it decodes a row.
    pub fn resolve_columns(&mut self, first: usize) {
        for event in self.wal.events[first..].iter_mut().filter(|it| it.kind == Kind::Migrated) {
            event.row.shape = if self.routing.has_column_hold(event) {
                fixtures::shape_with_column_hold()
            } else {
                fixtures::ordinary_shape()
            };
            if let Some(stored) = self.store.rows.get_mut(&event.place) {
                stored.event.shape = Arc::clone(&event.row.shape);
            }
        }
    }

    /// Starts a backfill of up to `limit` unconfirmed events, unless one is in progress. A backfill
    /// gives its events new places, so it ends before the first event in the store, whose place
    /// must not change.
    pub fn begin_table_read(&mut self, limit: usize) {
        let first_id = self.wal.events_before(self.wal.slot);
        let events = self.wal.events[first_id..].iter().take(limit);
        let count = events.take_while(|it| !self.store.rows.contains_key(&it.place)).count();
        if count > 0 && self.wal.table_read.is_none() {
            let mut later_stored_rows = self.store.rows.range(self.wal.slot.next_row_place()..);
            self.coverage
                .record_if(Reached::TableReadBeforeParked, later_stored_rows.next().is_some());
            self.wal.begin_table_read(first_id..first_id + count);
        }
    }

    /// Does what the backend does before a session: removes the parked events that a backfill will
    /// read again, and applies the current routes to the others.
    fn prepare_store(&mut self) {
        if self.wal.table_read.is_some() {
            // The backfill resumes at `wal.slot`, and `next_row_place` is the place that it will
            // give to its next row.
            self.store.remove_backfilled_from(self.wal.slot.next_row_place());
            self.confirmed_events = self.wal.events_before(self.wal.slot);
            // Update `facts`, so that the checks no longer consider the removed events parked.
            self.observe_store();
        }
        let has_rerouted = self.store.reroute(&self.config);
        self.coverage.record_if(Reached::Rerouted, has_rerouted);
    }

    pub fn has_setting(&self, setting: Setting) -> bool {
        self.history.settings.contains(&setting)
    }

    /// Returns whether the drain has begun, whose first action ends all faults.
    pub fn is_healed(&self) -> bool {
        self.actions_taken > self.history.actions.len()
    }

    /// Returns the next action of the history, and then those of the drain. Returns `None` if the
    /// drain takes too long.
    pub fn next_action(&mut self) -> Option<Action> {
        let history_length = self.history.actions.len();
        let action = if self.actions_taken < history_length {
            self.history.actions[self.actions_taken]
        } else {
            let drain_step = self.actions_taken - history_length;
            if drain_step >= MAX_DRAIN_ROUNDS * DRAIN_ROUND.len() {
                return None;
            }
            DRAIN_ROUND[drain_step % DRAIN_ROUND.len()]
        };

        self.actions_taken += 1;
        if self.prints_trace {
            println!("{action:?}");
        }
        Some(action)
    }

    /// Advances the simulated clocks.
    pub fn wait(&mut self, duration: Duration) {
        self.now.instant += duration;
        self.now.wall =
            Timestamp::from_micros(self.now.wall.as_micros() + duration.as_micros() as i64);
    }

    /// Adds `entry` to the hash in [`Summary::trace`], and prints it in a verbose run.
    pub fn trace(&mut self, entry: impl Hash + Debug) {
        entry.hash(&mut self.trace);
        if self.prints_trace {
            println!("    {entry:?}");
        }
    }
}
