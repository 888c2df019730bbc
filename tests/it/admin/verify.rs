//! Tests `pgoutbox verify`, which compares Kafka topics with the outbox tables.
//!
//! The tests are in the submodules. This file has the functions that run the command and summarize
//! its report.
//!
//! | Submodule | Subject |
//! |---|---|
//! | `deviations` | Real differences between an outbox and its topic, and events that are absent for a good reason |
//! | `tables` | Tables that have quoted names, are polled, or have no transaction ID column |
//! | `filtered` | A publication with a row filter and a column list |
//! | `migration` | `verify --migration`, which compares Debezium's records with those that pgoutbox would write |
//! | `history` | The fixture for an outbox whose events were relayed under a series of configurations |
//! | `earlier_routes` | Events that an earlier configuration dropped or sent elsewhere |
//! | `other_sinks` | Events that cannot be checked, because their sink is not Kafka |
//! | `missing_events` | Events that are really lost, and the resend that `verify` advises for them |
//! | `skipped_rows` | Rows that `init --existing skip` excluded |
//! | `held_table` | A tenant whose events wait for a dropped column |
//! | `open_transaction` | Events behind another producer's open Kafka transaction |
//!
//! In a report, `records` counts the Kafka records that were read, and `events` the rows that were
//! found in Kafka or are missing. `copies` are duplicates, `unknown` records have no row, and a key
//! is `stale` if it ends with an old event. `absent` counts the events that need not be in their
//! topic, such as `waiting` (unprocessed) and `deleted` (possibly expired from the topic).
//! `elsewhere` lists the events that an earlier configuration dropped or sent to another
//! destination, according to their receipts.
//!
//! Only a processed row can be missing, and other tests' open transactions can keep a relay from
//! recording its rows as processed. The tests therefore stop the relay, and edit its stored
//! progress with `record_all_rows_as_processed`.
//!
//! The fixture `History` has an outbox and the given topics, and runs a relay only during a method
//! call. `route_to` returns settings that send every event to one topic. `write` only inserts
//! numbered events, each with its own key, and `write_and_relay` also delivers them. `lose_pending`
//! moves the slot past the unread events. The `assert_*` methods return the report as JSON and as
//! text.

mod deviations;
mod tables;
mod filtered;
mod migration;
mod history;
mod earlier_routes;
mod other_sinks;
mod missing_events;
mod skipped_rows;
mod held_table;
mod open_transaction;
mod foreign_headers;

use serde_json::Value;

use crate::support::{Database, Relay, Settings};

/// Runs `pgoutbox verify --json`, and returns whether it succeeded, and its report.
#[track_caller]
pub(crate) fn verify(settings: &Settings, arguments: &[&str]) -> (bool, Value) {
    let arguments = [arguments, &["--json"]].concat();
    let output = tokio::task::block_in_place(|| Relay::command(settings, "verify", &arguments));
    let errors = String::from_utf8_lossy(&output.stderr);
    let report = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{errors}"));
    (output.status.success(), report)
}

/// Runs `pgoutbox verify` without `--json`, and returns its standard output followed by its
/// standard error.
fn verify_as_text(settings: &Settings, arguments: &[&str]) -> String {
    let output = tokio::task::block_in_place(|| Relay::command(settings, "verify", arguments));
    [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap()).concat()
}

/// Returns the name and value of each nonzero count in `report`. The deviations come first, and
/// then the reasons why events are legitimately absent from Kafka, such as `parked`.
fn nonzero_counts(report: &Value) -> Vec<(&str, u64)> {
    let deviations = ["missing", "out_of_order", "stale", "copies", "unknown"];
    let deviations = deviations.map(|kind| (kind, report[kind]["count"].as_u64().unwrap()));
    let absences = report["absent"].as_object().unwrap().iter();
    let absences = absences.map(|(kind, count)| (kind.as_str(), count.as_u64().unwrap()));
    deviations.into_iter().chain(absences).filter(|(_, count)| *count > 0).collect()
}

/// Edits the stored progress so that every existing row counts as processed, even while other tests
/// have transactions open on the server. The relay must be stopped, or it would overwrite that
/// progress.
pub(crate) async fn record_all_rows_as_processed(database: &Database) {
    // The row `<slot>/state` keeps the relay's progress as JSON in the column `polled`, even if the
    // relay streams from the WAL. `own` is this statement's transaction ID. The update sets:
    // - `at` and `position`, the time and the LSN of the progress, to the present;
    // - `snapshot` and `horizon`, which say which transactions are processed, to include all those
    //   before `own`. The text `own:own:` is a `pg_snapshot` with no open transaction;
    // - `epoch`, which must be the ID of the transaction that last wrote the row.
    let update = "
        UPDATE pgoutbox.relay SET epoch = own, polled = polled::jsonb || jsonb_build_object(
            'at', now()::text, 'position', pg_current_wal_insert_lsn(),
            'progress', jsonb_build_object('snapshot', format('%1$s:%1$s:', own), 'horizon', own))
        FROM CAST(pg_current_xact_id()::text AS bigint) AS own WHERE slot ~ '^[^/]+/state$'";
    database.sql().run(update).await;
}
