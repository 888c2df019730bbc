//! Replay of a period.

use super::scene::{Scene, fails, has_words, number, succeeds};
use crate::support::{OutboxRow, Relay};

#[tokio::test(flavor = "multi_thread")]
async fn a_period_is_replayed_with_the_later_rows_of_its_keys() {
    let mut scene = Scene::without_group().await;
    for (n, key, minutes) in [(1, 0, 50), (2, 1, 30), (3, 0, 25), (4, 2, 10), (5, 1, 5)] {
        scene.keyspace.insert(OutboxRow::aged(n, key, minutes * 60)).await;
    }
    succeeds(&scene.settings, "init");
    let last = scene.insert(6, 3).await;
    scene.settings = scene.with("lease", "60s").with("source.cassandra.sweeps", "1s");
    let _relay = Relay::streaming(&scene.settings).await;
    scene.delivers(&[1, 2, 3, 4, 5, 6]);
    crate::support::wait_until("the cursor to be stored", async || {
        let (code, _) =
            super::scene::command(&scene.settings, &format!("resend --dry-run --id {}", last.id()));
        (code == 0).then_some(())
    })
    .await;
    has_words(
        &succeeds(&scene.settings, "resend --since 40m --until 20m"),
        &["3 events of 2 keys", "3 of 3 events"],
    );
    let records =
        scene.reader.read_to_end().iter().filter(|it| it.header("pgoutbox-resent").is_some());
    assert_eq!(records.map(number).collect::<Vec<_>>(), [2, 3, 5]);

    crate::support::wait_until("the first row to be deleted", async || {
        super::scene::command(&scene.settings, "clean --keep 40m");
        (scene.keyspace.rows::<(i64,)>("SELECT count(*) FROM $k.outbox_events").await == [(5,)])
            .then_some(())
    })
    .await;
    fails(&scene.settings, "resend --since 2h --until 40m", &["retention has deleted"]);
    fails(&scene.settings, "resend --type x", &["`--type` needs PostgreSQL"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resend_can_omit_later_rows_use_another_topic_and_stop() {
    let mut scene = Scene::without_group().await;
    scene.topics.create("rebuild", 1, 1, &[("cleanup.policy", "compact")]).await;
    let first = scene.keyspace.insert(OutboxRow::aged(0, 0, 600)).await;
    for n in 1..300 {
        scene.keyspace.insert(OutboxRow::aged(n, 0, 300)).await;
    }
    succeeds(&scene.settings, "init");
    let _relay = Relay::streaming(&scene.settings).await;
    succeeds(&scene.settings, "wait --timeout 5m");
    let resend = format!("resend --id {}", first.id());
    let rebuild = scene.topics.name("rebuild");
    has_words(&succeeds(&scene.settings, &format!("{resend} --dry-run")), &["299 later events"]);
    succeeds(&scene.settings, &format!("{resend} --only"));
    assert_eq!(scene.resent(), [0]);

    fails(&scene.settings, &format!("{resend} --only --to-topic {rebuild}"), &["is compacted"]);
    let plan = format!("300 events to `{rebuild}` instead of");
    let redirect = format!("{resend} --topic {rebuild} --strict");
    has_words(&succeeds(&scene.settings, &redirect), &[&plan, "300 of 300"]);
    let records = scene.reader.read_to_end().iter().filter(|it| it.topic == rebuild);
    assert_eq!(records.map(number).collect::<Vec<_>>(), Vec::from_iter(0..300));

    succeeds(&scene.settings, "resend --all --rate 1 --no-wait");
    scene.reader.read_count(602);
    has_words(
        &succeeds(&scene.settings, "resend --cancel --no-wait"),
        &["still follow", "--force"],
    );
    has_words(&succeeds(&scene.settings, "resend --cancel --force"), &["canceled"]);
    assert!(scene.resent().len() < 500);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirected_resend_fails_if_the_newest_event_of_a_key_is_rejected() {
    let scene = Scene::without_group().await;
    scene.topics.create("small", 1, 1, &[("max.message.bytes", "1000")]).await;
    let value = Some((0..4000).map(|_| rand::random()).collect());
    scene.keyspace.insert(OutboxRow::aged(1, 0, 600)).await;
    scene.keyspace.insert(OutboxRow { value, ..OutboxRow::aged(2, 0, 300) }).await;
    succeeds(&scene.settings, "init");
    let _relay = Relay::streaming(&scene.settings).await;
    succeeds(&scene.settings, "wait --timeout 5m");
    let resend = format!("resend --all --to-topic {}", scene.topics.name("small"));
    fails(&scene.settings, &resend, &["may end with an old event"]);
}
