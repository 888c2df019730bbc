//! Tests the supervisor's HTTP endpoint: its tokens, the merged metrics, and the probe for a
//! rollout.

use std::env;
use std::fs::{self, File};
use std::process::Command;

use serde_json::Value;
use tempfile::NamedTempFile;

use super::Tenant;
use crate::support::{Fleet, FleetFiles, Server, http, wait_until, wait_while_progressing};

on_postgres!(
    a_change_needs_the_token,
    the_metrics_are_valid_and_survive_a_frozen_relay,
    a_rollout_passes_a_dead_database_but_not_a_wrong_password,
);

async fn a_change_needs_the_token(server: Server) {
    let files = FleetFiles::new();
    let acme = Tenant::add(&files, server, "acme").await;
    let mut fleet = Fleet::streaming(&files).await;
    let pid = fleet.wait_streaming("acme").await;
    let post = async |path: &str, token: Option<&str>| {
        http::exchange_with_token(files.port(), token, "POST", path, "{}").await.unwrap()
    };

    for path in [
        "/reload",
        "/reload?relay=acme",
        "/relays/acme/stop",
        "/relays/acme/pause",
        "/relays/acme/reload",
    ] {
        for token in [None, Some("a-wrong-token")] {
            let (code, body) = post(path, token).await;
            assert_eq!(code, 401, "{path} with {token:?}: {body}");
        }
    }
    acme.assert_delivers(1).await;
    assert_eq!(fleet.wait_streaming("acme").await, pid);

    let (code, body) = post("/relays/acme/stop", Some(http::TOKEN)).await;
    assert_eq!(code, 202, "{body}");
    fleet.wait_state("acme", "stopped").await;
}

async fn the_metrics_are_valid_and_survive_a_frozen_relay(server: Server) {
    let files = FleetFiles::new();
    let acme = Tenant::add(&files, server, "acme").await;
    let globex = Tenant::add(&files, server, "globex").await;
    let mut fleet = Fleet::streaming(&files).await;
    acme.assert_delivers(1).await;
    globex.assert_delivers(1).await;

    let metrics = wait_until("the metrics of both relays", async || {
        let (_, metrics) = fleet.supervisor.get("/metrics").await?;
        let has_both = ["acme", "globex"].iter().all(|name| has_own_series(&metrics, name));
        has_both.then_some(metrics)
    })
    .await;
    assert_promtool_accepts(&metrics);

    // The supervisor replaces a frozen process in the end, so each attempt freezes the current one.
    // An attempt also fails if the endpoint waits for that process, because the request times out.
    let metrics = wait_until("the metrics without the frozen relay", async || {
        fleet.signal_relay("globex", "STOP").await;
        let (_, metrics) = fleet.supervisor.get("/metrics").await?;
        has_own_series(&metrics, "acme").then_some(metrics)
    })
    .await;
    assert!(metrics.contains("pgoutbox_fleet_relay_up{relay=\"globex\"} 0"), "{metrics}");
    assert_promtool_accepts(&metrics);
}

/// A new replica starts beside the old one, as in a rolling update.
async fn a_rollout_passes_a_dead_database_but_not_a_wrong_password(server: Server) {
    let old_files = FleetFiles::new();
    let acme = Tenant::add(&old_files, server, "acme").await;
    let globex = Tenant::add(&old_files, server, "globex").await;
    let mut offline = Tenant::add(&old_files, server, "offline").await;
    let mut database_link = offline.connect_through_proxy(&old_files).await;
    let _old_replica = Fleet::streaming(&old_files).await;
    database_link.close().await;

    let new_files = FleetFiles::new();
    for tenant in [&acme, &globex, &offline] {
        new_files.write_relay(tenant.name, &tenant.settings);
    }
    let mut new_replica = Fleet::start(&new_files, &[]);
    wait_while_progressing("the new replica to be ready", async || {
        match new_replica.supervisor.get("/readyz?rollout").await {
            Some((200, _)) => Ok(()),
            answer => Err(answer.map(|(_, reasons)| blocking_relays(&reasons))),
        }
    })
    .await;
    assert!(new_replica.supervisor.terminate().await.success());

    let name = globex.database.name();
    let url = globex.database.cluster().url_for_role(name, "mistyped", name);
    new_files.write_relay("globex", &globex.settings.clone().with("source.postgres.url", url));
    let mut new_replica = Fleet::start(&new_files, &[]);
    // A relay that is still starting also blocks a rollout, which would prove nothing.
    let has_failed = |entry: &Value| entry["relay_state"] == "halted" || entry["restarts"] != 0;
    new_replica.wait_entry("globex", "a rejected login", has_failed).await;
    wait_while_progressing("only the wrong password to block the rollout", async || {
        let Some((code, reasons)) = new_replica.supervisor.get("/readyz?rollout").await else {
            return Err(Vec::new());
        };
        assert_eq!(code, 503, "{reasons}");
        let blocking = blocking_relays(&reasons);
        if blocking == ["globex"] { Ok(()) } else { Err(blocking) }
    })
    .await;
}

/// Returns the names in the lines `NAME: reason` of a failed probe.
fn blocking_relays(reasons: &str) -> Vec<String> {
    reasons.lines().filter_map(|line| Some(line.split_once(": ")?.0.to_owned())).collect()
}

/// Returns whether `metrics` has series that the relay `name` itself has reported.
fn has_own_series(metrics: &str, name: &str) -> bool {
    let label = format!("relay=\"{name}\"");
    metrics.lines().any(|line| line.contains(&label) && !line.starts_with("pgoutbox_fleet_"))
}

fn assert_promtool_accepts(metrics: &str) {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, metrics).unwrap();
    let mut promtool = Command::new(env::var_os("PROMTOOL").expect("PROMTOOL is not set"));
    promtool.args(["check", "metrics"]).stdin(File::open(&file).unwrap());
    let output = promtool.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
