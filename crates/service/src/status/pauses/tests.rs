//! Tests which alert metrics a pause silences, and which problems it causes.

use std::time::Duration;

use pgoutbox_config::{AlertMetric as M, Severity};
use pgoutbox_postgres::monitor::SlotReport;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_relay::status::state::State;
use serde_json::json;

use super::*;
use crate::status::{History, Moment, ProblemKind, ProblemTracker, Readings, StatusSnapshot};

/// Returns a relay with two sinks, of which `billing` is paused and unreachable. Its 90 parked
/// events nearly reach the parking limit of 100.
fn relay_with_paused_sink() -> RelayStatus {
    let obstacle = json!({"sink": "billing", "code": "paused", "events": 90, "parked": 90});
    let status = json!({
        "state": "streaming",
        "sinks": [{"name": "billing", "blocked": [{"reason": "refused"}]}, {"name": "events", "connected": true}],
        "paused": [{"sink": "billing", "operator": "ann", "reason": "upgrade", "events": 90}],
        "parked": {"events": 90, "max_events": 100, "max_bytes": 100, "obstacles": [obstacle]},
    });
    serde_json::from_value(status).unwrap()
}

fn readings_of(relay: &RelayStatus) -> Readings {
    Readings { relay: relay.clone(), ..Readings::default() }
}

fn problems_of(relay: &RelayStatus) -> Vec<(ProblemKind, Severity)> {
    let status = StatusSnapshot { relay: relay.clone(), ..StatusSnapshot::default() };
    ProblemTracker::default().update(&status).iter().map(|it| (it.kind, it.severity)).collect()
}

#[test]
fn a_paused_sink_is_informational_but_full_parking_is_reported() {
    let relay = relay_with_paused_sink();
    assert_eq!(problems_of(&relay), [(ProblemKind::Paused, Severity::Info)]);
    assert_eq!(unpaused_events(&relay), 0);

    let readings = readings_of(&relay);
    assert_eq!(readings.rule_value(M::SinksDisconnected), Some(0.0));
    assert_eq!(readings.rule_value(M::ParkedEvents), Some(0.0));
    assert_eq!(readings.rule_value(M::ParkedShare), Some(0.9));
    let explanation = readings.explain(M::ParkedShare);
    assert!(explanation.headline.starts_with("sink `billing` is paused"), "{explanation:?}");
    assert!(explanation.fix.unwrap().contains(" --sink billing`"));
}

#[test]
fn a_pause_does_not_hide_the_faults_of_another_sink() {
    let mut relay = relay_with_paused_sink();
    let rejected = json!({"sink": "events", "events": 2, "parked": 2});
    relay.parked.obstacles.push(serde_json::from_value(rejected).unwrap());
    relay.parked.events += 2;
    relay.window_full = true;

    assert_eq!(readings_of(&relay).rule_value(M::ParkedEvents), Some(2.0));
    assert_eq!(readings_of(&relay).rule_value(M::WindowFull), Some(1.0));
    assert_eq!(problems_of(&relay)[0], (ProblemKind::Parked, Severity::Warning));
}

#[test]
fn the_backlog_of_a_resumed_sink_counts_only_while_that_sink_is_down() {
    let mut relay = relay_with_paused_sink();
    relay.paused.clear();
    assert_eq!(readings_of(&relay).rule_value(M::ParkedEvents), Some(90.0));

    // Once the sink works, it is only catching up after the pause, which must not fire an alert.
    relay.sinks[0].blocked.clear();
    assert_eq!(readings_of(&relay).rule_value(M::ParkedEvents), Some(0.0));
    // The backlog still counts as events that the relay should be delivering.
    assert_eq!(unpaused_events(&relay), 90);
}

#[test]
fn pausing_every_sink_silences_delays_but_not_wal_or_halts() {
    let mut relay = relay_with_paused_sink();
    relay.sinks.truncate(1);
    relay.window_full = true;
    relay.confirmed = Lsn::new(1000).into();
    relay.received = Lsn::new(1500).into();
    relay.state = State::Halted { reason: "no grant".to_owned(), fix: None };

    let mut history = History::default();
    let begin = Moment::now();
    let mut read_at = |second, relay: &RelayStatus| {
        let now = Moment { instant: begin.instant + Duration::from_secs(second), ..begin };
        // The empty list says that no delivery has failed.
        history.take_readings(relay.clone(), SlotReport::default(), Vec::new(), now)
    };
    read_at(0, &relay);
    let readings = read_at(900, &relay);
    for metric in [M::WindowFull, M::SecondsSinceConfirm, M::SecondsSinceDelivery] {
        assert_eq!(readings.rule_value(metric), Some(0.0), "{metric:?}");
    }
    assert_eq!(readings.rule_value(M::SlotConfirmedLagBytes), Some(500.0));
    assert_eq!(readings.rule_value(M::Halted), Some(1.0));

    // After the pause, the relay has a minute to advance. Then the whole time without a
    // confirmation counts, including the pause.
    relay.paused.clear();
    assert_eq!(read_at(901, &relay).rule_value(M::SecondsSinceConfirm), Some(0.0));
    assert_eq!(read_at(961, &relay).rule_value(M::SecondsSinceConfirm), Some(961.0));
}

/// An operator may forget to end a pause, which `IndefinitePauseSeconds` reveals.
#[test]
fn only_a_pause_without_an_expiry_can_be_forgotten() {
    let mut readings = readings_of(&relay_with_paused_sink());
    readings.time = readings.relay.paused[0].since.plus_micros(7_200_000_000);
    assert_eq!(readings.rule_value(M::IndefinitePauseSeconds), Some(7200.0));

    readings.relay.paused[0].until = Some(readings.time);
    assert_eq!(readings.rule_value(M::IndefinitePauseSeconds), Some(0.0));
}
