//! A server's directory, account and log.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::Result;
use crate::report::{ensure, until};
use crate::system::{Process, command, run};

pub const LOGS: &str = "target/cluster";

/// PostgreSQL refuses to run as root, so root's servers run as this account.
const ACCOUNT: &str = "nobody";

pub struct Server {
    pub name: String,
    /// Declared before the directory, so that it is dropped first.
    pub process: Option<Process>,
    directory: TempDir,
    /// The length of the log before the latest start.
    log_start: usize,
}

impl Server {
    pub fn new(name: impl Into<String>) -> Result<Self> {
        let (name, directory) = (name.into(), TempDir::with_prefix("server")?);
        hand_over(directory.path())?;
        Ok(Self { name, process: None, directory, log_start: 0 })
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.directory().join(file)
    }

    pub fn write(&self, file: &str, text: &str, mode: u32) -> Result {
        let path = self.path(file);
        fs::write(&path, text)?;
        fs::set_permissions(&path, Permissions::from_mode(mode))?;
        hand_over(&path)
    }

    /// A command in the server's directory and account, without the caller's settings and proxies.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = command("setpriv");
        if is_root() {
            command.args(["--reuid", ACCOUNT, "--regid", "nogroup", "--clear-groups"]);
        }
        // A change of account clears the signal.
        command.args(["--pdeathsig", "KILL", "--"]).arg(program).current_dir(self.directory());
        command.env_clear().env("PATH", "/usr/bin:/bin").env("LANG", "C.UTF-8");
        command.env("HOME", self.directory());
        command
    }

    pub fn start(&mut self, command: &mut Command) -> Result {
        self.log_start = fs::read(log_of(&self.name)).map_or(0, |log| log.len());
        self.process = Some(Process::start(command, &log_of(&self.name))?);
        Ok(())
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    pub fn wait_for_log(&self, text: &str) -> Result {
        until(&format!("{} to start", self.name), 180, || {
            let log = fs::read(log_of(&self.name))?;
            let log = String::from_utf8_lossy(&log[self.log_start..]);
            ensure(log.contains(text), format!("its log lacks `{text}`"))
        })
    }
}

pub fn log_of(name: &str) -> PathBuf {
    Path::new(LOGS).join(format!("{name}.log"))
}

pub fn clear_logs() -> Result {
    if Path::new(LOGS).exists() {
        fs::remove_dir_all(LOGS)?;
    }
    Ok(fs::create_dir_all(LOGS)?)
}

fn hand_over(path: &Path) -> Result {
    if is_root() {
        run(command("chown").arg(ACCOUNT).arg(path))?;
    }
    Ok(())
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}
