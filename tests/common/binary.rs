//! The binary under test with its configuration file, and its status.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use super::http;

#[derive(Debug)]
pub(crate) struct Binary {
    pub(crate) program: PathBuf,
    pub(crate) config: PathBuf,
}

impl Binary {
    pub(crate) fn configure(&self, text: &str) {
        fs::write(&self.config, text).unwrap();
    }

    /// `pgoutbox WORDS… -c FILE`.
    pub(crate) fn command(&self, words: &[&str]) -> Command {
        self.with_arguments(Command::new(&self.program), words)
    }

    /// The same as the arguments of a launcher, such as `timeout 90`.
    pub(crate) fn command_in(&self, mut launcher: Command, words: &[&str]) -> Command {
        launcher.arg(&self.program);
        self.with_arguments(launcher, words)
    }

    fn with_arguments(&self, mut command: Command, words: &[&str]) -> Command {
        command.args(words).arg("-c").arg(&self.config);
        command
    }
}

/// `/status` of the relay at `port`, if it answers.
pub(crate) async fn status(port: u16) -> Option<Value> {
    serde_json::from_str(&http::get(port, "/status").await?.1).ok()
}
