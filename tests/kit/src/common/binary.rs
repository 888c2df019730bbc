//! Builds the command lines with which tests and benchmarks run the `pgoutbox` binary, and fetches
//! a relay's status.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use super::http;

/// The paths of the binary under test and of its configuration file.
#[derive(Debug)]
pub(crate) struct Binary {
    pub(crate) program: PathBuf,
    pub(crate) config: PathBuf,
}

impl Binary {
    /// Writes `text` to the configuration file.
    pub(crate) fn configure(&self, text: &str) {
        fs::write(&self.config, text).unwrap();
    }

    /// Returns the command `pgoutbox ARGUMENTS… -c FILE`.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        self.with_arguments(Command::new(&self.program), arguments)
    }

    /// Appends `pgoutbox ARGUMENTS… -c FILE` to `launcher`, a wrapper command such as `timeout 90`.
    pub(crate) fn command_with_launcher(
        &self,
        mut launcher: Command,
        arguments: &[&str],
    ) -> Command {
        launcher.arg(&self.program);
        self.with_arguments(launcher, arguments)
    }

    fn with_arguments(&self, mut command: Command, arguments: &[&str]) -> Command {
        command.args(arguments).arg("-c").arg(&self.config);
        command.env(http::TOKEN_VARIABLE, http::TOKEN);
        command
    }
}

/// Returns `/status` of the relay at `port`, or `None` if it does not answer with JSON.
pub(crate) async fn status(port: u16) -> Option<Value> {
    let (_code, body) = http::get(port, "/status").await?;
    serde_json::from_str(&body).ok()
}
