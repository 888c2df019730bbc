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
    let sink = OutageSink::proxied_kafka().await;
    let source = json!({"on_slot_lost": "recover"});
    let mut scene = OutageScene::new(Server::Newest, sink, source).await;
    scene.sink.stop().await;
    scene.write(10, 2, 0).await;
    scene.invalidate_slot().await;
    let mut relay = Relay::start(&scene.settings.clone().with("sinks.out", json!({"stdout": {}})));
    relay.wait_for_log(&["replication started"]).await;
    scene.sink.start().await;
    scene.verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parked_events_keep_their_commit_order_although_their_rows_count_as_unpublished() {
    let mut scene = scene(Server::Newest).await;
    let sql = scene.database.connect().await;
    sql.run("CREATE TABLE second (LIKE outbox INCLUDING ALL)").await;
    scene.settings =
        scene.settings.with("source.postgres.tables", json!(["public.outbox", "public.second"]));
    Relay::init(&scene.settings, &scene.database.admin_url());
    let mut relay = Relay::streaming(&scene.settings).await;
    let state = "slot LIKE '%/state'";
    sql.run(&format!("CREATE TABLE earlier AS SELECT polled::jsonb -> 'progress' AS progress FROM pgoutbox.relay WHERE {state}")).await;
    // Until the relay has found the new table empty, it would backfill the rows below instead of streaming them.
    let streams_both_tables = format!(
        "SELECT count(*) FROM pgoutbox.relay
         WHERE {state} AND resend @? '$.tables.*.name.table ? (@ == \"second\")' AND NOT resend @? '$.tables.*.pin'"
    );
    wait_until("the second table to be streamed", async || {
        (scene.number(&streams_both_tables).await == 1).then_some(())
    })
    .await;
    // The backfill repeats this event of key 1, so it must replace the parked ones of that key.
    scene.write(1, 2, 0).await;
    scene.verify().await;
    scene.sink.stop().await;
    scene.write(2, 2, 0).await;
    // An ordering key includes the table, so that row does not affect aggregate 1 of the second table.
    for (table, id, key) in [("outbox", 0, 0), ("second", 1, 2)].repeat(3) {
        sql.run(&format!(
            "INSERT INTO {table} (seq, aggregate_type, aggregate_id, event_type, payload) OVERRIDING SYSTEM VALUE
             SELECT -n, 'order', {id}, 'happened', jsonb_build_object('key', {key}, 'n', n) FROM nextval('number') AS n"
        ))
        .await;
    }
    scene.write(0, 1, 2 << 20).await;
    wait_until("parked events", async || (scene.parked().await == 8).then_some(())).await;
    relay.terminate().await;
    // As if the slot were lost before the next checkpoint.
    sql.run(&format!(
        "UPDATE pgoutbox.relay SET epoch = txid_current(), polled = jsonb_set(polled::jsonb, '{{progress}}', (TABLE earlier)) WHERE {state}"
    ))
    .await;
    scene.write(10, 1, 0).await;
    scene.invalidate_slot().await;
    let lost_at = sql.value("SELECT now()").await.unwrap();
    let mut relay = Relay::start(&scene.settings);
    relay.wait_for_log(&["backfill started"]).await;
    assert_eq!(
        scene
            .number(&format!("SELECT count(*) FROM pgoutbox.parked WHERE parked_at < '{lost_at}'"))
            .await,
        7
    );
    scene.sink.start().await;
    scene.verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_switch_to_the_new_slot_repeats_no_parked_event() {
    let mut scene = scene(Server::Oldest).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.sink.stop().await;
    scene.write(6, 1, 2 << 20).await;
    wait_until("parked events", async || (scene.parked().await == 6).then_some(())).await;
    relay.terminate().await;
    scene.invalidate_slot().await;
    scene.sink.start().await;
    let mut relay = Relay::start(&scene.settings.clone().with("max_rate", 2));
    relay.wait_for_log(&["replication started"]).await;
    wait_until("an empty store", async || (scene.parked().await == 0).then_some(())).await;
    assert_eq!(relay.counter("pgoutbox_events_delivered_total", &[]).await, 6.0);
}
