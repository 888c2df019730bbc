//! Tests that both the previous release and the current binary obey a pause that the other stored.

use serde_json::json;

use crate::release::upgrade::deployment::run_successfully;
use crate::release::upgrade::scenario::Scenario;
use crate::support::{Relay, Settings};

scenarios! {
    a_pause_lasts_through_an_upgrade_and_a_rollback: wal = Wal, polling = Polling;
}

async fn a_pause_lasts_through_an_upgrade_and_a_rollback(mut scenario: Scenario) {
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
        .with("sinks.other", json!({"stdout": {}}))
        .with("routes", routes)
        .with("monitor.interval", "300ms")
}
