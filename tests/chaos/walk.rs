//! Holds the state of one chaos walk, and runs its main loop. Each step draws an action, such as a
//! fault or a command, lets the relays work, and checks the guarantees.

use std::collections::BTreeMap;
use std::path::PathBuf;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use time::OffsetDateTime;
use tokio::time::Instant;

use crate::Result;
use crate::actions::{Action, schemas};
use crate::brokers::{Broker, Destination};
use crate::common::blocking::{RUNTIME, pause_ms};
use crate::common::collector::MockCollector;
use crate::common::mock_registry::MockRegistry;
use crate::common::proxy::Proxy;
use crate::database::Database;
use crate::delays::Delays;
use crate::duplicates::Duplicates;
use crate::faults::Fault;
use crate::last_record::{KeyAtSink, LastRecord};
use crate::ledger::Event;
use crate::options::Options;
use crate::pooler::Pooler;
use crate::postgres::{ClusterTemplates, Server, SqlSession, Version};
use crate::relay::Relay;
use crate::report::Totals;
use crate::table::{Shape, Table};

const ACTIONS_PER_SETTLE_POINT: u64 = 25;
/// A drawn action may be impossible, so a walk makes up to this many draws for each action that it
/// should perform.
const MAX_DRAWS_PER_ACTION: u64 = 50;
/// After this many steps, the oldest key of each source is replaced with a new one.
const STEPS_PER_RETIRED_KEY: u64 = 4;
/// How often a checkpoint must complete, apart from the settle points. One after every step would
/// leave a crash of PostgreSQL no WAL to replay.
const STEPS_PER_CHECKPOINT: u64 = 3;

/// The choices that a walk's seed makes before the first step.
#[derive(Debug)]
pub struct Scenario {
    /// Whether the first relay starts in polling mode.
    pub polls: bool,
    /// Whether the first relay is set up beside an application that deletes its rows at once.
    pub deletes_at_once: bool,
    pub sinks: [Broker; 2],
    /// The setting `merge_requests` of the Kafka sinks.
    pub merges_requests: bool,
    /// Whether the Kafka records of a relay in WAL mode are the same from every process, and have
    /// the commit time. Only then can a relay find them after a takeover.
    pub has_findable_records: bool,
    /// Whether every payload is JSON with a member that the routes `omit`.
    pub omits_member: bool,
    pub postgres: Version,
    /// Whether the walk has tenants.
    pub tenants: bool,
    /// Whether the application also writes events as logical decoding messages.
    pub messages: bool,
    /// Whether the initial tables are made to qualify for `on_slot_lost: recover`.
    pub is_recoverable: bool,
    /// Whether the relays delete processed rows in the background.
    pub retention: bool,
    /// The database's configuration, such as its default isolation level and whether it has a
    /// pooler.
    pub database: Database,
}

pub struct Walk<'a> {
    pub options: &'a Options,
    /// The initialized PostgreSQL clusters, one per version, which the walk copies instead of
    /// running `initdb`.
    pub templates: &'a ClusterTemplates,
    pub scenario: Scenario,
    pub rng: StdRng,
    pub relays: Vec<Relay>,
    pub tables: Vec<Table>,
    /// The ledger.
    pub events: Vec<Event>,
    /// The ledger indexes, or *numbers*, of the scheduled events that actions may still reschedule
    /// or cancel.
    pub scheduled: Vec<usize>,
    /// The highest event number that has been delivered, by relay, sink and key.
    pub newest_delivered: BTreeMap<KeyAtSink, usize>,
    /// The record that each sink has received last for each relay and key. A settle point checks
    /// that it is the key's newest event, and then clears this map.
    pub last_records: BTreeMap<KeyAtSink, LastRecord>,
    /// The recent faults that can explain a late record.
    pub delays: Delays,
    /// The records in Kafka, and what can explain a duplicate among them.
    pub duplicates: Duplicates,
    /// How many keys of each source get no more events. The walk retires keys so that their last
    /// records stay last. Otherwise, a relay could wrongly end a key on an old event, and the
    /// key's next event would hide that.
    pub retired_keys: usize,
    /// The active faults, each with the step that ends it.
    pub faults: Vec<(u64, Fault)>,
    /// The version of the relays' configuration. Incrementing it makes the undeliverable events
    /// deliverable.
    pub generation: usize,
    pub schema_registry: MockRegistry,
    pub span_collector: MockCollector,
    /// How many versions of the Avro schema are registered.
    pub schema_versions: u32,
    /// Whether new processes use the previous release, in `CHAOS_OLD_BIN`.
    pub runs_old_binary: bool,
    /// The harness's own SQL session, for checks and DDL.
    pub sql: SqlSession,
    /// The SQL session that commits the events of transactions that do not stay open.
    pub application: SqlSession,
    pub pooler: Option<Pooler>,
    /// Relays reach PostgreSQL through this proxy, which injects network faults.
    pub postgres_proxy: Proxy,
    pub server: Server,
    pub destinations: [Destination; 2],
    /// The number of actions performed, including the current one.
    pub step: u64,
    /// The step of the last settle point.
    pub settled_at: u64,
    /// The name of the current action.
    pub action: &'static str,
    /// One line for each step, for the report of a failure.
    pub step_log: String,
    pub processes_started: usize,
    pub log_dir: PathBuf,
    /// The counters of the final report, by section and name.
    pub totals: Totals,
}

impl<'a> Walk<'a> {
    pub fn new(
        seed: u64,
        options: &'a Options,
        templates: &'a ClusterTemplates,
        logs: PathBuf,
    ) -> Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        // Any five consecutive seeds cover every kind of sink, and ten do so both with polling and
        // with WAL streaming.
        let sink_kinds = Broker::ALL.len() as u64;
        let broker = |n: u64| Broker::ALL[(n % sink_kinds) as usize];
        // Each sink gets both modes. With five sinks, for example, seeds 0 and 5 have the same
        // first sink, but only seed 0 polls.
        let polls = (seed % sink_kinds + seed / sink_kinds) & 1 == 0 && !options.has_uuid_tables;
        let scenario = Scenario {
            polls,
            // The odd seeds read the WAL, so this holds for 1, 3 and 5 of every eight seeds.
            // Earlier releases lose such events.
            deletes_at_once: !polls
                && seed % 8 != 7
                && options.is_enabled("delete_at_once")
                && options.old_binary.is_none(),
            sinks: [broker(seed), broker(rng.random::<u32>().into())],
            // Every third seed turns merging off.
            merges_requests: seed % 3 != 1,
            // Every seventh seed tests old timestamps in WAL mode instead.
            has_findable_records: seed % 7 != 1,
            // Two of every four seeds omit a member, so that both modes do. The old binary does not
            // know the setting.
            omits_member: seed % 4 >= 2 && options.old_binary.is_none(),
            postgres: if rng.random() { Version::Oldest } else { Version::Newest },
            tenants: rng.random_bool(0.6),
            // Every third seed is recoverable. That rules out logical messages, which cannot be
            // read from a table after a slot is lost.
            messages: rng.random_bool(0.5) && !seed.is_multiple_of(3),
            is_recoverable: seed.is_multiple_of(3) && !options.has_uuid_tables,
            retention: rng.random_bool(0.3),
            // The variable `CHAOS_DATABASE` can fix the database's configuration. A random
            // configuration comes from a separate generator, seeded with the inverted
            // seed, so that setting the variable does not shift the walk's other random choices.
            database: (options.database.clone())
                .unwrap_or_else(|| Database::random(&mut StdRng::seed_from_u64(!seed))),
        };

        let server = Server::create(
            templates.copy(scenario.postgres)?,
            scenario.database.setup_sql(),
            &logs,
        )?;
        let proxy = RUNTIME.block_on(Proxy::start(server.port));
        let pooler =
            scenario.database.pooler.then(|| Pooler::start(&server.cluster, proxy.port(), &logs));
        let registry = RUNTIME.block_on(MockRegistry::start());

        let create_destination = |broker: Broker| -> Result<Destination> {
            let mut destination = Destination::create(broker)?;
            if matches!(broker, Broker::Kafka) && !scenario.merges_requests {
                destination.sink["kafka"]["merge_requests"] = false.into();
            }
            if matches!(broker, Broker::Kafka) && !options.prevents_duplicates {
                destination.sink["kafka"]["prevent_duplicates"] = false.into();
            }
            Ok(destination)
        };
        let destinations =
            [create_destination(scenario.sinks[0])?, create_destination(scenario.sinks[1])?];

        Ok(Self {
            options,
            templates,
            relays: Vec::new(),
            tables: Vec::new(),
            events: Vec::new(),
            scheduled: Vec::new(),
            newest_delivered: BTreeMap::new(),
            last_records: BTreeMap::new(),
            delays: Delays::default(),
            duplicates: Duplicates::default(),
            retired_keys: 0,
            faults: Vec::new(),
            generation: 0,
            // This registers version 1, and returns its number.
            schema_versions: schemas::register_version(&registry, 1),
            schema_registry: registry,
            span_collector: RUNTIME.block_on(MockCollector::start()),
            runs_old_binary: rng.random_bool(0.7) && options.old_binary.is_some(),
            sql: server.connect()?,
            application: server.connect_as_application()?,
            pooler: pooler.transpose()?,
            postgres_proxy: proxy,
            server,
            destinations,
            step: 0,
            settled_at: 0,
            action: "",
            step_log: String::new(),
            processes_started: 0,
            log_dir: logs,
            totals: Totals::default(),
            scenario,
            rng,
        })
    }

    pub fn run(&mut self) -> Result {
        let mut seed_generator = StdRng::from_rng(&mut self.rng);
        self.set_up()?;
        for _ in 0..self.options.actions_per_walk * MAX_DRAWS_PER_ACTION {
            // Each draw has its own generator, so timing in one step does not shift later draws.
            self.rng = StdRng::from_rng(&mut seed_generator);
            let action =
                *self.options.enabled_actions.choose_weighted(&mut self.rng, |it| it.weight)?;
            let is_allowed = !self.runs_old_binary || action.suits_old_binary();
            let is_performed = is_allowed && self.perform(action)?;
            if !is_performed {
                // A relay that is down can make every enabled action impossible, so sometimes end
                // all faults.
                if self.rng.random_bool(0.05) {
                    let last_possible_step = u64::MAX;
                    self.end_faults_due_by(last_possible_step)?;
                    self.let_relays_work()?;
                }
                continue;
            }

            self.let_relays_work()?;
            self.check_invariants()?;
            if self.step.is_multiple_of(STEPS_PER_CHECKPOINT) {
                self.check_checkpoint()?;
            }
            if self.step.is_multiple_of(STEPS_PER_RETIRED_KEY) {
                self.retired_keys += 1;
            }
            if self.step == self.options.actions_per_walk {
                break;
            } else if self.step >= self.settled_at + ACTIONS_PER_SETTLE_POINT {
                self.run_settle_point()?;
            }
        }
        self.run_settle_point()
    }

    fn set_up(&mut self) -> Result {
        self.log_step(if self.runs_old_binary { "set up with the old binary" } else { "set up" });
        let polls = self.scenario.polls;
        let table_count = if self.scenario.tenants { 2 } else { 1 };
        for index in 0..table_count {
            let mut shape = Shape::random(&mut self.rng, polls);
            if self.scenario.is_recoverable {
                // A recovery needs a transaction ID column and a serial column that orders the
                // rows.
                shape.xid = true;
                shape.seq = true;
            }
            let is_tenant = index > 0;
            let table = self.create_table(is_tenant, shape)?;
            self.write_existing_rows(table)?;
        }

        let first_sink = 0;
        if self.scenario.deletes_at_once {
            self.add_relay_beside_deletions(first_sink)?;
        } else {
            let sends_existing = self.rng.random() && self.options.is_enabled("init");
            self.add_relay(polls, first_sink, sends_existing)?;
        }
        // Drop a column from the schedule table, because later actions change its type only in the
        // outbox.
        self.prepare_schedule()?;
        self.await_streaming();
        Ok(())
    }

    /// Performs an action on a random relay. Returns false if it was impossible, and then does not
    /// count the step.
    fn perform(&mut self, action: &Action) -> Result<bool> {
        let index = self.pick(&self.live_relays()).ok_or("no relay is left")?;
        let relay = &self.relays[index];
        let mode = if relay.polls { "polling" } else { "WAL" };
        let broker = self.scenario.sinks[relay.sink];
        let state = if relay.is_streaming() { "streaming" } else { "not streaming" };
        let shards = relay.shards.to_string();

        let log_len_before = self.step_log.len();
        self.step += 1;
        self.action = action.name;
        let started = Instant::now();
        self.log_step(&format!("{} r{index} ({mode})", action.name));
        let log_len_with_heading = self.step_log.len();

        // Commit a few events just before the action, so that events are in flight.
        self.write()?;
        if !(action.run)(self, index)? {
            self.step -= 1;
            // Remove the step's heading, unless the action has logged something after it.
            if self.step_log.len() == log_len_with_heading {
                self.step_log.truncate(log_len_before);
            } else {
                self.log_detail("not counted");
            }
            return Ok(false);
        }

        self.totals.add("actions", action.name, 1);
        let milliseconds = started.elapsed().as_millis().try_into()?;
        self.totals.add("milliseconds by group", action.group, milliseconds);
        self.totals.add("actions by mode and broker", format!("{mode}, {broker:?}"), 1);
        self.totals.add("actions by relay state", state, 1);
        self.totals.add("actions by shard count", shards, 1);
        self.totals.add("walks", "actions", 1);
        Ok(true)
    }

    /// Ends the faults that are due, restarts missing instances, and usually applies the fixes that
    /// the relays report.
    pub fn let_relays_work(&mut self) -> Result {
        if self.rng.random() {
            self.write()?;
        }
        self.end_faults_due_by(self.step)?;

        let is_operator_present = self.rng.random_bool(0.75);
        for relay in self.live_relays() {
            self.start_missing_instances(relay)?;
            if is_operator_present {
                let additional_fixes = "";
                self.apply_fixes(relay, additional_fixes)?;
            }
        }
        if is_operator_present {
            self.await_streaming();
        }
        pause_ms(self.rng.random_range(0..150));
        Ok(())
    }

    /// Waits briefly for the running relays to start streaming, so that the next fault hits them
    /// while they work.
    fn await_streaming(&mut self) {
        let is_starting = |relay: &mut Relay| {
            relay
                .instances
                .iter_mut()
                .any(|instance| !instance.frozen && instance.process.is_running())
                && !relay.is_streaming()
        };
        // An active fault may keep a relay from streaming, so the wait is shorter then.
        let max_checks = if self.faults.is_empty() { 15 } else { 5 };
        for _ in 0..max_checks {
            if !self.relays.iter_mut().any(is_starting) {
                return;
            }
            pause_ms(100);
        }
    }

    /// Reopens the walk's own SQL sessions, for example after PostgreSQL has restarted.
    pub fn reconnect(&mut self) -> Result {
        self.sql = self.server.connect()?;
        self.application = self.server.connect_as_application()?;
        Ok(())
    }

    /// Returns the indexes of the relays that `pgoutbox drop` has not removed, whether or not they
    /// are running.
    pub fn live_relays(&self) -> Vec<usize> {
        (0..self.relays.len()).filter(|&relay| !self.relays[relay].dropped).collect()
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> Option<T> {
        choices.choose(&mut self.rng).copied()
    }

    /// Runs SQL and adds it to the step log. Returns false if a lock prevented it.
    pub fn execute_unless_locked(&mut self, sql: &str) -> Result<bool> {
        let done = self.sql.execute_unless_locked(sql)?;
        if done {
            self.log_detail(sql);
        }
        Ok(done)
    }

    /// Returns the current step and the time of day in UTC, which the processes' logs also use.
    pub fn step_and_time(&self) -> String {
        let (hour, minute, second, milli) = OffsetDateTime::now_utc().to_hms_milli();
        format!("#{} {hour:02}:{minute:02}:{second:02}.{milli:03}", self.step)
    }

    pub fn log_step(&mut self, name: &str) {
        self.step_log += &format!("\n    {} {name}", self.step_and_time());
    }

    /// Appends a detail to the current line of the step log.
    pub fn log_detail(&mut self, detail: impl AsRef<str>) {
        self.step_log += " | ";
        self.step_log += detail.as_ref();
    }
}
