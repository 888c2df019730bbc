//! Rows in partitions and buckets that the relay does not read.

use serde_json::{Value, json};

use super::scene::{Scene, command, fails, has_words, succeeds};
use crate::support::{OutboxRow, Relay};

fn unread(status: &Value) -> &Value {
    &status["monitor"]["unread"]["buckets"]
}

#[tokio::test(flavor = "multi_thread")]
async fn stray_rows_are_reported_and_delivered_on_request() {
    let mut scene = Scene::without_group().await;
    let old = scene.keyspace.insert(OutboxRow::aged(1, 0, 5 * 3600)).await;
    scene.keyspace.insert(OutboxRow::aged(5, 1, 10)).await;
    scene.settings = scene.with("sweeps", "1s").with_short_waits();
    succeeds(&scene.settings, "init");
    let mut relay = Relay::streaming(&scene.settings).await;
    relay.wait_status("a clean audit", |it| unread(it) == 0).await;
    crate::support::wait_until("the last sweep", async || {
        succeeds(&scene.settings, "clean --keep 1h --dry-run").contains("1 row of").then_some(())
    })
    .await;

    // Java's remainder, another format, another partition count, and a writer in another time zone.
    scene.keyspace.insert(OutboxRow { partition: -3, ..OutboxRow::aged(2, 1, 240) }).await;
    scene.keyspace.insert(OutboxRow { bucket: "other".into(), ..OutboxRow::aged(3, 2, 230) }).await;
    scene.keyspace.insert(OutboxRow { partition: 7, ..OutboxRow::aged(4, 3, 220) }).await;
    let last =
        scene.keyspace.insert(OutboxRow { bucket: old.bucket, ..OutboxRow::new(6, 4) }).await;
    let status = relay
        .wait_status("the alert", |it| {
            unread(it) == 4 && it["alerts"].to_string().contains("PgoutboxUnreadBuckets")
        })
        .await;
    assert_eq!(status["state"], "streaming");
    assert_eq!(relay.metric("pgoutbox_unread_buckets", &[]).await, Some(4.0));
    has_words(&command(&scene.settings, "status").1, &["4 buckets", "--resend"]);
    fails(&scene.settings, "wait", &["4 buckets"]);
    fails(&scene.settings, "audit", &["4 rows", "partition -3"]);

    relay.terminate().await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.wait_committed("billing", &last).await;
    has_words(&succeeds(&scene.settings, "audit --resend"), &["1 later event"]);
    assert_eq!(scene.resent(), [2, 3, 4, 5, 6]);
    relay.wait_status("no unread bucket", |it| unread(it) == 0).await;
    // A further row in a bucket that was resent.
    scene
        .keyspace
        .insert(OutboxRow { bucket: "other".into(), ..OutboxRow::aged(7, 2, 9000) })
        .await;
    has_words(&succeeds(&scene.settings, "audit --accept --reason test"), &["1 row"]);
    succeeds(&scene.settings, "audit");
    assert_eq!(scene.resent().len(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_stray_bucket_reaches_its_shard() {
    let mut scene = Scene::without_group().await;
    let shards = [0, 1].map(|index| scene.with("shard", json!({"index": index, "of": 2})));
    succeeds(&shards[0], "init");
    for n in 0..60_u32 {
        scene
            .keyspace
            .insert(OutboxRow {
                partition: -1 - (n % 30).cast_signed(),
                ..OutboxRow::aged(n, n, 60 * u64::from(30 - n / 30))
            })
            .await;
    }
    let _first = Relay::streaming(&shards[0]).await;
    fails(&shards[0], "wait --timeout 3s", &["timed out"]);
    let _second = Relay::streaming(&shards[1]).await;
    scene.wait_committed("billing", &OutboxRow::new(0, 0)).await;
    succeeds(&shards[1], "audit --resend");
    let mut resent = scene.resent();
    resent.sort_unstable();
    assert_eq!(resent, Vec::from_iter(0..60));
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_keeps_a_misplaced_row_from_before_the_adopted_offset() {
    let mut scene = Scene::without_group().await;
    let consumed = scene.keyspace.insert(OutboxRow::aged(1, 0, 6 * 3600)).await;
    scene
        .keyspace
        .insert(OutboxRow { bucket: consumed.bucket, ..OutboxRow::aged(2, 0, 3 * 3600) })
        .await;
    let last = OutboxRow::new(0, 0);
    scene.keyspace.commit("billing", [&*OutboxRow::aged(0, 0, 900).id(); 4]).await;
    succeeds(&scene.settings, "init");
    has_words(&succeeds(&scene.settings, "clean --keep 5m"), &["1 row by the audit"]);
    let _relay = Relay::streaming(&scene.settings).await;
    scene.wait_committed("billing", &last).await;
    succeeds(&scene.settings, "audit --resend");
    assert_eq!(scene.resent(), [2]);
    scene.clean_until("", 0).await;
}
