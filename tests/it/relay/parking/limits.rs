//! When nothing more can be parked, events wait in memory and then in the WAL, and the relay says for what.

use serde_json::{Value, json};

use super::{REFUSES, Scene};
use crate::support::{Relay, Server, Settings, wait_until};

on_postgres!(
    at_the_limit_events_wait_in_the_wal_and_the_oldest_is_named,
    a_disk_that_is_full_keeps_events_in_memory_and_is_named,
);

async fn at_the_limit_events_wait_in_the_wal_and_the_oldest_is_named(server: Server) {
    let mut scene = Scene::new(server, "limit").await;
    scene.topics.configure("refund", &REFUSES).await;
    let settings = small_window(&scene).with("parking", json!({"max_events": 10}));
    let mut relay = Relay::streaming(&settings).await;
    for n in 1..=100 {
        scene.write("refund", &format!("r-{n}"), n..=n).await;
        scene.write("order", "a", n..=n).await;
    }
    let is_full = |it: &Value| it["window_full"] == true;
    let status = relay.wait_status("a full window", is_full).await;
    assert_eq!(status["state"], "blocked", "{status}");
    // It stands before the first event that has no room in the table.
    let parked = scene.database.parked("parked").await;
    assert!(!parked.is_empty() && parked.len() <= 10, "{parked:?}");
    let first = (1..).find(|n| !parked.contains(n)).unwrap();
    let id = scene.database.id(first).await;
    assert_eq!(status["blocked_by"]["event"], *id, "{status}");
    assert!(status["reason"].as_str().unwrap().contains(&id), "{status}");

    scene.topics.configure("refund", &[]).await;
    scene.reads("order", 1..=100);
    scene.reader.read_until("all refunds", |all| all.len() >= 200);
    let mut refunds = scene.has("refund");
    refunds.sort_unstable();
    assert_eq!(refunds, (1..=100).collect::<Vec<_>>());
    scene.all_is_confirmed().await;
    relay.wait_state("streaming").await;
}

/// PostgreSQL refuses the write; nothing is confirmed that is neither sent nor written.
async fn a_disk_that_is_full_keeps_events_in_memory_and_is_named(server: Server) {
    let mut scene = Scene::new(server, "disk").await;
    scene.topics.configure("refund", &REFUSES).await;
    scene.database.create_witness().await;
    let sql = scene.database.sql();
    sql.run(
        "CREATE FUNCTION full_disk() RETURNS trigger LANGUAGE plpgsql AS $$
           BEGIN RAISE 'no space left on device' USING ERRCODE = 'disk_full'; END $$;
         CREATE TRIGGER full_disk BEFORE INSERT ON pgoutbox.parked
           FOR EACH ROW EXECUTE FUNCTION full_disk()",
    )
    .await;
    let mut relay = Relay::streaming(&small_window(&scene)).await;
    scene.write("refund", "r", 1..=30).await;
    let fails = |it: &Value| it["parked"]["failure"].is_string();
    let status = relay.wait_status("why nothing is parked", fails).await;
    assert!(status["parked"]["failure"].as_str().unwrap().contains("53100"), "{status}");
    scene.write("order", "a", 1..=5).await;
    scene.reads("order", 1..=5);
    let end = scene.database.commit_ends().await[0];
    assert!(scene.database.confirmed().await < Some(end), "confirmed what is nowhere");

    scene.database.sql().run("DROP TRIGGER full_disk ON pgoutbox.parked").await;
    scene.all_is_confirmed().await;
    scene.database.wait_parked(1..=30).await;
    wait_until("an end of the failure", async || {
        relay.status().await?["parked"]["failure"].is_null().then_some(())
    })
    .await;
}

/// Half of it is soon full, and then events are parked at once.
fn small_window(scene: &Scene) -> Settings {
    scene.settings.clone().with("source.postgres.window", json!({"events": 40}))
}
