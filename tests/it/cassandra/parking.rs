//! Tests how the Cassandra backend parks events, and the commands that show, skip and retry them.
//!
//! A row is built from an event number, which is its payload, and a key number. The relay commits its offsets as the
//! consumer group `billing`. `$k` in CQL expands to the test's keyspace.

use serde_json::json;

use super::scene::{Scene, fails, first_numbers, has_words, succeeds};
use crate::support::{OutboxRow, Relay, Settings, listed, skip, wait_while_moving};

/// Waits until `parked list` shows exactly these rows, each in its state, which the JSON calls `fate`.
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
    let mut fixture = Scene::new().await;

    // The route accepts only payload version 1. Events 1 and 3 are parked as unmatched, and event 2 waits behind event 1.
    let unrouted = |n, key| OutboxRow { version: 2, ..OutboxRow::new(n, key) };
    let first = fixture.keyspace.insert(unrouted(1, 0)).await;
    let behind = fixture.insert(2, 0).await;
    let skipped = fixture.keyspace.insert(unrouted(3, 1)).await;
    let last = fixture.insert(4, 2).await;
    let version_1_only = fixture.settings.clone().with("routes.0.match.payload_version", "1");
    // The limit does not apply to unmatched events.
    let version_1_only = version_1_only.with("parking.max_attempts", 1);
    let mut relay = Relay::streaming(&version_1_only).await;
    wait_listed(&version_1_only, &[(&first, "parked"), (&behind, "parked"), (&skipped, "parked")])
        .await;
    has_words(
        &succeeds(&version_1_only, &format!("parked show {}", first.id())),
        &["k0", "no route"],
    );
    fixture.wait_committed("billing", &last).await;

    // Parked events make `wait` and `drop` fail. A skipped event no longer counts.
    fails(&version_1_only, "wait", &["3 parked or dead-lettered events", &first.id()]);
    skip(&version_1_only, &[&skipped.id()]);
    relay.terminate().await;
    fails(&version_1_only, "drop", &["2 parked events", "--force"]);

    // Delete the row of event 1. A relay whose route accepts every version still delivers key 0 in order.
    let bucket = &first.bucket;
    fixture.keyspace.run(&format!("DELETE FROM $k.outbox_events WHERE topic = 'orders' AND partition_id = 0 AND bucket = '{bucket}'")).await;
    fixture.insert(5, 0).await;
    // The relay reads a row once it is older than `delay`. Row 6 is inserted while this relay runs, and if that took longer
    // than the delay, `wait` would not cover the row.
    fixture.settings = fixture.with("delay", "5s");
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.delivers(&[4, 1, 2, 5]);

    // The skipped event is delivered only on request.
    succeeds(&fixture.settings, &format!("parked retry --id {}", skipped.id()));
    fixture.delivers(&[4, 1, 2, 5, 3]);
    wait_listed(&fixture.settings, &[]).await;

    // `wait` returns only after the delivery, and times out without a relay.
    fixture.insert(6, 0).await;
    succeeds(&fixture.settings, "wait");
    relay.kill();
    fixture.delivers(&[4, 1, 2, 5, 3, 6]);
    fails(&fixture.settings, "wait --timeout 0s", &["timed out", "topic `orders`"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_row_is_parked_and_dead_at_the_attempt_limit() {
    let mut fixture = Scene::new().await;
    let malformed =
        fixture.keyspace.insert(OutboxRow { key: None, value: None, ..OutboxRow::new(1, 0) }).await;
    let last = fixture.insert(2, 0).await;
    let settings = fixture.settings.clone().with("parking.max_attempts", 3);
    let _relay = Relay::streaming(&settings).await;
    fixture.wait_committed("billing", &last).await;
    assert_eq!(first_numbers(fixture.reader.read_to_end()), [2]);

    // Each retry uses up one attempt.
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
