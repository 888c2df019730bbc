//! Tests `wal_budget`, and alerts and reloads during a sink outage. The budget is how much WAL the
//! slot may retain before the relay parks events so that the slot can advance. The status reports
//! one of these states for it:
//!
//! | State | Meaning |
//! |---|---|
//! | `idle` | There is no outage. |
//! | `waiting` | The retained WAL is within the budget. |
//! | `parking` | The budget was exceeded, and the relay parks events. |
//! | `capped` | The budget was exceeded, but parking is full. |
//! | `halted` | An event of a halting route cannot be parked. |

use serde_json::{Value, json};

use crate::support::{
    Database, OutageFixture, OutageSink, PrivateAlertmanager, PrivatePostgres, Relay, Server,
    Settings, wait_until, wait_while_progressing,
};

const MIB: u64 = 1 << 20;

/// `source` has additional settings for `source.postgres`.
async fn create_fixture(sink: OutageSink, source: Value) -> OutageFixture {
    let mut fixture = OutageFixture::new(Server::Newest, sink, source).await;
    fixture.settings = fixture
        .settings
        .with_short_waits()
        .with("monitor.interval", "300ms")
        .with("grace_period", "1s");
    fixture
}

async fn wait_budget_state(relay: &mut Relay, state: &str) -> Value {
    relay.wait_status(state, |it| it["wal_budget"]["state"] == state).await
}

async fn wait_all_confirmed(fixture: &OutageFixture) {
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;
}

async fn wait_parked_count(fixture: &OutageFixture, events: u64) {
    wait_while_progressing(&format!("{events} parked events"), async || {
        let parked = fixture.parked_count().await;
        if parked == events { Ok(()) } else { Err(parked) }
    })
    .await;
}

/// Commits `events` events in transactions of 100, without any unrelated WAL.
async fn write_only_events(fixture: &OutageFixture, events: u64) {
    for _ in 0..events / 100 {
        fixture.write(100, 50, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_advances_above_the_budget_even_after_a_restart() {
    let mut fixture = create_fixture(OutageSink::proxied_kafka().await, json!({})).await;
    fixture.database.sql().alter_system("max_slot_wal_keep_size", "64MB").await;
    let mut relay = Relay::streaming(&fixture.settings).await;

    // The default budget is a quarter of `max_slot_wal_keep_size`, here 16 MiB. Nothing is parked
    // within the budget.
    fixture.sink.stop().await;
    fixture.write(20, 3, MIB).await;
    assert_eq!(wait_budget_state(&mut relay, "waiting").await["wal_budget"]["bytes"], 16 * MIB);
    assert_eq!(fixture.parked_count().await, 0);

    // Once the budget has been exceeded, later events are parked even without further unrelated
    // WAL.
    for unrelated_bytes in [16 * MIB, 0] {
        fixture.write(20, 3, unrelated_bytes).await;
        wait_all_confirmed(&fixture).await;
    }
    assert_eq!(fixture.parked_count().await, 60);

    // Delete the rows, so that the events exist only in `pgoutbox.parked`. `pgoutbox wait` must
    // still wait for their delivery.
    fixture.database.sql().run("DELETE FROM outbox").await;
    let mut wait_command = Relay::start_command(&fixture.settings, "wait", &["--timeout", "5m"]);

    // A relay that starts during the outage parks too, and never claims to be streaming.
    relay.kill();
    fixture.write(20, 3, 17 * MIB).await;
    let mut relay = Relay::start(&fixture.settings);
    wait_all_confirmed(&fixture).await;
    assert_eq!(wait_budget_state(&mut relay, "parking").await["state"], "blocked");
    assert!(
        !relay.log().contains(r#""state":"streaming""#) && wait_command.exit_status().is_none(),
        "{}",
        relay.log()
    );

    fixture.sink.start().await;
    assert_eq!(fixture.verify().await, 0);
    assert!(wait_command.wait_exit().await.success());
    wait_budget_state(&mut relay, "idle").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_started_without_its_broker_becomes_ready_without_an_event() {
    let mut fixture =
        create_fixture(OutageSink::proxied_kafka().await, json!({"wal_budget": "1MiB"})).await;
    fixture.sink.stop().await;
    // Exceed the budget without writing an event. The relay then starts reading the slot although
    // its broker is unreachable.
    fixture.write(0, 1, 2 * MIB).await;
    let mut relay = Relay::start(&fixture.settings);
    wait_all_confirmed(&fixture).await;
    relay.wait_state("blocked").await;
    fixture.sink.start().await;
    relay.wait_state("streaming").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_outage_on_neon_parks_events_within_the_budget() {
    let mut fixture =
        create_fixture(OutageSink::proxied_kafka().await, json!({"wal_budget": "1GiB"})).await;
    // On Neon, the relay parks in a long outage even if the budget is not exceeded, because Neon
    // drops a slot that lags by too many snapshot files of logical decoding. Imitate Neon's
    // setting. A limit of one file allows an outage of just under 2 s, which the status rounds
    // down.
    let name = fixture.database.name();
    let set_limit =
        format!("ALTER DATABASE {name} SET neon.logical_replication_max_snap_files = 1");
    fixture.database.sql().run(&set_limit).await;
    fixture.sink.stop().await;
    fixture.write(20, 3, 2 * MIB).await;

    let mut relay = Relay::start(&fixture.settings);
    let status = wait_budget_state(&mut relay, "parking").await;
    assert_eq!(status["wal_budget"]["max_outage_seconds"], 1);
    wait_all_confirmed(&fixture).await;
    assert_eq!(fixture.parked_count().await, 20);

    fixture.sink.start().await;
    fixture.verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_of_a_small_service_catches_up_although_its_wal_is_mostly_events() {
    let source = json!({"wal_budget": "1MiB", "window": {"events": 400}});
    let mut fixture = create_fixture(OutageSink::webhook().await, source).await;
    let mut relay = Relay::streaming(&fixture.settings).await;

    // These events fill the window within the budget, so the relay reads ahead to look for a
    // destination that accepts events.
    fixture.sink.stop().await;
    write_only_events(&fixture, 600).await;
    relay.wait_for_log(&["reading ahead"]).await;
    assert_eq!(fixture.parked_count().await, 0);

    // Beyond the budget, it stops reading ahead, and parks the whole backlog.
    write_only_events(&fixture, 2400).await;
    wait_parked_count(&fixture, 3000).await;
    wait_all_confirmed(&fixture).await;
    wait_budget_state(&mut relay, "parking").await;

    fixture.sink.start().await;
    fixture.verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parking_stops_at_its_limit_and_resumes_when_that_is_raised() {
    let source = json!({"wal_budget": "1MiB", "window": {"events": 400}});
    let mut fixture = create_fixture(OutageSink::webhook().await, source).await;
    let settings = fixture.settings.clone().with("parking.max_events", 1000);
    let mut relay = Relay::streaming(&settings).await;

    fixture.sink.stop().await;
    write_only_events(&fixture, 3000).await;
    wait_budget_state(&mut relay, "capped").await;
    // A write that keeps a key in order may exceed the limit, by at most the window.
    let parked = fixture.parked_count().await;
    assert!((1000..=1400).contains(&parked), "{parked} events are parked");
    let status = Relay::command(&settings, "status", &[]);
    let text = String::from_utf8_lossy(&status.stdout);
    assert!(text.contains("but parking is full; the WAL grows"), "{status:?}");

    relay.reload(&settings.with("parking.max_events", 4000));
    wait_parked_count(&fixture, 3000).await;
    wait_all_confirmed(&fixture).await;

    fixture.sink.start().await;
    fixture.verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_halting_route_and_an_adopted_slot_park_nothing() {
    let mut fixture = create_fixture(OutageSink::webhook().await, json!({})).await;
    let mut relay = Relay::streaming(
        &fixture.settings.clone().halting().with("source.postgres.wal_budget", "1MiB"),
    )
    .await;
    fixture.sink.stop().await;
    // Exceed the budget. The route is halting, so the relay may not park these events.
    fixture.write(10, 5, 4 * MIB).await;
    fixture.write(10, 5, 4 * MIB).await;
    wait_budget_state(&mut relay, "halted").await;
    relay.terminate().await;
    assert_eq!(fixture.parked_count().await, 0);

    // A relay that finds a slot but no stored state *adopts* the slot, assuming that someone else
    // created it. For an adopted slot, the budget is off unless it is configured.
    fixture.database.sql().run("DELETE FROM pgoutbox.relay").await;
    let mut relay = Relay::start(&fixture.settings);
    let status = relay.wait_status("the outage", |status| status["state"] == "blocked").await;
    assert!(status["wal_budget"].is_null());
    let check = Relay::command(&fixture.settings, "check", &[]);
    assert!(
        String::from_utf8_lossy(&check.stdout).contains("is off for an adopted slot"),
        "{check:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_inhibits_its_secondary_alerts_and_a_reload_resolves_none() {
    let mut fixture =
        create_fixture(OutageSink::proxied_kafka().await, json!({"wal_budget": "1MiB"})).await;
    let alertmanager = PrivateAlertmanager::start().await;
    // These rules raise `BrokerUnreachable`, `NothingDelivered` and `Parked`, and are changed to
    // react quickly. The default rule for `ParkingFull` applies too, and fires above 80% of
    // `parking.max_events`. The extra label keeps the relay from holding `NothingDelivered` back.
    let rules = json!([
        {"sinks_disconnected": {"for": "0s", "clear_after": "0s"}},
        {"seconds_since_delivery": {"above": "2s", "clear_after": "0s", "labels": {"team": "shop"}}},
        {"parked_events": {"clear_after": "0s"}},
    ]);
    let alerts = json!({"alertmanager": alertmanager.url(), "rules": rules});
    let settings = fixture.settings.clone().with("alerts", alerts).with("parking.max_events", 20);
    let mut relay = Relay::streaming(&settings).await;
    let wait_for_alerts = async |active: &[&str], inhibited: &[&str]| {
        wait_while_progressing("the alerts", async || {
            let found = [
                alertmanager.alert_names("active").await,
                alertmanager.alert_names("suppressed").await,
            ];
            if found == [active, inhibited] { Ok(()) } else { Err(found) }
        })
        .await;
    };

    // The alert for the cause inhibits those for its symptoms.
    fixture.sink.stop().await;
    fixture.write(5, 3, 0).await;
    fixture.write(5, 3, 2 * MIB).await;
    wait_for_alerts(&["BrokerUnreachable"], &["NothingDelivered", "Parked"]).await;

    // With 18 of at most 20 events parked, `ParkingFull` fires as well, and is not inhibited.
    fixture.write(8, 3, 0).await;
    wait_for_alerts(&["BrokerUnreachable", "ParkingFull"], &["NothingDelivered", "Parked"]).await;
    // Every alert names the outage as its cause, and has the fix for it.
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

    // The outage continues after a reload, so no alert may be resolved, not even briefly.
    relay.reload(&settings);
    relay.wait_for_log(&["configuration reloaded"]).await;
    relay.wait_state("blocked").await;
    assert!(!relay.log().contains("alert resolved"), "{}", relay.log());
    fixture.sink.start().await;
    fixture.verify().await;
    wait_for_alerts(&[], &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_neither_waits_for_a_dead_sink_nor_repeats_the_events_of_another() {
    let mut fixture = create_fixture(OutageSink::proxied_kafka().await, json!({})).await;
    let OutageSink::ProxiedKafka(topics, _) = &fixture.sink else { unreachable!() };
    // Mail goes to the healthy stdout sink `out`, and all other events go to Kafka, which is
    // stopped below.
    let routes = json!([{"match": {"aggregate_type": "mail"}, "sink": "out"}, {"sink": "events", "topic": topics.name("order")}]);
    let settings = fixture
        .settings
        .clone()
        .with("sinks.out", json!({"stdout": {}}))
        .with("routes", routes)
        .with("grace_period", "10m");
    let insert_mail = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('mail', '1', 'sent', '{}')";

    let mut relay = Relay::streaming(&settings).await;
    fixture.sink.stop().await;
    fixture.write(5, 3, 0).await;
    fixture.database.sql().run(insert_mail).await;
    relay.wait_printed(1).await;

    // The test would time out if the reload waited for the grace period of ten minutes.
    relay.reload(&settings);
    relay.wait_for_log(&["configuration reloaded"]).await;
    fixture.database.sql().run(insert_mail).await;
    let printed = wait_until("the next mail", async || {
        let printed = relay.printed();
        (printed.len() > 1).then_some(printed)
    })
    .await;
    // The second printed event is the new mail, and not a duplicate of the first.
    assert_ne!(printed[0], printed[1]);

    fixture.sink.start().await;
    fixture.verify().await;
}

/// The forecast of when the WAL volume will be full must blame the archiver, whose command always
/// fails, and not the slot.
#[tokio::test(flavor = "multi_thread")]
async fn the_forecast_names_a_failing_archiver() {
    let server_settings = [
        ("archive_mode", "on"),
        ("archive_command", "false"),
        ("max_slot_wal_keep_size", "100MB"),
        ("max_wal_size", "64MB"),
    ];
    let server = PrivatePostgres::start(Server::Oldest, &server_settings).await;
    let database = Database::create_on(&server.cluster(), "archiver").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database)
        .with("monitor", json!({"interval": "500ms", "wal_volume_size": "400MiB"}))
        .with(
            "alerts.rules",
            json!([{"slot_seconds_to_full_disk": {"severity": "warning", "for": "0s"}}]),
        );
    Relay::init(&settings, &database.admin_url());
    // Complete a WAL segment, so that the archiver has one to fail on.
    database.sql().run("SELECT pg_switch_wal()").await;
    let relay = Relay::streaming(&settings).await;

    // Keep writing WAL, because the forecast needs a growth rate.
    wait_until("the archiver to be named", async || {
        database
            .sql()
            .run("SELECT pg_logical_emit_message(true, 'other', repeat('x', 50000))")
            .await;
        let status = relay.status().await?;
        let top_cause = status["problems"][0]["cause"].as_str()?;
        top_cause.starts_with("the WAL archiver").then_some(())
    })
    .await;
}
