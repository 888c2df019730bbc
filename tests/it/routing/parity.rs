//! Tests that pgoutbox, with a configuration imported from a Debezium connector, produces the same
//! records as Debezium.
//!
//! Each *case* in `tests/parity` has outbox rows, a connector's settings, the records that Debezium
//! produced from them, and the intended differences with their reasons.
//!
//! `Fixture::run_cases` writes the cases' rows, calls a function to deliver them, and returns each
//! case's `Outcome`: its records, and any failure. A case is *prepared* once its rows are
//! committed.
//!
//! `relays` runs Debezium or pgoutbox, and `record` removes from their records whatever differs
//! from run to run. `migration_check` runs `pgoutbox verify --migration` instead of a relay, and
//! `avro` has the tests of Avro records.

mod record;
mod case;
mod fixture;
mod relays;
mod migration_check;
mod avro;

use std::fs;
use std::process::Command;

use case::Case;
use fixture::Fixture;
use record::Outcome;
use serde_json::json;
use tempfile::NamedTempFile;

use crate::common::binary;
use crate::support::Server;

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_connector_sends_the_records_of_debezium() {
    let cases = Case::all();
    let fixture = Fixture::start(Server::Oldest).await;
    let outcomes = fixture.run_cases(&cases, relays::run_pgoutbox).await;
    assert_only_listed_differences(&cases, &outcomes);
}

/// Runs the cases in polling mode, on a server without logical replication.
#[tokio::test(flavor = "multi_thread")]
async fn a_polled_table_gives_the_same_records() {
    let cases = Case::for_polling();
    let fixture = Fixture::start_for_polling(Server::Oldest).await;
    let outcomes = fixture.run_cases(&cases, relays::run_pgoutbox).await;
    assert_only_listed_differences(&cases, &outcomes);
}

/// The notes that `pgoutbox import` prints to stderr must warn of the intended differences that
/// each case lists.
#[test]
fn the_import_reports_every_difference() {
    let unreported_in_case = |case: &Case| {
        let database =
            json!({"database.hostname": "db", "database.user": "u", "database.dbname": "d"});
        let file = NamedTempFile::new().unwrap();
        fs::write(&file, case.connector_config(database).to_string()).unwrap();
        let mut import = Command::new(binary::program());
        let output = import.args(["import", "debezium"]).arg(file.path()).output().unwrap();
        case.unreported_differences(&String::from_utf8(output.stderr).unwrap())
    };
    let unreported: Vec<String> = Case::all().iter().flat_map(unreported_in_case).collect();
    assert_eq!(unreported, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_finds_exactly_the_listed_differences() {
    let cases = Case::all();
    let fixture = Fixture::start(Server::Oldest).await;
    let verify = async |fixture: &Fixture, prepared_cases: &[_]| {
        migration_check::check_reports(&cases, fixture, prepared_cases).await
    };
    let outcomes = fixture.run_cases(&cases, verify).await;

    // `check_reports` ran no relay. It wrote Debezium's records to Kafka, and had `verify
    // --migration` compare them with the rows. An outcome has a failure if that command's
    // report disagrees with the case's list of differences.
    let mut failures = Vec::new();
    for (case, outcome) in cases.iter().zip(outcomes) {
        if let Some(failure) = outcome.failure {
            failures.push(format!("{}: {}", case.name, failure));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it writes to tests/parity what Debezium sends: make parity"]
async fn debezium_is_recorded() {
    let cases = Case::all();
    let fixture = Fixture::start(Server::Oldest).await;
    let outcomes = fixture.run_cases(&cases, relays::run_debezium).await;
    for (case, outcome) in cases.iter().zip(&outcomes) {
        case.save_recording(outcome);
    }
}

/// Asserts that each case's outcome differs from Debezium's recording in exactly the ways that the
/// case lists.
fn assert_only_listed_differences(cases: &[Case], outcomes: &[Outcome]) {
    let mismatches: Vec<String> =
        cases.iter().zip(outcomes).flat_map(|(case, outcome)| case.mismatches(outcome)).collect();
    assert!(mismatches.is_empty(), "{} mismatches:\n{}", mismatches.len(), mismatches.join("\n"));
}
