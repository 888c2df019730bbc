//! Only the key waits: everything else flows, from the same partition or queue too.

use serde_json::json;

use super::{Scene, TAKES_SMALL};
use crate::support::{Relay, Server, sized};

/// What a relay with default settings may use.
const MEMORY: u64 = 64 * 1024 * 1024;

on_postgres!(
    a_refused_event_holds_back_its_key_and_nothing_else,
    a_waiting_event_takes_its_own_place_in_the_window_and_no_other,
    events_of_a_parked_key_go_on_in_order_while_new_ones_come,
);

/// Nobody does anything but raise the topic's limit.
async fn a_refused_event_holds_back_its_key_and_nothing_else(server: Server) {
    let mut scene = Scene::with_short_waits(server, "key").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.write("order", "a", 1..=1).await;
    scene.write_big("order", "a", 2).await;
    scene.write("order", "a", 3..=3).await;
    scene.write("order", "b", 4..=6).await;
    scene.reads("order", [1, 4, 5, 6]);

    // The position moves on, since the events are safe in the table.
    scene.all_is_confirmed().await;
    assert_eq!(scene.database.parked("parked").await, [2, 3]);
    assert_eq!(relay.get("/readyz").await.unwrap().0, 200);
    let status = relay.wait_status("what is parked", |it| it["parked"]["events"] == 2).await;
    assert_eq!(status["state"], "streaming");
    let obstacle = &status["parked"]["obstacles"][0];
    assert_eq!(obstacle["event"], *scene.database.id(2).await, "{status}");
    assert_eq!((&obstacle["events"], &obstacle["keys"]), (&json!(2), &json!(1)), "{status}");

    scene.write("order", "a", 7..=7).await;
    scene.write("order", "b", 8..=8).await;
    scene.reads("order", [1, 4, 5, 6, 8]);
    scene.topics.configure("order", &[]).await;
    scene.reads("order", [1, 4, 5, 6, 8, 2, 3, 7]);
    scene.all_is_confirmed().await;
    scene.database.wait_parked([]).await;
    let is_over = |it: &serde_json::Value| it["parked"]["obstacles"] == json!([]);
    relay.wait_status("no obstacle", is_over).await;
}

/// What flows after it is many times what the window takes, in events and in bytes. It shares the memory that it was
/// read into with others.
async fn a_waiting_event_takes_its_own_place_in_the_window_and_no_other(server: Server) {
    let mut scene = Scene::new(server, "window").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    let settings = scene
        .settings
        .clone()
        .with("source.postgres.window", json!({"events": 100, "bytes": "1MiB"}))
        .with("routes.0.refused", "halt");
    let mut relay = Relay::streaming(&settings).await;
    scene.write_big("order", "a", 1).await;
    for n in 1..=20 {
        scene.write_sized("order", "b", n * 200..=n * 200 + 199, 1000).await;
    }
    scene.reads("order", 200..=4199);
    relay.wait_status("one event in the window", |it| it["window_events"] == 1).await;
    assert!(scene.database.parked("parked").await.is_empty());
}

/// Neither a later event of the key overtakes, nor does one that is written while the earlier ones are sent.
async fn events_of_a_parked_key_go_on_in_order_while_new_ones_come(server: Server) {
    let parked: u32 = sized(3000, 150_000);
    let mut scene = Scene::with_short_waits(server, "drain").await;
    scene.topics.configure("order", &TAKES_SMALL).await;
    // More is parked than fits into memory at once.
    let settings = scene
        .settings
        .clone()
        .with("source.postgres.window", json!({"events": 500, "bytes": "1MiB"}));
    let relay = Relay::streaming(&settings).await;
    scene.write_big("order", "a", 0).await;
    for first in (1..parked).step_by(100) {
        scene.write("order", "a", first..=first + 99).await;
    }
    scene.all_is_confirmed().await;
    scene.database.wait_parked(0..=parked).await;

    scene.topics.configure("order", &[]).await;
    let mut last = parked;
    while last < parked + 300 && scene.reader.read_to_end().len() < parked as usize {
        last += 1;
        scene.write("order", "a", last..=last).await;
    }
    scene.reads("order", 0..=last);
    let peak = relay.peak_memory();
    assert!(peak < MEMORY, "{} MiB at the most", peak / 1024 / 1024);
    scene.all_is_confirmed().await;
    scene.database.wait_parked([]).await;
}
