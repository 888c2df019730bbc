//! The real binary, run as a user runs it.

use std::fmt::Debug;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::{env, fs};

use serde_json::Value;
use tempfile::TempDir;

use super::{Settings, wait_while_moving};
use crate::common::binary::{Binary, status};
use crate::common::process::Process;
use crate::common::{http, log};

/// A running `pgoutbox run`; dropping it kills it.
pub(crate) struct Relay {
    process: Process,
    port: u16,
    lines: Lines,
    collectors: Vec<JoinHandle<()>>,
    /// None if it was started without one.
    file: Option<ConfigFile>,
}

/// Lines that the relay has printed, on either stream.
type Lines = Arc<Mutex<Vec<String>>>;

impl Relay {
    /// Starts the relay and does not wait for anything.
    pub(crate) fn start(settings: &Settings) -> Self {
        Self::start_with(settings, &[], &[])
    }

    /// The same with further arguments and environment variables.
    pub(crate) fn start_with(
        settings: &Settings,
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) -> Self {
        let file = ConfigFile::new(settings);
        let mut command = file.command("run");
        command.envs(settings.environment.clone());
        command.args(arguments).envs(environment.iter().copied()).stdin(Stdio::null());
        Self::spawn(command, settings.http_port(), Some(file))
    }

    /// Starts one shard of a set, which listens on the configured port plus its index.
    pub(crate) fn start_shard(settings: &Settings, index: u16) -> Self {
        let mut relay = Self::start_with(settings, &["--shard", &index.to_string()], &[]);
        relay.port += index;
        relay
    }

    /// Starts another command and does not wait for its end.
    pub(crate) fn start_command(settings: &Settings, command: &str, arguments: &[&str]) -> Self {
        let file = ConfigFile::new(settings);
        let mut command = file.command(command);
        command.args(arguments).stdin(Stdio::null());
        Self::spawn(command, 0, Some(file))
    }

    /// Runs a command line as somebody types it, who has no configuration file.
    pub(crate) fn typed(line: &str) -> Self {
        let mut command = typed(line);
        command.stdin(Stdio::null());
        Self::spawn(command, 0, None)
    }

    /// The same on a terminal, where `answer` is typed too.
    pub(crate) fn typed_on_a_terminal(line: &str, answer: &str) -> Self {
        // A test suite that runs in the background ignores SIGINT, and its children inherit that.
        let mut command = typed(&format!("--default-signal=INT script -qec '{line}' /dev/null"));
        command.stdin(Stdio::piped());
        let mut this = Self::spawn(command, 0, None);
        this.process.write(answer);
        this
    }

    /// Presses Ctrl-C at the terminal of [`Relay::typed_on_a_terminal`].
    pub(crate) fn interrupt(&mut self) {
        self.process.write("\x03");
    }

    fn spawn(mut command: Command, port: u16, file: Option<ConfigFile>) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let lines = Lines::default();
        let collectors = vec![
            collect(child.stdout.take().unwrap(), &lines),
            collect(child.stderr.take().unwrap(), &lines),
        ];
        Self { process: Process::new(child), port, lines, collectors, file }
    }

    /// Starts the relay and waits until it streams.
    pub(crate) async fn streaming(settings: &Settings) -> Self {
        let mut relay = Self::start(settings);
        relay.wait_state("streaming").await;
        relay
    }

    /// `pgoutbox init`, as the administrator of `admin_url`.
    pub(crate) fn init(settings: &Settings, admin_url: &str) {
        let output = Self::command(settings, "init", &["--url", admin_url]);
        assert!(output.status.success(), "init: {}", text(&output));
    }

    /// Runs another command to its end.
    pub(crate) fn command(settings: &Settings, command: &str, arguments: &[&str]) -> Output {
        let file = ConfigFile::new(settings);
        file.command(command).args(arguments).stdin(Stdio::null()).output().unwrap()
    }

    /// The same for one of a command's own: `pgoutbox COMMAND WORD -c FILE …`.
    pub(crate) fn subcommand(settings: &Settings, command: &str, words: &[&str]) -> Output {
        let file = ConfigFile::new(settings);
        let mut process = file.binary.command(&[&[command], words].concat());
        process.stdin(Stdio::null()).output().unwrap()
    }

    /// Runs a command of ours as a fix names it, which must work.
    pub(crate) fn follow(settings: &Settings, fix: &str) -> String {
        let words = fix.split_whitespace().skip(1).collect::<Vec<_>>();
        let (command, arguments) = words.split_first().expect("a command");
        let arguments = arguments.strip_prefix(&["-c"]).map_or(arguments, |file| &file[1..]);
        let output = Self::command(settings, command, arguments);
        assert!(output.status.success(), "{fix}: {}", text(&output));
        text(&output)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// All it has printed so far.
    pub(crate) fn log(&self) -> String {
        self.lines.lock().unwrap().join("\n")
    }

    /// All it has printed, once it has ended.
    pub(crate) fn whole_log(&mut self) -> String {
        assert!(self.process.ended().is_some(), "the relay runs still");
        for collector in self.collectors.drain(..) {
            collector.join().unwrap();
        }
        self.log()
    }

    /// The events that a stdout sink has printed so far.
    pub(crate) fn printed(&self) -> Vec<Value> {
        let lines = self.lines.lock().unwrap();
        let events = lines.iter().filter(|line| line.starts_with("{\"id\":"));
        events.map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Waits until a stdout sink has printed as many events.
    pub(crate) async fn wait_printed(&mut self, count: usize) -> Vec<Value> {
        let lines = Arc::clone(&self.lines);
        let is_event = |line: &&String| line.starts_with("{\"id\":");
        self.wait(&format!("{count} events on standard output"), async || {
            let printed = lines.lock().unwrap().iter().filter(is_event).count();
            if printed >= count { Ok(()) } else { Err(printed) }
        })
        .await;
        self.printed()
    }

    /// Waits for a line that holds all of the words.
    pub(crate) async fn wait_for_log(&mut self, words: &[&str]) -> String {
        let lines = Arc::clone(&self.lines);
        let mut searched = 0;
        self.wait(&format!("a log line with {words:?}"), async || {
            let lines = lines.lock().unwrap();
            let new = &lines[std::mem::replace(&mut searched, lines.len())..];
            let found = new.iter().find(|line| words.iter().all(|word| line.contains(word)));
            found.cloned().ok_or(lines.len())
        })
        .await
    }

    /// Answer of an HTTP path; `None` where nobody answers.
    pub(crate) async fn get(&self, path: &str) -> Option<(u16, String)> {
        http::get(self.port, path).await
    }

    /// `/status`, if it answers.
    pub(crate) async fn status(&self) -> Option<Value> {
        status(self.port).await
    }

    /// The state that `/status` shows.
    pub(crate) async fn state(&self) -> Option<String> {
        Some(self.status().await?.get("state")?.as_str()?.to_owned())
    }

    /// Waits for a state.
    pub(crate) async fn wait_state(&mut self, state: &str) {
        self.wait_status(&format!("state `{state}`"), |status| status["state"] == state).await;
    }

    /// Waits until `/status` is as it shall be.
    pub(crate) async fn wait_status(
        &mut self,
        what: &str,
        is_it: impl Fn(&Value) -> bool,
    ) -> Value {
        let port = self.port;
        self.wait(what, async || {
            let moving = ["state", "reason", "received", "confirmed", "events_received"];
            match status(port).await {
                Some(status) if is_it(&status) => Ok(status),
                status => Err(status.map(|status| moving.map(|key| status[key].to_string()))),
            }
        })
        .await
    }

    /// Sum of a metric's series that have all of these labels, written `name="value"`.
    pub(crate) async fn metric(&self, name: &str, labels: &[&str]) -> Option<f64> {
        let (_code, body) = self.get("/metrics").await?;
        sum_samples(&body, name, labels)
    }

    /// The same for a counter, which has no sample until its first increment. A failed request fails the test.
    pub(crate) async fn counter(&self, name: &str, labels: &[&str]) -> f64 {
        let (code, body) = self.get("/metrics").await.expect("the metrics request failed");
        assert_eq!(code, 200, "{body}");
        sum_samples(&body, name, labels).unwrap_or(0.0)
    }

    /// Most memory it has used so far, in bytes, but for the pages of its program file: without
    /// optimisation those are many, and the kernel takes them back.
    pub(crate) fn peak_memory(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let bytes = |name: &str| {
            let line = status.lines().find(|line| line.starts_with(name)).unwrap();
            line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024
        };
        bytes("VmHWM:") - bytes("RssFile:")
    }

    /// Gives its file another content, and sends SIGHUP.
    pub(crate) fn reload(&self, settings: &Settings) {
        self.file.as_ref().unwrap().binary.configure(&settings.text());
        self.signal("HUP");
    }

    /// Asks it at the address of `settings` from now on.
    pub(crate) fn asks(&mut self, settings: &Settings) {
        self.port = settings.http_port();
    }

    /// `kill -9`.
    pub(crate) fn kill(&mut self) {
        self.process.kill();
    }

    /// Sends a signal by its name without `SIG`.
    pub(crate) fn signal(&self, signal: &str) {
        self.process.signal(signal);
    }

    /// Asks it to stop and waits for its end.
    pub(crate) async fn terminate(&mut self) -> ExitStatus {
        self.signal("TERM");
        self.wait_exit().await
    }

    /// How it ended, if it has.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.process.ended()
    }

    /// Waits until it ends by itself.
    pub(crate) async fn wait_exit(&mut self) -> ExitStatus {
        self.process.wait().await
    }

    /// Waits, and fails at once where the relay ends in the meantime.
    async fn wait<T, S: PartialEq + Debug>(
        &mut self,
        what: &str,
        mut probe: impl AsyncFnMut() -> Result<T, S>,
    ) -> T {
        let process = &mut self.process;
        wait_while_moving(what, async || {
            let value = probe().await;
            if value.is_err()
                && let Some(status) = process.ended()
            {
                panic!("the relay ended while a test waited for {what}: {status}");
            }
            value
        })
        .await
    }
}

impl Drop for Relay {
    /// Shows what the relay said when the test fails.
    fn drop(&mut self) {
        if thread::panicking() {
            let lines = self.lines.lock().unwrap();
            let from = lines.len().saturating_sub(100);
            eprintln!("the relay's last lines:\n{}", lines[from..].join("\n"));
            log::save(&format!("relay-{}", self.pid()), &lines.join("\n"));
        }
    }
}

fn collect(stream: impl Read + Send + 'static, lines: &Lines) -> JoinHandle<()> {
    let lines = Arc::clone(lines);
    thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            lines.lock().unwrap().push(line);
        }
    })
}

/// What a shell does with a line that begins with `pgoutbox`, or with variables for it.
fn typed(line: &str) -> Command {
    let folder = Path::new(env!("CARGO_BIN_EXE_pgoutbox")).parent().unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec env {line}")]);
    command.env("PATH", format!("{}:{}", folder.display(), env::var("PATH").unwrap()));
    command
}

/// Both streams of a command that has ended.
fn text(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes)).concat()
}

struct ConfigFile {
    _dir: TempDir,
    binary: Binary,
    environment: Vec<(&'static str, &'static str)>,
}

impl ConfigFile {
    fn new(settings: &Settings) -> Self {
        let dir = TempDir::new().unwrap();
        let binary =
            Binary { program: settings.program.clone(), config: dir.path().join("relay.yaml") };
        binary.configure(&settings.text());
        let fault = settings.sabotage.map(|fault| ("PGOUTBOX_SABOTAGE", fault));
        let max_wait = settings.has_short_waits.then_some(("PGOUTBOX_MAX_WAIT_MS", "3000"));
        Self { _dir: dir, binary, environment: fault.into_iter().chain(max_wait).collect() }
    }

    fn command(&self, command: &str) -> Command {
        let mut process = self.binary.command(&command.split(' ').collect::<Vec<_>>());
        process.envs(self.environment.iter().copied());
        process
    }
}

fn sum_samples(body: &str, name: &str, labels: &[&str]) -> Option<f64> {
    let value = |line: &str| -> Option<f64> {
        let rest = line.strip_prefix(name)?;
        let wanted = rest.starts_with(['{', ' ']) && labels.iter().all(|l| rest.contains(l));
        if wanted { rest.rsplit(' ').next()?.parse().ok() } else { None }
    };
    body.lines().filter_map(value).reduce(|sum, next| sum + next)
}
