//! The two that are compared. Each sends what waits in the slots, and says of each connector why it
//! stopped, if it did.

use std::fs;
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use pgoutbox::lsn::Lsn;
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Handle;

use super::stage::{Scene, Stage};
use crate::support::{KafkaConnect, Relay, Settings, run_to_end};

/// Debezium, all connectors in one Kafka Connect.
pub(super) async fn debezium(stage: &Stage, scenes: &[Scene]) -> Vec<Option<String>> {
    let connectors: Vec<&Value> = scenes.iter().map(|scene| &scene.connector).collect();
    let connect = KafkaConnect::start(&stage.brokers(), &connectors).await;
    let mut stops = Vec::new();
    for scene in scenes {
        stops.push(connect.wait_sent(&scene.name, scene.last.0).await);
    }
    stops
}

/// A relay for each connector, with what `import` makes of that.
pub(super) async fn pgoutbox(stage: &Stage, scenes: &[Scene]) -> Vec<Option<String>> {
    let relay = |scene: &Scene| {
        let connector = scene.connector.clone();
        let end = scene.last.1;
        let brokers = stage.brokers();
        let mode = stage.mode();
        let admin_url = stage.database.admin_url();
        // A thread each: `import` and `init` are waited for.
        tokio::task::spawn_blocking(move || {
            let settings = imported(&connector, &brokers, mode);
            Handle::current().block_on(relay(&settings, &admin_url, end))
        })
    };
    let relays: Vec<_> = scenes.iter().map(relay).collect();
    let mut stops = Vec::new();
    for relay in relays {
        stops.push(relay.await.unwrap_or_else(|panic| Some(panic.to_string())));
    }
    stops
}

async fn relay(settings: &Settings, admin_url: &str, end: Lsn) -> Option<String> {
    {
        // The first one creates what all share, and two at once get into each other's way.
        static ONE: Mutex<()> = Mutex::new(());
        let _one = ONE.lock().unwrap_or_else(PoisonError::into_inner);
        Relay::init(settings, admin_url);
    }
    let mut relay = Relay::start(settings);
    let confirmed = |status: &Value| status["confirmed"].as_str()?.parse::<Lsn>().ok();
    // A poller's position is a counter, which cannot be compared with the WAL.
    let is_read = |status: &Value| match status["monitor"]["unsent_events"].as_u64() {
        Some(unsent) => unsent == 0 && status["state"] == "streaming",
        None => confirmed(status) >= Some(end),
    };
    // Where a connector stops, a relay goes on without the event.
    let stop = |status: &Value| {
        let obstacle = &status["parked"]["obstacles"][0];
        // The broker may take a moment to create a topic by itself.
        let is_missing = obstacle["code"] == "UNKNOWN_TOPIC_OR_PART";
        let refused = if is_missing { &Value::Null } else { &obstacle["reason"] };
        let halted = (status["state"] == "halted").then_some(&status["reason"]);
        halted.or_else(|| Some(refused).filter(|it| it.is_string())).map(Value::to_string)
    };
    let status = relay
        .wait_status("the last row to be confirmed", |status| {
            // On a slow machine, events are parked before the broker has created their topic.
            let is_sent = is_read(status) && status["parked"]["events"] == 0;
            is_sent || stop(status).is_some()
        })
        .await;
    // What was sent before may still be on its way.
    relay.terminate().await;
    stop(&status)
}

/// With what the connector does not say, and what is not copied from it.
pub(super) fn imported(connector: &Value, brokers: &str, mode: &str) -> Settings {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("connector.json");
    fs::write(&file, connector.to_string()).unwrap();
    let mut import = Command::new(env!("CARGO_BIN_EXE_pgoutbox"));
    let yaml = run_to_end(import.args(["import", "debezium"]).arg(file));
    let password = connector["database.password"].as_str().unwrap();
    let yaml = yaml.replace("${env:KAFKA_BROKERS}", brokers).replace("${env:PGPASSWORD}", password);
    Settings::written(&yaml.replace("  postgres:\n", &format!("  postgres:\n    mode: {mode}\n")))
}
