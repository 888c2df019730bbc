//! Starts, stops and queries the relay processes of a chaos walk, and runs pgoutbox commands for
//! them.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use rand::RngExt;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::Result;
use crate::actions::pausing::ConfirmedPause;
use crate::common::amazon::DUMMY_AWS_ENVIRONMENT;
use crate::common::binary::Binary;
use crate::common::blocking::{RUNTIME, pause_ms};
use crate::common::http;
use crate::common::port::free_ports;
use crate::common::process::{Process, launcher};
use crate::faults::Fault;
use crate::incomplete::IncompleteList;
use crate::ledger::{Exposure, Source};
use crate::operator::LONG_TIMEOUT_MS;
use crate::resends::ResendSetup;
use crate::walk::Walk;

pub const MAX_SHARDS: u16 = 4;

/// The header `process` of the records that must be the same from every process. No process has
/// this number.
pub const UNNAMED_PROCESS: usize = 0;

/// The longest retry period, backoff and interval between audits of a relay for which
/// [`Relay::has_short_waits`] is set.
pub const SHORT_WAIT_MILLISECONDS: u64 = 1000;

#[derive(Clone, Copy, PartialEq)]
pub struct Shard {
    pub index: u16,
    /// The number of shards in the set.
    pub count: u16,
}

impl Shard {
    /// Returns the name of the shard's slot and publication.
    pub fn name(self, relay: usize) -> String {
        let Self { index, count: of } = self;
        if of == 1 { format!("r{relay}") } else { format!("r{relay}_{index}of{of}") }
    }
}

/// A relay's intended configuration and its running instances. All instances of a shard but one are
/// standbys.
#[derive(Default)]
pub struct Relay {
    /// Whether the relay polls its tables instead of reading the WAL.
    pub polls: bool,
    /// The number of shards, which is 1 for an ordinary relay.
    pub shards: u16,
    /// The index of the sink that the routes use, 0 or 1.
    pub sink: usize,
    /// How often the sinks have been renamed. The number is part of their names.
    pub sink_renames: usize,
    /// Whether the other sink is also configured, although no route uses it.
    pub keeps_unused_sink: bool,
    /// Whether the relay has never used WAL mode. Only then does it connect through the walk's
    /// pooler, because draining a slot needs a direct connection.
    pub has_only_polled: bool,
    /// `window.events`, if it is not the default.
    pub window: Option<usize>,
    /// `parking.max_events`, if it is not the default.
    pub max_parked_events: Option<usize>,
    /// `parking.max_attempts`, if there is a limit.
    pub max_attempts: Option<u32>,
    /// Whether new instances apply their limit on large parked events to every event.
    pub treats_events_as_large: bool,
    /// `max_rate` of each shard, if there is a limit.
    pub max_rate: Option<usize>,
    /// Whether new instances limit their waits to [`SHORT_WAIT_MILLISECONDS`].
    pub has_short_waits: bool,
    /// Whether new instances count as having the same configuration, although their links differ.
    pub has_shared_digest: bool,
    /// Whether the configuration has `large_transactions: stream`.
    pub streams_large_transactions: bool,
    pub has_standby: bool,
    /// Whether commands contact the standby of each shard instead of its streaming instance.
    pub commands_go_to_standby: bool,
    /// Whether the walk has run `pgoutbox pause` for this relay.
    pub was_ever_paused: bool,
    /// The pause for which `pgoutbox pause` has reported that nothing is in flight. The walk
    /// checks that its sinks receive no later events.
    pub confirmed_pause: Option<ConfirmedPause>,
    /// The numbers of the processes that have lost the stream for good, and whose earlier records
    /// have all been read. No further record may come from them.
    pub superseded_processes: Vec<usize>,
    /// Whether `pgoutbox drop` has removed the relay.
    pub dropped: bool,
    pub instances: Vec<Instance>,
    /// The exposure of all sources, including those added later.
    pub exposure_of_all_sources: Option<Exposure>,
    /// The exposures of single tables, by table index.
    pub table_exposures: BTreeMap<usize, Exposure>,
    /// The last output of an instance that exited without being stopped.
    pub exit_message: String,
    /// The keys that resends have listed as incomplete, and the faults that justify that.
    pub incomplete: IncompleteList,
    /// The routes and tables as they were when `incomplete` was last checked. A change to them can
    /// justify a new incomplete key.
    pub resend_setup: ResendSetup,
}

impl Relay {
    /// Of the exposures that apply to `source`, returns the one that weakens the guarantees most.
    /// `Exposure::Gap` always applies to a polling relay, which has no slot.
    pub fn exposure(&self, source: Source) -> Option<Exposure> {
        let table = source.and_then(|table| self.table_exposures.get(&table).copied());
        let polling = self.polls.then_some(Exposure::Gap);
        [polling, self.exposure_of_all_sources, table].into_iter().flatten().max()
    }

    /// Returns a sink's name. It includes the number of renames so far, so that each rename gives a
    /// new name.
    pub fn sink_name(&self, sink: usize) -> String {
        format!("sink{sink}_{}", self.sink_renames)
    }

    /// Kills all instances, by dropping their processes.
    pub fn kill_instances(&mut self) {
        self.instances.clear();
    }

    pub fn all_shards(&self) -> Vec<Shard> {
        (0..self.shards).map(|index| Shard { index, count: self.shards }).collect()
    }

    pub fn instances_of(&self, shard: Shard) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(move |instance| instance.shard == shard)
    }

    /// Returns the base port and the status of the shard's instance that is streaming, if there is
    /// one.
    pub fn streaming_port_and_status(&self, shard: Shard) -> Option<(u16, Value)> {
        let mut statuses =
            self.instances_of(shard).filter_map(|it| Some((it.base_port, it.status()?)));
        statuses.find(|(_, status)| status["state"] == "streaming")
    }

    /// Returns the base port of the shard's instance that commands contact, if there is one.
    fn port_for_commands(&self, shard: Shard) -> Option<u16> {
        let state = if self.commands_go_to_standby { "standby" } else { "streaming" };
        self.instances_of(shard).find(|it| it.is_in_state(state)).map(|it| it.base_port)
    }

    pub fn is_streaming(&self) -> bool {
        self.all_shards().into_iter().all(|shard| self.streaming_port_and_status(shard).is_some())
    }
}

/// A pgoutbox process, which runs either a relay or a command. Dropping it kills the process.
pub struct Instance {
    pub process: Process,
    /// The process's serial number in the walk. It is in the names of its files, and may be in the
    /// header `process` of its records.
    pub number: usize,
    /// The configuration at the start, or null if a reload may have changed it.
    pub config: Value,
    /// Whether the process is suspended by SIGSTOP.
    pub frozen: bool,
    pub shard: Shard,
    /// The HTTP port in the configuration. The instance listens on this port plus its shard index.
    base_port: u16,
    /// The executable and the path of its configuration file.
    binary: Binary,
}

impl Instance {
    pub fn status(&self) -> Option<Value> {
        serde_json::from_str(&self.http_get("/status")?).ok()
    }

    pub fn is_in_state(&self, state: &str) -> bool {
        self.status().is_some_and(|status| status["state"] == state)
    }

    /// Sends a POST request. Returns its status code, or `None` if the instance does not answer.
    pub fn http_post(&self, path: &str, json: &str) -> Option<u16> {
        let request = http::exchange(self.base_port + self.shard.index, "POST", path, json);
        let limit = Duration::from_millis(LONG_TIMEOUT_MS);
        let answer = RUNTIME.block_on(async { timeout(limit, request).await });
        let (status_code, _body) = answer.ok()??;
        Some(status_code)
    }

    /// Returns the body of an HTTP endpoint, or `None` if the instance does not answer.
    pub fn http_get(&self, path: &str) -> Option<String> {
        if self.frozen {
            return None;
        }
        let request = http::get(self.base_port + self.shard.index, path);
        let answer = RUNTIME.block_on(async { timeout(Duration::from_secs(2), request).await });
        let response = answer.ok()?;
        response.map(|(_status, body)| body)
    }

    /// Rewrites the configuration file, and sends SIGHUP if the instance answers. Returns whether
    /// it sent the signal.
    pub fn reload(&mut self, config: &Value) -> Result<bool> {
        write_config_file(&self.binary, config, self.base_port, self.number);
        Ok(self.status().is_some() && self.process.try_signal(Signal::HUP))
    }

    pub fn log(&self) -> Result<String> {
        let (_, log) = self.process.output();
        Ok(log)
    }

    /// Makes `worker` panic when it next runs. Only a build with the feature `sabotage` obeys.
    pub fn request_panic(&self, worker: &str) -> Result {
        Ok(fs::write(self.binary.config.with_extension("panic"), worker)?)
    }

    /// Requests a graceful stop, also from a frozen process, and kills it after 2 s.
    pub fn terminate(mut self) {
        self.process.try_signal(Signal::TERM);
        self.process.try_signal(Signal::CONT);
        self.process.wait_for_exit(2000);
    }
}

/// The exit code of a pgoutbox command, and what it has printed.
pub struct Output {
    /// `None` if the command was killed.
    pub code: Option<i32>,
    pub text: String,
}

/// Writes a process's configuration file, with its HTTP port. A route without the header `process`
/// gets one that names the process.
fn write_config_file(binary: &Binary, config: &Value, port: u16, process: usize) {
    let mut config = config.clone();
    for route in config["routes"].as_array_mut().into_iter().flatten() {
        if route["headers"]["process"].is_null() {
            route["headers"]["process"] = json!(process.to_string());
        }
    }
    config["http"] = json!({"listen": format!("127.0.0.1:{port}")});
    // A release build takes the harness's token only from its file. Otherwise the commands use the
    // stored token, whatever faults the walk causes.
    if std::env::var_os("CHAOS_BIN").is_some() {
        config["http"]["token"] = json!(http::TOKEN);
    }
    binary.configure(&format!("{config:#}"));
}

impl Walk<'_> {
    /// Starts pgoutbox with `args`, of which the first is the subcommand, and with `port` as its
    /// HTTP base port. The result has the shard index 0, which the caller replaces if necessary.
    fn spawn(&mut self, relay: usize, args: &[&str], config: Value, port: u16) -> Result<Instance> {
        self.processes_started += 1;
        let name = format!("{:03}-r{relay}-{}", self.processes_started, args[0]);
        let program = match &self.options.old_binary {
            Some(old_binary) if self.runs_old_binary => old_binary.clone(),
            _ => self.options.binary.clone(),
        };
        if self.runs_old_binary {
            self.duplicates.old_processes.insert(self.processes_started);
        }
        let binary = Binary { program, config: self.log_dir.join(format!("{name}.yaml")) };
        write_config_file(&binary, &config, port, self.processes_started);

        // The launcher is a wrapper that kills the program when this thread ends.
        let mut command = binary.command_with_launcher(launcher(), args);
        command.envs(DUMMY_AWS_ENVIRONMENT);
        command.env("PGPASSFILE", self.log_dir.join("pgpass"));
        command.env("PGOUTBOX_PANIC_FILE", binary.config.with_extension("panic"));
        command.env("OTEL_EXPORTER_OTLP_ENDPOINT", &self.span_collector.url);
        // Export the spans every 200 ms.
        command.env("OTEL_BSP_SCHEDULE_DELAY", "200");
        if self.relays[relay].has_short_waits && args[0] == "run" {
            command.env("PGOUTBOX_MAX_WAIT_MS", SHORT_WAIT_MILLISECONDS.to_string());
        }
        // A process can have only one sabotage, so that of the whole walk goes first.
        if self.relays[relay].treats_events_as_large
            && std::env::var_os("PGOUTBOX_SABOTAGE").is_none()
        {
            command.env("PGOUTBOX_SABOTAGE", "treat_events_as_large");
        }
        if self.relays[relay].has_shared_digest {
            command.env("PGOUTBOX_CONFIG_DIGEST", "shared");
        }
        // Two test switches make rare code run often. Two in three processes resize their Kafka
        // producer pool every 700 ms, and one in two stops monitoring an idle Kafka topic
        // without the usual delay.
        if !self.processes_started.is_multiple_of(3) {
            command.env("PGOUTBOX_RESIZE_MS", "700");
        }
        if self.processes_started.is_multiple_of(2) {
            command.env("PGOUTBOX_RETIRE_TOPICS", "1");
        }
        // These commands connect as the superuser.
        if ["init", "drop", "reshard"].contains(&args[0]) {
            command.args(["--url", &self.server.url()]);
        }

        self.log_detail([&[name.as_str()], &args[1..]].concat().join(" "));
        let process = Process::start(command, &binary.config.with_extension("log"));
        let shard = Shard { index: 0, count: self.relays[relay].shards };
        Ok(Instance {
            process,
            number: self.processes_started,
            config,
            frozen: false,
            shard,
            base_port: port,
            binary,
        })
    }

    pub fn write_password_file(&self, password: &str) -> Result {
        let path = self.log_dir.join("pgpass");
        fs::write(&path, format!("*:*:*:relay:{password}\n"))?;
        Ok(fs::set_permissions(path, Permissions::from_mode(0o600))?)
    }

    /// Runs a pgoutbox command, and kills it after `timeout_ms`.
    pub fn run_command(&mut self, relay: usize, args: &[&str], timeout_ms: u64) -> Result<Output> {
        let child = self.start_command(relay, args)?;
        self.await_or_kill_command(child, args[0], timeout_ms)
    }

    /// Gives the instance numbered `process` the current configuration with `pgoutbox reload`, and
    /// kills the command after `timeout_ms`.
    pub fn run_reload_command(
        &mut self,
        relay: usize,
        process: usize,
        timeout_ms: u64,
    ) -> Result<Output> {
        let config = self.config(relay);
        let instance = self.relays[relay].instances.iter_mut().find(|it| it.number == process);
        let instance = instance.ok_or("no such instance")?;
        write_config_file(&instance.binary, &config, instance.base_port, process);
        // The instance may reject the reload, so the next settle point has to restart it.
        if instance.config != config {
            instance.config = Value::Null;
        }

        // The command needs the instance's own file, because it fails if their texts differ.
        let url = format!("http://127.0.0.1:{}", instance.base_port + instance.shard.index);
        let command = instance.binary.command_with_launcher(launcher(), &["reload", "--url", &url]);
        let log = self.log_dir.join(format!("{process:03}-r{relay}-reload.log"));
        self.log_detail(format!("reload process {process}"));
        self.await_or_kill_process(Process::start(command, &log), "reload", timeout_ms)
    }

    /// Starts a command that connects to PostgreSQL directly, and over HTTP to one instance of each
    /// shard, which is usually the streaming one.
    pub fn start_command(&mut self, relay: usize, args: &[&str]) -> Result<Instance> {
        // This is the first of `MAX_SHARDS` consecutive free ports. It is the base port for shards
        // without an instance to contact.
        let unused_port = free_ports(MAX_SHARDS);
        let mut ports = Vec::new();
        let mut urls = Vec::new();
        for shard in self.relays[relay].all_shards() {
            let port = self.relays[relay].port_for_commands(shard).unwrap_or(unused_port);
            ports.push(port);
            urls.push(format!("http://127.0.0.1:{}", port + shard.index));
        }
        let urls = urls.join(",");

        let mut args = args.to_vec();
        // A command derives each shard's address from the one base port in its configuration.
        // Shards that did not start together have different base ports, so the commands
        // that contact them need the list of URLs.
        if ["parked", "resend"].contains(&args[0]) && ports.iter().any(|&port| port != ports[0]) {
            args.extend(["--url", &urls]);
        }
        let postgres_port = self.server.port;
        let http_base_port = ports[0];
        self.spawn(relay, &args, self.config_with_port(relay, postgres_port), http_base_port)
    }

    /// Waits for a command, kills it after `timeout_ms`, and counts its result under `name`. Fails
    /// if it has panicked.
    pub fn await_or_kill_command(
        &mut self,
        child: Instance,
        name: &str,
        timeout_ms: u64,
    ) -> Result<Output> {
        self.await_or_kill_process(child.process, name, timeout_ms)
    }

    fn await_or_kill_process(
        &mut self,
        mut process: Process,
        name: &str,
        timeout_ms: u64,
    ) -> Result<Output> {
        let code = process.wait_for_exit(timeout_ms).and_then(|status| status.code());
        let (_, text) = process.output();
        self.log_detail(code.map_or("interrupted".to_owned(), |code| format!("exit {code}")));
        let result =
            code.map_or("interrupted", |code| if code == 0 { "succeeded" } else { "failed" });
        self.totals.add("commands", format!("{name} {result}"), 1);
        if text.contains("panicked at") {
            return Err(format!("panic: {text}").into());
        }
        Ok(Output { code, text })
    }

    /// Returns the names of a relay's slots, which are also those of its publications.
    pub fn slots(&self, relay: usize) -> Vec<String> {
        self.relays[relay].all_shards().into_iter().map(|shard| shard.name(relay)).collect()
    }

    pub fn pick_slot(&mut self, relay: usize) -> String {
        let of = self.relays[relay].shards;
        Shard { index: self.rng.random_range(0..of), count: of }.name(relay)
    }

    /// Starts missing instances, as a service manager would, and keeps the last six log lines of
    /// one that has exited.
    pub fn start_missing_instances(&mut self, relay: usize) -> Result {
        for mut instance in std::mem::take(&mut self.relays[relay].instances) {
            if instance.process.is_running() {
                self.relays[relay].instances.push(instance);
                continue;
            }
            let log = instance.log()?;
            if log.contains("panicked at") {
                return Err(format!("panic: {log}").into());
            }
            let lines: Vec<_> = log.lines().collect();
            self.relays[relay].exit_message = lines[lines.len().saturating_sub(6)..].join("\n");
            self.log_detail(format!("r{relay} exited"));
        }

        // An action may keep the relay down on purpose.
        if self.has_fault(|fault| matches!(fault, Fault::Down { relay: down } if *down == relay)) {
            return Ok(());
        }

        // The first pass gives each shard one instance, and the second a standby.
        let instances_per_shard = if self.relays[relay].has_standby { 2 } else { 1 };
        for wanted in 1..=instances_per_shard {
            let mut missing = self.relays[relay].all_shards();
            missing.retain(|&shard| self.relays[relay].instances_of(shard).count() < wanted);
            if missing.is_empty() {
                continue;
            }
            let config = self.config(relay);
            let instances = self.start_instances(relay, missing, &config)?;
            self.relays[relay].instances.extend(instances);
        }
        Ok(())
    }

    /// Starts one instance for each of `shards`, and leaves them to the caller.
    pub fn start_instances(
        &mut self,
        relay: usize,
        shards: Vec<Shard>,
        config: &Value,
    ) -> Result<Vec<Instance>> {
        let port = free_ports(MAX_SHARDS);
        let mut instances = Vec::new();
        for shard in shards {
            let index = shard.index.to_string();
            let args: &[&str] =
                if shard.count == 1 { &["run"] } else { &["run", "--shard", &index] };
            let instance = self.spawn(relay, args, config.clone(), port)?;
            instances.push(Instance { shard, ..instance });
        }
        Ok(instances)
    }

    pub fn stop(&mut self, relay: usize) {
        self.log_detail(format!("stop r{relay}"));
        self.relays[relay].instances.drain(..).for_each(Instance::terminate);
    }

    pub fn restart(&mut self, relay: usize) -> Result {
        self.stop(relay);
        self.start_missing_instances(relay)
    }

    /// Starts new instances before stopping the old ones, and writes events while both run.
    pub fn rolling_restart(&mut self, relay: usize) -> Result {
        let outgoing = std::mem::take(&mut self.relays[relay].instances);
        self.start_missing_instances(relay)?;
        for _ in 0..2 {
            self.write()?;
            pause_ms(200);
        }
        self.log_detail(format!("stop outgoing r{relay}"));
        outgoing.into_iter().for_each(Instance::terminate);
        Ok(())
    }
}
