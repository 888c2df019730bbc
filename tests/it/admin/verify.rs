//! `pgoutbox verify`: topics that are compared with the outbox tables.

mod deviations;
mod tables;
mod filtered;
mod migration;
mod history;
mod earlier_routes;
mod losses;
mod skipped_rows;

use serde_json::Value;

use crate::support::{Database, Relay, Settings};

/// Runs `pgoutbox verify`, and gives whether it found all well, and its report.
#[track_caller]
pub(crate) fn verify(settings: &Settings, arguments: &[&str]) -> (bool, Value) {
    let arguments = [arguments, &["--json"]].concat();
    let output = tokio::task::block_in_place(|| Relay::command(settings, "verify", &arguments));
    let errors = String::from_utf8_lossy(&output.stderr);
    let report = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{errors}"));
    (output.status.success(), report)
}

/// The same for people.
fn said(settings: &Settings, arguments: &[&str]) -> String {
    let output = tokio::task::block_in_place(|| Relay::command(settings, "verify", arguments));
    [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap()).concat()
}

/// How many there are of each kind that has any.
fn counts(report: &Value) -> Vec<(&str, u64)> {
    let kinds = ["missing", "out_of_order", "stale", "copies", "unknown"];
    let kinds = kinds.map(|kind| (kind, report[kind]["count"].as_u64().unwrap()));
    let others = report["absent"].as_object().unwrap().iter();
    let others = others.map(|(kind, count)| (kind.as_str(), count.as_u64().unwrap()));
    kinds.into_iter().chain(others).filter(|(_, count)| *count > 0).collect()
}

/// Every row that is there counts as published, whatever runs elsewhere on the server. No relay may run that says otherwise.
pub(crate) async fn count_as_published(database: &Database) {
    let publish = "
        UPDATE pgoutbox.relay SET epoch = own, polled = polled::jsonb || jsonb_build_object(
            'at', now()::text, 'position', pg_current_wal_insert_lsn(),
            'progress', jsonb_build_object('snapshot', format('%1$s:%1$s:', own), 'horizon', own))
        FROM CAST(pg_current_xact_id()::text AS bigint) AS own WHERE slot LIKE '%/state'";
    database.sql().run(publish).await;
}
