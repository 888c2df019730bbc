//! Relays, their processes and their commands.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use rand::Rng;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::Result;
use crate::common::binary::Binary;
use crate::common::blocking::{RUNTIME, pause};
use crate::common::http;
use crate::common::port::free_ports;
use crate::common::process::{Process, launcher};
use crate::faults::Fault;
use crate::incomplete::IncompleteList;
use crate::ledger::{Exposure, Source};
use crate::resends::ResendSetup;
use crate::walk::Walk;

pub const MAX_SHARDS: u16 = 4;

/// The limit for retries, backoffs and pauses between audits with [`Relay::has_short_waits`].
pub const SHORT_WAIT_MILLISECONDS: u64 = 1000;

#[derive(Clone, Copy, PartialEq)]
pub struct Shard {
    pub index: u16,
    pub of: u16,
}

impl Shard {
    /// The name of the shard's slot and publication.
    pub fn name(self, relay: usize) -> String {
        let Self { index, of } = self;
        if of == 1 { format!("r{relay}") } else { format!("r{relay}_{index}of{of}") }
    }
}

/// A slot name with its configuration. All instances of a shard but one are standbys.
#[derive(Default)]
pub struct Relay {
    pub polls: bool,
    /// 1 for an ordinary relay.
    pub shards: u16,
    pub sink: usize,
    pub sink_renames: usize,
    pub keeps_unused_sink: bool,
    /// Connects through the walk's pooler, if there is one. Draining a slot needs a direct connection.
    pub has_only_polled: bool,
    /// `window.events`, if it is not the default.
    pub window: Option<usize>,
    /// `max_rate` of each shard, if there is a limit.
    pub max_rate: Option<usize>,
    /// Applies to new instances.
    pub has_short_waits: bool,
    /// `large_transactions: stream`.
    pub streams: bool,
    pub has_standby: bool,
    pub dropped: bool,
    pub instances: Vec<Instance>,
    /// Applies to all sources, including those added later.
    pub exposed: Option<Exposure>,
    pub exposed_tables: BTreeMap<usize, Exposure>,
    /// The last output of an instance that exited by itself.
    pub exit_message: String,
    pub incomplete: IncompleteList,
    /// As of the latest check of `incomplete`.
    pub resend_setup: ResendSetup,
}

impl Relay {
    pub fn exposure(&self, source: Source) -> Option<Exposure> {
        let table = source.and_then(|table| self.exposed_tables.get(&table).copied());
        self.polls.then_some(Exposure::Gap).max(self.exposed).max(table)
    }

    pub fn set(&self) -> Vec<Shard> {
        (0..self.shards).map(|index| Shard { index, of: self.shards }).collect()
    }

    pub fn instances_of(&self, shard: Shard) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(move |instance| instance.shard == shard)
    }

    /// The configured port and the status of a shard's instance that is streaming.
    pub fn streaming(&self, shard: Shard) -> Option<(u16, Value)> {
        let mut statuses = self.instances_of(shard).filter_map(|it| Some((it.port, it.status()?)));
        statuses.find(|(_, status)| status["state"] == "streaming")
    }

    pub fn is_streaming(&self) -> bool {
        self.set().into_iter().all(|shard| self.streaming(shard).is_some())
    }
}

pub struct Instance {
    pub process: Process,
    /// Counts the walk's processes. It is in the names of the instance's files, and in the header `process` of its records.
    pub number: usize,
    pub config: Value,
    pub frozen: bool,
    pub shard: Shard,
    /// As configured. The instance listens on this port plus its shard index.
    port: u16,
    binary: Binary,
}

impl Instance {
    pub fn status(&self) -> Option<Value> {
        serde_json::from_str(&self.get("/status")?).ok()
    }

    pub fn get(&self, path: &str) -> Option<String> {
        if self.frozen {
            return None;
        }
        let request = http::get(self.port + self.shard.index, path);
        let answer = RUNTIME.block_on(async { timeout(Duration::from_secs(2), request).await });
        Some(answer.ok()??.1)
    }

    pub fn reload(&mut self, config: &Value) -> Result<bool> {
        configure(&self.binary, config, self.port, self.number);
        Ok(self.status().is_some() && self.process.send(Signal::HUP))
    }

    pub fn log(&self) -> Result<String> {
        Ok(self.process.output().1)
    }

    pub fn terminate(mut self) {
        self.process.send(Signal::TERM);
        self.process.send(Signal::CONT);
        self.process.wait_for_exit(2000);
    }
}

pub struct Output {
    /// `None` if the command was killed.
    pub code: Option<i32>,
    pub text: String,
}

fn configure(binary: &Binary, config: &Value, port: u16, process: usize) {
    let mut config = config.clone();
    let sinks = config["sinks"].clone();
    for route in config["routes"].as_array_mut().into_iter().flatten() {
        // Headers are part of the deduplication ID, so such a receiver must get the same ones from every process.
        let sink = &sinks[route["sink"].as_str().unwrap_or_default()];
        let deduplicates = sink.get("http").is_some() || sink.get("nats").is_some();
        let named_process = if deduplicates { 0 } else { process };
        route["headers"]["process"] = json!(named_process.to_string());
    }
    config["http"] = json!({"listen": format!("127.0.0.1:{port}")});
    binary.configure(&format!("{config:#}"));
}

impl Walk<'_> {
    fn spawn(&mut self, relay: usize, args: &[&str], config: Value, port: u16) -> Result<Instance> {
        self.processes += 1;
        let name = format!("{:03}-r{relay}-{}", self.processes, args[0]);
        let old = self.options.old_binary.as_ref().filter(|_| self.runs_old_binary);
        let program = old.unwrap_or(&self.options.binary).clone();
        let binary = Binary { program, config: self.logs.join(format!("{name}.yaml")) };
        configure(&binary, &config, port, self.processes);
        let mut command = binary.command_in(launcher(), args);
        command.env("PGPASSFILE", self.logs.join("pgpass"));
        command.env("OTEL_EXPORTER_OTLP_ENDPOINT", &self.collector.url);
        command.env("OTEL_BSP_SCHEDULE_DELAY", "200");
        if self.relays[relay].has_short_waits && args[0] == "run" {
            command.env("PGOUTBOX_MAX_WAIT_MS", SHORT_WAIT_MILLISECONDS.to_string());
        }
        if !self.processes.is_multiple_of(3) {
            command.env("PGOUTBOX_RESIZE_MS", "700");
        }
        if self.processes.is_multiple_of(2) {
            command.env("PGOUTBOX_RETIRE_TOPICS", "1");
        }
        if ["init", "drop", "reshard"].contains(&args[0]) {
            command.args(["--url", &self.server.url()]);
        }
        self.note([&[name.as_str()], &args[1..]].concat().join(" "));
        let process = Process::start(command, &binary.config.with_extension("log"));
        let shard = Shard { index: 0, of: self.relays[relay].shards };
        Ok(Instance { process, number: self.processes, config, frozen: false, shard, port, binary })
    }

    pub fn write_password_file(&self, password: &str) -> Result {
        let path = self.logs.join("pgpass");
        fs::write(&path, format!("*:*:*:relay:{password}\n"))?;
        Ok(fs::set_permissions(path, Permissions::from_mode(0o600))?)
    }

    /// Runs a command, and kills it after `milliseconds`.
    pub fn cli(&mut self, relay: usize, args: &[&str], milliseconds: u64) -> Result<Output> {
        let child = self.start_command(relay, args)?;
        self.end_command(child, args[0], milliseconds)
    }

    pub fn start_command(&mut self, relay: usize, args: &[&str]) -> Result<Instance> {
        let unused = free_ports(MAX_SHARDS);
        let set = self.relays[relay].set();
        let port = |&shard: &Shard| self.relays[relay].streaming(shard).map_or(unused, |it| it.0);
        let ports: Vec<_> = set.iter().map(port).collect();
        let url = |(port, index)| format!("http://127.0.0.1:{}", port + index);
        let urls = ports.iter().zip(0..MAX_SHARDS).map(url).collect::<Vec<_>>().join(",");
        let mut args = args.to_vec();
        // Shards that did not start together have different ports in their files.
        if ["parked", "resend"].contains(&args[0]) && ports.iter().any(|&port| port != ports[0]) {
            args.extend(["--url", &urls]);
        }
        self.spawn(relay, &args, self.config_with_port(relay, self.server.port), ports[0])
    }

    pub fn end_command(
        &mut self,
        mut child: Instance,
        name: &str,
        milliseconds: u64,
    ) -> Result<Output> {
        let code = child.process.wait_for_exit(milliseconds).and_then(|status| status.code());
        let text = child.log()?;
        self.note(code.map_or("interrupted".to_owned(), |code| format!("exit {code}")));
        let result =
            code.map_or("interrupted", |code| if code == 0 { "succeeded" } else { "failed" });
        self.totals.add("commands", format!("{name} {result}"), 1);
        if text.contains("panicked at") {
            return Err(format!("panic: {text}").into());
        }
        Ok(Output { code, text })
    }

    /// The names of a relay's slots and publications.
    pub fn slots(&self, relay: usize) -> Vec<String> {
        self.relays[relay].set().into_iter().map(|shard| shard.name(relay)).collect()
    }

    pub fn pick_slot(&mut self, relay: usize) -> String {
        let of = self.relays[relay].shards;
        Shard { index: self.rng.random_range(0..of), of }.name(relay)
    }

    /// Starts missing instances, as a service manager would.
    pub fn supervise(&mut self, relay: usize) -> Result {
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
            self.note(format!("r{relay} exited"));
        }
        if self.has_fault(|fault| matches!(fault, Fault::Down { relay: down } if *down == relay)) {
            return Ok(());
        }
        for replica in 0..=usize::from(self.relays[relay].has_standby) {
            let mut missing = self.relays[relay].set();
            missing.retain(|&shard| self.relays[relay].instances_of(shard).count() <= replica);
            if missing.is_empty() {
                continue;
            }
            let config = self.config(relay);
            let port = free_ports(MAX_SHARDS);
            for shard in missing {
                let index = shard.index.to_string();
                let args: &[&str] =
                    if shard.of == 1 { &["run"] } else { &["run", "--shard", &index] };
                let instance = self.spawn(relay, args, config.clone(), port)?;
                self.relays[relay].instances.push(Instance { shard, ..instance });
            }
        }
        Ok(())
    }

    pub fn stop(&mut self, relay: usize) {
        self.note(format!("stop r{relay}"));
        self.relays[relay].instances.drain(..).for_each(Instance::terminate);
    }

    pub fn restart(&mut self, relay: usize) -> Result {
        self.stop(relay);
        self.supervise(relay)
    }

    /// Starts new instances before stopping the old ones, and writes events while both run.
    pub fn roll(&mut self, relay: usize) -> Result {
        let outgoing = std::mem::take(&mut self.relays[relay].instances);
        self.supervise(relay)?;
        for _ in 0..2 {
            self.write()?;
            pause(200);
        }
        self.note(format!("stop outgoing r{relay}"));
        outgoing.into_iter().for_each(Instance::terminate);
        Ok(())
    }
}
