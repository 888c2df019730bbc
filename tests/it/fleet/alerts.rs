//! Tests the supervisor's own alerts, which reach a webhook without Prometheus.

use serde_json::{Value, json};

use super::Tenant;
use crate::support::{Fleet, FleetFiles, Relay, Server, Webhook, wait_until};

on_postgres!(
    a_refused_relay_raises_an_alert_until_its_file_is_valid,
    a_relay_that_keeps_restarting_raises_an_alert,
    a_removed_relay_raises_an_alert_until_its_slot_is_dropped,
    an_emptied_directory_raises_an_alert_and_stops_nothing,
);

async fn a_refused_relay_raises_an_alert_until_its_file_is_valid(server: Server) {
    let (files, webhook) = directory_with_webhook().await;
    let _acme = Tenant::add(&files, server, "acme").await;
    let globex = Tenant::without_file(server, "globex").await;
    files.write("globex", "sinks: [");
    let mut fleet = Fleet::start(&files, &[]);

    fleet.wait_state("globex", "refused").await;
    let labels = wait_for_alert(&webhook, "PgoutboxRelayRefused", "firing").await;
    assert_eq!([&labels["relay"], &labels["severity"]], ["globex", "critical"]);
    fleet.wait_streaming("acme").await;
    files.run_expecting(1, &["status"]);

    files.write_relay("globex", &globex.settings);
    fleet.reload().await;
    wait_for_alert(&webhook, "PgoutboxRelayRefused", "resolved").await;
    globex.assert_delivers(1).await;
}

async fn a_relay_that_keeps_restarting_raises_an_alert(server: Server) {
    let (files, webhook) = directory_with_webhook().await;
    let _acme = Tenant::add(&files, server, "acme").await;
    let mut fleet = Fleet::start(&files, &[]);

    let labels = wait_until("the alert about restarts", async || {
        let labels = find_alert(&webhook, "PgoutboxRelayRestarting", "firing");
        if labels.is_none() {
            let pid = fleet.signal_relay("acme", "KILL").await;
            fleet.wait_entry("acme", "its exit", |entry| entry["pid"] != pid).await;
        }
        labels
    })
    .await;
    assert_eq!([&labels["relay"], &labels["severity"]], ["acme", "critical"]);
}

async fn a_removed_relay_raises_an_alert_until_its_slot_is_dropped(server: Server) {
    let (files, webhook) = directory_with_webhook().await;
    let _acme = Tenant::add(&files, server, "acme").await;
    let globex = Tenant::add(&files, server, "globex").await;
    let mut fleet = Fleet::streaming(&files).await;

    files.remove("globex");
    fleet.reload().await;
    let labels = wait_for_alert(&webhook, "PgoutboxRelayRemoved", "firing").await;
    assert_eq!([&labels["relay"], &labels["severity"]], ["globex", "warning"]);
    assert!(globex.has_slot().await);

    // The slot is dropped from outside of the directory, so only the database can tell the
    // supervisor about it.
    wait_until("a free slot", async || globex.database.walsender().await.is_none().then_some(()))
        .await;
    let output = Relay::command(&globex.settings, "drop", &["--url", &globex.database.admin_url()]);
    assert!(output.status.success(), "{output:?}");
    wait_for_alert(&webhook, "PgoutboxRelayRemoved", "resolved").await;
}

async fn an_emptied_directory_raises_an_alert_and_stops_nothing(server: Server) {
    let (files, webhook) = directory_with_webhook().await;
    let acme = Tenant::add(&files, server, "acme").await;
    let mut fleet = Fleet::start(&files, &[]);
    let pid = fleet.wait_streaming("acme").await;

    files.remove("acme");
    fleet.supervisor.signal("HUP");
    wait_for_alert(&webhook, "PgoutboxFleetUnreadable", "firing").await;
    acme.assert_delivers(1).await;
    assert_eq!(fleet.wait_streaming("acme").await, pid);
}

#[tokio::test(flavor = "multi_thread")]
async fn alerts_test_reaches_the_receivers_of_the_directory() {
    let (files, webhook) = directory_with_webhook().await;
    files.run_ok(&["alerts", "test"]);
    wait_for_alert(&webhook, "PgoutboxTest", "resolved").await;
}

/// Returns a directory without relays, and the webhook that receives its supervisor's alerts.
async fn directory_with_webhook() -> (FleetFiles, Webhook) {
    let files = FleetFiles::new();
    let webhook = Webhook::start().await;
    let url = format!("http://127.0.0.1:{}", webhook.port());
    files.write_fleet_file(json!({"alerts": {"webhook": url}}));
    (files, webhook)
}

/// Waits for what [`find_alert`] looks for, and returns its labels.
async fn wait_for_alert(webhook: &Webhook, name: &str, status: &str) -> Value {
    wait_until(&format!("{name} to be {status}"), async || find_alert(webhook, name, status)).await
}

/// Returns the labels of the first notification of the alert `name` with this `status`, which is
/// `firing` or `resolved`.
fn find_alert(webhook: &Webhook, name: &str, status: &str) -> Option<Value> {
    let requests = webhook.requests();
    let mut alerts = requests.iter().flat_map(|request| request.body["alerts"].as_array().unwrap());
    let alert =
        alerts.find(|alert| alert["labels"]["alertname"] == name && alert["status"] == status)?;
    Some(alert["labels"].clone())
}
