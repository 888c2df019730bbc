//! `on_slot_lost: recover`.

use serde_json::json;

use crate::support::{OutageScene, OutageSink, Relay, Server, wait_until};

const RECOVERING: &str = "recovering the invalidated slot";

async fn scene(server: Server) -> OutageScene {
    let source = json!({"on_slot_lost": "recover", "wal_budget": "1MiB"});
    let mut scene = OutageScene::new(server, OutageSink::webhook().await, source).await;
    scene.settings = scene.settings.with_short_waits().with("monitor.interval", "300ms");
    scene
}

async fn expect_exit(scene: &OutageScene, words: &str) {
    let mut relay = Relay::start(&scene.settings);
    assert!(!relay.wait_exit().await.success());
    assert!(relay.whole_log().contains(words));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_replicas_recover_once_and_keep_parked_events_in_order() {
    let mut scene = scene(Server::Newest).await;
    let settings = scene.settings.clone().with("on_halt", "exit").with("parking.max_events", 20);
    let mut relays =
        [Relay::streaming(&settings).await, Relay::start(&settings.clone().with_free_http_port())];
    relays[1].wait_state("standby").await;
    scene.sink.stop().await;
    scene.write(30, 4, 0).await;
    scene.write(30, 4, 2 << 20).await;
    wait_until("parked events", async || (scene.parked().await > 0).then_some(())).await;
    scene.invalidate_slot().await;
    scene.write(30, 4, 0).await;
    scene.sink.start().await;
    scene.verify().await;
    for relay in &mut relays {
        let status =
            relay.wait_status("the new slot", |it| it["monitor"]["slot"]["active"] == true).await;
        assert!(
            status["monitor"]["gaps"].to_string().contains("recovered automatically"),
            "{status}"
        );
    }
    assert_eq!(relays.iter().map(|it| it.log().matches(RECOVERING).count()).sum::<usize>(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_recovers_only_an_existing_slot_whose_tables_can_be_backfilled() {
    let scene = scene(Server::Oldest).await;
    let sql = scene.database.sql();
    scene.write(10, 2, 0).await;
    sql.run("ALTER TABLE outbox ALTER seq SET CACHE 10").await;
    let check = Relay::command(&scene.settings, "check", &[]);
    assert!(
        String::from_utf8_lossy(&check.stdout).contains("an invalidated slot would halt"),
        "{check:?}"
    );
    scene.invalidate_slot().await;
    expect_exit(&scene, "automatic recovery is not safe").await;
    sql.run("ALTER TABLE outbox ALTER seq SET CACHE 1").await;

    let wait = Relay::command(&scene.settings, "wait", &["--timeout", "1s"]);
    assert!(String::from_utf8_lossy(&wait.stderr).contains("not recovered yet"), "{wait:?}");
    let mut relay = Relay::start(&scene.settings);
    assert_eq!(scene.verify().await, 0);
    relay.wait_for_log(&["replication started"]).await;
    relay.terminate().await;

    scene.invalidate_slot().await;
    sql.run("ALTER TABLE outbox DROP seq, ADD seq bigint GENERATED ALWAYS AS IDENTITY").await;
    expect_exit(&scene, "after the slot was last read").await;
    scene.database.drop_slots().await;
    expect_exit(&scene, "no longer exists").await;
    assert_eq!(scene.number("SELECT count(*) FROM pg_replication_slots").await, 0);

    let invalid =
        Relay::command(&scene.settings.clone().with("source.postgres.origin", "none"), "run", &[]);
    assert!(String::from_utf8_lossy(&invalid.stderr).contains("must be `halt`"), "{invalid:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_sink_does_not_keep_the_backfill_from_ending() {
    let (sink, source) = (OutageSink::proxied_kafka().await, json!({"on_slot_lost": "recover"}));
    let mut scene = OutageScene::new(Server::Newest, sink, source).await;
    scene.sink.stop().await;
    scene.write(10, 2, 0).await;
    scene.invalidate_slot().await;
    let mut relay = Relay::start(&scene.settings.clone().with("sinks.out", json!({"stdout": {}})));
    relay.wait_for_log(&["replication started"]).await;
    scene.sink.start().await;
    scene.verify().await;
}
