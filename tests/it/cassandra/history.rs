//! Tables that a migrating team has: tombstones, ancient offsets, stray rows and `uuid` offsets.

use std::time::Duration;

use scylla::value::CqlTimeuuid;
use serde_json::json;
use time::OffsetDateTime;

use super::scene::{Scene, fails, has_words, succeeds};
use crate::support::{Keyspace, OutboxRow, Relay};

/// One bucket has more tombstones than a read may cross, and a live row behind them.
async fn tombstones_and_empty_years_stop_nothing(pool: Option<&str>) {
    let mut scene = Scene::without_group().await;
    scene.settings = scene.with("sweeps", "1s");
    if let Some(name) = pool {
        scene.settings = scene.with("buckets.pool", json!([name]));
    }
    let placed =
        |row: OutboxRow| OutboxRow { bucket: pool.map_or(row.bucket, str::to_owned), ..row };
    let start = (OffsetDateTime::now_utc() - Duration::from_secs(1200)).replace_second(0).unwrap();
    let row =
        |n, millis: u32| placed(OutboxRow::at(n, 0, start + Duration::from_millis(millis.into())));
    // Each expired row leaves four tombstones. The rows fill the first 52 seconds of the minute.
    let count = scene.keyspace.max_tombstones_per_read().await / 100 * 26;
    let expired = Vec::from_iter((0..count).map(|n| row(n, n * 52_000 / count)));
    scene.keyspace.insert_expired(&expired).await;
    scene.keyspace.insert(placed(OutboxRow::aged(1, 1, 30 * 365 * 86_400))).await;
    let hidden = scene.keyspace.insert(row(2, 55_000)).await;
    scene.keyspace.commit("billing", ["minTimeuuid(0)"; 4]).await;
    succeeds(&scene.settings, "init");
    succeeds(&scene.settings, "check");
    let last = scene.keyspace.insert(placed(OutboxRow::new(3, 2))).await;
    let _relay = Relay::streaming(&scene.settings).await;
    scene.delivers(&[1, 2, 3]);
    scene.wait_committed("billing", &last).await;
    has_words(&succeeds(&scene.settings, "resend --since 1h --dry-run"), &["2 events"]);
    let condition = format!(
        "WHERE topic = 'orders' AND partition_id = 0 AND bucket = '{}' AND offset = {}",
        hidden.bucket,
        hidden.id()
    );
    scene.clean_until(&condition, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tombstones_and_empty_years_stop_nothing_in_minute_buckets() {
    tombstones_and_empty_years_stop_nothing(None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tombstones_and_empty_years_stop_nothing_in_a_pool() {
    tombstones_and_empty_years_stop_nothing(Some("a")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stray_rows_that_outlive_retention_stay_a_warning() {
    let mut scene = Scene::without_group().await;
    scene.settings = scene.with("sweeps", "1s");
    for n in [8, 9] {
        scene
            .keyspace
            .insert(OutboxRow { bucket: n.to_string(), ..OutboxRow::aged(n, 0, 7200) })
            .await;
    }
    scene.keyspace.insert(OutboxRow::aged(1, 0, 1800)).await;
    succeeds(&scene.settings, "init");
    let _relay = Relay::streaming(&scene.settings).await;
    scene.clean_until("", 2).await;
    has_words(&succeeds(&scene.settings, "check"), &["2 of 2 sampled buckets do not match"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_uuid_column_is_read_in_its_own_order_and_other_versions_are_kept() {
    let mut scene = Scene::on(Keyspace::create().await).await;
    scene.settings = scene.with("sweeps", "1s").with("source.cassandra.page_size", 1);
    scene
        .keyspace
        .run(&succeeds(&scene.settings, "init --create-table --print").replace("timeuuid", "uuid"))
        .await;
    let first = OutboxRow::aged(0, 0, 1200);
    // A `timeuuid` column would put the last two first.
    let ids = [0x00, 0x7F, 0x80, 0xFF].map(|last| {
        CqlTimeuuid::from_u64_pair(first.offset.as_u64_pair().0, 1 << 63 | last).to_string()
    });
    for (n, id) in ids.iter().map(String::as_str).chain(["uuid()"]).enumerate() {
        let insert = format!(
            "INSERT INTO $k.outbox_events (topic, partition_id, bucket, offset, value) VALUES ('orders', 0, '{}', {id}, textAsBlob('{n}'))",
            first.bucket
        );
        scene.keyspace.run(&insert).await;
    }
    scene.keyspace.commit("billing", [&ids[0]; 4]).await;
    succeeds(&scene.settings, "init");
    let _relay = Relay::streaming(&scene.settings).await;
    scene.delivers(&[1, 2, 3]);
    succeeds(&scene.settings, "wait --timeout 5m");
    succeeds(&scene.settings, &format!("resend --id {}", ids[2]));
    assert_eq!(scene.resent(), [2]);
    assert_eq!(scene.reader.read_to_end()[0].header("id"), Some(&*ids[1]));
    fails(&scene.settings, "audit", &["not time-based"]);
    scene.clean_until("", 1).await;
}
