//! Tests that a rejected event holds back only its own ordering key, while other keys continue even
//! in the same partition.

use serde_json::json;

use super::{Fixture, REJECT_LARGE_EVENTS};
use crate::support::{Relay, Server, small_unless_soak};

/// The peak memory that a relay with default settings must stay below.
const MAX_MEMORY_BYTES: u64 = 64 * 1024 * 1024;

on_postgres!(
    a_rejected_event_holds_back_only_its_key,
    a_held_event_occupies_only_its_own_window_space,
    a_parked_key_stays_in_order_while_new_events_arrive,
);

/// The key resumes without any command once the topic's size limit is raised.
async fn a_rejected_event_holds_back_only_its_key(server: Server) {
    let mut fixture = Fixture::with_short_waits(server, "key").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.write_events("order", "a", 1..=1).await;
    fixture.write_large_event("order", "a", 2).await;
    fixture.write_events("order", "a", 3..=3).await;
    fixture.write_events("order", "b", 4..=6).await;
    fixture.assert_delivered("order", [1, 4, 5, 6]);

    // The confirmed position advances, because the events are stored in `pgoutbox.parked`.
    fixture.wait_all_confirmed().await;
    assert_eq!(fixture.database.parked_numbers("parked").await, [2, 3]);
    let (status_code, _body) = relay.get("/readyz").await.unwrap();
    assert_eq!(status_code, 200);
    let status = relay.wait_status("what is parked", |it| it["parked"]["events"] == 2).await;
    assert_eq!(status["state"], "streaming");
    let obstacle = &status["parked"]["obstacles"][0];
    assert_eq!(obstacle["event"], *fixture.database.event_id(2).await, "{status}");
    assert_eq!((&obstacle["events"], &obstacle["keys"]), (&json!(2), &json!(1)), "{status}");

    fixture.write_events("order", "a", 7..=7).await;
    fixture.write_events("order", "b", 8..=8).await;
    fixture.assert_delivered("order", [1, 4, 5, 6, 8]);
    fixture.topics.configure("order", &[]).await;
    fixture.assert_delivered("order", [1, 4, 5, 6, 8, 2, 3, 7]);
    fixture.wait_all_confirmed().await;
    fixture.database.wait_parked([]).await;
    let has_no_obstacles = |status: &serde_json::Value| status["parked"]["obstacles"] == json!([]);
    relay.wait_status("no obstacle", has_no_obstacles).await;
}

/// With `refused: halt`, the rejected event stays in memory instead of being parked. The relay read
/// it into one buffer with other events, whose window space must be released although that event
/// remains. The later events exceed the window several times, in number and in bytes, so they
/// arrive only if that space is released.
async fn a_held_event_occupies_only_its_own_window_space(server: Server) {
    let mut fixture = Fixture::new(server, "window").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    let settings = fixture
        .settings
        .clone()
        .with("source.postgres.window", json!({"events": 100, "bytes": "1MiB"}))
        .with("routes.0.refused", "halt");
    let mut relay = Relay::streaming(&settings).await;

    fixture.write_large_event("order", "a", 1).await;
    // Write 20 transactions of 200 events of 1 kB each, numbered from 200 to 4,199.
    for n in 1..=20 {
        let first = n * 200;
        let padding_bytes = 1000;
        fixture.write_padded_events("order", "b", first..=first + 199, padding_bytes).await;
    }
    fixture.assert_delivered("order", 200..=4199);
    relay.wait_status("one event in the window", |it| it["window_events"] == 1).await;
    assert!(fixture.database.parked_numbers("parked").await.is_empty());
}

/// Events that are written while the key's parked events are being delivered must not overtake
/// them.
async fn a_parked_key_stays_in_order_while_new_events_arrive(server: Server) {
    let last_parked: u32 = small_unless_soak(3000, 150_000);
    let mut fixture = Fixture::with_short_waits(server, "drain").await;
    fixture.topics.configure("order", &REJECT_LARGE_EVENTS).await;
    // More events are parked than fit into the window.
    let settings = fixture
        .settings
        .clone()
        .with("source.postgres.window", json!({"events": 500, "bytes": "1MiB"}));
    let relay = Relay::streaming(&settings).await;

    // The topic rejects event 0, and the others, written in transactions of 100, are parked behind
    // it.
    fixture.write_large_event("order", "a", 0).await;
    for first in (1..last_parked).step_by(100) {
        fixture.write_events("order", "a", first..=first + 99).await;
    }
    fixture.wait_all_confirmed().await;
    fixture.database.wait_parked(0..=last_parked).await;

    fixture.topics.configure("order", &[]).await;

    // Write up to 300 new events while the parked ones are being delivered.
    let mut last = last_parked;
    while last < last_parked + 300 && fixture.reader.read_to_end().len() < last_parked as usize {
        last += 1;
        fixture.write_events("order", "a", last..=last).await;
    }

    fixture.assert_delivered("order", 0..=last);
    let peak = relay.peak_memory();
    assert!(peak < MAX_MEMORY_BYTES, "memory use peaked at {} MiB", peak / 1024 / 1024);
    fixture.wait_all_confirmed().await;
    fixture.database.wait_parked([]).await;
}
