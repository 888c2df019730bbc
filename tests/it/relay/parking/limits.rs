//! Tests a relay that cannot park further events. They wait in memory and then in the WAL, and the
//! status names the cause.

use serde_json::{Value, json};

use super::{Fixture, REJECT_ALL_EVENTS};
use crate::support::{Relay, Server, Settings, wait_until};

on_postgres!(
    at_the_limit_events_wait_in_the_wal_and_the_oldest_is_named,
    a_disk_that_is_full_keeps_events_in_memory_and_is_named,
);

async fn at_the_limit_events_wait_in_the_wal_and_the_oldest_is_named(server: Server) {
    let mut fixture = Fixture::new(server, "limit").await;
    fixture.topics.configure("refund", &REJECT_ALL_EVENTS).await;
    let settings = settings_with_small_window(&fixture).with("parking", json!({"max_events": 10}));
    let mut relay = Relay::streaming(&settings).await;

    // The topic rejects all 100 refunds, and only 10 may be parked.
    for n in 1..=100 {
        fixture.write_events("refund", &format!("r-{n}"), n..=n).await;
        fixture.write_events("order", "a", n..=n).await;
    }
    let is_full = |it: &Value| it["window_full"] == true;
    let status = relay.wait_status("a full window", is_full).await;
    assert_eq!(status["state"], "blocked", "{status}");

    // The relay is blocked by the first refund that exceeded the limit on parked events.
    let parked = fixture.database.parked_numbers("parked").await;
    assert!(!parked.is_empty() && parked.len() <= 10, "{parked:?}");
    let first_unparked = (1..).find(|n| !parked.contains(n)).unwrap();
    let id = fixture.database.event_id(first_unparked).await;
    assert_eq!(status["blocked_by"]["event"], *id, "{status}");
    assert!(status["reason"].as_str().unwrap().contains(&id), "{status}");

    fixture.topics.configure("refund", &[]).await;
    fixture.assert_delivered("order", 1..=100);
    // The reader covers both topics, so it gets 100 orders and 100 refunds.
    fixture.reader.read_until("all refunds", |all| all.len() >= 200);
    let mut refunds = fixture.delivered_numbers("refund");
    refunds.sort_unstable();
    assert_eq!(refunds, (1..=100).collect::<Vec<_>>());
    fixture.wait_all_confirmed().await;
    relay.wait_state("streaming").await;
}

/// A trigger simulates a full disk (SQLSTATE 53100). The relay must not confirm events that it
/// failed to park.
async fn a_disk_that_is_full_keeps_events_in_memory_and_is_named(server: Server) {
    let mut fixture = Fixture::new(server, "disk").await;
    fixture.topics.configure("refund", &REJECT_ALL_EVENTS).await;
    fixture.database.create_witness_slot().await;
    let sql = fixture.database.sql();
    sql.run(
        "CREATE FUNCTION full_disk() RETURNS trigger LANGUAGE plpgsql AS $$
           BEGIN RAISE 'no space left on device' USING ERRCODE = 'disk_full'; END $$;
         CREATE TRIGGER full_disk BEFORE INSERT ON pgoutbox.parked
           FOR EACH ROW EXECUTE FUNCTION full_disk()",
    )
    .await;

    let mut relay = Relay::streaming(&settings_with_small_window(&fixture)).await;
    fixture.write_events("refund", "r", 1..=30).await;
    let has_failure = |it: &Value| it["parked"]["failure"].is_string();
    let status = relay.wait_status("why nothing is parked", has_failure).await;
    assert!(status["parked"]["failure"].as_str().unwrap().contains("53100"), "{status}");

    fixture.write_events("order", "a", 1..=5).await;
    fixture.assert_delivered("order", 1..=5);
    // The refunds are neither delivered nor parked, so their transaction, the first one, must be
    // unconfirmed.
    let end = fixture.database.commit_end_lsns().await[0];
    let confirmed = fixture.database.confirmed().await;
    assert!(confirmed.is_none_or(|lsn| lsn < end), "the unparked refunds were confirmed");

    fixture.database.sql().run("DROP TRIGGER full_disk ON pgoutbox.parked").await;
    fixture.wait_all_confirmed().await;
    fixture.database.wait_parked(1..=30).await;
    wait_until("an end of the failure", async || {
        relay.status().await?["parked"]["failure"].is_null().then_some(())
    })
    .await;
}

/// Returns settings with a window of 40 events. The relay parks held events without its usual delay
/// once they fill half of the window, so the tests need not wait.
fn settings_with_small_window(fixture: &Fixture) -> Settings {
    fixture.settings.clone().with("source.postgres.window", json!({"events": 40}))
}
