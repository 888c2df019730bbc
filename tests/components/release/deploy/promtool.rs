//! Runs `promtool`, the Prometheus tool that checks and tests alert rules, for the tests of the
//! files in `deploy`.

use std::env;
use std::path::Path;
use std::process::Command;

use crate::support::run_to_end;

/// Runs `promtool` with `arguments` in `directory`, and returns its standard output.
///
/// # Panics
///
/// Panics with promtool's output if it exits with a failure.
pub(super) fn promtool(arguments: &[&str], directory: &Path) -> String {
    let program = env::var_os("PROMTOOL").unwrap_or_else(|| {
        panic!("PROMTOOL is not set: run `make test`, or eval \"$(dev/services env)\"")
    });
    run_to_end(Command::new(program).args(arguments).current_dir(directory))
}
