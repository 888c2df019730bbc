//! Runs a directory of relays under one `pgoutbox run`, and observes it as a user would: through
//! the commands, the log and the shared HTTP endpoint.
//!
//! [`FleetFiles`] is the directory, on which the commands work, and [`Fleet`] is its supervisor.
//! An *entry* is one relay's object in the list `relays` of the supervisor's `/status`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::relay::combined_output;
use super::{Database, Relay, Settings};
use crate::common::binary::{Binary, status};
use crate::common::http;
use crate::common::port::free_port;
use crate::common::process::{children_of, send_signal};

/// A temporary directory of relays, whose `_fleet.yaml` has a free port.
pub struct FleetFiles {
    directory: TempDir,
    port: u16,
}

impl FleetFiles {
    pub fn new() -> Self {
        let files = Self { directory: TempDir::new().unwrap(), port: free_port() };
        files.write_fleet_file(json!({}));
        files
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the path of `STEM.yaml`.
    pub fn file(&self, stem: &str) -> PathBuf {
        self.path().join(format!("{stem}.yaml"))
    }

    /// Writes `STEM.yaml`. It is replaced in one step, so that a scan never sees half of it.
    pub fn write(&self, stem: &str, text: &str) {
        let draft = self.path().join(".draft");
        fs::write(&draft, text).unwrap();
        fs::rename(draft, self.file(stem)).unwrap();
    }

    /// Writes `content`, with the fleet's `http.listen` added, to `_fleet.yaml`.
    pub fn write_fleet_file(&self, mut content: Value) {
        content["http"]["listen"] = format!("127.0.0.1:{}", self.port).into();
        self.write("_fleet", &content.to_string());
    }

    /// Writes or replaces the file of the relay `name`.
    pub fn write_relay(&self, name: &str, settings: &Settings) {
        self.write(name, &settings.for_fleet(name).to_string());
    }

    /// Writes the file of the relay `name`, and runs `init` for it as the administrator.
    pub fn add_relay(&self, name: &str, settings: &Settings, database: &Database) {
        self.write_relay(name, settings);
        self.run_ok(&["init", "--name", name, "--url", &database.admin_url()]);
    }

    pub fn remove(&self, stem: &str) {
        fs::remove_file(self.file(stem)).unwrap();
    }

    /// Builds `pgoutbox ARGUMENTS -c DIRECTORY`.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let program = Settings::from(json!({})).program;
        let mut command = Binary { program, config: self.path().to_owned() }.command(arguments);
        command.stdin(Stdio::null());
        command
    }

    /// Runs `pgoutbox ARGUMENTS -c DIRECTORY` to completion.
    pub fn run(&self, arguments: &[&str]) -> Output {
        tokio::task::block_in_place(|| self.command(arguments).output().unwrap())
    }

    /// Runs a command, asserts its exit `code`, and returns its standard output followed by its
    /// standard error.
    #[track_caller]
    pub fn run_expecting(&self, code: i32, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        let text = combined_output(&output);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {text}");
        text
    }

    /// Like [`Self::run_expecting`], for a command that must succeed.
    #[track_caller]
    pub fn run_ok(&self, arguments: &[&str]) -> String {
        self.run_expecting(0, arguments)
    }
}

/// A running `pgoutbox run -c DIRECTORY`. Dropping it kills it and its relays.
pub struct Fleet {
    /// The process. Its log includes those of the relays, and its requests go to the shared port.
    pub supervisor: Relay,
    port: u16,
}

impl Fleet {
    /// Starts the supervisor with further `arguments`, and does not wait for anything.
    pub fn start(files: &FleetFiles, arguments: &[&str]) -> Self {
        let command = files.command(&[&["run"], arguments].concat());
        Self { supervisor: Relay::start_process(command, files.port), port: files.port }
    }

    /// Starts the supervisor, and waits until every relay streams.
    pub async fn streaming(files: &FleetFiles) -> Self {
        let mut fleet = Self::start(files, &[]);
        fleet.wait_all_streaming().await;
        fleet
    }

    /// Waits until the supervisor's `/status` meets `condition`, and returns it.
    pub async fn wait_status(&mut self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let port = self.port;
        let probe = async || match status(port).await {
            Some(status) if condition(&status) => Ok(status),
            status => Err(status.map(|status| progress(&status))),
        };
        self.supervisor.wait(what, probe).await
    }

    /// Waits until at least one relay is listed and all of them stream, and returns their entries.
    pub async fn wait_all_streaming(&mut self) -> Vec<Value> {
        let all_stream = |status: &Value| {
            let entries = entries(status);
            !entries.is_empty() && entries.iter().all(is_streaming)
        };
        entries(&self.wait_status("all relays to stream", all_stream).await).to_vec()
    }

    /// Waits until the entry of the relay `name` meets `condition`, and returns it.
    pub async fn wait_entry(
        &mut self,
        name: &str,
        what: &str,
        condition: impl Fn(&Value) -> bool,
    ) -> Value {
        let is_met = |status: &Value| entry(status, name).is_some_and(&condition);
        let status = self.wait_status(&format!("{name}: {what}"), is_met).await;
        entry(&status, name).unwrap().clone()
    }

    /// Waits until the supervisor gives the relay `name` this `state`, such as `refused`, and
    /// returns its entry.
    pub async fn wait_state(&mut self, name: &str, state: &str) -> Value {
        self.wait_entry(name, state, |entry| entry["state"] == state).await
    }

    /// Waits until the relay `name` streams, and returns the ID of its process.
    pub async fn wait_streaming(&mut self, name: &str) -> u32 {
        pid(&self.wait_entry(name, "streaming", is_streaming).await)
    }

    /// Waits until the relay `name` streams in another process than `old_pid`, and returns its ID.
    pub async fn wait_restarted(&mut self, name: &str, old_pid: u32) -> u32 {
        let is_restarted = |entry: &Value| is_streaming(entry) && entry["pid"] != old_pid;
        pid(&self.wait_entry(name, "a new process", is_restarted).await)
    }

    /// Sends a signal, by its name without `SIG`, to the relay `name`, and returns the ID of its
    /// process.
    pub async fn signal_relay(&mut self, name: &str, signal: &str) -> u32 {
        let pid = pid(&self.wait_entry(name, "a process", |entry| entry["pid"].is_u64()).await);
        send_signal(pid, signal);
        pid
    }

    /// Sends SIGHUP, and waits until the supervisor has applied the directory.
    pub async fn reload(&mut self) {
        let settled = |status: &Value| status["scan"]["settled"].as_u64().unwrap();
        let is_idle =
            |status: &Value| settled(status) > 0 && status["scan"]["started"] == settled(status);
        let previous = settled(&self.wait_status("the previous scan", is_idle).await);
        self.supervisor.signal("HUP");
        self.wait_status("the next scan", |status| settled(status) > previous).await;
    }

    /// Returns the link that opens the overview as an operator.
    pub fn web_ui_link(&self) -> String {
        format!("http://127.0.0.1:{}/#token={}", self.port, http::TOKEN)
    }
}

impl Drop for Fleet {
    /// Kills the relays, which would otherwise outlive the supervisor while they drain.
    fn drop(&mut self) {
        if self.supervisor.exit_status().is_some() {
            return;
        }
        // A suspended supervisor can neither start a relay, nor reap one and so free its ID.
        self.supervisor.signal("STOP");
        for child in children_of(self.supervisor.pid()) {
            send_signal(child, "KILL");
        }
    }
}

fn entries(status: &Value) -> &[Value] {
    status["relays"].as_array().unwrap()
}

fn entry<'a>(status: &'a Value, name: &str) -> Option<&'a Value> {
    entries(status).iter().find(|entry| entry["name"] == name)
}

fn is_streaming(entry: &Value) -> bool {
    entry["state"] == "running" && entry["relay_state"] == "streaming"
}

fn pid(entry: &Value) -> u32 {
    entry["pid"].as_u64().unwrap().try_into().unwrap()
}

/// Returns the part of `/status` whose changes keep a wait from timing out.
fn progress(status: &Value) -> Vec<String> {
    let describe = |entry: &Value| {
        let [name, state, relay_state] = ["name", "state", "relay_state"].map(|key| &entry[key]);
        format!("{name} {state} {relay_state}")
    };
    entries(status).iter().map(describe).collect()
}
