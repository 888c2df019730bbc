//! Runs Debezium and pgoutbox for the parity tests. Each runner delivers the rows that the prepared
//! cases have already written. It returns one entry per case: the error that stopped delivery, or
//! `None` if all rows were delivered.
//!
//! A `PreparedCase` has a connector's configuration, and the WAL positions before and after the
//! last SQL statement that wrote its rows.

use std::fs;
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Handle;

use super::fixture::{Fixture, PreparedCase};
use crate::common::binary;
use crate::support::Lsn;
use crate::support::{KafkaConnect, Relay, Settings, run_to_end};

/// Runs the Debezium connectors of all cases in one Kafka Connect worker.
pub(super) async fn run_debezium(fixture: &Fixture, cases: &[PreparedCase]) -> Vec<Option<String>> {
    let connectors: Vec<&Value> = cases.iter().map(|case| &case.connector).collect();
    let connect = KafkaConnect::start(&fixture.brokers(), &connectors).await;
    let mut failures = Vec::new();
    // Debezium's offset is the LSN of the last row that it sent. Only a row of the case's last
    // statement can be at or after `last_statement_start`, so a connector is done once its
    // offset has reached that position.
    for case in cases {
        failures
            .push(connect.wait_until_sent_or_failed(&case.name, case.last_statement_start).await);
    }
    failures
}

/// Runs one relay per case concurrently, each with the configuration that `pgoutbox import` derives
/// from its connector.
pub(super) async fn run_pgoutbox(fixture: &Fixture, cases: &[PreparedCase]) -> Vec<Option<String>> {
    let spawn_relay = |case: &PreparedCase| {
        let connector = case.connector.clone();
        let end = case.last_statement_end;
        let brokers = fixture.brokers();
        let mode = fixture.source_mode();
        let admin_url = fixture.database.admin_url();
        // Each relay needs its own thread, because the calls of `import` and `init` block.
        tokio::task::spawn_blocking(move || {
            let settings = import_connector(&connector, &brokers, mode);
            Handle::current().block_on(run_relay(&settings, &admin_url, end))
        })
    };
    let relays: Vec<_> = cases.iter().map(spawn_relay).collect();
    let mut failures = Vec::new();
    for relay in relays {
        failures.push(relay.await.unwrap_or_else(|panic| Some(panic.to_string())));
    }
    failures
}

/// Runs a relay until it has delivered all rows, whose WAL ends at `end`. If it cannot deliver one,
/// this returns the reason.
async fn run_relay(settings: &Settings, admin_url: &str, end: Lsn) -> Option<String> {
    {
        // The first `init` creates the objects that all relays share, and concurrent runs would
        // conflict.
        static INIT_LOCK: Mutex<()> = Mutex::new(());
        let _guard = INIT_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        Relay::init(settings, admin_url);
    }
    let mut relay = Relay::start(settings);

    let confirmed = |status: &Value| status["confirmed"].as_str()?.parse::<Lsn>().ok();
    // A polling relay's position is a counter and not an LSN, so use its count of unprocessed rows
    // instead.
    let is_caught_up = |status: &Value| match status["monitor"]["unsent_events"].as_u64() {
        Some(unprocessed) => unprocessed == 0 && status["state"] == "streaming",
        None => confirmed(status).is_some_and(|lsn| lsn >= end),
    };
    let status = relay
        .wait_status("the last row to be confirmed", |status| {
            // Parked events are confirmed too, so also wait until none is left. On a slow machine,
            // events can be parked temporarily while the broker creates their topic.
            let is_delivered = is_caught_up(status) && status["parked"]["events"] == 0;
            is_delivered || delivery_failure(status).is_some()
        })
        .await;

    // A graceful stop waits for the events that are still in flight.
    relay.terminate().await;
    delivery_failure(&status)
}

/// Returns the reason for which the relay has halted or parked an event, according to its `/status`
/// document. Parking counts as a failure because a Debezium connector stops at such an event.
fn delivery_failure(status: &Value) -> Option<String> {
    if status["state"] == "halted" {
        return Some(status["reason"].to_string());
    }

    // `obstacles` lists the causes for which events are held or parked, oldest first.
    let parking_cause = &status["parked"]["obstacles"][0];
    // This error is temporary, because the broker may take a moment to create a topic
    // automatically.
    if parking_cause["code"] == "UNKNOWN_TOPIC_OR_PART" {
        return None;
    }
    let reason = &parking_cause["reason"];
    reason.is_string().then(|| reason.to_string())
}

/// Converts `connector` with `pgoutbox import debezium`. It then fills in the brokers and the
/// source `mode`, which a connector does not specify, and the password, which the import does not
/// copy.
pub(super) fn import_connector(connector: &Value, brokers: &str, mode: &str) -> Settings {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("connector.json");
    fs::write(&file, connector.to_string()).unwrap();
    let mut import = Command::new(binary::program());
    let yaml = run_to_end(import.args(["import", "debezium"]).arg(file));
    let password = connector["database.password"].as_str().unwrap();
    let yaml = yaml.replace("${env:KAFKA_BROKERS}", brokers).replace("${env:PGPASSWORD}", password);
    // Debezium's table has no serial column, without which `init` refuses to poll it.
    let accept_order = |line: &str| match line.starts_with("      - table: ") && mode == "table" {
        true => format!("{line}\n        allow_approximate_order: true\n"),
        false => format!("{line}\n"),
    };
    let yaml: String = yaml.lines().map(accept_order).collect();
    Settings::from_yaml(&yaml.replace("  postgres:\n", &format!("  postgres:\n    mode: {mode}\n")))
}
