//! Tests the relay on Cassandra tables that were in use before it: with tombstones, very old
//! offsets, stray rows and an offset column of type `uuid`.
//!
//! A bucket is either a minute, or a name from a fixed *pool*. Retention waits for the last sweep,
//! so these tests configure a single sweep after 1 s. `clean_until` repeats `clean` until the given
//! number of rows match a condition. `commit_offsets` takes one CQL expression for each partition's
//! offset.

use std::time::Duration;

use scylla::value::CqlTimeuuid;
use serde_json::json;
use time::OffsetDateTime;

use super::fixture::{Fixture, assert_contains_all, assert_fails_with, run_successfully};
use crate::support::{Keyspace, OutboxRow, Relay};

/// The empty CQL condition, with which `clean_until` counts every row of the table.
const ALL_ROWS: &str = "";

/// Checks that delivery, `resend` and retention get past two obstacles: the 30 empty years after an
/// old row, and more tombstones than one read may cross. `pool_bucket` names the only bucket of a
/// pool, and `None` selects minute buckets.
async fn assert_reads_past_tombstones_and_empty_years(pool_bucket: Option<&str>) {
    let mut fixture = Fixture::without_group().await;
    fixture.settings = fixture.settings_with_source_option("sweeps", "1s");
    if let Some(name) = pool_bucket {
        fixture.settings = fixture.settings_with_source_option("buckets.pool", json!([name]));
    }
    let in_configured_bucket =
        |row: OutboxRow| OutboxRow { bucket: pool_bucket.map_or(row.bucket, str::to_owned), ..row };
    // The tombstones are in the minute that began about 20 minutes ago. `row` builds an event of
    // key 0, in partition 0, within that minute.
    let start = (OffsetDateTime::now_utc() - Duration::from_secs(1200)).replace_second(0).unwrap();
    let row = |n, millis: u32| {
        in_configured_bucket(OutboxRow::at(n, 0, start + Duration::from_millis(millis.into())))
    };

    // Each expired row leaves four tombstones, so a row count of 26% of the tombstone limit reaches
    // 104% of it. These rows fill the first 52 seconds of the minute, and the live row follows
    // at 55 seconds.
    let count = fixture.keyspace.max_tombstones_per_read().await / 100 * 26;
    let expired = Vec::from_iter((0..count).map(|n| row(n, n * 52_000 / count)));
    fixture.keyspace.insert_expired(&expired).await;
    fixture.keyspace.insert(in_configured_bucket(OutboxRow::aged(1, 1, 30 * 365 * 86_400))).await;
    let behind_tombstones = fixture.keyspace.insert(row(2, 55_000)).await;

    // The group's offsets in all four partitions date from 1970.
    fixture.keyspace.commit_offsets("billing", ["minTimeuuid(0)"; 4]).await;
    run_successfully(&fixture.settings, "init");
    run_successfully(&fixture.settings, "check");
    let last = fixture.keyspace.insert(in_configured_bucket(OutboxRow::new(3, 2))).await;
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.assert_delivered(&[1, 2, 3]);
    fixture.wait_committed("billing", &last).await;

    // Only events 2 and 3 are from the last hour.
    assert_contains_all(
        &run_successfully(&fixture.settings, "resend --since 1h --dry-run"),
        &["2 events"],
    );
    // Retention deletes the live row too, so that no row matches this condition.
    let condition = format!(
        "WHERE topic = 'orders' AND partition_id = 0 AND bucket = '{}' AND offset = {}",
        behind_tombstones.bucket,
        behind_tombstones.id()
    );
    fixture.clean_until(&condition, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_pass_tombstones_and_empty_years_in_minute_buckets() {
    assert_reads_past_tombstones_and_empty_years(None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_pass_tombstones_and_empty_years_in_a_bucket_pool() {
    assert_reads_past_tombstones_and_empty_years(Some("a")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stray_rows_that_outlive_retention_stay_a_warning() {
    let mut fixture = Fixture::without_group().await;
    fixture.settings = fixture.settings_with_source_option("sweeps", "1s");
    // These two rows are stray, because their buckets `8` and `9` do not name a minute.
    for n in [8, 9] {
        fixture
            .keyspace
            .insert(OutboxRow { bucket: n.to_string(), ..OutboxRow::aged(n, 0, 7200) })
            .await;
    }
    fixture.keyspace.insert(OutboxRow::aged(1, 0, 1800)).await;
    run_successfully(&fixture.settings, "init");
    let _relay = Relay::streaming(&fixture.settings).await;
    // Retention leaves only the two stray rows. `check` must still succeed, although no remaining
    // bucket has the configured format.
    fixture.clean_until(ALL_ROWS, 2).await;
    assert_contains_all(
        &run_successfully(&fixture.settings, "check"),
        &["2 of 2 sampled buckets do not match"],
    );
}

/// The other UUID version here is a random UUID. It has no time, so retention must keep its row.
#[tokio::test(flavor = "multi_thread")]
async fn a_uuid_column_is_read_in_its_own_order_and_other_versions_are_kept() {
    let mut fixture = Fixture::for_keyspace(Keyspace::create().await).await;
    fixture.settings =
        fixture.settings_with_source_option("sweeps", "1s").with("source.cassandra.page_size", 1);
    // Create the tables from the CQL that `init` prints, but with `uuid` in place of `timeuuid`.
    fixture
        .keyspace
        .run(
            &run_successfully(&fixture.settings, "init --create-table --print")
                .replace("timeuuid", "uuid"),
        )
        .await;

    let first = OutboxRow::aged(0, 0, 1200);
    // These offsets differ only in their last byte. A `timeuuid` column compares it as signed, and
    // would sort the last two first.
    let (time_bits, _) = first.offset.as_u64_pair();
    // The lower half of a standard UUID begins with the bits `10`.
    let variant_bit = 1 << 63;
    let ids = [0x00, 0x7F, 0x80, 0xFF].map(|last_byte| {
        CqlTimeuuid::from_u64_pair(time_bits, variant_bit | last_byte).to_string()
    });
    // Events 0 to 3 get those offsets, and event 4 gets a random UUID.
    for (n, id) in ids.iter().map(String::as_str).chain(["uuid()"]).enumerate() {
        let insert = format!(
            "INSERT INTO $k.outbox_events (topic, partition_id, bucket, offset, value) VALUES ('orders', 0, '{}', {id}, textAsBlob('{n}'))",
            first.bucket
        );
        fixture.keyspace.run(&insert).await;
    }

    // The group has already consumed event 0.
    fixture.keyspace.commit_offsets("billing", [&ids[0]; 4]).await;
    run_successfully(&fixture.settings, "init");
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.assert_delivered(&[1, 2, 3]);
    run_successfully(&fixture.settings, "wait --timeout 5m");
    run_successfully(&fixture.settings, &format!("resend --id {}", ids[2]));
    assert_eq!(fixture.resent_numbers(), [2]);
    // The first record is event 1, and a row's offset is also its event ID.
    assert_eq!(fixture.reader.read_to_end()[0].header("id"), Some(&*ids[1]));

    // The audit reports event 4, which is the only row that retention leaves in the table.
    assert_fails_with(&fixture.settings, "audit", &["not time-based"]);
    fixture.clean_until(ALL_ROWS, 1).await;
}
