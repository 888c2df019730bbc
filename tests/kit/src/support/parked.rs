//! Lets tests query the table `pgoutbox.parked` and run the `pgoutbox parked` commands.
//!
//! Tests identify an event by its *number*, which is the field `n` of its payload.

use std::process::Output;

use serde_json::Value;

use super::{Database, Relay, Settings, wait_while_progressing};

impl Database {
    /// Returns the numbers of the events in `pgoutbox.parked` that are in `state`, in commit order.
    /// The column `fate` holds the state: `parked`, `skipped` or `dead`.
    pub async fn parked_numbers(&self, state: &str) -> Vec<u32> {
        let query = format!(
            "SELECT outbox.payload->>'n' FROM pgoutbox.parked
             JOIN outbox ON outbox.id::text = parked.id
             WHERE parked.fate = '{state}' ORDER BY parked.commit_lsn, parked.ordinal"
        );
        let rows = self.sql().rows(&query).await;
        rows.into_iter().map(|row| row[0].as_ref().unwrap().parse().unwrap()).collect()
    }

    /// Waits until exactly these events are parked.
    pub async fn wait_parked(&self, numbers: impl IntoIterator<Item = u32>) {
        let numbers: Vec<u32> = numbers.into_iter().collect();
        wait_while_progressing(&format!("{numbers:?} to be parked"), async || {
            let parked = self.parked_numbers("parked").await;
            if parked == numbers { Ok(()) } else { Err(parked) }
        })
        .await;
    }
}

/// Runs `pgoutbox parked` with `arguments`, and returns its output whether or not it succeeds.
pub fn run_parked(settings: &Settings, arguments: &[&str]) -> Output {
    tokio::task::block_in_place(|| Relay::subcommand(settings, "parked", arguments))
}

/// Runs `pgoutbox parked` with `arguments`, asserts that it succeeds, and returns its standard
/// output.
#[track_caller]
pub fn run_parked_ok(settings: &Settings, arguments: &[&str]) -> String {
    let output = run_parked(settings, arguments);
    let [out, errors] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    assert!(output.status.success(), "parked {arguments:?}: {}\n{out}{errors}", output.status);
    out
}

/// Makes the running relay skip the parked events with these IDs.
#[track_caller]
pub fn skip_parked(settings: &Settings, ids: &[&str]) {
    let ids: Vec<&str> = ids.iter().flat_map(|id| ["--id", id]).collect();
    run_parked_ok(settings, &[&["skip", "--reason", "a test"], &ids[..]].concat());
}

/// Returns the events that `pgoutbox parked list --json` prints with the additional `options`.
#[track_caller]
pub fn list_parked(settings: &Settings, options: &[&str]) -> Vec<Value> {
    let lines = run_parked_ok(settings, &[&["list", "--json"], options].concat());
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}
