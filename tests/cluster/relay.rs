//! Controls one relay instance in the cluster test: writes its configuration, runs its commands and
//! reads its HTTP endpoint.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::binary::{Binary, status};
use crate::common::blocking::RUNTIME;
use crate::common::port::free_port;
use crate::common::process::{Process, command, try_run};
use crate::patroni::Patroni;
use crate::report::ensure;
use crate::server::{LOG_DIRECTORY, log_path};
use crate::{Result, http, sql};

/// The alert about a Kafka topic that has lost records.
pub const LOSS_ALERT: &str = "PgoutboxTopicRecreated";

pub struct Relay {
    pub name: String,
    binary: Binary,
    http_port: u16,
    /// The running process, which is killed when dropped.
    process: Option<Process>,
}

impl Relay {
    /// Writes a configuration file with the settings in `config`, for a relay that reads the slot
    /// `orders` in `cluster`. If `config` has no `sinks`, the relay prints its events.
    pub fn new(name: String, binary: &Path, cluster: &Patroni, mut config: Value) -> Result<Self> {
        let file = Path::new(LOG_DIRECTORY).join(format!("{name}.yaml"));
        let port = free_port();
        config["name"] = json!("orders");
        config["source"]["postgres"]["url"] = json!(cluster.relay_url());
        config["source"]["postgres"]["slot"] = json!("orders");
        if config["sinks"].is_null() {
            config["sinks"] = json!({"stdout": {"stdout": {}}});
        }
        config["http"] = json!({"listen": format!("127.0.0.1:{port}"), "token": http::TOKEN});
        let binary = Binary { program: binary.to_owned(), config: file };
        binary.configure(&format!("{config:#}"));
        Ok(Self { name, binary, http_port: port, process: None })
    }

    /// The file to which every relay appends its standard output.
    pub fn stdout_path() -> PathBuf {
        Path::new(LOG_DIRECTORY).join("stdout.jsonl")
    }

    pub fn init(&self, cluster: &Patroni) -> Result {
        let url = sql::url(cluster.primary().port);
        try_run(&mut self.command(&["init", "--create-table", "--url", &url])).map(drop)
    }

    pub fn start(&mut self) -> Result {
        let mut shell = command("sh");
        // The shell appends the relay's standard output to the file that it gets as `$0`.
        shell.args(["-c", r#"exec "$@" >>"$0""#]).arg(Self::stdout_path());
        let command = self.binary.command_with_launcher(shell, &["run"]);
        self.process = Some(Process::start(command, &log_path(&self.name)));
        Ok(())
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Sends SIGTERM, and fails unless the relay exits successfully within 30 s.
    pub fn stop(&mut self) -> Result {
        let mut process = self.process.take().ok_or("the relay was not started")?;
        process.try_signal(Signal::TERM);
        let status = process.wait_for_exit(30_000);
        ensure(
            status.is_some_and(|it| it.success()),
            format!("{} stopped with {status:?}", self.name),
        )
    }

    /// Builds a `pgoutbox` command with this relay's configuration and a timeout of 90 s.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut timeout = command("timeout");
        timeout.arg("90");
        self.binary.command_with_launcher(timeout, args)
    }

    /// Runs `pgoutbox check`, and returns its warnings and errors.
    pub fn problems(&self) -> Result<Vec<Value>> {
        let output = self.command(&["check", "--json"]).output()?;
        let findings: Vec<Value> = serde_json::from_slice(&output.stdout)
            .map_err(|_| format!("`check` printed no findings: {output:?}"))?;
        Ok(findings.into_iter().filter(|finding| finding["severity"] != "ok").collect())
    }

    /// Requests `path` from the relay's HTTP endpoint, and returns the status code and the body.
    pub fn get(&self, path: &str) -> Result<(u16, String)> {
        let answer = RUNTIME.block_on(http::get(self.http_port, path));
        Ok(answer.ok_or_else(|| format!("{} does not answer {path}", self.name))?)
    }

    pub fn status(&self) -> Result<Value> {
        Ok(RUNTIME
            .block_on(status(self.http_port))
            .ok_or(format!("{} has no status", self.name))?)
    }

    /// Succeeds if the relay is in one of `states`, and `/readyz` agrees.
    pub fn ensure_state_in(&self, states: &[&str]) -> Result {
        let status = self.status()?;
        let (code, _) = self.get("/readyz")?;
        let state = status["state"].as_str().unwrap_or_default();
        let is_ready = ["streaming", "standby"].contains(&state);
        let actual =
            format!("{} is {state}, /readyz {code}, reason {}", self.name, status["reason"]);
        ensure(states.contains(&state) && is_ready == (code == 200), actual)
    }

    /// Returns the names of the firing alerts whose `field` has this value.
    pub fn alerts_with(&self, field: &str, value: &str) -> Result<Vec<String>> {
        let status = self.status()?;
        let alerts = status["alerts"].as_array().into_iter().flatten();
        let alerts = alerts.filter(|alert| alert[field] == value);
        Ok(alerts.filter_map(|alert| alert["name"].as_str().map(str::to_owned)).collect())
    }

    /// Searches the log, which unlike the status also covers the processes that have exited.
    pub fn ensure_no_loss_was_reported(&self) -> Result {
        let log = fs::read(log_path(&self.name))?;
        let is_reported = String::from_utf8_lossy(&log).contains(LOSS_ALERT);
        ensure(!is_reported, format!("{} has logged {LOSS_ALERT}", self.name))
    }

    pub fn ensure_alert_firing(&self, alert: &str) -> Result {
        ensure(!self.alerts_with("name", alert)?.is_empty(), format!("{} lacks {alert}", self.name))
    }
}
