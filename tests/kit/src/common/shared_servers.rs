//! Finds the servers that all tests share, and starts each one with the script `dev/services` when
//! a test first asks for it.
//!
//! A run of a few tests therefore starts only the servers that those tests use. `dev/with-services`
//! stops them afterwards.

use std::collections::{BTreeSet, HashMap};
use std::env;
use std::process::{Command, Stdio};
use std::sync::{LazyLock, Mutex, PoisonError};

use crate::common::repo_path;

/// Servers are started on demand only if this environment variable is set, as `dev/test` does. In
/// any other run, nothing would stop them afterwards.
const ON_DEMAND_VARIABLE: &str = "PGOUTBOX_SERVICES_ON_DEMAND";

/// The servers that this process has started, and the variables that `dev/services env` printed
/// afterwards.
#[derive(Default)]
struct Started {
    services: BTreeSet<&'static str>,
    variables: HashMap<String, String>,
}

/// Returns a variable that `dev/services env` prints while `service` runs, such as `KAFKA_BROKERS`
/// for `kafka`.
pub fn address(service: &'static str, variable: &str) -> String {
    static STARTED: LazyLock<Mutex<Started>> = LazyLock::new(Mutex::default);

    if env::var_os(ON_DEMAND_VARIABLE).is_none() {
        return env::var(variable).unwrap_or_else(|_| {
            panic!("{variable} is not set: run `make test`, or eval \"$(dev/services env)\"")
        });
    }

    // Ignore poisoning. If one test has panicked because a server did not start, the next should
    // report that cause, not a poisoned lock.
    let mut started = STARTED.lock().unwrap_or_else(PoisonError::into_inner);
    if !started.services.contains(service) {
        run_services(&["up", service]);
        started.variables = parse_exports(&run_services(&["env"]));
        started.services.insert(service);
    }
    let value = started.variables.get(variable).cloned();
    value.unwrap_or_else(|| panic!("`dev/services env` prints no {variable}"))
}

/// Runs `dev/services` with these arguments, and returns its standard output.
fn run_services(arguments: &[&str]) -> String {
    let mut command = Command::new(repo_path("dev/services"));
    command.args(arguments).stdin(Stdio::null());
    let output = command.output().expect("dev/services could not be started");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "`dev/services {}` failed:\n{errors}", arguments.join(" "));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Reads lines of the form `export NAME=value`, where the value may be in the shell's single
/// quotes.
fn parse_exports(text: &str) -> HashMap<String, String> {
    let mut variables = HashMap::new();
    for line in text.lines() {
        let assignment = line.strip_prefix("export ").and_then(|rest| rest.split_once('='));
        let Some((name, value)) = assignment else { continue };
        let quoted = value.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
        // Within single quotes, the shell writes a quote as `'\''`.
        let value = quoted.map_or_else(|| value.to_owned(), |inner| inner.replace(r"'\''", "'"));
        variables.insert(name.to_owned(), value);
    }
    variables
}
