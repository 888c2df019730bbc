//! Helps checks and error messages tell an operator what to do.
//!
//! An [`Advice`] pairs a problem with its fix. The constants are the `pgoutbox` subcommands that a
//! fix can name. They are displayed with the process's configuration file, so that they work as
//! printed.

use std::fmt;
use std::path::Path;
use std::sync::OnceLock;

use super::failure::Failure;
use super::shell;

pub const ALERTS_TEST: OwnCommand = OwnCommand("alerts test");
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
pub const RELOAD: OwnCommand = OwnCommand("reload");
pub const RESEND: OwnCommand = OwnCommand("resend");
pub const RESHARD: OwnCommand = OwnCommand("reshard");
pub const RESUME: OwnCommand = OwnCommand("resume");
pub const RUN: OwnCommand = OwnCommand("run");
pub const STATUS: OwnCommand = OwnCommand("status");
pub const TRACE: OwnCommand = OwnCommand("trace");
pub const VERIFY: OwnCommand = OwnCommand("verify");
pub const WAIT: OwnCommand = OwnCommand("wait");

/// The configuration that each displayed subcommand selects. It is set only once, because a process
/// has at most one configuration, and a reload keeps its path.
static SELECTION: OnceLock<Selection> = OnceLock::new();

/// The values of the options with which a command selects its configuration.
struct Selection {
    /// The value of `-c`, which is a file or a directory of relays.
    path: String,
    /// The value of `--name`, which is a relay in that directory.
    name: Option<String>,
}

impl Selection {
    fn new(path: &Path, name: Option<&str>) -> Self {
        Self { path: path.to_string_lossy().into_owned(), name: name.map(str::to_owned) }
    }
}

/// What is wrong, and what an operator can do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    pub cause: String,
    pub fix: String,
}

impl Advice {
    pub fn into_failure(self) -> Failure {
        Failure::fixable(self.cause).fix(self.fix)
    }
}

/// A `pgoutbox` subcommand that a message recommends. It is displayed as `pgoutbox SUBCOMMAND -c
/// FILE`, with `-c DIRECTORY --name NAME` for a relay in a directory, or without options if no
/// configuration is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnCommand(&'static str);

/// Sets the configuration file, or the directory of relays, that every displayed subcommand names.
/// Only the first call of this function or of [`set_fleet_member`] has an effect.
pub fn set_config_file(file: &Path) {
    SELECTION.get_or_init(|| Selection::new(file, /* name */ None));
}

/// Like [`set_config_file`], for the relay `name` in a directory of relays.
pub fn set_fleet_member(directory: &Path, name: &str) {
    SELECTION.get_or_init(|| Selection::new(directory, Some(name)));
}

/// Returns whether the displayed subcommands select one relay of a directory.
pub fn is_for_fleet_member() -> bool {
    SELECTION.get().is_some_and(|selection| selection.name.is_some())
}

impl OwnCommand {
    /// Returns the command line for the relay `name` in `directory`, whatever this process has set.
    pub fn for_member(self, directory: &Path, name: &str) -> String {
        self.command_line(&Selection::new(directory, Some(name)))
    }

    fn command_line(self, selection: &Selection) -> String {
        let mut options = vec!["-c".to_owned(), selection.path.clone()];
        match &selection.name {
            // The relays of a directory can only be run together.
            Some(_) if self == RUN => {}
            // As a word of its own, this name would be taken for an option.
            Some(name) if name.starts_with('-') => options.push(format!("--name={name}")),
            Some(name) => options.extend(["--name".to_owned(), name.clone()]),
            None => {}
        }
        format!("pgoutbox {} {}", self.0, shell::command(options))
    }

    /// Returns the command line followed by `arguments`, which are quoted for a shell.
    pub fn with_args<W: AsRef<str>>(self, arguments: impl IntoIterator<Item = W>) -> String {
        match shell::command(arguments).as_str() {
            "" => self.to_string(),
            arguments => format!("{self} {arguments}"),
        }
    }
}

impl fmt::Display for OwnCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match SELECTION.get() {
            Some(selection) => f.write_str(&self.command_line(selection)),
            None => write!(f, "pgoutbox {}", self.0),
        }
    }
}

/// Fails unless the operator has given a `reason` of their own for `action`.
///
/// Every suggested command that gives up events has the placeholder `WHY` as its reason, so that it
/// does nothing if it is pasted unread.
pub fn require_reason(reason: &str, action: &str, example: &str) -> Result<(), Failure> {
    let fix = match reason.trim() {
        "" => format!("give a reason, such as '{example}'"),
        "WHY" => format!("replace the placeholder `WHY` with your reason, such as '{example}'"),
        _ => return Ok(()),
    };
    Err(Failure::configuration(format!("a reason is required to {action}")).fix(fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_for_a_member_names_its_directory_and_the_relay() {
        let directory = Path::new("my relays");
        assert_eq!(DROP.for_member(directory, "acme"), "pgoutbox drop -c 'my relays' --name acme");
        assert_eq!(DROP.for_member(directory, "-a"), "pgoutbox drop -c 'my relays' --name=-a");
    }

    #[test]
    fn a_member_is_run_with_its_whole_directory() {
        assert_eq!(RUN.for_member(Path::new("relays"), "acme"), "pgoutbox run -c relays");
    }
}
