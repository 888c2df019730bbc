//! Runs one server process of the cluster test, such as etcd or a broker, with its own temporary
//! directory and log file.
//!
//! Servers may run under another operating system account than the test, because PostgreSQL refuses
//! to run as root.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::Result;
use crate::common::process::{Process, chown_to_server_account, server_command, server_directory};
use crate::report::{ensure, wait_until};

pub const LOG_DIRECTORY: &str = "target/cluster";

pub struct Server {
    pub name: String,
    /// The running process, which is killed when dropped. It is declared before the directory, so
    /// that it is dropped first.
    pub process: Option<Process>,
    directory: TempDir,
}

impl Server {
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), process: None, directory: server_directory() }
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.directory().join(file)
    }

    /// Writes a file in the server's directory with these Unix permissions, and makes the server's
    /// account its owner.
    pub fn write(&self, file: &str, text: &str, mode: u32) -> Result {
        let path = self.path(file);
        fs::write(&path, text)?;
        fs::set_permissions(&path, Permissions::from_mode(mode))?;
        chown_to_server_account(&path);
        Ok(())
    }

    /// Builds a command that runs in the server's directory and account, without the caller's
    /// environment variables.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = server_command(program);
        command.current_dir(self.directory());
        command.env_clear().env("PATH", "/usr/bin:/bin").env("LANG", "C.UTF-8");
        command.env("HOME", self.directory());
        command
    }

    pub fn start(&mut self, command: Command) {
        self.process = Some(Process::start(command, &log_path(&self.name)));
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Waits up to 180 s for `text`, which announces that the server has started, to appear in its
    /// log.
    pub fn wait_for_log(&self, text: &str) -> Result {
        wait_until(&format!("{} to start", self.name), 180, || {
            let (_path, log) = self.process.as_ref().ok_or("it was not started")?.output();
            ensure(log.contains(text), format!("its log lacks `{text}`"))
        })
    }
}

pub fn log_path(name: &str) -> PathBuf {
    Path::new(LOG_DIRECTORY).join(format!("{name}.log"))
}

pub fn clear_logs() -> Result {
    if Path::new(LOG_DIRECTORY).exists() {
        fs::remove_dir_all(LOG_DIRECTORY)?;
    }
    Ok(fs::create_dir_all(LOG_DIRECTORY)?)
}
