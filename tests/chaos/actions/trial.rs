//! A trial (`run --url`) that has the name of a relay, while that relay is down.

use rustix::process::Signal;
use tempfile::NamedTempFile;

use crate::Result;
use crate::common::process::{Process, launcher};
use crate::walk::Walk;

/// Long enough for a trial to take a relay over and consume its events, if it were to do so.
const TRIAL_MILLISECONDS: u64 = 1200;

/// Prints the relay's events for a moment. The oracle then reports any event that the relay misses.
pub fn print_events_of_stopped_relay(walk: &mut Walk, relay: usize) -> Result {
    let name = format!("r{relay}");
    // Under a name that has no state, the trial would create a relay of its own.
    let has_state = format!("SELECT 1 FROM pgoutbox.relay WHERE slot = '{name}/state'");
    if walk.options.old_binary.is_some() || walk.sql.rows(&has_state).unwrap_or_default().is_empty()
    {
        return Ok(());
    }
    let Some(table) = walk.tables.first().map(|table| table.name.clone()) else { return Ok(()) };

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
    trial.send(Signal::TERM);
    trial.wait_for_exit(2000);

    let text = trial.output().1;
    if text.contains("panicked at") {
        return Err(format!("panic: {text}").into());
    }
    let result = if text.contains("reading  ") { "read" } else { "did not read" };
    walk.note(format!("a trial {result}"));
    walk.totals.add("commands", format!("trial {result}"), 1);
    Ok(())
}
