//! Runs a trial (`run --url`) under the name of a relay that the chaos test has stopped. The trial
//! must not consume that relay's events.

use rustix::process::Signal;
use tempfile::NamedTempFile;

use crate::Result;
use crate::common::process::{Process, launcher};
use crate::walk::Walk;

/// Long enough for a trial to take a relay over and consume its events, if it were to do so.
const TRIAL_MILLISECONDS: u64 = 1200;

/// Lets a trial print the relay's events for a moment. The walk's later checks report any event
/// that the relay then misses.
pub fn run_trial_under_relay_name(walk: &mut Walk, relay: usize) -> Result {
    let name = format!("r{relay}");
    // A relay stores its state in the row `<slot>/state`. Skip the trial if there is none, because
    // it would then set up a new relay.
    let state_query = format!("SELECT 1 FROM pgoutbox.relay WHERE slot = '{name}/state'");
    if walk.sql.rows(&state_query).unwrap_or_default().is_empty() {
        return Ok(());
    }
    let Some(table) = walk.tables.first().map(|table| table.name.clone()) else { return Ok(()) };

    // The launcher is a wrapper that kills the program when this thread ends.
    let mut command = launcher();
    command.arg(&walk.options.binary);
    command.args(["run", "--url", &walk.server.url(), "--slot", &name, "--table", &table]);
    if walk.relays[relay].polls {
        command.arg("--poll");
    }
    // The trial prints payloads, which must not appear among the walk's logs.
    let output = NamedTempFile::new()?;
    let mut trial = Process::start(command, output.path());
    trial.wait_for_exit(TRIAL_MILLISECONDS);
    trial.try_signal(Signal::TERM);
    let stop_timeout_ms = 2000;
    trial.wait_for_exit(stop_timeout_ms);

    let (_, text) = trial.output();
    if text.contains("panicked at") {
        return Err(format!("panic: {text}").into());
    }
    // A trial that starts to read prints a summary with the label `reading`. Either outcome is
    // valid, and is only counted for the report.
    let result = if text.contains("reading  ") { "read" } else { "did not read" };
    walk.log_detail(format!("a trial {result}"));
    walk.totals.add("commands", format!("trial {result}"), 1);
    Ok(())
}
