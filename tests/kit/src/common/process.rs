//! Starts, signals and kills the child processes of tests and benchmarks. A process is only ever
//! signaled by its pid, and the commands that this module builds do not outlive the test binary.
//!
//! Servers run as the *server account*: the current user, or an unprivileged one if the tests run
//! as root.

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

use super::blocking::pause_ms;
use super::{Result, log};

/// The unit of the CPU times in `/proc/PID/stat` (`USER_HZ`).
const CLOCK_TICKS_PER_SECOND: u64 = 100;

const POLL_INTERVAL_MS: u64 = 10;

/// A child process, which is killed when it is dropped. If the test is panicking, its log is saved
/// first.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// The file that receives the process's output, if there is one.
    log: Option<PathBuf>,
    /// The length of the log in bytes when the process started. A restarted server appends to the
    /// same file.
    log_start: usize,
}

impl Process {
    /// Starts `command`, and appends its standard output and standard error to the file `log`.
    pub fn start(mut command: Command, log: &Path) -> Self {
        let log_start = log::read(log).len();
        let output = File::options().create(true).append(true).open(log).unwrap();
        command.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output);
        Self { child: spawn(command), log: Some(log.to_owned()), log_start }
    }

    /// Takes over a child that was started elsewhere.
    pub fn new(child: Child) -> Self {
        Self { child, log: None, log_start: 0 }
    }

    /// Writes `text` to the process's standard input, which must be a pipe and stays open.
    pub fn write(&mut self, text: &str) {
        self.child.stdin.as_mut().unwrap().write_all(text.as_bytes()).unwrap();
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal, given by its name without `SIG`. `CONT` is repeated until the process is no
    /// longer stopped (state `T`), and `STOP` returns only once it is.
    pub fn signal(&self, signal: &str) {
        send_signal(self.pid(), signal);
        while signal == "CONT" && self.state() == Some('T') {
            send_signal(self.pid(), signal);
        }
        // A process keeps running until one of its threads takes the signal, and could read another
        // request meanwhile.
        while signal == "STOP" && matches!(self.state(), Some('R' | 'S' | 'D')) {
            std::thread::park_timeout(Duration::from_millis(1));
        }
    }

    /// Sends a signal, and returns whether the process was still running to receive it.
    pub fn try_signal(&mut self, signal: Signal) -> bool {
        self.is_running() && kill_process(Pid::from_child(&self.child), signal).is_ok()
    }

    /// Waits until `port` accepts connections. Panics with the process's output if it exits first.
    pub fn wait_for_port(&mut self, port: u16) {
        while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(self.is_running(), "{}", self.output().1);
            std::thread::park_timeout(Duration::from_millis(POLL_INTERVAL_MS));
        }
    }

    pub fn is_running(&mut self) -> bool {
        self.exit_status().is_none()
    }

    /// Returns the state letter that `ps` shows, such as `R`, `S` or `T`, or `None` if the process
    /// is gone.
    fn state(&self) -> Option<char> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid())).ok()?;
        // The state follows the program's name, which is in parentheses.
        stat.rsplit(") ").next()?.chars().next()
    }

    /// Returns the exit status, or `None` while the process is running.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Waits at most `milliseconds` for the process to exit. Returns `None` if it is still running.
    pub fn wait_for_exit(&mut self, milliseconds: u64) -> Option<ExitStatus> {
        let deadline = Instant::now() + Duration::from_millis(milliseconds);
        while self.is_running() && Instant::now() < deadline {
            pause_ms(POLL_INTERVAL_MS);
        }
        self.exit_status()
    }

    /// Returns the path of the log, and what the process has written there since it started.
    pub fn output(&self) -> (&Path, String) {
        let path = self.log.as_deref().expect("this process has no log");
        (path, log::read(path).split_off(self.log_start))
    }

    /// Saves the whole log among the current test's logs, including the output of earlier starts.
    pub fn save_log(&self) {
        let (path, _) = self.output();
        log::save(&format!("server-{}", self.pid()), &log::read(path));
    }

    /// Returns the whole seconds of CPU time that the process has used. Tests take an increase as a
    /// sign of progress, because an idle process needs a long time to add a second.
    pub fn cpu_seconds(&self) -> u64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid())).unwrap_or_default();
        // The program's name in parentheses may contain anything. User and system time are the 12th
        // and 13th field after it.
        let after_name = stat.rsplit(") ").next().unwrap_or_default();
        let fields = after_name.split(' ').skip(11).take(2);
        fields.filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>() / CLOCK_TICKS_PER_SECOND
    }

    /// Sends SIGKILL to the process and its children, and waits for the process. PostgreSQL's
    /// children would otherwise hold its shared memory for a moment longer.
    pub fn kill(&mut self) {
        if self.exit_status().is_some() {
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
        if thread::panicking()
            && let Some(path) = &self.log
        {
            let text = log::read(path);
            let state = self.state();
            let excerpt = log::excerpt(&text);
            eprintln!("server {} (state {state:?}), errors and last lines:\n{excerpt}", self.pid());
            self.save_log();
        }
        self.kill();
    }
}

/// Starts a child from a thread that lives as long as the test binary. The kernel kills a program
/// that uses [`launcher`] when the thread that started it ends. A test's own thread would end too
/// early for a server that later tests reuse.
fn spawn(command: Command) -> Child {
    /// A command to start, and the channel on which its child is returned.
    type SpawnRequest = (Command, SyncSender<Child>);
    static SPAWNER: LazyLock<SyncSender<SpawnRequest>> = LazyLock::new(|| {
        let (sender, requests) = mpsc::sync_channel::<SpawnRequest>(0);
        thread::spawn(move || {
            for (mut command, reply_sender) in requests {
                let child = command.spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"));
                reply_sender.send(child).unwrap();
            }
        });
        sender
    });

    let (reply_sender, reply) = mpsc::sync_channel(1);
    SPAWNER.send((command, reply_sender)).unwrap();
    reply.recv().expect("the child process could not be started")
}

/// Sends the signal with this name, and ignores the error if the process has already exited.
pub fn send_signal(pid: u32, name: &str) {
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

/// Returns the pids of the current children of all the process's threads.
pub fn children_of(pid: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let lists = threads.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
    let list = lists.collect::<Vec<_>>().join(" ");
    list.split_whitespace().filter_map(|child| child.parse().ok()).collect()
}

/// Returns the bytes of resident memory that only this process maps.
pub fn private_memory(pid: u32) -> u64 {
    sum_memory_fields(pid, &["Private_Clean", "Private_Dirty"])
}

/// Returns the proportional set size (PSS) of a process in bytes, in which a shared page is divided
/// among the processes that map it.
pub fn proportional_memory(pid: u32) -> u64 {
    sum_memory_fields(pid, &["Pss"])
}

fn sum_memory_fields(pid: u32, fields: &[&str]) -> u64 {
    let rollup = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap();
    // A line looks like `Pss:    1234 kB`.
    let lines = rollup.lines().filter_map(|line| line.split_once(':'));
    let sizes = lines.filter(|(field, _)| fields.contains(field)).map(|(_, size)| size);
    sizes.map(|size| size.trim_end_matches("kB").trim().parse::<u64>().unwrap() * 1024).sum()
}

/// Creates a temporary directory that the server account owns. Its path is short, because it holds
/// Unix sockets.
///
/// A killed test cannot delete the directory. The script `dev/with-services`, which runs the tests,
/// then deletes their whole `TMPDIR`.
pub fn server_directory() -> TempDir {
    let dir = tempfile::Builder::new().prefix("pgoutbox.").tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    chown_to_server_account(dir.path());
    dir
}

/// Makes the server account the owner of `path`.
pub fn chown_to_server_account(path: &Path) {
    if let Some((uid, gid)) = server_account() {
        chown(path, Some(uid), Some(gid)).unwrap();
    }
}

/// Returns a wrapper command to which a program is appended. That program is killed when the thread
/// that started it ends.
pub fn launcher() -> Command {
    let mut command = Command::new("setpriv");
    // The program gets its own process group, because tests suspend processes. If a group with a
    // suspended process becomes orphaned, the kernel sends SIGHUP to all its members, which
    // would otherwise include the test binary.
    command.args(["--pdeathsig", "KILL", "--"]).process_group(0);
    command
}

/// Returns a command for `program`, which is killed when the thread that started it ends.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = launcher();
    command.arg(program);
    command
}

/// Returns a [`command`] that runs as the server account.
pub fn server_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = command(program);
    if let Some((uid, gid)) = server_account() {
        command.uid(uid).gid(gid);
    }
    // libeatmydata disables fsync. That is safe here, because the page cache survives the crash of
    // a process.
    if env::var_os("PGOUTBOX_SERVICES_SYNC").is_some_and(|sync| sync == "off") {
        command.env("LD_PRELOAD", "libeatmydata.so.1");
    }
    // The server account may have no access to the current directory.
    command.current_dir("/");
    command
}

/// Returns a [`command`] that runs as the server account in a network namespace. Only root may
/// enter one, so `nsenter` changes the account afterwards.
pub fn server_command_in_namespace(namespace: &str, program: impl AsRef<OsStr>) -> Command {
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

/// Runs a command to completion, and returns its standard output.
///
/// # Panics
///
/// Panics with the command's output if it fails.
pub fn run(command: &mut Command) -> String {
    try_run(command).unwrap_or_else(|error| panic!("{error}"))
}

/// Runs a command to completion, and returns its standard output. An error also includes its
/// standard error.
pub fn try_run(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output().map_err(|e| format!("{command:?}: {e}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(text);
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(format!("{command:?}: {}\n{text}{errors}", output.status).into())
}

/// Returns the uid and gid of an unprivileged account if the tests run as root, which PostgreSQL
/// refuses to run as. Returns `None` for any other user, whose servers need no change of account.
fn server_account() -> Option<(u32, u32)> {
    static ACCOUNT: OnceLock<Option<(u32, u32)>> = OnceLock::new();
    *ACCOUNT.get_or_init(|| {
        let id =
            |flag, name| try_run(Command::new("id").args([flag, name])).ok()?.trim().parse().ok();
        // Only Debian's packages create the account `postgres`, so `nobody` is the fallback.
        let account = |name| id("-u", name).zip(id("-g", name));
        geteuid().is_root().then(|| account("postgres").or_else(|| account("nobody")).unwrap())
    })
}
