//! An event that a Kafka topic rejects names the responsible setting, and its fix works as printed.

use serde_json::json;

use super::Scene;
use crate::support::{Relay, Server, listed, run_parked, wait_until};

on_postgres!(an_event_above_the_segment_size_names_it, a_null_key_names_compaction);

async fn an_event_above_the_segment_size_names_it(server: Server) {
    let scene = Scene::new(server, "segment").await;
    let settings = [("max.message.bytes", "8000000"), ("segment.bytes", "1048576")];
    scene.topics.configure("order", &settings).await;
    let _relay = Relay::streaming(&scene.settings).await;
    scene.write_sized("order", "a", 1..=1, 1_200_000).await;
    follow_fix(scene, &settings[..1], "`segment.bytes`").await;
}

async fn a_null_key_names_compaction(server: Server) {
    let mut scene = Scene::new(server, "compact").await;
    scene.topics.configure("order", &[("cleanup.policy", "compact")]).await;
    let routes = json!([{"topic": scene.topics.name("order"), "key": null}]);
    scene.settings = scene.settings.with("routes", routes);
    let _relay = Relay::streaming(&scene.settings).await;
    scene.write("order", "a", 1..=1).await;
    follow_fix(scene, &[], "`cleanup.policy`").await;
}

/// Applies the setting from the fix of event 1, whose reason must have `cause`, beside the `kept` ones.
async fn follow_fix(mut scene: Scene, kept: &[(&str, &str)], cause: &str) {
    let event = wait_until("a parked event", async || listed(&scene.settings, &[]).pop()).await;
    assert!(event["reason"].as_str().unwrap().contains(cause), "{event}");
    let (_, setting) = event["fix"].as_str().unwrap().split_once("--add-config ").unwrap();
    let setting = setting.trim_end_matches('`').split_once('=').unwrap();
    scene.topics.configure("order", &[kept, &[setting]].concat()).await;
    wait_until("the event to leave the table", async || {
        // It fails once nothing is parked.
        run_parked(&scene.settings, &["retry", "--all"]);
        scene.database.parked("parked").await.is_empty().then_some(())
    })
    .await;
    scene.reads("order", [1]);
}
