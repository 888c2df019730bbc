//! Parked events in Cassandra.

use serde_json::json;

use super::scene::{Scene, fails, first_numbers, has_words, succeeds};
use crate::support::{OutboxRow, Relay, Settings, listed, skip, wait_while_moving};

async fn wait_listed(settings: &Settings, expected: &[(&OutboxRow, &str)]) {
    let expected: Vec<_> = expected.iter().map(|(row, fate)| json!([row.id(), fate])).collect();
    wait_while_moving("the parked events", async || {
        let found: Vec<_> =
            listed(settings, &[]).iter().map(|it| json!([it["id"], it["fate"]])).collect();
        if found == expected { Ok(()) } else { Err(found) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parked_events_outlive_their_rows_and_keep_their_order() {
    let mut scene = Scene::new().await;
    let unrouted = |n, key| OutboxRow { version: 2, ..OutboxRow::new(n, key) };
    let first = scene.keyspace.insert(unrouted(1, 0)).await;
    let behind = scene.insert(2, 0).await;
    let skipped = scene.keyspace.insert(unrouted(3, 1)).await;
    let last = scene.insert(4, 2).await;
    let narrow = scene.settings.clone().with("routes.0.match.payload_version", "1");
    // The limit does not apply to unmatched events.
    let narrow = narrow.with("parking.max_attempts", 1);
    let mut relay = Relay::streaming(&narrow).await;
    wait_listed(&narrow, &[(&first, "parked"), (&behind, "parked"), (&skipped, "parked")]).await;
    has_words(&succeeds(&narrow, &format!("parked show {}", first.id())), &["k0", "no route"]);
    scene.wait_committed("billing", &last).await;
    fails(&narrow, "wait", &["3 parked or dead-lettered events", &first.id()]);
    skip(&narrow, &[&skipped.id()]);
    relay.terminate().await;
    fails(&narrow, "drop", &["2 parked events", "--force"]);

    let bucket = &first.bucket;
    scene.keyspace.run(&format!("DELETE FROM $k.outbox_events WHERE topic = 'orders' AND partition_id = 0 AND bucket = '{bucket}'")).await;
    scene.insert(5, 0).await;
    // Row 6 is inserted while this relay runs. If that took longer than the delay, `wait` would not cover the row.
    scene.settings = scene.with("delay", "5s");
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.delivers(&[4, 1, 2, 5]);
    succeeds(&scene.settings, &format!("parked retry --id {}", skipped.id()));
    scene.delivers(&[4, 1, 2, 5, 3]);
    wait_listed(&scene.settings, &[]).await;
    scene.insert(6, 0).await;
    succeeds(&scene.settings, "wait");
    relay.kill();
    scene.delivers(&[4, 1, 2, 5, 3, 6]);
    fails(&scene.settings, "wait --timeout 0s", &["timed out", "topic `orders`"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_row_is_parked_and_dead_at_the_attempt_limit() {
    let mut scene = Scene::new().await;
    let malformed =
        scene.keyspace.insert(OutboxRow { key: None, value: None, ..OutboxRow::new(1, 0) }).await;
    let last = scene.insert(2, 0).await;
    let settings = scene.settings.clone().with("parking.max_attempts", 3);
    let _relay = Relay::streaming(&settings).await;
    scene.wait_committed("billing", &last).await;
    assert_eq!(first_numbers(scene.reader.read_to_end()), [2]);
    let event = wait_while_moving("a dead letter", async || {
        let event = listed(&settings, &[]).remove(0);
        if event["fate"] == "dead" {
            return Ok(event);
        }
        super::scene::command(&settings, "parked retry --all");
        Err(event["attempts"].clone())
    })
    .await;
    assert_eq!((&event["id"], &event["attempts"]), (&json!(malformed.id()), &json!(3)));
    has_words(event["reason"].as_str().unwrap(), &["neither a key nor a value"]);
}
