//! `wal_budget`, and reloads during an outage.

use serde_json::{Value, json};

use crate::support::{
    Database, OutageScene, OutageSink, PrivateAlertmanager, PrivatePostgres, Relay, Server,
    Settings, wait_until, wait_while_moving,
};

const MIB: u64 = 1 << 20;

async fn scene(sink: OutageSink, source: Value) -> OutageScene {
    let mut scene = OutageScene::new(Server::Newest, sink, source).await;
    scene.settings = scene
        .settings
        .with_short_waits()
        .with("monitor.interval", "300ms")
        .with("grace_period", "1s");
    scene
}

async fn wait_budget(relay: &mut Relay, state: &str) -> Value {
    relay.wait_status(state, |it| it["wal_budget"]["state"] == state).await
}

async fn wait_released(scene: &OutageScene) {
    scene.database.wait_confirmed(scene.database.wal_end().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_advances_above_the_budget_even_after_a_restart() {
    let mut scene = scene(OutageSink::proxied_kafka().await, json!({})).await;
    scene.database.sql().set("max_slot_wal_keep_size", "64MB").await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.sink.stop().await;
    scene.write(20, 3, MIB).await;
    assert_eq!(wait_budget(&mut relay, "waiting").await["wal_budget"]["bytes"], 16 * MIB);
    assert_eq!(scene.parked().await, 0);
    for other in [16 * MIB, 0] {
        scene.write(20, 3, other).await;
        wait_released(&scene).await;
    }
    assert_eq!(scene.parked().await, 60);
    scene.database.sql().run("DELETE FROM outbox").await;
    let mut wait = Relay::start_command(&scene.settings, "wait", &["--timeout", "5m"]);

    relay.kill();
    scene.write(20, 3, 17 * MIB).await;
    let mut relay = Relay::start(&scene.settings);
    wait_released(&scene).await;
    assert_eq!(wait_budget(&mut relay, "parking").await["state"], "blocked");
    assert!(
        !relay.log().contains(r#""state":"streaming""#) && wait.ended().is_none(),
        "{}",
        relay.log()
    );
    scene.sink.start().await;
    assert_eq!(scene.verify().await, 0);
    assert!(wait.wait_exit().await.success());
    wait_budget(&mut relay, "idle").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_started_without_its_broker_becomes_ready_without_an_event() {
    let mut scene = scene(OutageSink::proxied_kafka().await, json!({"wal_budget": "1MiB"})).await;
    scene.sink.stop().await;
    scene.write(0, 1, 2 * MIB).await;
    let mut relay = Relay::start(&scene.settings);
    wait_released(&scene).await;
    relay.wait_state("blocked").await;
    scene.sink.start().await;
    relay.wait_state("streaming").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cap_pauses_parking_and_other_wal_ends_the_lookahead() {
    let source = json!({"wal_budget": "1MiB", "window": {"events": 400}});
    let mut scene = scene(OutageSink::webhook().await, source).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.sink.stop().await;
    for _ in 0..20 {
        scene.write(100, 50, 0).await;
    }
    wait_budget(&mut relay, "capped").await;
    relay.wait_for_log(&["reading ahead"]).await;
    assert!(scene.parked().await < 200);
    scene.write(0, 1, 40 * MIB).await;
    wait_released(&scene).await;
    scene.sink.start().await;
    scene.verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_halting_route_and_an_adopted_slot_park_nothing() {
    let mut scene = scene(OutageSink::webhook().await, json!({})).await;
    let mut relay = Relay::streaming(
        &scene.settings.clone().halting().with("source.postgres.wal_budget", "1MiB"),
    )
    .await;
    scene.sink.stop().await;
    scene.write(10, 5, 4 * MIB).await;
    scene.write(10, 5, 4 * MIB).await;
    wait_budget(&mut relay, "halted").await;
    relay.terminate().await;
    assert_eq!(scene.parked().await, 0);

    scene.database.sql().run("DELETE FROM pgoutbox.relay").await;
    let mut relay = Relay::start(&scene.settings);
    assert!(
        relay.wait_status("the outage", |it| it["state"] == "blocked").await["wal_budget"]
            .is_null()
    );
    let check = Relay::command(&scene.settings, "check", &[]);
    assert!(
        String::from_utf8_lossy(&check.stdout).contains("is off for an adopted slot"),
        "{check:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_is_one_notification_and_a_reload_resolves_nothing() {
    let mut scene = scene(OutageSink::proxied_kafka().await, json!({"wal_budget": "1MiB"})).await;
    let alertmanager = PrivateAlertmanager::start().await;
    let rules = json!([
        {"sinks_disconnected": {"for": "0s", "clear_after": "0s"}},
        {"seconds_since_delivery": {"above": "2s", "clear_after": "0s"}},
        {"parked_events": {"clear_after": "0s"}},
    ]);
    let alerts = json!({"alertmanager": alertmanager.url(), "rules": rules});
    let settings = scene.settings.clone().with("alerts", alerts).with("parking.max_events", 20);
    let mut relay = Relay::streaming(&settings).await;
    let expect = async |active: &[&str], inhibited: &[&str]| {
        wait_while_moving("the alerts", async || {
            let found =
                [alertmanager.names("active").await, alertmanager.names("suppressed").await];
            if found == [active, inhibited] { Ok(()) } else { Err(found) }
        })
        .await;
    };
    scene.sink.stop().await;
    scene.write(5, 3, 0).await;
    scene.write(5, 3, 2 * MIB).await;
    expect(&["BrokerUnreachable"], &["NothingDelivered", "Parked"]).await;
    scene.write(8, 3, 0).await;
    expect(&["BrokerUnreachable", "ParkingFull"], &["NothingDelivered", "Parked"]).await;
    let status = relay.status().await.unwrap();
    for alert in status["alerts"].as_array().unwrap() {
        assert!(
            alert["summary"].as_str().unwrap().starts_with("Sink `events` cannot connect"),
            "{alert}"
        );
        assert!(
            alert["fix"].as_str().unwrap().starts_with("restore access to the broker"),
            "{alert}"
        );
    }

    relay.reload(&settings);
    relay.wait_for_log(&["cannot stream; retrying"]).await;
    relay.wait_state("blocked").await;
    assert!(!relay.log().contains("alert resolved"), "{}", relay.log());
    scene.sink.start().await;
    scene.verify().await;
    expect(&[], &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_neither_waits_for_a_dead_sink_nor_repeats_the_events_of_another() {
    let mut scene = scene(OutageSink::proxied_kafka().await, json!({})).await;
    let OutageSink::ProxiedKafka(topics, _) = &scene.sink else { unreachable!() };
    let routes = json!([{"match": {"aggregate_type": "mail"}, "sink": "out"}, {"sink": "events", "topic": topics.name("order")}]);
    let settings = scene
        .settings
        .clone()
        .with("sinks.out", json!({"stdout": {}}))
        .with("routes", routes)
        .with("grace_period", "10m");
    let mail = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('mail', '1', 'sent', '{}')";
    let mut relay = Relay::streaming(&settings).await;
    scene.sink.stop().await;
    scene.write(5, 3, 0).await;
    scene.database.sql().run(mail).await;
    relay.wait_printed(1).await;
    relay.reload(&settings);
    relay.wait_for_log(&["configuration reloaded"]).await;
    scene.database.sql().run(mail).await;
    let printed =
        wait_until("the next mail", async || Some(relay.printed()).filter(|it| it.len() > 1)).await;
    assert_ne!(printed[0], printed[1]);
    scene.sink.start().await;
    scene.verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_forecast_names_a_failing_archiver() {
    let server = [
        ("archive_mode", "on"),
        ("archive_command", "false"),
        ("max_slot_wal_keep_size", "100MB"),
        ("max_wal_size", "64MB"),
    ];
    let server = PrivatePostgres::start(Server::Oldest, &server).await;
    let database = Database::create_on(&server.cluster(), "archiver").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database)
        .with("monitor", json!({"interval": "500ms", "wal_volume_size": "400MiB"}))
        .with(
            "alerts.rules",
            json!([{"slot_seconds_to_full_disk": {"severity": "warning", "for": "0s"}}]),
        );
    Relay::init(&settings, &database.admin_url());
    database.sql().run("SELECT pg_switch_wal()").await;
    let relay = Relay::streaming(&settings).await;
    wait_until("the archiver to be named", async || {
        database
            .sql()
            .run("SELECT pg_logical_emit_message(true, 'other', repeat('x', 50000))")
            .await;
        relay.status().await?["problems"][0]["cause"]
            .as_str()?
            .starts_with("the WAL archiver")
            .then_some(())
    })
    .await;
}
