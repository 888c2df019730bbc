//! Builds the command lines with which tests and benchmarks run the `pgoutbox` binary, and fetches
//! a relay's status.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

use serde_json::Value;

use super::http;

/// Returns the path of the `pgoutbox` binary that was built for this run.
///
/// Cargo builds and names it for the tests of its own package, and `dev/run-tests` does so for the
/// others. There is no default, because a binary that is merely found may be stale.
pub fn program() -> &'static str {
    static PROGRAM: LazyLock<Option<String>> =
        LazyLock::new(|| env::var("CARGO_BIN_EXE_pgoutbox").ok());
    PROGRAM.as_deref().expect("no binary was built for this run; use `dev/test all FILTER`")
}

/// The paths of the binary under test and of its configuration file.
#[derive(Debug)]
pub struct Binary {
    pub program: PathBuf,
    pub config: PathBuf,
}

impl Binary {
    /// Writes `text` to the configuration file.
    pub fn configure(&self, text: &str) {
        fs::write(&self.config, text).unwrap();
    }

    /// Returns the command `pgoutbox ARGUMENTS… -c FILE`.
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.with_arguments(Command::new(&self.program), arguments)
    }

    /// Appends `pgoutbox ARGUMENTS… -c FILE` to `launcher`, a wrapper command such as `timeout 90`.
    pub fn command_with_launcher(&self, mut launcher: Command, arguments: &[&str]) -> Command {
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
pub async fn status(port: u16) -> Option<Value> {
    let (_code, body) = http::get(port, "/status").await?;
    serde_json::from_str(&body).ok()
}
