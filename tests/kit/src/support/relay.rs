//! Runs the real `pgoutbox` binary for tests, and observes it as a user would: through its output
//! and HTTP endpoint.
//!
//! A wait fails immediately if the process exits first. When a test fails, the relay's log is
//! printed and saved.

use std::fmt::Debug;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::{env, fs};

use serde_json::Value;
use tempfile::TempDir;

use super::{Settings, wait_until, wait_while_progressing};
use crate::common::binary;
use crate::common::binary::{Binary, status};
use crate::common::process::Process;
use crate::common::{http, log};

/// The `port` of a process whose HTTP endpoint does not exist or is not known.
const NO_HTTP_PORT: u16 = 0;

/// A running `pgoutbox` process, usually `pgoutbox run`. Dropping it kills it.
pub struct Relay {
    process: Process,
    port: u16,
    lines: Lines,
    /// The threads that copy standard output and standard error into `lines`.
    collectors: Vec<JoinHandle<()>>,
    /// The configuration file, or `None` if the caller has provided the whole command line.
    file: Option<ConfigFile>,
}

/// Lines that the relay has printed, on either stream.
type Lines = Arc<Mutex<Vec<String>>>;

impl Relay {
    /// Starts the relay and does not wait for anything.
    pub fn start(settings: &Settings) -> Self {
        Self::start_with(settings, &[], &[])
    }

    /// Like [`Self::start`], with additional arguments and environment variables.
    pub fn start_with(
        settings: &Settings,
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> Self {
        let file = ConfigFile::new(settings);
        let mut command = file.command("run");
        command.args(arguments).envs(environment.iter().copied()).stdin(Stdio::null());
        Self::spawn(command, settings.http_port(), Some(file))
    }

    /// Like [`Self::start`], but appends the relay's command line to `launcher`, which must run it
    /// in the same process.
    pub fn start_with_launcher(settings: &Settings, launcher: Command) -> Self {
        let file = ConfigFile::new(settings);
        let mut command = file.binary.command_with_launcher(launcher, &["run"]);
        command.envs(file.environment.clone()).stdin(Stdio::null());
        Self::spawn(command, settings.http_port(), Some(file))
    }

    /// Starts one shard of a set, which listens on the configured port plus its index.
    pub fn start_shard(settings: &Settings, index: u16) -> Self {
        let mut relay = Self::start_with(settings, &["--shard", &index.to_string()], &[]);
        relay.port += index;
        relay
    }

    /// Starts a command other than `run`, and does not wait for it to exit.
    pub fn start_command(settings: &Settings, command: &str, arguments: &[&str]) -> Self {
        let file = ConfigFile::new(settings);
        let mut command = file.command(command);
        command.args(arguments).stdin(Stdio::null());
        Self::spawn(command, NO_HTTP_PORT, Some(file))
    }

    /// Starts a shell command line as a user would type it, without generating a configuration
    /// file.
    pub fn start_in_shell(line: &str) -> Self {
        let mut command = shell_command(line);
        command.stdin(Stdio::null());
        Self::spawn(command, NO_HTTP_PORT, /* file */ None)
    }

    /// Starts a complete `command`, whose HTTP endpoint will be at `port`.
    pub(super) fn start_process(command: Command, port: u16) -> Self {
        Self::spawn(command, port, /* file */ None)
    }

    /// Starts one command on a pseudo-terminal, which `script` provides, and types `answer` into
    /// it.
    pub fn start_on_terminal(line: &str, answer: &str) -> Self {
        // A test suite that runs in the background ignores SIGINT, and its children inherit that.
        // `shell_command` puts `env` in front of this line, and the `env` option `--default-signal`
        // restores the handling of SIGINT.
        //
        // `exec` replaces the terminal's shell, so that Ctrl-C reaches only the command. Otherwise
        // dash would die of it, and `script` would return 130 instead of the command's exit code.
        let mut command =
            shell_command(&format!("--default-signal=INT script -qec 'exec {line}' /dev/null"));
        command.env("SHELL", "/bin/sh");
        command.stdin(Stdio::piped());
        let mut this = Self::spawn(command, NO_HTTP_PORT, /* file */ None);
        this.process.write(answer);
        this
    }

    /// Presses Ctrl-C at the terminal of [`Relay::start_on_terminal`].
    pub fn interrupt(&mut self) {
        self.process.write("\x03");
    }

    fn spawn(mut command: Command, port: u16, file: Option<ConfigFile>) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let lines = Lines::default();
        let collectors = vec![
            spawn_line_collector(child.stdout.take().unwrap(), &lines),
            spawn_line_collector(child.stderr.take().unwrap(), &lines),
        ];
        Self { process: Process::new(child), port, lines, collectors, file }
    }

    /// Starts the relay and waits until it streams.
    pub async fn streaming(settings: &Settings) -> Self {
        let mut relay = Self::start(settings);
        relay.wait_state("streaming").await;
        relay
    }

    /// Runs `pgoutbox init` as the administrator of `admin_url`, and asserts that it succeeds.
    pub fn init(settings: &Settings, admin_url: &str) {
        let output = Self::command(settings, "init", &["--url", admin_url]);
        assert!(output.status.success(), "init: {}", combined_output(&output));
    }

    /// Like [`Self::init`], for tables that have rows. `choice` is `send` or `skip`.
    pub fn init_with_existing(settings: &Settings, admin_url: &str, choice: &str) {
        let output = Self::command(settings, "init", &["--url", admin_url, "--existing", choice]);
        assert!(output.status.success(), "init: {}", combined_output(&output));
    }

    /// Like [`Self::init`], for tables whose existing rows are not to be sent.
    pub fn init_skipping_rows(settings: &Settings, admin_url: &str) {
        let output = Self::command(settings, "init", &["--url", admin_url, "--existing", "skip"]);
        assert!(output.status.success(), "init: {}", combined_output(&output));
    }

    /// Runs `pgoutbox COMMAND -c FILE ARGUMENTS` to completion.
    pub fn command(settings: &Settings, command: &str, arguments: &[&str]) -> Output {
        let file = ConfigFile::new(settings);
        file.command(command).args(arguments).stdin(Stdio::null()).output().unwrap()
    }

    /// Runs `pgoutbox COMMAND WORDS -c FILE` to completion, for commands with subcommands, such as
    /// `parked list`. Unlike [`Self::command`], it applies neither the sabotage nor the short
    /// waits of `settings`.
    pub fn subcommand(settings: &Settings, command: &str, words: &[&str]) -> Output {
        let file = ConfigFile::new(settings);
        let mut process = file.binary.command(&[&[command], words].concat());
        process.envs(settings.environment.clone()).stdin(Stdio::null()).output().unwrap()
    }

    /// Runs a `pgoutbox` command line, usually from a printed fix, with the configuration
    /// `settings`. Asserts that it succeeds, and returns its standard output followed by its
    /// standard error.
    pub fn run_command_line(settings: &Settings, line: &str) -> String {
        // The line has the form `pgoutbox COMMAND [-c FILE] ARGUMENTS`. The program's name and `-c
        // FILE` are left out, because `settings` determines the executable and the file.
        let words = line.split_whitespace().skip(1).collect::<Vec<_>>();
        let (command, arguments) = words.split_first().expect("a command");
        let arguments =
            arguments.strip_prefix(&["-c"]).map_or(arguments, |file_and_rest| &file_and_rest[1..]);
        let output = Self::command(settings, command, arguments);
        assert!(output.status.success(), "{line}: {}", combined_output(&output));
        combined_output(&output)
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Returns everything that the process has printed so far.
    pub fn log(&self) -> String {
        self.lines.lock().unwrap().join("\n")
    }

    /// Returns the complete output of the process, which must have exited.
    pub fn whole_log(&mut self) -> String {
        assert!(self.process.exit_status().is_some(), "the relay is still running");
        for collector in self.collectors.drain(..) {
            collector.join().unwrap();
        }
        self.log()
    }

    /// The events that a stdout sink has printed so far.
    pub fn printed(&self) -> Vec<Value> {
        let lines = self.lines.lock().unwrap();
        // The sink prints each event as a JSON object whose first member is `id`, which tells it
        // apart from a log line.
        let events = lines.iter().filter(|line| line.starts_with("{\"id\":"));
        events.map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Waits until a stdout sink has printed at least `count` events, and returns all of them.
    pub async fn wait_printed(&mut self, count: usize) -> Vec<Value> {
        let lines = Arc::clone(&self.lines);
        let is_event = |line: &&String| line.starts_with("{\"id\":");
        self.wait(&format!("{count} events on standard output"), async || {
            let printed = lines.lock().unwrap().iter().filter(is_event).count();
            if printed >= count { Ok(()) } else { Err(printed) }
        })
        .await;
        self.printed()
    }

    /// Waits for a line that contains all of `words`, and returns it.
    pub async fn wait_for_log(&mut self, words: &[&str]) -> String {
        let lines = Arc::clone(&self.lines);
        let mut searched = 0;
        self.wait(&format!("a log line with {words:?}"), async || {
            let lines = lines.lock().unwrap();
            let new_lines = &lines[searched..];
            searched = lines.len();
            let found = new_lines.iter().find(|line| words.iter().all(|word| line.contains(word)));
            found.cloned().ok_or(lines.len())
        })
        .await
    }

    /// Requests `path` from the HTTP endpoint. Returns the status code and the body, or `None` if
    /// there is no response.
    pub async fn get(&self, path: &str) -> Option<(u16, String)> {
        http::get(self.port, path).await
    }

    /// Returns the JSON of `/status`, or `None` if there is no response.
    pub async fn status(&self) -> Option<Value> {
        status(self.port).await
    }

    /// The state that `/status` shows.
    pub async fn state(&self) -> Option<String> {
        Some(self.status().await?.get("state")?.as_str()?.to_owned())
    }

    /// Waits until `/status` shows `state`.
    pub async fn wait_state(&mut self, state: &str) {
        self.wait_status(&format!("state `{state}`"), |status| status["state"] == state).await;
    }

    /// Waits until `/status` meets `condition`, and returns it. `what` describes the wait if it
    /// times out.
    pub async fn wait_status(&mut self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let port = self.port;
        self.wait(what, async || {
            // The wait continues for as long as any of these fields changes.
            let progress_fields = ["state", "reason", "received", "confirmed", "events_received"];
            match status(port).await {
                Some(status) if condition(&status) => Ok(status),
                status => {
                    Err(status.map(|status| progress_fields.map(|key| status[key].to_string())))
                }
            }
        })
        .await
    }

    /// Returns the sum of a metric's series that have all of `labels`, each written as
    /// `name="value"`. Returns `None` if no series matches or the request fails.
    pub async fn metric(&self, name: &str, labels: &[&str]) -> Option<f64> {
        let (_code, body) = self.get("/metrics").await?;
        sum_samples(&body, name, labels)
    }

    /// Like [`Self::metric`], but returns 0 if no series matches, because a counter has no sample
    /// until its first increment. A request without a response is repeated, because it can time
    /// out on a busy machine.
    pub async fn counter(&self, name: &str, labels: &[&str]) -> f64 {
        let (code, body) = wait_until("the metrics", async || self.get("/metrics").await).await;
        assert_eq!(code, 200, "{body}");
        sum_samples(&body, name, labels).unwrap_or(0.0)
    }

    /// Returns the peak resident memory in bytes. It excludes file-backed pages, because an
    /// unoptimized executable has many of them and the kernel can reclaim them.
    pub fn peak_memory(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        // A line looks like `VmHWM: 1234 kB`. `VmHWM` is the peak resident size, and `RssFile` the
        // current size of file-backed pages.
        let bytes = |name: &str| {
            let line = status.lines().find(|line| line.starts_with(name)).unwrap();
            line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024
        };
        bytes("VmHWM:") - bytes("RssFile:")
    }

    /// Rewrites the configuration file with `settings`, and sends SIGHUP.
    pub fn reload(&self, settings: &Settings) {
        self.rewrite_config(settings);
        self.signal("HUP");
    }

    /// Rewrites the configuration file with `settings`, without telling the relay.
    pub fn rewrite_config(&self, settings: &Settings) {
        self.file.as_ref().unwrap().binary.configure(&settings.text());
    }

    /// Sends later HTTP requests to the port in `settings`, for example after a reload has moved
    /// the endpoint.
    pub fn use_http_port_of(&mut self, settings: &Settings) {
        self.port = settings.http_port();
    }

    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Sends a signal by its name without `SIG`.
    pub fn signal(&self, signal: &str) {
        self.process.signal(signal);
    }

    /// Sends SIGTERM, and waits for the process to exit.
    pub async fn terminate(&mut self) -> ExitStatus {
        self.signal("TERM");
        self.wait_exit().await
    }

    /// Returns the exit status, or `None` while the process is running.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.exit_status()
    }

    /// Waits for the process to exit on its own.
    pub async fn wait_exit(&mut self) -> ExitStatus {
        self.process.wait().await
    }

    /// Calls `probe` until it returns `Ok`. Its `Err` describes the progress so far, and the wait
    /// times out once that stops changing. Panics immediately if the process exits first.
    pub(super) async fn wait<T, S: PartialEq + Debug>(
        &mut self,
        what: &str,
        mut probe: impl AsyncFnMut() -> Result<T, S>,
    ) -> T {
        let process = &mut self.process;
        let collectors = &self.collectors;
        wait_while_progressing(what, async || {
            // The awaited line may be the process's last, so an exit counts only if the probe has
            // seen all of the output.
            let is_output_complete = collectors.iter().all(JoinHandle::is_finished);
            let value = probe().await;
            if value.is_err()
                && is_output_complete
                && let Some(status) = process.exit_status()
            {
                panic!("the relay ended while a test waited for {what}: {status}");
            }
            value
        })
        .await
    }
}

impl Drop for Relay {
    /// If the test has failed, prints the last 100 lines of the log and saves all of it.
    fn drop(&mut self) {
        if thread::panicking() {
            let lines = self.lines.lock().unwrap();
            let from = lines.len().saturating_sub(100);
            eprintln!("the relay's last lines:\n{}", lines[from..].join("\n"));
            log::save(&format!("relay-{}", self.pid()), &lines.join("\n"));
        }
    }
}

/// Starts a thread that appends the lines of `stream` to `lines`.
fn spawn_line_collector(stream: impl Read + Send + 'static, lines: &Lines) -> JoinHandle<()> {
    let lines = Arc::clone(lines);
    thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            lines.lock().unwrap().push(line);
        }
    })
}

/// Returns a command that runs `line` in a shell, with the built `pgoutbox` on the `PATH`. The line
/// is passed to `env`, so it may begin with variable assignments.
fn shell_command(line: &str) -> Command {
    let folder = Path::new(binary::program()).parent().unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec env {line}")]);
    command.env("PATH", format!("{}:{}", folder.display(), env::var("PATH").unwrap()));
    command.env(http::TOKEN_VARIABLE, http::TOKEN);
    command
}

/// Returns the standard output followed by the standard error.
pub(super) fn combined_output(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes)).concat()
}

/// A temporary configuration file, with the program and the environment variables of the commands
/// that use it.
struct ConfigFile {
    _dir: TempDir,
    /// The paths of the executable and of the configuration file. `Binary::configure` writes that
    /// file.
    binary: Binary,
    environment: Vec<(&'static str, String)>,
}

impl ConfigFile {
    fn new(settings: &Settings) -> Self {
        let dir = TempDir::new().unwrap();
        let binary =
            Binary { program: settings.program.clone(), config: dir.path().join("relay.yaml") };
        binary.configure(&settings.text());
        let sabotage = settings.sabotage.map(|fault| ("PGOUTBOX_SABOTAGE", fault));
        // This variable limits the relay's backoff between retries, so that a test does not have to
        // wait as long.
        let max_wait = settings.has_short_waits.then_some(("PGOUTBOX_MAX_WAIT_MS", "3000"));
        let switches = sabotage.into_iter().chain(max_wait);
        let mut environment: Vec<_> =
            switches.map(|(name, value)| (name, value.to_owned())).collect();
        environment.extend_from_slice(&settings.environment);
        Self { _dir: dir, binary, environment }
    }

    /// Builds `pgoutbox COMMAND -c FILE`, where `command` may consist of several words.
    fn command(&self, command: &str) -> Command {
        let mut process = self.binary.command(&command.split(' ').collect::<Vec<_>>());
        process.envs(self.environment.clone());
        process
    }
}

/// Sums the samples of the metric `name` that have all of `labels`. `body` is in Prometheus's text
/// format.
fn sum_samples(body: &str, name: &str, labels: &[&str]) -> Option<f64> {
    let value = |line: &str| -> Option<f64> {
        let rest = line.strip_prefix(name)?;
        let wanted =
            rest.starts_with(['{', ' ']) && labels.iter().all(|label| rest.contains(label));
        if wanted { rest.rsplit(' ').next()?.parse().ok() } else { None }
    };
    body.lines().filter_map(value).reduce(|sum, next| sum + next)
}
