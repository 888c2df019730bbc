//! Processes, ports and the runtime. Each walk is a thread that blocks on asynchronous clients.

use std::ffi::OsStr;
use std::fs::File;
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::Runtime;
use tokio::time::Instant;

use crate::Result;
use crate::relay::MAX_SHARDS;

pub static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().expect("a runtime"));

pub fn pause(milliseconds: u64) {
    RUNTIME.block_on(async { tokio::time::sleep(Duration::from_millis(milliseconds)).await });
}

/// Runs a request, failing instead of hanging if the server never answers.
pub fn wait<T, E: std::fmt::Debug>(
    request: impl Future<Output = std::result::Result<T, E>>,
) -> Result<T> {
    let limited = async { tokio::time::timeout(Duration::from_secs(120), request).await };
    Ok(RUNTIME.block_on(limited)?.map_err(|error| format!("{error:?}"))?)
}

/// A port below the ranges of the integration tests, `dev/services` and outgoing connections.
/// It is the first of a free block, because a shard adds its index to the port.
pub fn free_port() -> Result<u16> {
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(rand::random()));
    const BLOCKS: u16 = 8000 / MAX_SHARDS;
    let is_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let mut ports =
        (0..BLOCKS).map(|_| 2000 + NEXT.fetch_add(1, Ordering::Relaxed) % BLOCKS * MAX_SHARDS);
    Ok(ports.find(|&port| (port..port + MAX_SHARDS).all(is_free)).ok_or("no free port")?)
}

/// A command that dies with the thread that starts it.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--"]).arg(program).stdin(Stdio::null()).process_group(0);
    command
}

pub fn run(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(format!("{command:?}: {text}").into()) }
}

/// A child process, killed on drop.
pub struct Process(Child);

impl Process {
    pub fn start(command: &mut Command, log: &Path) -> Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        Ok(Self(command.stdout(log.try_clone()?).stderr(log).spawn()?))
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Returns whether the process was there to receive the signal.
    pub fn signal(&mut self, signal: Signal) -> bool {
        self.is_running() && kill_process(Pid::from_child(&self.0), signal).is_ok()
    }

    pub fn wait(&mut self, milliseconds: u64) -> Option<ExitStatus> {
        let deadline = Instant::now() + Duration::from_millis(milliseconds);
        while self.is_running() && Instant::now() < deadline {
            pause(10);
        }
        self.0.try_wait().ok().flatten()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        self.0.wait().ok();
    }
}
