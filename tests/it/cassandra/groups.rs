//! Consumer groups, shards, and the application's lock table.

use serde_json::json;

use super::scene::{Scene, fails, first_numbers, has_words, number, succeeds};
use crate::support::{OutboxRow, Relay, typed};

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_offset_is_adopted_and_handed_back() {
    let mut scene = Scene::without_group().await;
    let consumed = scene.keyspace.insert(OutboxRow::aged(1, 0, 300)).await;
    // Partition 1 has no offset, so its older row is owed.
    scene.keyspace.insert(OutboxRow::aged(2, 1, 400)).await;
    let last = scene.keyspace.insert(OutboxRow::aged(3, 0, 200)).await;
    let lock = |until: &str| {
        format!(
            "UPDATE $k.consumer_lock SET offset = {}, locked_till = '{until}'
             WHERE group_id = 'billing' AND topic = 'orders' AND partition_id = 0",
            consumed.offset
        )
    };
    scene.keyspace.run(&lock("2100-01-01")).await;
    fails(
        &scene.settings,
        "init",
        &["is in use by another consumer", "stop the group's other consumers"],
    );
    scene.keyspace.run(&lock("2020-01-01")).await;
    has_words(&succeeds(&scene.settings, "init"), &["for 1 of 4 partitions"]);
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.wait_committed("billing", &last).await;
    relay.terminate().await;
    assert_eq!(first_numbers(scene.reader.read_to_end()), [2, 3]);

    // A rollback, during which the relay is started by mistake.
    let take = "UPDATE $k.consumer_lock SET locked_till = '2100-01-01'
                WHERE group_id = 'billing' AND topic = 'orders' AND partition_id = 3 IF EXISTS";
    scene.keyspace.run(take).await;
    let mut relay = Relay::start(&scene.settings);
    relay
        .wait_status("standby", |it| it["holder"].to_string().contains("locked partition 3"))
        .await;
    scene.keyspace.run(&take.replace("2100", "2020")).await;
    relay.wait_state("streaming").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_split_a_group_and_another_group_gets_everything() {
    let mut scene = Scene::without_group().await;
    let named = |settings: crate::support::Settings, name: &str| {
        settings.with("routes.0.headers.relay", name)
    };
    let shard = |index: u32| {
        named(scene.with("shard", json!({"index": index, "of": 2})), &index.to_string())
    };
    let all = [shard(0), shard(1), named(scene.with("group", "audit"), "audit")];
    all.iter().for_each(|settings| drop(succeeds(settings, "init")));
    fails(&scene.settings, "run", &["has 2 shards", "source.cassandra.shard.of"]);
    for n in 0..8 {
        scene.insert(n, n).await;
    }
    let _relays = all.each_ref().map(Relay::start);
    let of = |records: &[crate::support::Record], name: &str| {
        let own = records.iter().filter(|it| it.header("relay") == Some(name));
        Vec::from_iter(own.map(number).collect::<std::collections::BTreeSet<_>>())
    };
    let by_relay = |records: &[_]| ["0", "1", "audit"].map(|name| of(records, name));
    let records = scene.reader.read_until("16 events", |it| by_relay(it).concat().len() >= 16);
    assert_eq!(by_relay(records), [vec![0, 2, 4, 6], vec![1, 3, 5, 7], Vec::from_iter(0..8)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_holder_is_fenced_and_stands_by() {
    let mut scene = Scene::new().await;
    let mut holder = Relay::streaming(&scene.with("delay", "2s")).await;
    let mut standby = Relay::start(&scene.with("delay", "2s"));
    standby.wait_state("standby").await;
    holder.signal("STOP");
    scene.insert(1, 0).await;
    standby.wait_state("streaming").await;
    scene.delivers(&[1]);
    holder.signal("CONT");
    holder.wait_state("standby").await;
    assert!(standby.terminate().await.success());
    holder.wait_state("streaming").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_an_added_partition_are_found_behind_the_cursor() {
    let mut scene = Scene::new().await;
    let first = scene.insert(1, 0).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.wait_committed("billing", &first).await;
    relay.terminate().await;
    scene.keyspace.insert(OutboxRow { partition: 5, ..OutboxRow::aged(2, 5, 7200) }).await;
    has_words(&succeeds(&scene.settings, "check"), &["partition 5", "at least 6"]);
    fails(&scene.settings, "audit", &["partition 5"]);
    let _relay = Relay::streaming(&scene.with("partitions", 6)).await;
    scene.delivers(&[1, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn skipped_rows_are_counted_and_can_be_resent() {
    let mut scene = Scene::without_group().await;
    scene.keyspace.insert(OutboxRow::aged(1, 0, 300)).await;
    let output = succeeds(&scene.settings, "init --existing skip");
    has_words(&output, &["1 row of topic orders"]);
    let _relay = Relay::streaming(&scene.settings).await;
    for command in typed(&output) {
        Relay::follow(&scene.settings, &command);
    }
    scene.delivers(&[1]);
}
