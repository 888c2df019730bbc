//! Processes that a test starts, and ends by their pids.

use std::env;
use std::ffi::OsStr;
use std::fs;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{LazyLock, OnceLock};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;
use tokio::time::Instant;

use super::blocking::pause;
use super::{Result, log};

/// Of the kernel's clock for processes, a second.
const TICKS: u64 = 100;

/// A process of ours; dropping it kills it.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    /// Where its output goes, if that is a file.
    log: Option<PathBuf>,
    /// Length of the log at the start: a restarted server appends to the same file.
    log_start: usize,
}

impl Process {
    /// Starts a [`server_command`] with output and errors into a file.
    pub(crate) fn start(mut command: Command, log: &Path) -> Self {
        let log_start = log::read(log).len();
        let output = File::options().create(true).append(true).open(log).unwrap();
        command.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output);
        Self { child: spawn(command), log: Some(log.to_owned()), log_start }
    }

    /// Takes over a child that was started elsewhere.
    pub(crate) fn new(child: Child) -> Self {
        Self { child, log: None, log_start: 0 }
    }

    /// Types `text`; its standard input, a pipe, stays open.
    pub(crate) fn write(&mut self, text: &str) {
        self.child.stdin.as_mut().unwrap().write_all(text.as_bytes()).unwrap();
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal by its name without `SIG`; one that was stopped runs again after `CONT`.
    pub(crate) fn signal(&self, signal: &str) {
        send_signal(self.pid(), signal);
        while signal == "CONT" && self.state() == Some('T') {
            send_signal(self.pid(), signal);
        }
    }

    /// Returns whether the process was there to receive the signal.
    pub(crate) fn send(&mut self, signal: Signal) -> bool {
        self.is_running() && kill_process(Pid::from_child(&self.child), signal).is_ok()
    }

    pub(crate) fn wait_for_port(&mut self, port: u16) {
        while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(self.is_running(), "{}", self.output().1);
            std::thread::park_timeout(std::time::Duration::from_millis(10));
        }
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.ended().is_none()
    }

    /// `R`, `S`, `T` and so on, as in `ps`.
    fn state(&self) -> Option<char> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid())).ok()?;
        stat.rsplit(") ").next()?.chars().next()
    }

    /// Whether it has ended by itself.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Waits for its end, but no longer than this.
    pub(crate) fn wait_for_exit(&mut self, milliseconds: u64) -> Option<ExitStatus> {
        let deadline = Instant::now() + Duration::from_millis(milliseconds);
        while self.is_running() && Instant::now() < deadline {
            pause(10);
        }
        self.ended()
    }

    /// The path of its log, and what it has written there since this start.
    pub(crate) fn output(&self) -> (&Path, String) {
        let path = self.log.as_deref().expect("a process with a log");
        (path, log::read(path).split_off(self.log_start))
    }

    /// Saves its whole log, including that of earlier starts.
    pub(crate) fn save_log(&self) {
        log::save(&format!("server-{}", self.pid()), &log::read(self.output().0));
    }

    /// Seconds of processor time so far: what is new in them was work. One that only waits takes many
    /// times as long for one.
    pub(crate) fn work(&self) -> u64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid())).unwrap_or_default();
        // The name in parentheses may hold anything; user and system time are the 12th and 13th behind it.
        let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ').skip(11).take(2);
        fields.filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>() / TICKS
    }

    /// `kill -9`, children first: those of a PostgreSQL hold its shared memory for a moment more.
    pub(crate) fn kill(&mut self) {
        if self.ended().is_some() {
            return;
        }
        let children = children_of(self.pid());
        self.signal("KILL");
        for child in children {
            send_signal(child, "KILL");
        }
        let _status = self.child.wait().unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(path) = self.log.as_ref().filter(|_| thread::panicking()) {
            let text = log::read(path);
            let state = self.state();
            let excerpt = log::excerpt(&text);
            eprintln!("server {} (state {state:?}), errors and last lines:\n{excerpt}", self.pid());
            self.save_log();
        }
        self.kill();
    }
}

/// Starts a child from a thread that lives as long as we do: a server ends with the thread that started
/// it, and may be lent to other tests.
fn spawn(command: Command) -> Child {
    type Order = (Command, SyncSender<Child>);
    static ORDERS: LazyLock<SyncSender<Order>> = LazyLock::new(|| {
        let (sender, orders) = mpsc::sync_channel::<Order>(0);
        thread::spawn(move || {
            for (mut command, answer) in orders {
                let child = command.spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"));
                answer.send(child).unwrap();
            }
        });
        sender
    });
    let (answer, child) = mpsc::sync_channel(1);
    ORDERS.send((command, answer)).unwrap();
    child.recv().expect("a child")
}

/// Sends a signal; a process that has ended already is fine.
fn send_signal(pid: u32, name: &str) {
    let signal = match name {
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        _ => panic!("add the signal {name} here"),
    };
    kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).ok();
}

/// The processes that this one has started, and not yet lost.
pub(crate) fn children_of(pid: u32) -> Vec<u32> {
    let list = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    list.split_whitespace().filter_map(|child| child.parse().ok()).collect()
}

/// A directory of a private server, with a short path, since sockets live in it. What a test that was
/// killed leaves behind goes with `TMPDIR`, which is `dev/with-services`' own.
///
/// As root the servers run as another account, which owns the directory.
pub(crate) fn server_directory() -> TempDir {
    let dir = tempfile::Builder::new().prefix("pgoutbox.").tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    give_away(dir.path());
    dir
}

/// Hands a path to the account that the servers run as.
pub(crate) fn give_away(path: &Path) {
    if let Some((uid, gid)) = server_account() {
        chown(path, Some(uid), Some(gid)).unwrap();
    }
}

/// A launcher for a program that ends with the thread that starts it.
pub(crate) fn launcher() -> Command {
    let mut command = Command::new("setpriv");
    // A group of its own: when a group loses its last tie to a terminal, the kernel hangs up on its stopped processes.
    command.args(["--pdeathsig", "KILL", "--"]).process_group(0);
    command
}

/// A command that ends with the thread that starts it.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = launcher();
    command.arg(program);
    command
}

/// The same under the account of the servers.
pub(crate) fn server_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = command(program);
    if let Some((uid, gid)) = server_account() {
        command.uid(uid).gid(gid);
    }
    // What the kernel has survives any end of a process: nobody need wait for the disk.
    if env::var_os("PGOUTBOX_SERVICES_SYNC").is_some_and(|sync| sync == "off") {
        command.env("LD_PRELOAD", "libeatmydata.so.1");
    }
    // A directory that every account may enter.
    command.current_dir("/");
    command
}

/// The same in a network namespace. Only root may enter one, so `nsenter` changes the account.
pub(crate) fn server_command_in(namespace: &str, program: impl AsRef<OsStr>) -> Command {
    let inner = command(program);
    let (uid, gid) = server_account().unwrap();
    let mut command = Command::new("nsenter");
    command.args([
        format!("--net=/run/netns/{namespace}"),
        format!("--setuid={uid}"),
        format!("--setgid={gid}"),
    ]);
    command.arg(inner.get_program()).args(inner.get_args()).current_dir("/").process_group(0);
    command
}

/// Runs a command to its end.
///
/// # Panics
///
/// Where it fails, with what it printed.
pub(crate) fn run(command: &mut Command) -> String {
    try_run(command).unwrap_or_else(|error| panic!("{error}"))
}

/// Runs a command to its end, and returns its standard output. An error has both streams.
pub(crate) fn try_run(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output().map_err(|e| format!("{command:?}: {e}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(text);
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(format!("{command:?}: {}\n{text}{errors}", output.status).into())
}

/// Root's servers run as somebody without rights (PostgreSQL insists); others' as themselves.
fn server_account() -> Option<(u32, u32)> {
    static ACCOUNT: OnceLock<Option<(u32, u32)>> = OnceLock::new();
    *ACCOUNT.get_or_init(|| {
        let id =
            |flag, name| try_run(Command::new("id").args([flag, name])).ok()?.trim().parse().ok();
        // Only Debian's packages of PostgreSQL create its account.
        let account = |name| id("-u", name).zip(id("-g", name));
        geteuid().is_root().then(|| account("postgres").or_else(|| account("nobody")).unwrap())
    })
}
