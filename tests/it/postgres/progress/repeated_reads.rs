//! Tests a backfill that a running poller starts because rows have lost their `xid`. That backfill
//! reads the rows of parked and skipped events again, and must neither revive a skipped event nor
//! end a key on an old event.
//!
//! A poll finds new rows by their `xid`, so only a backfill can read a row in which that column is
//! NULL. The fixture's events have the type `happened` and the key `a`.

use serde_json::json;

use super::fixture::{
    Fixture, ScenarioResult, delivered_numbers, expect_equal, expect_first_deliveries,
    insert_event_sql,
};
use crate::support::{Relay, list_parked, run_parked_ok, wait_until};

scenarios!(
    a_skipped_event_stays_skipped_when_the_xid_column_is_replaced,
    a_key_ends_on_its_parked_event_when_its_rows_lose_their_xid,
);

/// Recreates the column `xid`, which leaves it NULL in all existing rows.
const REPLACE_XID: &str = "ALTER TABLE outbox DROP xid, ADD xid xid8;
                           ALTER TABLE outbox ALTER xid SET DEFAULT pg_current_xact_id()";

/// Starts a polling relay that delivers event 1 and parks event 2, whose type has no route.
async fn park_second_event(fixture: &mut Fixture) -> Relay {
    fixture.set_source_option("mode", "table");
    fixture.admin_command(&["init"]);
    let routes = json!([{"match": {"event_type": "happened"}, "sink": "out"}]);
    let relay = Relay::streaming(&fixture.settings.clone().with("routes", routes)).await;

    fixture.insert_event(1).await;
    fixture.run_sql(&insert_event_sql("outbox", 2).replace("happened", "unrouted")).await;
    wait_until("event 2 to be parked", async || list_parked(&fixture.settings, &[]).pop()).await;
    fixture.wait_processed().await;
    relay
}

async fn a_skipped_event_stays_skipped_when_the_xid_column_is_replaced(
    mut fixture: Fixture,
) -> ScenarioResult {
    let relay = park_second_event(&mut fixture).await;
    run_parked_ok(&fixture.settings, &["skip", "--all", "--reason", "a test"]);

    // Event 3 is delivered after the backfill, and so shows when that has ended. It has another
    // key, so that it arrives even if event 2 is parked again.
    let other_key = insert_event_sql("outbox", 3).replace("'a'", "'b'");
    fixture.run_sql(&[REPLACE_XID, &other_key].join(";")).await;
    expect_first_deliveries(&relay, &[1, 3]).await?;

    expect_equal(&list_parked(&fixture.settings, &[]).len(), &0)
}

/// The backfill repeats event 1, which must not queue behind the parked event 2.
async fn a_key_ends_on_its_parked_event_when_its_rows_lose_their_xid(
    mut fixture: Fixture,
) -> ScenarioResult {
    let mut relay = park_second_event(&mut fixture).await;

    fixture.run_sql("UPDATE outbox SET xid = NULL").await;
    wait_until("the backfill to repeat event 1", async || {
        // Expect three in total: event 1, the parked event 2, and the repetition of event 1. A
        // faulty relay would park the repetition instead of delivering it, so count both
        // outcomes.
        let delivered_or_parked =
            delivered_numbers(&relay).len() + list_parked(&fixture.settings, &[]).len();
        (delivered_or_parked >= 3).then_some(())
    })
    .await;
    relay.terminate().await;

    // The next relay has a route for event 2. Event 3 only shows when the parked events have been
    // delivered, and the last of those must be event 2.
    fixture.insert_event(3).await;
    let relay = fixture.start_relay().await;
    let mut delivered = wait_until("event 3", async || {
        let delivered = delivered_numbers(&relay);
        delivered.contains(&3).then_some(delivered)
    })
    .await;
    delivered.retain(|number| *number != 3);
    expect_equal(&delivered.last(), &Some(&2))
}
