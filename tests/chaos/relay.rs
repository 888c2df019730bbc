//! Relays, their processes and their commands.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::Result;
use crate::faults::Fault;
use crate::ledger::{Exposure, Source};
use crate::system::{Process, command, free_port, pause};
use crate::walk::Walk;

/// A slot name with its configuration. All instances but one are standbys.
#[derive(Default)]
pub struct Relay {
    pub polls: bool,
    pub sink: usize,
    pub sink_renames: usize,
    pub keeps_unused_sink: bool,
    pub has_standby: bool,
    pub dropped: bool,
    pub instances: Vec<Instance>,
    /// Applies to all sources, including those added later.
    pub exposed: Option<Exposure>,
    pub exposed_tables: BTreeMap<usize, Exposure>,
    /// The last output of an instance that exited by itself.
    pub exit_message: String,
}

impl Relay {
    pub fn exposure(&self, source: Source) -> Option<Exposure> {
        let table = source.and_then(|table| self.exposed_tables.get(&table).copied());
        self.polls.then_some(Exposure::Gap).max(self.exposed).max(table)
    }

    /// The port and status of the instance that is streaming.
    pub fn streaming(&self) -> Option<(u16, Value)> {
        let mut statuses = self.instances.iter().filter_map(|it| Some((it.port, it.status()?)));
        statuses.find(|(_, status)| status["state"] == "streaming")
    }
}

pub struct Instance {
    pub process: Process,
    pub config: Value,
    pub frozen: bool,
    port: u16,
    file: PathBuf,
}

impl Instance {
    pub fn status(&self) -> Option<Value> {
        if self.frozen {
            return None;
        }
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
        stream.write_all(b"GET /status HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n").ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
    }

    pub fn reload(&mut self, config: &Value) -> Result<bool> {
        write_config(&self.file, config, self.port)?;
        Ok(self.status().is_some() && self.process.signal(Signal::HUP))
    }

    fn terminate(mut self) {
        self.process.signal(Signal::TERM);
        self.process.signal(Signal::CONT);
        self.process.wait(2000);
    }
}

pub struct Output {
    /// `None` if the command was killed.
    pub code: Option<i32>,
    pub text: String,
}

fn write_config(file: &Path, config: &Value, port: u16) -> Result {
    let mut config = config.clone();
    config["http"] = json!({"listen": format!("127.0.0.1:{port}")});
    Ok(fs::write(file, format!("{config:#}"))?)
}

impl Walk<'_> {
    fn spawn(&mut self, relay: usize, args: &[&str], config: Value, port: u16) -> Result<Instance> {
        self.processes += 1;
        let name = format!("{:03}-r{relay}-{}", self.processes, args[0]);
        let file = self.logs.join(format!("{name}.yaml"));
        write_config(&file, &config, port)?;
        let old = self.options.old_binary.as_ref().filter(|_| self.runs_old_binary);
        let mut command = command(old.unwrap_or(&self.options.binary));
        command.args(args).arg("-c").arg(&file);
        if ["init", "drop"].contains(&args[0]) {
            command.args(["--url", &self.server.url()]);
        }
        self.note([&[name.as_str()], &args[1..]].concat().join(" "));
        let process = Process::start(&mut command, &file.with_extension("log"))?;
        Ok(Instance { process, config, frozen: false, port, file })
    }

    /// Runs a command, and kills it after `milliseconds`.
    pub fn cli(&mut self, relay: usize, args: &[&str], milliseconds: u64) -> Result<Output> {
        let port = self.relays[relay].streaming().map_or_else(free_port, |(port, _)| Ok(port))?;
        let mut child = self.spawn(relay, args, self.config(relay, self.server.port), port)?;
        let code = child.process.wait(milliseconds).and_then(|status| status.code());
        let text = fs::read_to_string(child.file.with_extension("log"))?;
        self.note(code.map_or("interrupted".to_owned(), |code| format!("exit {code}")));
        let result =
            code.map_or("interrupted", |code| if code == 0 { "succeeded" } else { "failed" });
        self.totals.add("commands", format!("{} {result}", args[0]), 1);
        if text.contains("panicked at") {
            return Err(format!("panic: {text}").into());
        }
        Ok(Output { code, text })
    }

    /// Starts missing instances, as a service manager would.
    pub fn supervise(&mut self, relay: usize) -> Result {
        for mut instance in std::mem::take(&mut self.relays[relay].instances) {
            if instance.process.is_running() {
                self.relays[relay].instances.push(instance);
                continue;
            }
            let log = fs::read_to_string(instance.file.with_extension("log"))?;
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
        while self.relays[relay].instances.len() <= usize::from(self.relays[relay].has_standby) {
            let config = self.config(relay, self.proxy.port);
            let instance = self.spawn(relay, &["run"], config, free_port()?)?;
            self.relays[relay].instances.push(instance);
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
