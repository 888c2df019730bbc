//! Metrics and alerts of a set.

use serde_json::json;

use super::{MODES, Scene};
use crate::service::alerts::Watched;
use crate::support::{Relay, Server, wait_while_moving};

on_postgres!(a_shard_without_a_relay_is_counted, a_shard_without_a_relay_raises_an_alert);

async fn a_shard_without_a_relay_is_counted(server: Server) {
    for mode in MODES {
        let mut scene = Scene::new(server, mode).await;
        scene.settings = scene.settings.with("monitor.interval", "300ms");
        let set = scene.init(2);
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
    let watched = Watched::new().await;
    let mut scene = Scene::new(server, "wal").await;
    scene.settings = watched.settings(scene.settings, &[("inactive_shards", json!({}))]);
    let set = scene.init(2);
    let _second = set.start(1);
    let labels = &watched.fires("PgoutboxShardInactive", &[]).await["labels"];
    assert_eq!([&labels["severity"], &labels["shard"]], ["critical", "1"]);
    let _first = set.start(0);
    watched.is_over("PgoutboxShardInactive").await;
}

/// Reads the gauge of shard 1 by its labels.
async fn wait_inactive(relay: &Relay, expected: f64) {
    wait_while_moving(&format!("{expected} inactive shards"), async || {
        let labels = ["relay=\"orders\"", "shard=\"1\""];
        let gauge = relay.metric("pgoutbox_inactive_shards", &labels).await;
        if gauge == Some(expected) { Ok(()) } else { Err(gauge) }
    })
    .await;
}
