//! An outbox becomes the first partition of a new table with its name.

use super::scene::{Scene, Verdict, delivers, equal, event, numbers};

scenarios!(
    streamed_rows_stay_published,
    polled_rows_stay_published,
    unpublished_rows_of_every_partition_are_sent,
    a_table_that_is_attached_later_has_its_unpublished_rows_sent,
);

const REPLACE: &str = "\
ALTER TABLE outbox RENAME TO old;
CREATE TABLE outbox (LIKE old INCLUDING DEFAULTS) PARTITION BY RANGE (seq);
CREATE TABLE new PARTITION OF outbox FOR VALUES FROM (100) TO (MAXVALUE);
SELECT setval('outbox_seq_seq', 100);
GRANT SELECT ON outbox TO $name;
ALTER PUBLICATION $name SET (publish_via_partition_root);
ALTER PUBLICATION $name SET TABLE outbox";
const ATTACH: &str = "ALTER TABLE outbox ATTACH PARTITION old FOR VALUES FROM (MINVALUE) TO (100)";

async fn streamed_rows_stay_published(scene: Scene) -> Verdict {
    scene.admin(&["init"]);
    let relay = scene.start().await;
    scene.insert(1).await;
    scene.wait_published().await;
    scene.run(&format!("{REPLACE}; {ATTACH}")).await;
    scene.insert(2).await;
    delivers(&relay, &[1, 2]).await?;
    scene.wait_cleaned("outbox").await;
    equal(&numbers(&relay), &[1, 2])
}

async fn polled_rows_stay_published(mut scene: Scene) -> Verdict {
    scene.set("mode", "table");
    streamed_rows_stay_published(scene).await
}

/// Publishes event 1, and stops the relay before event 2.
async fn leave_a_backlog(scene: &mut Scene) {
    scene.set("mode", "table");
    scene.admin(&["init"]);
    let mut relay = scene.start().await;
    scene.insert(1).await;
    scene.wait_published().await;
    relay.terminate().await;
    scene.insert(2).await;
}

async fn unpublished_rows_of_every_partition_are_sent(mut scene: Scene) -> Verdict {
    // It is older than the relay's progress, but the relay has never read it.
    scene.run("CREATE TABLE other (LIKE outbox INCLUDING DEFAULTS); ALTER TABLE other ALTER seq SET DEFAULT 50").await;
    scene.run(&event("other", 3)).await;
    leave_a_backlog(&mut scene).await;
    scene.run(&format!("{REPLACE}; {}", ATTACH.replace("100", "50"))).await;
    scene.run("ALTER TABLE outbox ATTACH PARTITION other FOR VALUES FROM (50) TO (100)").await;
    scene.insert(4).await;
    delivers(&scene.start().await, &[2, 3, 4]).await
}

async fn a_table_that_is_attached_later_has_its_unpublished_rows_sent(mut scene: Scene) -> Verdict {
    leave_a_backlog(&mut scene).await;
    scene.run(REPLACE).await;
    let relay = scene.start().await;
    scene.insert(3).await;
    delivers(&relay, &[3]).await?;
    scene.run(ATTACH).await;
    delivers(&relay, &[3, 2]).await?;
    scene.wait_cleaned("outbox").await;
    Ok(())
}
