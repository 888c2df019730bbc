//! Debezium and pgoutbox make the same records of the same rows, with the connector's own settings. The rows,
//! what Debezium made of them, and every difference with its reason are in `tests/parity`.

mod record;
mod case;
mod stage;
mod relays;
mod verified;
mod avro;

use std::fs;
use std::process::Command;

use serde_json::json;
use tempfile::NamedTempFile;

use case::Case;
use record::Outcome;
use stage::Stage;

use crate::support::Server;

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_connector_sends_the_records_of_debezium() {
    let cases = Case::all();
    let stage = Stage::start(Server::Oldest).await;
    let sent = stage.play(&cases, relays::pgoutbox).await;
    assert_no_surprises(&cases, &sent);
}

/// The same rows and settings where the server writes no WAL that could be read.
#[tokio::test(flavor = "multi_thread")]
async fn a_polled_table_gives_the_same_records() {
    let cases = Case::polled();
    let stage = Stage::without_wal(Server::Oldest).await;
    let sent = stage.play(&cases, relays::pgoutbox).await;
    assert_no_surprises(&cases, &sent);
}

#[test]
fn the_import_reports_every_difference() {
    let unreported = |case: &Case| {
        let database =
            json!({"database.hostname": "db", "database.user": "u", "database.dbname": "d"});
        let file = NamedTempFile::new().unwrap();
        fs::write(&file, case.connector(database).to_string()).unwrap();
        let mut import = Command::new(env!("CARGO_BIN_EXE_pgoutbox"));
        let output = import.args(["import", "debezium"]).arg(file.path()).output().unwrap();
        case.unreported(&String::from_utf8(output.stderr).unwrap())
    };
    assert_eq!(Case::all().iter().flat_map(unreported).collect::<Vec<_>>(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_finds_exactly_the_listed_differences() {
    let cases = Case::all();
    let stage = Stage::start(Server::Oldest).await;
    let verify =
        async |stage: &Stage, scenes: &[_]| verified::verdicts(&cases, stage, scenes).await;
    let outcomes = cases.iter().zip(stage.play(&cases, verify).await);
    let wrong = outcomes.filter_map(|(case, it)| Some(format!("{}: {}", case.name, it.stopped?)));
    let wrong: Vec<String> = wrong.collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it writes to tests/parity what Debezium sends: make parity"]
async fn debezium_is_recorded() {
    let cases = Case::all();
    let stage = Stage::start(Server::Oldest).await;
    let sent = stage.play(&cases, relays::debezium).await;
    for (case, sent) in cases.iter().zip(&sent) {
        case.record(sent);
    }
}

fn assert_no_surprises(cases: &[Case], sent: &[Outcome]) {
    let surprises: Vec<String> =
        cases.iter().zip(sent).flat_map(|(case, sent)| case.surprises(sent)).collect();
    assert!(surprises.is_empty(), "{} surprises:\n{}", surprises.len(), surprises.join("\n"));
}
