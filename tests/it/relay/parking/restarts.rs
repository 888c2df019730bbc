//! What is parked outlives the relay, and stands before what is new.

use serde_json::{Value, json};

use super::{REFUSES, Scene, TAKES_SMALL};
use crate::support::{PrivateKafka, Relay, Server, parked};

on_postgres!(
    parked_events_of_a_killed_relay_go_before_new_ones_of_their_key,
    a_relay_that_has_lost_its_slot_writes_nothing,
    a_topic_that_is_missing_keeps_no_relay_from_starting,
);

async fn parked_events_of_a_killed_relay_go_before_new_ones_of_their_key(server: Server) {
    let mut scene = Scene::with_short_waits(server, "killed").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.write_big("order", "a", 1).await;
    scene.write("order", "a", 2..=10).await;
    scene.all_is_confirmed().await;
    scene.database.wait_parked(1..=10).await;
    relay.kill();

    scene.write("order", "a", 11..=12).await;
    scene.topics.configure("order", &[]).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.write("order", "a", 13..=13).await;
    scene.reads("order", 1..=13);
    scene.database.wait_parked([]).await;
    relay.wait_state("streaming").await;
}

/// It was stopped for so long that another one has taken over, and goes on with what it knew.
async fn a_relay_that_has_lost_its_slot_writes_nothing(server: Server) {
    let mut scene = Scene::new(server, "epoch").await;
    scene.topics.configure("refund", &REFUSES).await;
    let settings = scene.settings.clone().with("source.postgres.wal_sender_timeout", "4s");
    let mut first = Relay::streaming(&settings).await;
    scene.write("refund", "a", 1..=3).await;
    let all_wait = |it: &Value| it["parked"]["obstacles"][0]["events"] == 3;
    first.wait_status("events that wait", all_wait).await;
    first.signal("STOP");
    let second = settings.clone().with_free_http_port();
    let mut relay = Relay::start(&second);
    relay.wait_status("events that wait again", all_wait).await;
    scene.topics.configure("refund", &[]).await;
    parked(&second, &["retry", "--all"]);
    scene.reads("refund", 1..=3);
    scene.all_is_confirmed().await;
    scene.database.wait_parked([]).await;

    first.signal("CONT");
    first.wait_state("standby").await;
    assert!(scene.database.parked("parked").await.is_empty());
    assert_eq!(relay.state().await.as_deref(), Some("streaming"));
}

/// What the others live with while the relay runs must not stop them when it starts again, or takes up another configuration.
async fn a_topic_that_is_missing_keeps_no_relay_from_starting(server: Server) {
    let kafka = PrivateKafka::lent().await;
    let mut scene = Scene::with_topics(server, "missing", &kafka.brokers(), &["order"]).await;
    let route = |word| json!({"match": {"aggregate_type": word}, "topic": scene.topics.name(word)});
    let settings = scene.settings.clone().with("routes", json!([route("refund"), route("order")]));
    let relay = Relay::streaming(&settings).await;
    scene.write("refund", "a", 1..=2).await;
    scene.write("order", "a", 3..=3).await;
    scene.reads("order", [3]);
    scene.database.wait_parked([1, 2]).await;

    relay.reload(&settings.clone().with("max_rate", 1000));
    scene.write("order", "a", 4..=4).await;
    scene.reads("order", [3, 4]);
    scene.topics.create("refund", 1, 1, &[]).await;
    scene.reads("refund", [1, 2]);
}
