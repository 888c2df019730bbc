//! Tests the metric and the alert by which a running shard reports that another shard of its set has no relay.
//!
//! The fixture takes the source mode, `wal` or `table` (polling). Its methods identify a set by its number of shards.

use serde_json::json;

use super::{MODES, Scene};
use crate::service::alerts::Watched;
use crate::support::{Relay, Server, wait_while_moving};

on_postgres!(a_shard_without_a_relay_is_counted, a_shard_without_a_relay_raises_an_alert);

async fn a_shard_without_a_relay_is_counted(server: Server) {
    for mode in MODES {
        let mut fixture = Scene::new(server, mode).await;
        fixture.settings = fixture.settings.with("monitor.interval", "300ms");
        let set = fixture.init(2);
        let second = set.start(1);
        wait_inactive(&second, 1.0).await;
        let mut first = set.start(0);
        wait_inactive(&second, 0.0).await;
        first.kill();
        wait_inactive(&second, 1.0).await;
        assert_eq!(second.status().await.unwrap()["monitor"]["shards"]["inactive"], json!([0]));
    }
}

async fn a_shard_without_a_relay_raises_an_alert(server: Server) {
    let alerts = Watched::new().await;
    let mut fixture = Scene::new(server, "wal").await;
    // Enable the alert rule with its default thresholds.
    fixture.settings = alerts.settings(fixture.settings, &[("inactive_shards", json!({}))]);
    let set = fixture.init(2);
    let _second = set.start(1);
    let labels = &alerts.fires("PgoutboxShardInactive", &[]).await["labels"];
    assert_eq!([&labels["severity"], &labels["shard"]], ["critical", "1"]);
    let _first = set.start(0);
    alerts.is_over("PgoutboxShardInactive").await;
}

/// Waits until `relay`, which must be shard 1, reports `expected` inactive shards in its metrics.
async fn wait_inactive(relay: &Relay, expected: f64) {
    wait_while_moving(&format!("{expected} inactive shards"), async || {
        let labels = ["relay=\"orders\"", "shard=\"1\""];
        let gauge = relay.metric("pgoutbox_inactive_shards", &labels).await;
        if gauge == Some(expected) { Ok(()) } else { Err(gauge) }
    })
    .await;
}
