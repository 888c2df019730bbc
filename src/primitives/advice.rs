//! Advice for an operator, and our own commands as a fix names them. The commands include the configuration file, so that
//! they work as printed.

use std::fmt;
use std::path::Path;
use std::sync::OnceLock;

use super::failure::Failure;
use super::shell;

pub const AUDIT: OwnCommand = OwnCommand("audit");
pub const CHECK: OwnCommand = OwnCommand("check");
pub const CLEAN: OwnCommand = OwnCommand("clean");
pub const DROP: OwnCommand = OwnCommand("drop");
pub const INIT: OwnCommand = OwnCommand("init");
pub const PARKED_LIST: OwnCommand = OwnCommand("parked list");
pub const PARKED_RETRY: OwnCommand = OwnCommand("parked retry");
pub const PARKED_SHOW: OwnCommand = OwnCommand("parked show");
pub const PARKED_SKIP: OwnCommand = OwnCommand("parked skip");
pub const RECOVER: OwnCommand = OwnCommand("recover");
pub const RESEND: OwnCommand = OwnCommand("resend");
pub const RESHARD: OwnCommand = OwnCommand("reshard");
pub const RUN: OwnCommand = OwnCommand("run");
pub const STATUS: OwnCommand = OwnCommand("status");
pub const TRACE: OwnCommand = OwnCommand("trace");
pub const WAIT: OwnCommand = OwnCommand("wait");

/// A process has at most one configuration file, which a reload cannot change.
static FILE_OPTION: OnceLock<String> = OnceLock::new();

/// What is wrong, and what an operator can do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    pub cause: String,
    pub fix: String,
}

impl Advice {
    /// Converts the advice into a [fixable](Failure::fixable) failure.
    pub fn into_failure(self) -> Failure {
        Failure::fixable(self.cause).fix(self.fix)
    }
}

/// Displayed as `pgoutbox SUBCOMMAND -c FILE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnCommand(&'static str);

/// Only the first call has an effect.
pub fn set_config_file(file: &Path) {
    FILE_OPTION.get_or_init(|| shell::command(["-c", &file.to_string_lossy()]));
}

impl OwnCommand {
    /// The command line with these arguments, quoted for a shell.
    pub fn with<W: AsRef<str>>(self, arguments: impl IntoIterator<Item = W>) -> String {
        match shell::command(arguments).as_str() {
            "" => self.to_string(),
            arguments => format!("{self} {arguments}"),
        }
    }
}

impl fmt::Display for OwnCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pgoutbox {}", self.0)?;
        FILE_OPTION.get().map_or(Ok(()), |option| write!(f, " {option}"))
    }
}
