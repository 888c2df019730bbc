//! Processes that a test starts, and ends by their pids.

pub(crate) mod log;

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

use tempfile::TempDir;

use super::wait_while_moving;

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

    /// `R`, `S`, `T` and so on, as in `ps`.
    fn state(&self) -> Option<char> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid())).ok()?;
        stat.rsplit(") ").next()?.chars().next()
    }

    /// Whether it has ended by itself.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Waits for its end.
    pub(crate) async fn wait(&mut self) -> ExitStatus {
        let what = format!("the end of process {}", self.pid());
        // One that works at its end has time for it.
        wait_while_moving(&what, async || self.ended().ok_or(self.work())).await
    }

    /// Waits until a server is ready, for as long as it works on that.
    ///
    /// `is_ready` is shown the log.
    ///
    /// # Panics
    ///
    /// Where it ends instead.
    pub(crate) async fn wait_ready(&mut self, is_ready: impl AsyncFnMut(&str) -> bool) {
        self.try_ready(is_ready).await.unwrap_or_else(|error| panic!("{error}"));
    }

    /// Like [`Process::wait_ready`], but saves the log and returns an error if the server exits.
    pub(crate) async fn try_ready(
        &mut self,
        mut is_ready: impl AsyncFnMut(&str) -> bool,
    ) -> Result<(), String> {
        let path = self.log.clone().expect("a server with a log");
        wait_while_moving(&format!("the server of {}", path.display()), async || {
            let ended = self.ended();
            let whole = log::read(&path);
            let text = &whole[self.log_start..];
            if let Some(status) = ended {
                self.save_log(&whole);
                let excerpt = log::excerpt(text);
                return Ok(Err(format!("a server exited during startup ({status}):\n{excerpt}")));
            }
            if is_ready(text).await { Ok(Ok(())) } else { Err((text.len(), self.work())) }
        })
        .await
    }

    fn save_log(&self, text: &str) {
        log::save(&format!("server-{}", self.pid()), text);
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
            let (text, state) = (log::read(path), self.state());
            let excerpt = log::excerpt(&text);
            eprintln!("server {} (state {state:?}), errors and last lines:\n{excerpt}", self.pid());
            self.save_log(&text);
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
pub(crate) fn send_signal(pid: u32, signal: &str) {
    let script = format!("kill -{signal} {pid} 2>/dev/null || true");
    assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success());
}

/// The processes that this one has started, and not yet lost.
pub(crate) fn children_of(pid: u32) -> Vec<u32> {
    let list = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    list.split_whitespace().filter_map(|child| child.parse().ok()).collect()
}

/// A directory of a private server, with a short path, since sockets live in it. What a test that was
/// killed leaves behind goes with `TMPDIR`, which is `dev/with-services`' own.
///
/// As root the servers run as the account `postgres`, which owns the directory.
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

/// A command that runs as the servers do, and ends with the thread that starts it.
pub(crate) fn server_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    if let Some((uid, gid)) = server_account() {
        command.uid(uid).gid(gid);
    }
    // What the kernel has survives any end of a process: nobody need wait for the disk.
    if env::var_os("PGOUTBOX_SERVICES_SYNC").is_some_and(|sync| sync == "off") {
        command.env("LD_PRELOAD", "libeatmydata.so.1");
    }
    // A group of its own: of one that loses its last tie to a terminal, the kernel hangs up on every process that
    // is stopped at that moment.
    command.process_group(0);
    // A directory that every account may enter.
    command.current_dir("/");
    command
}

/// Runs a command to its end.
///
/// # Panics
///
/// Where it fails, with what it printed.
pub(crate) fn run(command: &mut Command) -> String {
    let output =
        command.stdin(Stdio::null()).output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {}\n{text}{errors}", output.status);
    text
}

/// Root's servers run as somebody without rights (PostgreSQL insists); others' as themselves.
fn server_account() -> Option<(u32, u32)> {
    static ACCOUNT: OnceLock<Option<(u32, u32)>> = OnceLock::new();
    *ACCOUNT.get_or_init(|| {
        let id =
            |args: &[&str]| -> u32 { run(Command::new("id").args(args)).trim().parse().unwrap() };
        (id(&["-u"]) == 0).then(|| (id(&["-u", "postgres"]), id(&["-g", "postgres"])))
    })
}
