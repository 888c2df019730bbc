//! The state that outlives a relay process, and the loop that restarts processes and sessions.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::panic::catch_unwind;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use pgoutbox::internals::config::Config;
use pgoutbox::internals::relay::{Dispatch, Journal, Now, Pipeline};
use pgoutbox::internals::sink::{Lanes, Sink};
use pgoutbox::internals::timestamp::Timestamp;
use tokio::time::Instant;

use crate::actions::{Action, Broker, Edit, History, Setting};
use crate::checks::{Check, Checked, Facts, Violation};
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

/// Repeated after a history until everything has drained. The wait is the longest backoff.
const DRAIN_ROUND: [Action; 7] = [
    Action::Heal,
    Action::Run,
    Action::Run,
    Action::Wait(600_000),
    Action::Run,
    Action::Run,
    Action::SkipUndeliverable,
];
/// Under a rate limit, a round delivers only one event.
const DRAIN_ROUNDS: usize = 500;

pub struct World<'h> {
    pub config: Rc<Config>,
    pub now: Now,
    pub wal: Wal,
    pub store: MemoryStore,
    pub resend: StoredResend,
    pub resend_facts: ResendFacts,
    pub abandoned_keys: BTreeSet<AbandonedKey>,
    pub conditions: Conditions,
    pub routing: Routing,
    /// What the brokers have stored, in order.
    pub messages: Vec<Message>,
    /// How many of them there were when the last session began.
    pub earlier_messages: usize,
    /// Indexed by event ID.
    pub facts: Vec<Facts>,
    pub confirmed_events: usize,
    /// The superseded processes that will resume when their successor exits.
    pub frozen_processes: usize,
    pub coverage: Coverage,
    history: &'h History,
    pub actions_taken: usize,
    trace: DefaultHasher,
    prints_trace: bool,
}

#[derive(Debug)]
pub struct Summary {
    pub coverage: Coverage,
    /// A hash of the core's effects and the brokers' messages.
    pub trace: u64,
}

pub fn run(history: &History) -> Checked<Summary> {
    simulate(history, false)
}

/// Also prints each action and its effects.
pub fn run_verbose(history: &History) -> Checked<Summary> {
    simulate(history, true)
}

fn simulate(history: &History, prints_trace: bool) -> Checked<Summary> {
    let run = || {
        let mut world = World::new(history, prints_trace);
        world.wal.slot = world.wal.advance();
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
                has_kafka_batches: history.settings.contains(&Setting::KafkaBatches),
                producer_expiry_minutes: history.settings.iter().find_map(
                    |setting| match setting {
                        Setting::ProducerExpiryMinutes(minutes) => Some(*minutes),
                        _ => None,
                    },
                ),
                is_leaky: history.settings.contains(&Setting::LeakyClient),
                ..Conditions::default()
            },
            routing: Routing::default(),
            messages: Vec::new(),
            earlier_messages: 0,
            facts: Vec::new(),
            confirmed_events: 0,
            frozen_processes: 0,
            coverage: Coverage::default(),
            history,
            actions_taken: 0,
            trace: DefaultHasher::new(),
            prints_trace,
        }
    }

    /// Plays the supervisor's part, until the process ends or the history has drained.
    pub fn run_process(&mut self) -> Checked<Exit> {
        let journal = Journal::default();
        let metrics = METRICS.with(Arc::clone);
        let clients = Broker::ALL.map(|broker| SharedClient::new(broker, self.conditions));
        let mut dispatch = Dispatch::new(self.config.max_rate, journal.clone(), 0);
        for (name, client) in
            Broker::ALL.map(|it| self.routing.sink_name(it)).into_iter().zip(&clients)
        {
            let (sink, mailbox) =
                (Box::new(client.clone()) as Sink, client.0.lock().mailbox.clone());
            let batches = sink.lanes() == Lanes::SlowStart;
            dispatch.add_sink(
                name.to_owned(),
                sink,
                mailbox,
                metrics.sink(name).unwrap().clone(),
                self.now.instant,
            );
            if batches {
                dispatch.batch_adaptively(self.config.max_sink_delay());
            }
        }
        let mut schema = LoadedSchema::new(self.now.instant);
        let config = match self.has(Setting::Registry) {
            true => schema.attach(&self.config).into(),
            false => Rc::clone(&self.config),
        };
        let mut pipeline = Pipeline::new(&config, dispatch, metrics, journal, Vec::new());
        let mut start = self.wal.slot;
        loop {
            self.trace(("session", start));
            // A resend knows only the transactions that its own session has streamed.
            self.wal.reveal_commits();
            self.prepare_store();
            self.earlier_messages = self.messages.len();
            clients.iter().for_each(|client| client.0.lock().abandon());
            start = match Session::open(self, &mut pipeline, &clients, &mut schema, start).run()? {
                Exit::Reconnect(_) if self.wal.table_read.is_some() => self.wal.slot,
                Exit::Reconnect(position) => position,
                Exit::Reopen => {
                    pipeline.dispatch.take_new_lanes();
                    self.wal.slot
                }
                exit @ (Exit::Process | Exit::Drained) => return Ok(exit),
            };
        }
    }

    pub fn reconfigure(&mut self, edit: Edit) {
        let mut earlier_actions = self.history.actions.iter().take(self.actions_taken);
        let follows_takeover = earlier_actions.any(|action| *action == Action::Takeover);
        self.coverage.mark_if(Reached::ReconfiguredAfterTakeover, follows_takeover);
        self.routing.apply(edit);
        self.resend_facts.was_reconfigured = true;
        self.config = fixtures::routed_config(&self.history.settings, self.routing);
        self.observe_routes(0);
    }

    /// The read ends before the first stored event, which keeps its place.
    pub fn begin_table_read(&mut self, limit: usize) {
        let first = self.wal.events_before(self.wal.slot);
        let events = self.wal.events[first..].iter().take(limit);
        let count = events.take_while(|it| !self.store.rows.contains_key(&it.place)).count();
        if count > 0 && self.wal.table_read.is_none() {
            let mut later = self.store.rows.range(self.wal.slot.next_row()..);
            self.coverage.mark_if(Reached::TableReadBeforeParked, later.next().is_some());
            self.wal.begin_table_read(first..first + count);
        }
    }

    /// Plays the backend's part before a session.
    fn prepare_store(&mut self) {
        if self.wal.table_read.is_some() {
            self.store.forget_from(self.wal.slot.next_row());
            self.confirmed_events = self.wal.events_before(self.wal.slot);
            self.observe_store();
        }
        self.coverage.mark_if(Reached::Rerouted, self.store.reroute(&self.config));
    }

    pub fn has(&self, setting: Setting) -> bool {
        self.history.settings.contains(&setting)
    }

    pub fn is_healed(&self) -> bool {
        self.actions_taken > self.history.actions.len()
    }

    /// `None` if the drain takes too long.
    pub fn next_action(&mut self) -> Option<Action> {
        let action = match self.actions_taken.checked_sub(self.history.actions.len()) {
            None => self.history.actions[self.actions_taken],
            Some(nth) if nth < DRAIN_ROUNDS * DRAIN_ROUND.len() => {
                DRAIN_ROUND[nth % DRAIN_ROUND.len()]
            }
            Some(_) => return None,
        };
        self.actions_taken += 1;
        if self.prints_trace {
            println!("{action:?}");
        }
        Some(action)
    }

    pub fn wait(&mut self, duration: Duration) {
        self.now.instant += duration;
        self.now.wall =
            Timestamp::from_micros(self.now.wall.as_micros() + duration.as_micros() as i64);
    }

    pub fn trace(&mut self, entry: impl Hash + Debug) {
        entry.hash(&mut self.trace);
        if self.prints_trace {
            println!("    {entry:?}");
        }
    }
}
