//! Tests that parked events survive a renamed key column together with an upgrade, a rollback and a
//! second upgrade.

use serde_json::json;

use crate::release::upgrade::scenario::Scenario;
use crate::support::{Relay, Settings};

scenarios! {
    parked_events_keep_their_renamed_key_through_a_rollback: wal = Wal, polling = Polling;
}

/// Only the release runs `init`, and the relay's role owns nothing, so the upgrade cannot depend on
/// DDL.
async fn parked_events_keep_their_renamed_key_through_a_rollback(mut scenario: Scenario) {
    scenario.run_sql("ALTER TABLE app.outbox RENAME aggregate_id TO order_id").await;
    scenario.set_tables(json!([{"table": "app.outbox", "columns": {"aggregate_id": "order_id"}}]));
    scenario.init(&scenario.released_settings(), &[]);

    // The release parks the first event of each of the three keys, because no route matches them.
    let relay = start_routing_only_live_events(scenario.released_settings()).await;
    let insert = "INSERT INTO app.outbox (id, aggregate_type, order_id, type, payload)
                  SELECT n, 'order', 'outbox' || n % 3, 'unmatched', '{}' FROM generate_series(1, 3) n";
    scenario.run_sql(insert).await;
    scenario.expected.extend((1..=3).map(|n| (n, format!("outbox{}", n % 3))));
    stop_once_all_are_parked(&mut scenario, relay).await;

    // The current binary follows the rename, so the new events wait behind the parked ones.
    let relay = start_routing_only_live_events(scenario.current_settings()).await;
    scenario.run_sql("ALTER TABLE app.outbox RENAME order_id TO aggregate_id").await;
    scenario.insert_events("outbox", "live", 4..=6).await;
    stop_once_all_are_parked(&mut scenario, relay).await;

    // Roll back with a configuration that has the new name. The release gets a route that matches
    // no event, so that it can only park.
    scenario.set_tables(json!([{"table": "app.outbox"}]));
    let unused_route = json!([{"match": {"event_type": "unused"}, "sink": "out"}]);
    let relay = Relay::streaming(&scenario.released_settings().with("routes", unused_route)).await;
    scenario.insert_events("outbox", "live", 7..=9).await;
    stop_once_all_are_parked(&mut scenario, relay).await;

    // After the second upgrade, the default route matches every event. `expected` maps each event's
    // number to the key that it must still have.
    let mut relay = Relay::streaming(&scenario.current_settings()).await;
    scenario.wait_delivered(&mut relay).await;
    for record in relay.printed() {
        let number: u32 = record["id"].as_str().unwrap().parse().unwrap();
        assert_eq!(record["key"], scenario.expected[&number], "{record}");
    }
    let max_duplicates = scenario.expected.len();
    scenario.finish_allowing_duplicates(relay, max_duplicates).await;
}

async fn start_routing_only_live_events(settings: Settings) -> Relay {
    let routes = json!([{"match": {"event_type": "live"}, "sink": "out"}]);
    Relay::streaming(&settings.with("routes", routes)).await
}

async fn stop_once_all_are_parked(scenario: &mut Scenario, relay: Relay) {
    let count = scenario.expected.len();
    scenario
        .wait_until_true(&format!("SELECT count(DISTINCT id) = {count} FROM pgoutbox.parked"))
        .await;
    scenario.stop(relay, "TERM").await;
    assert!(scenario.delivered.is_empty(), "{:?}", scenario.delivered);
}
