//! Tests that every view states each error and each fix exactly once, however they are worded.

use pgoutbox_config::AlertMetric;
use pgoutbox_relay::ownership::Ownership;
use pgoutbox_relay::status::state::{
    BlockedDestination, Clause, LastError, OldestUnsettledEvent, SinkStatus, State,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::status::{History, Moment, short_status_lines, status_lines};

const SINK: &str = "events";

#[test]
fn every_view_states_each_of_some_random_failures_once() {
    for seed in 0..100 {
        let (status, texts) = random_status(&mut StdRng::seed_from_u64(seed));
        let texts = Vec::from_iter(texts.iter().map(String::as_str));
        assert_stated_once(&status, &texts);
    }
}

#[test]
fn an_outage_that_halts_the_relay_is_one_entry() {
    let mut status = streaming();
    let outage = add_outage(&mut status, "wrong password", "correct it");
    let causes = vec![Clause::new("sink `events` cannot deliver", outage)];
    status.relay.set_state(State::halted_by(&causes), causes);

    assert_stated_once(&status, &["wrong password", "correct it"]);
    assert_eq!(status.diagnosed().attention.len(), 1);
}

#[test]
fn the_fix_of_a_held_column_appears_once() {
    let mut status = streaming();
    let fix = "add `former_columns`";
    let origin = ReportedOrigin::Column { column: "outbox.key".to_owned() };
    let failure = ReportedFailure::new("the key was replaced", Some(fix.to_owned()));
    let causes = vec![Clause::new("", failure.with_origin(origin.clone()))];
    status.relay.set_state(State::halted_by(&causes), causes);
    // The relay has halted at a column hold. The monitor reports the same hold in other words, so
    // only the shared `origin` shows that both are one failure.
    status.monitor.add_warning(origin, "rows lack their key".to_owned(), fix.to_owned());

    assert_stated_once(&status, &["the key was replaced", fix]);
}

#[test]
fn an_outage_does_not_hide_why_an_event_was_parked() {
    let mut status = streaming();
    add_obstacle(&mut status, "orders", "too large", "raise the limit");
    add_outage(&mut status, "no broker", "start it");

    assert_stated_once(&status, &["too large", "raise the limit", "no broker", "start it"]);
}

#[test]
fn a_missing_binding_is_one_entry_for_each_exchange() {
    let mut status = streaming();
    // The older exchange has more routing keys than the list has room for obstacles.
    let routing_keys = (0..=MAX_LISTED_OBSTACLES).map(|key| ("orders", key));
    for (exchange, key) in routing_keys.chain([("refunds", 0)]) {
        let destination = format!("exchange {exchange}, routing key k{key}");
        let error = format!("`{exchange}` is unbound");
        add_obstacle(&mut status, &destination, &error, &format!("bind `{exchange}`"));
    }
    for obstacle in &mut status.relay.parked.obstacles {
        obstacle.code = pgoutbox_sink::NO_ROUTE.to_owned();
    }

    assert_stated_once(&status, &["`orders` is unbound", "bind `orders`", "bind `refunds`"]);
    let status = status.diagnosed();
    let [orders, refunds] = &status.attention[..] else { panic!("{:#?}", status.attention) };
    assert_eq!(
        orders.cause,
        "`orders` is unbound: 7 events are parked, 1 of them for other causes; routing keys: \
         `k0`, `k1`, `k2`, `k3`, `k4` and others"
    );
    assert_eq!(orders.consequences.len(), 1);
    assert!(orders.consequences[0].text.starts_with("6 events have been parked"), "{orders:?}");
    assert!(refunds.cause.ends_with("is unbound; routing key: `k0`"), "{refunds:?}");
    let lines = status_lines(&status, None);
    assert!(lines.iter().all(|line| !line.text.contains("more causes")), "{lines:?}");
}

/// Returns a status with random failures, and their errors and fixes.
fn random_status(random: &mut StdRng) -> (StatusSnapshot, Vec<String>) {
    let mut status = streaming();
    let mut texts = Vec::new();
    let mut new_text = |random: &mut StdRng| {
        // The words resemble the punctuation and phrases of a report. The number makes each text
        // unique.
        let words = ["see above", ": ", "; fix: ", "`a b`", "is blocked", ", ", "ü"];
        let mut word = || words[random.random_range(0..words.len())];
        let text = format!("<{}{}{}>", word(), texts.len(), word());
        texts.push(text.clone());
        text
    };

    let mut failures = Vec::new();
    for destination in ["a", "b", "c"] {
        if random.random_bool(0.5) {
            let error = new_text(random);
            let fix = new_text(random);
            failures.push(add_obstacle(&mut status, destination, &error, &fix));
        }
    }
    if random.random_bool(0.4) {
        let error = new_text(random);
        let fix = new_text(random);
        failures.push(add_outage(&mut status, &error, &fix));
    }
    if random.random_bool(0.3) {
        status.monitor.add_warning(ReportedOrigin::Other, new_text(random), new_text(random));
    }

    if let Some(failure) = failures.first().cloned() {
        let reason = failure.error.clone();
        status.relay.last_error = Some(LastError { at: Timestamp::default(), reason });
        let oldest = OldestUnsettledEvent { sink: SINK.to_owned(), ..Default::default() };
        // "7" is an arbitrary ID for the event that has failed.
        status.relay.blocked_by = Some(oldest.with_failure("7", failure));
    }
    failures.retain(|_| random.random_bool(0.4));
    let causes = Vec::from_iter(failures.into_iter().map(|it| Clause::new("it stopped", it)));
    if !causes.is_empty() {
        let halts = random.random_bool(0.5);
        let state = if halts { State::halted_by(&causes) } else { State::blocked_by(&causes) };
        status.relay.set_state(state, causes);
    }
    (status, texts)
}

fn streaming() -> StatusSnapshot {
    let sink = SinkStatus { name: SINK.to_owned(), connected: true, ..SinkStatus::default() };
    let relay = RelayStatus { state: State::Streaming, sinks: vec![sink], ..Default::default() };
    StatusSnapshot { relay, ..StatusSnapshot::default() }
}

/// Parks an event that `destination` rejects, and blocks that destination.
fn add_obstacle(
    status: &mut StatusSnapshot,
    destination: &str,
    error: &str,
    fix: &str,
) -> ReportedFailure {
    let obstacle = ObstacleStatus {
        sink: SINK.to_owned(),
        destination: destination.to_owned(),
        reason: error.to_owned(),
        fix: Some(fix.to_owned()),
        events: 1,
        parked: 1,
        keys: 1,
        outlasts_outage: true,
        ..ObstacleStatus::default()
    };
    let failure = obstacle.failure();
    status.relay.parked.events += 1;
    status.relay.parked.obstacles.push(obstacle);
    status.relay.sinks[0].blocked.push(BlockedDestination {
        destination: Some(destination.to_owned()),
        reason: error.to_owned(),
        fix: Some(fix.to_owned()),
        ..BlockedDestination::default()
    });
    failure
}

fn add_outage(status: &mut StatusSnapshot, error: &str, fix: &str) -> ReportedFailure {
    let reason = error.to_owned();
    let fix = Some(fix.to_owned());
    let outage = BlockedDestination { reason, fix, ..BlockedDestination::default() };
    let failure = outage.failure(SINK);
    status.relay.sinks[0].connected = false;
    status.relay.sinks[0].blocked.push(outage);
    failure
}

/// Asserts that each of `texts` is in each view once, and in no alert more than once.
#[track_caller]
fn assert_stated_once(status: &StatusSnapshot, texts: &[&str]) {
    // `diagnosed` fills in the status's problems and its `attention` list, as the relay does.
    let status = status.clone().diagnosed();
    // A command receives the status as JSON. It renders it here without an earlier status (`None`).
    let received = serde_json::from_value(serde_json::to_value(&status).unwrap()).unwrap();
    let views = [short_status_lines, status_lines].map(|view| {
        Vec::from_iter(view(&received, None).into_iter().map(|line| line.text)).join("\n")
    });
    // The web UI renders the `attention` list itself, so that list stands for its view.
    let console = serde_json::to_string(&status.attention).unwrap();
    for view in views.iter().chain([&console]) {
        for text in texts {
            assert_eq!(view.matches(text).count(), 1, "{text} in:\n{view}");
        }
    }

    let failures = Vec::new();
    let StatusSnapshot { mut relay, monitor, .. } = status;
    relay.ownership = Ownership::Owner;
    let readings = History::default().take_readings(relay, monitor, failures, Moment::now());
    for metric in AlertMetric::all() {
        let alert = readings.explain(metric);
        let alert = format!("{} {:?} {:?}", alert.headline, alert.details, alert.fix);
        for text in texts {
            assert!(alert.matches(text).count() <= 1, "{text} in {metric:?}: {alert}");
        }
    }
}
