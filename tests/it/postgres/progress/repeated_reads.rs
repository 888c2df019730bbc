//! A polling relay starts a backfill while it runs, and that reads the rows of parked and skipped events again.

use serde_json::json;

use super::scene::{Scene, Verdict, delivers, equal, event, numbers};
use crate::support::{Relay, listed, parked, wait_until};

scenarios!(
    a_skipped_event_stays_skipped_when_the_xid_column_is_replaced,
    a_key_ends_on_its_parked_event_when_its_rows_lose_their_xid,
);

const REPLACE_XID: &str = "ALTER TABLE outbox DROP xid, ADD xid xid8;
                           ALTER TABLE outbox ALTER xid SET DEFAULT pg_current_xact_id()";

/// Starts a polling relay that delivers event 1 and parks event 2, whose type has no route.
async fn park_second_event(scene: &mut Scene) -> Relay {
    scene.set("mode", "table");
    scene.admin(&["init"]);
    let routes = json!([{"match": {"event_type": "happened"}, "sink": "out"}]);
    let relay = Relay::streaming(&scene.settings.clone().with("routes", routes)).await;

    scene.insert(1).await;
    scene.run(&event("outbox", 2).replace("happened", "unrouted")).await;
    wait_until("event 2 to be parked", async || listed(&scene.settings, &[]).pop()).await;
    scene.wait_published().await;
    relay
}

async fn a_skipped_event_stays_skipped_when_the_xid_column_is_replaced(
    mut scene: Scene,
) -> Verdict {
    let relay = park_second_event(&mut scene).await;
    parked(&scene.settings, &["skip", "--all", "--reason", "a test"]);

    // Event 3 follows the backfill. It has another key, so that it arrives even if event 2 is parked again.
    let other_key = event("outbox", 3).replace("'a'", "'b'");
    scene.run(&[REPLACE_XID, &other_key].join(";")).await;
    delivers(&relay, &[1, 3]).await?;

    equal(&listed(&scene.settings, &[]).len(), &0)
}

/// The backfill repeats event 1, which must not queue behind the parked event 2.
async fn a_key_ends_on_its_parked_event_when_its_rows_lose_their_xid(mut scene: Scene) -> Verdict {
    let mut relay = park_second_event(&mut scene).await;

    scene.run("UPDATE outbox SET xid = NULL").await;
    wait_until("the backfill to repeat event 1", async || {
        let delivered_or_parked = numbers(&relay).len() + listed(&scene.settings, &[]).len();
        (delivered_or_parked >= 3).then_some(())
    })
    .await;
    relay.terminate().await;

    scene.insert(3).await;
    let relay = scene.start().await;
    let mut delivered =
        wait_until("event 3", async || Some(numbers(&relay)).filter(|all| all.contains(&3))).await;
    delivered.retain(|number| *number != 3);
    equal(&delivered.last(), &Some(&2))
}
