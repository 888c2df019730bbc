//! Parked and skipped events across restores, backfills and renames.

use serde_json::json;

use super::scene::{PUBLISH, Scene, UNPUBLISH, Verdict, delivers, equal, event};
use crate::support::{Relay, listed, parked, wait_until};

scenarios!(
    parked_events_keep_their_order_after_a_restore unless "keep_foreign_positions",
    a_backfill_omits_skipped_events unless "ignore_copies",
    a_skipped_event_stays_skipped_in_a_restored_and_renamed_table,
    a_gap_is_backfilled_between_parked_and_live_events,
    a_parked_event_beyond_a_backfill_is_kept,
    a_lock_at_the_start_lets_no_parked_event_overtake,
    a_backfill_does_not_overtake_unconfirmed_parked_events,
    a_renamed_tenants_backlog_keeps_its_ordering_key,
    parked_events_follow_a_renamed_table_and_domain_column,
);

impl Scene {
    /// Starts a relay that has no route for the events.
    async fn start_unrouted(&self) -> Relay {
        let routes = json!([{"match": {"aggregate_type": "other"}, "sink": "out"}]);
        let mut relay = Relay::streaming(&self.settings.clone().with("routes", routes)).await;
        relay.wait_for_log(&["replication started"]).await;
        self.wait_for_state("NOT registry @? '$.tables.*.pin'").await;
        relay
    }

    /// Inserts event `n`, and waits until the slot has passed `n` parked events.
    async fn park(&self, n: u32) {
        self.insert(n).await;
        let end = self.sql.lsn("SELECT pg_current_wal_lsn() - 1").await;
        wait_until("the event to be parked", async || {
            (listed(&self.settings, &[]).len() == n as usize).then_some(())
        })
        .await;
        self.wait_for(&format!("SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots"))
            .await;
    }
}

async fn parked_events_keep_their_order_after_a_restore(mut scene: Scene) -> Verdict {
    for _ in 0..3 {
        scene.run("SELECT pg_current_xact_id(), pg_switch_wal()").await;
    }
    scene.admin(&["init"]);
    let mut relay = scene.start_unrouted().await;
    scene.park(1).await;
    scene.wait_cleaned("outbox").await;
    relay.terminate().await;
    scene.restore().await;
    scene.admin(&["recover"]);
    let mut relay = scene.start_unrouted().await;
    scene.park(2).await;
    let first = scene
        .sql
        .value("SELECT column_values[5] FROM pgoutbox.parked ORDER BY commit_lsn, ordinal")
        .await;
    equal(&first.unwrap(), "1")?;
    relay.terminate().await;
    scene.insert(3).await;
    delivers(&scene.start().await, &[1, 2, 3]).await
}

async fn a_backfill_omits_skipped_events(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    let snapshot = scene.sql.value("SELECT pg_current_snapshot()").await.unwrap();
    let mut relay = scene.start_unrouted().await;
    scene.park(1).await;
    parked(&scene.settings, &["skip", "--all", "--reason", "a test"]);
    relay.terminate().await;
    scene.admin(&["recover", "--from", &snapshot]);
    scene.insert(2).await;
    delivers(&scene.start().await, &[2]).await
}

async fn a_skipped_event_stays_skipped_in_a_restored_and_renamed_table(
    mut scene: Scene,
) -> Verdict {
    scene.admin(&["init"]);
    let mut relay = scene.start_unrouted().await;
    scene.park(1).await;
    parked(&scene.settings, &["skip", "--all", "--reason", "a test"]);
    relay.terminate().await;
    scene.restore().await;
    scene.run(&["ALTER TABLE outbox RENAME TO events", &event("events", 2)].join(";")).await;
    scene.set("tables", json!(["public.events"]));
    scene.admin(&["recover"]);
    delivers(&scene.start().await, &[2]).await
}

async fn a_gap_is_backfilled_between_parked_and_live_events(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    let mut relay = scene.start_unrouted().await;
    scene.park(1).await;
    scene.run(&[UNPUBLISH, &event("outbox", 2), PUBLISH].join(";")).await;
    scene.park(3).await;
    relay.kill();
    scene.insert(4).await;
    delivers(&scene.start().await, &[1, 2, 3, 4]).await
}

async fn a_lock_at_the_start_lets_no_parked_event_overtake(mut scene: Scene) -> Verdict {
    scene.insert(9).await;
    scene.admin(&["init"]);
    let mut relay = scene.start_unrouted().await;
    scene.park(1).await;
    relay.terminate().await;
    scene.set("mode", "table");
    scene.admin(&["init"]);
    scene.admin(&["recover", "--from", "3:3:"]);
    let lock = scene.begin("LOCK outbox").await;
    let mut relay = Relay::start(&scene.settings);
    relay.wait_for_log(&["comparing `pgoutbox.parked`", "55P03"]).await;
    lock.run("COMMIT").await;
    delivers(&relay, &[9, 1]).await
}

async fn parked_events_follow_a_renamed_table_and_domain_column(mut scene: Scene) -> Verdict {
    scene
        .run("CREATE DOMAIN document AS jsonb; ALTER TABLE outbox ALTER payload TYPE document")
        .await;
    scene.admin(&["init"]);
    let mut relay = scene.start_unrouted().await;
    scene.park(1).await;
    relay.terminate().await;
    scene
        .run("ALTER TABLE outbox RENAME payload TO body; ALTER TABLE outbox RENAME TO events")
        .await;
    scene.run(&event("events", 2).replace("payload", "body")).await;
    scene.set("tables", json!([{"table": "public.events", "columns": {"payload": "body"}}]));
    delivers(&scene.start().await, &[1, 2]).await
}

/// A table can stream while its backfill is measured, if it gets no Relation message. The state of that race is planted here.
async fn a_parked_event_beyond_a_backfill_is_kept(scene: Scene) -> Verdict {
    scene.fill(1).await;
    scene.admin(&["init"]);
    let mut relay = scene.start_unrouted().await;
    scene.park(1).await;
    relay.terminate().await;
    scene.admin(&["recover", "--from", "3:3:"]);
    let target = json!({
        "progress": {"snapshot": "3:3:", "horizon": 0}, "range": [1, 1], "has_unordered": false, "writers_before": 3,
    });
    scene.run(&format!(
        "UPDATE pgoutbox.relay SET epoch = pg_current_xact_id()::text::bigint,
             resend = jsonb_set(resend, ARRAY['tables', 'outbox'::regclass::oid::text, 'pin', 'target'], '{target}')
         WHERE slot LIKE '%/state'"
    )).await;
    scene.insert(2).await;
    delivers(&scene.start().await, &[1, 2]).await
}

/// The queue ends with an event whose row is deleted.
async fn a_backfill_does_not_overtake_unconfirmed_parked_events(mut scene: Scene) -> Verdict {
    scene.run("CREATE TABLE other (LIKE outbox INCLUDING ALL)").await;
    scene.set("tables", json!(["public.outbox", "public.other"]));
    scene.admin(&["init"]);
    let mut relay = scene.start_unrouted().await;
    scene.run("ALTER PUBLICATION $name DROP TABLE other").await;
    relay.wait_state("halted").await;
    scene.insert(1).await;
    scene
        .run(
            &[&event("outbox", 0).replace("'0'", "'{}'"), "DELETE FROM outbox WHERE seq = 2"]
                .join(";"),
        )
        .await;
    wait_until("two parked events", async || listed(&scene.settings, &[]).get(1).cloned()).await;
    relay.kill();
    scene
        .run(
            &["ALTER PUBLICATION $name ADD TABLE other", UNPUBLISH, &event("outbox", 2), PUBLISH]
                .join(";"),
        )
        .await;
    delivers(&scene.start().await, &[1, 2]).await
}

async fn a_renamed_tenants_backlog_keeps_its_ordering_key(mut scene: Scene) -> Verdict {
    scene.set("tables", json!(["public.outbox*"]));
    scene.admin(&["init"]);
    scene.insert(1).await;
    scene.run(&["ALTER TABLE outbox RENAME TO outbox_2", &event("outbox_2", 2)].join(";")).await;
    let _relay = scene.start_unrouted().await;
    wait_until("two parked events", async || listed(&scene.settings, &[]).get(1).cloned()).await;
    equal(&scene.sql.rows("SELECT DISTINCT unit_hash FROM pgoutbox.parked").await.len(), &1)
}
