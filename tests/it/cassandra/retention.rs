//! `clean` and `drop`: no row goes that anyone still needs.

use super::scene::{Scene, command, fails, first_numbers, has_words, succeeds};
use crate::support::{OutboxRow, Relay, Settings, wait_until};

async fn left(scene: &Scene) -> Vec<u32> {
    let rows: Vec<(Vec<u8>,)> = scene.keyspace.rows("SELECT value FROM $k.outbox_events").await;
    let mut numbers: Vec<u32> =
        rows.into_iter().map(|(it,)| String::from_utf8(it).unwrap().parse().unwrap()).collect();
    numbers.sort_unstable();
    numbers
}

async fn consume(scene: &Scene, settings: &Settings, group: &str, last: &OutboxRow) {
    let mut relay = Relay::streaming(settings).await;
    scene.wait_committed(group, last).await;
    relay.terminate().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_stay_until_every_group_has_consumed_them() {
    let scene = Scene::without_group().await;
    let first = scene.keyspace.insert(OutboxRow::aged(1, 0, 900)).await;
    scene.keyspace.insert(OutboxRow::aged(2, 0, 600)).await;
    let last = scene.insert(3, 0).await;
    let billing = &scene.settings;
    let audit = &scene.with("group", "audit");
    succeeds(billing, "init");
    succeeds(audit, "init");
    let legacy = format!(
        "INSERT INTO $k.consumer_lock (group_id, topic, partition_id, offset) VALUES ('legacy', 'orders', 0, {})",
        first.offset
    );
    scene.keyspace.run(&legacy).await;
    let clean = || command(billing, "clean --keep 7m").1;

    consume(&scene, billing, "billing", &last).await;
    has_words(&clean(), &["group `audit`, which has not read them"]);
    assert_eq!(left(&scene).await, [1, 2, 3]);
    consume(&scene, audit, "audit", &last).await;
    has_words(&clean(), &["whose last sweep is pending"]);
    assert_eq!(left(&scene).await, [1, 2, 3]);
    let _relays =
        [billing, audit].map(|it| Relay::start(&it.clone().with("source.cassandra.sweeps", "1s")));
    let text =
        wait_until("the sweeps", async || Some(clean()).filter(|it| it.contains("group `legacy`")))
            .await;
    assert_eq!(left(&scene).await, [2, 3]);
    scene.keyspace.run(text.split('`').find(|it| it.starts_with("DELETE")).unwrap()).await;
    wait_until("the second row to be swept", async || {
        (!command(billing, "clean --keep 7m --dry-run").1.contains("held back")).then_some(())
    })
    .await;
    assert_eq!(left(&scene).await, [2, 3]);
    clean();
    assert_eq!(left(&scene).await, [3]);
    assert_eq!(
        scene
            .keyspace
            .rows::<(String, String, i64)>(
                "SELECT DISTINCT relay, topic, minute FROM $k.pgoutbox_sent"
            )
            .await
            .len(),
        2
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_the_sweeps_have_missed_is_delivered_before_it_is_deleted() {
    let mut scene = Scene::new().await;
    let last = scene.insert(1, 0).await;
    let settings = scene.with("sweeps", "1h");
    consume(&scene, &settings, "billing", &last).await;
    scene.keyspace.insert(OutboxRow::aged(2, 1, 900)).await;
    fails(&settings, "drop", &["1 undelivered late row"]);
    // Before the group's start, so that no scheduled sweep ever covers it.
    scene.keyspace.insert(OutboxRow::aged(3, 1, 86_400)).await;

    has_words(&command(&settings, "clean --keep 7m").1, &["whose sweeps have missed them"]);
    fails(&settings, "drop", &["2 undelivered late rows"]);

    let mut sabotaged = settings.clone();
    sabotaged.sabotage = Some("skip_sweep");
    let mut relay = Relay::streaming(&sabotaged).await;
    has_words(&command(&settings, "clean --keep 7m").1, &["whose sweeps have missed them"]);
    scene.wait_committed("billing", &OutboxRow::new(0, 0)).await;
    relay.terminate().await;
    assert_eq!(
        (left(&scene).await, first_numbers(scene.reader.read_to_end())),
        (vec![1, 2, 3], vec![1])
    );

    let mut relay = Relay::streaming(&settings).await;
    scene.delivers(&[1, 3, 2]);
    relay.terminate().await;
    let _relay = Relay::streaming(&scene.with("sweeps", "1s")).await;
    wait_until("the rows to be deleted", async || {
        command(&settings, "clean --keep 7m");
        (left(&scene).await == [1]).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_group_or_pruned_topic_resumes_where_its_sweeps_were() {
    let mut scene = Scene::new().await;
    let first = scene.insert(1, 0).await;
    let settings = scene.settings.clone();
    let mut relay = Relay::streaming(&settings).await;
    scene.wait_committed("billing", &first).await;
    fails(&settings, "drop --shard 0", &["removes all shards", "is in use by pid"]);
    relay.terminate().await;
    succeeds(&settings, "drop");
    assert_eq!(
        scene.keyspace.rows::<(String,)>("SELECT kind FROM $k.pgoutbox_state").await,
        [("handover".to_owned(),)]
    );
    assert_eq!(scene.keyspace.rows::<(String,)>("SELECT relay FROM $k.pgoutbox_sent").await, []);
    fails(&settings, "run", &["has no relay state", "pgoutbox init"]);
    fails(
        &scene.with("table", "other"),
        "init --create-table",
        &["belong to table `outbox_events`"],
    );

    succeeds(&settings, "init");
    scene.keyspace.insert(OutboxRow::aged(2, 1, 600)).await;
    let mut relay = Relay::streaming(&settings).await;
    scene.delivers(&[1, 2]);
    scene.wait_committed("billing", &OutboxRow::new(0, 0)).await;
    relay.terminate().await;
    succeeds(&scene.with("topics", "other"), "init --prune");
    scene.keyspace.insert(OutboxRow::aged(3, 1, 300)).await;
    let _relay = Relay::streaming(&scene.with("sweeps", "1s")).await;
    scene.delivers(&[1, 2, 3]);
}
