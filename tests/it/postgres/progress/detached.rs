//! A polled partition is detached, and a pattern makes it a table of its own.

use serde_json::json;

use super::scene::{Scene, Verdict, delivers, equal, event, numbers};
use crate::support::Relay;

scenarios!(
    only_unpublished_rows_are_sent,
    a_row_that_commits_during_a_concurrent_detach_is_sent,
    published_rows_keep_their_receipts,
);

const DETACH: &str = "ALTER TABLE outbox DETACH PARTITION outbox_old";

/// Publishes event 1. Events below 10 belong to `outbox_old`.
async fn poll_partitions(scene: &mut Scene) -> Relay {
    scene
        .run(
            "ALTER TABLE outbox RENAME TO model;
             ALTER TABLE model ALTER created_at SET DEFAULT now();
             CREATE TABLE outbox (LIKE model INCLUDING DEFAULTS) PARTITION BY LIST (length(payload::text));
             CREATE TABLE outbox_old PARTITION OF outbox FOR VALUES IN (1);
             CREATE TABLE outbox_new PARTITION OF outbox FOR VALUES IN (2);
             GRANT SELECT ON ALL TABLES IN SCHEMA public TO $name",
        )
        .await;
    scene.set("mode", "table");
    scene.set("tables", json!(["public.outbox*"]));
    scene.admin(&["init"]);
    let relay = scene.start().await;
    scene.insert(1).await;
    scene.wait_published().await;
    relay
}

async fn only_unpublished_rows_are_sent(mut scene: Scene) -> Verdict {
    poll_partitions(&mut scene).await.terminate().await;
    scene.insert(2).await;
    scene.run(DETACH).await;
    scene.run(&event("outbox_old", 3)).await;
    delivers(&scene.start().await, &[2, 3]).await
}

/// The root's progress passes event 2, although its queries no longer see the partition.
async fn a_row_that_commits_during_a_concurrent_detach_is_sent(mut scene: Scene) -> Verdict {
    let relay = poll_partitions(&mut scene).await;
    let writer = scene.begin(&event("outbox", 2)).await;
    let migration = scene.database.connect().await;
    migration.run("SET lock_timeout = '200ms'").await;
    migration.try_run(&format!("{DETACH} CONCURRENTLY")).await.unwrap_err();
    writer.run("COMMIT").await;
    scene.insert(10).await;
    scene.wait_published().await;
    scene.run(&format!("{DETACH} FINALIZE; {}", event("outbox_old", 3))).await;
    delivers(&relay, &[1, 10, 2, 3]).await?;
    equal(&numbers(&relay), &[1, 10, 2, 3])
}

async fn published_rows_keep_their_receipts(mut scene: Scene) -> Verdict {
    let relay = poll_partitions(&mut scene).await;
    scene.run(DETACH).await;
    scene.insert(10).await;
    scene.wait_published().await;
    let audit = Relay::command(&scene.settings, "audit", &["--json"]);
    let audit: serde_json::Value = serde_json::from_slice(&audit.stdout).unwrap();
    equal(&(&audit["compared"], &audit["unaccounted"]), &(&json!(2), &json!([])))?;
    equal(&numbers(&relay), &[1, 10])
}
