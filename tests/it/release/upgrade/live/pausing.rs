//! Tests upgrades and rollbacks during a pause. Version 0.6.0, the last release without `pgoutbox
//! pause`, ignores the pause, and later releases obey it.

use serde_json::json;

use crate::release::upgrade::deployment::run_successfully;
use crate::release::upgrade::release::{Mode, Release};
use crate::release::upgrade::scenario::Scenario;
use crate::support::{Relay, Settings};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn an_older_release_delivers_paused_events_and_the_pause_returns_after_the_upgrade() {
    for mode in [Mode::Wal, Mode::Polling] {
        for release in Release::all_supporting(mode).filter(|it| *it == Release::LAST_WITHOUT_PAUSE)
        {
            roll_back_during_pause(Scenario::new(release, mode).await).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn a_pause_lasts_through_an_upgrade_and_a_rollback() {
    for mode in [Mode::Wal, Mode::Polling] {
        for release in Release::all_supporting(mode).filter(|it| it.has_pauses()) {
            alternate_binaries_during_pause(Scenario::new(release, mode).await).await;
        }
    }
}

async fn roll_back_during_pause(mut scenario: Scenario) {
    let current = with_second_sink(scenario.current_settings());
    let released = with_second_sink(scenario.released_settings());
    scenario.init(&current, &[]);
    let relay = Relay::streaming(&current).await;
    run_successfully(&current, "pause", &["--sink", "out"]);
    scenario.insert_events("outbox", "paused", 1..=6).await;
    scenario.wait_until_true("SELECT count(*) = 6 FROM pgoutbox.parked").await;
    scenario.stop(relay, "TERM").await;
    assert!(scenario.delivered.is_empty());

    // The earlier release ignores the pause. Delete the outbox rows, so that it can take the paused
    // events only from `pgoutbox.parked`.
    scenario.run_sql("DELETE FROM app.outbox").await;
    scenario.insert_events("outbox", "live", 7..=9).await;
    let mut relay = Relay::streaming(&released).await;
    scenario.wait_delivered(&mut relay).await;
    // The earlier release never acknowledges a pause, so the current command times out.
    let output = Relay::command(&current, "pause", &["--sink", "out", "--timeout", "1s"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("older release"), "{output:?}");
    scenario.stop(relay, "TERM").await;

    // After the upgrade, the stored pause applies again.
    scenario.insert_events("outbox", "paused", 10..=12).await;
    let relay = Relay::streaming(&current).await;
    scenario.wait_until_true("SELECT count(*) = 3 FROM pgoutbox.parked WHERE id::int >= 10").await;
    assert!(relay.printed().is_empty());
    run_successfully(&current, "resume", &[]);
    scenario.finish_allowing_duplicates(relay, /* max_duplicates */ 0).await;
}

async fn alternate_binaries_during_pause(mut scenario: Scenario) {
    let current = with_second_sink(scenario.current_settings());
    let released = with_second_sink(scenario.released_settings());
    scenario.init(&released, &[]);

    // The binaries take turns, and event `n` is parked in turn `n`. Each binary stores the pause
    // once, so that the other has to read it.
    for (n, settings) in (1..).zip([&released, &current, &released]) {
        let relay = Relay::streaming(settings).await;
        if n == 1 {
            run_successfully(settings, "pause", &["--sink", "out"]);
        }
        scenario.insert_events("outbox", "paused", n..=n).await;
        let all_parked = format!("SELECT count(DISTINCT id) = {n} FROM pgoutbox.parked");
        scenario.wait_until_true(&all_parked).await;
        if n == 2 {
            run_successfully(settings, "pause", &["--sink", "out", "--reason", "rollback"]);
        }
        scenario.stop(relay, "TERM").await;
        assert!(scenario.delivered.is_empty(), "run {n}: {:?}", scenario.delivered);
    }

    let relay = Relay::streaming(&current).await;
    run_successfully(&current, "resume", &[]);
    scenario.finish_allowing_duplicates(relay, /* max_duplicates */ 0).await;
}

/// Adds a sink that stays available, so that the events of the paused sink `out` are parked at
/// once.
fn with_second_sink(settings: Settings) -> Settings {
    let routes = json!([{"match": {"aggregate_type": "other"}, "sink": "other"}, {"sink": "out"}]);
    settings
        .with("sinks.other", json!({"null": {}}))
        .with("routes", routes)
        .with("monitor.interval", "300ms")
}
