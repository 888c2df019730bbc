//! Tests `PGOUTBOX_STAY_HALTED`, with which a relay that starts without a usable slot stays up, so
//! that its alerts fire and an operator can run `recover` in its container.

use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::{Fixture, Instance, Mode, assert_contains};
use crate::support::{
    OutageFixture, OutageSink, Refusal, Relay, Server, Settings, Webhook, wait_until,
};

on_postgres!(
    an_invalidated_slot_raises_an_alert_until_it_is_recovered,
    a_dropped_slot_is_not_recreated_by_a_relay_that_stays_halted,
    other_failures_still_end_the_process,
);

async fn an_invalidated_slot_raises_an_alert_until_it_is_recovered(server: Server) {
    let no_source_settings = json!({});
    let fixture = OutageFixture::new(server, OutageSink::webhook().await, no_source_settings).await;
    let alerts = Webhook::start().await;
    let settings = fixture
        .settings
        .clone()
        .with("alerts.webhook", format!("http://127.0.0.1:{}", alerts.port()))
        .with("monitor.interval", "300ms");
    fixture.write(/* events */ 10, /* keys */ 2, /* unrelated bytes */ 0).await;
    fixture.invalidate_slot().await;
    // Without `PGOUTBOX_STAY_HALTED`, the relay exits.
    Refusal::from_run(&settings, &[]).await.assert_error(/* exit code */ 1, &["is lost"]);

    let mut relay = Relay::start(&with_stay_halted(&settings, "true"));
    let status = relay.wait_status("the halt", |it| it["state"] == "halted").await;
    assert_contains(status["fix"].as_str().unwrap(), "pgoutbox recover");
    for (path, expected_code) in [("/livez", 200), ("/readyz", 503), ("/readyz?rollout", 503)] {
        assert_eq!(relay.get(path).await.unwrap().0, expected_code, "{path}");
    }
    wait_until("the alert", async || {
        alerts.requests().into_iter().find(|it| it.body.to_string().contains("PgoutboxHalted"))
    })
    .await;

    block_in_place(|| Relay::run_command_line(&settings, "pgoutbox recover"));
    fixture.write(10, 2, 0).await;
    fixture.verify().await;
    relay.wait_state("streaming").await;
}

async fn a_dropped_slot_is_not_recreated_by_a_relay_that_stays_halted(server: Server) {
    let fixture = Fixture::new(server, Mode::Wal).await;
    fixture.database.drop_slots().await;
    fixture.database.insert("order", "a", 1).await;

    let settings = with_stay_halted(&fixture.settings_with_path("/recovered"), "1");
    let mut relay = Relay::start_with(&settings, &["--init"], /* environment */ &[]);
    let status = relay.wait_status("the halt", |it| it["state"] == "halted").await;
    assert_contains(status["reason"].as_str().unwrap(), "no longer exists");
    assert_eq!(fixture.database.confirmed().await, None, "the relay has created a slot");

    // Both instances of a deployment halt, and both continue after one `recover`.
    let mut second = Instance::start(&settings).await;
    second.relay.wait_state("halted").await;
    second.run("pgoutbox recover");
    assert_eq!(fixture.wait_for_path_of(1).await, "/recovered");
    for relay in [&mut relay, &mut second.relay] {
        let is_ready = |it: &Value| it["state"] == "streaming" || it["state"] == "standby";
        relay.wait_status("the halt to end", is_ready).await;
    }
}

async fn other_failures_still_end_the_process(server: Server) {
    let fixture = Fixture::new(server, Mode::Wal).await;
    let stays_halted = with_stay_halted(&fixture.settings, "true");
    let misspelled = stays_halted.clone().with("source.postgres.publication", "nothing");
    Refusal::from_run(&misspelled, &[]).await.assert_error(/* exit code */ 1, &["`nothing`"]);

    fixture.database.drop_slots().await;
    for (settings, exit_code, error) in [
        (stays_halted.with("on_halt", "exit"), 1, "no longer exists"),
        (with_stay_halted(&fixture.settings, "false"), 1, "no longer exists"),
        (with_stay_halted(&fixture.settings, "perhaps"), 2, "PGOUTBOX_STAY_HALTED"),
    ] {
        Refusal::from_run(&settings, &[]).await.assert_error(exit_code, &[error]);
    }
}

/// Sets `PGOUTBOX_STAY_HALTED` to `value`, and shortens the backoff of a halted relay.
fn with_stay_halted(settings: &Settings, value: &str) -> Settings {
    let mut settings = settings.clone().with_short_waits();
    settings.environment.push(("PGOUTBOX_STAY_HALTED", value.to_owned()));
    settings
}
