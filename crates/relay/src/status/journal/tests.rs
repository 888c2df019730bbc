//! Tests that the journal stays bounded and keeps the newest entries.
//!
//! Asking for the entries after number 0 returns all of them.

use std::sync::Arc;

use pgoutbox_config::Config;
use pgoutbox_outbox::{Column, RoleSource, Shape, Tuple, Value};

use super::*;

const TEXT_OID: u32 = 25;

/// Returns an event with this ID and the payload `secret`. Sampling needs none of the shape's
/// optional details.
fn event(id: &str) -> OutboxEvent {
    let column = |name: &str| Column { name: name.to_owned(), type_oid: TEXT_OID };
    let shape = Shape {
        declarations: Vec::new(),
        bindings: Default::default(),
        schema: "public".to_owned(),
        table: "outbox".to_owned(),
        columns: vec![column("id"), column("payload")],
        // Only the first role, the ID, and the last one, the payload, have a column.
        roles: [
            RoleSource::Column(0),
            RoleSource::Missing,
            RoleSource::Missing,
            RoleSource::Missing,
            RoleSource::Column(1),
        ],
        created_at: None,
        receipt_time: None,
    };
    let values = [Value::Text(id.as_bytes()), Value::Text(b"secret")];
    OutboxEvent { shape: Arc::new(shape), tuple: Tuple::from_values(values) }
}

/// Offers an event for the destination `orders`, without an explanation of its outcome. It is kept
/// only if there is quota.
fn offer_event(journal: &Journal, id: &str, outcome: SampledOutcome) {
    journal.sample_event(&event(id), "orders", outcome, /* why */ "");
}

#[test]
fn event_sampling_needs_quota_and_is_bounded() {
    let journal = Journal::default();
    // A new journal has no quota.
    offer_event(&journal, "unseen", SampledOutcome::Acknowledged);
    assert!(journal.events_after(0).is_empty());

    // Each poll admits 50 events, and the journal keeps the latest 200.
    for _ in 0..10 {
        journal.on_ui_poll();
        for _ in 0..1000 {
            offer_event(&journal, "a", SampledOutcome::Acknowledged);
        }
    }
    let events = journal.events_after(0);
    assert_eq!(events.len(), 200);
    let last = journal.last_number();
    assert!(journal.events_after(last).is_empty());

    // The acknowledged events have used up their quota, but a rejected event is still sampled,
    // because undelivered events have a separate quota.
    offer_event(&journal, "b", SampledOutcome::Refused);
    let [event] = &journal.events_after(last)[..] else { panic!("one event") };
    // Payloads are left out by default.
    assert_eq!((event.id.as_str(), event.payload.as_deref()), ("b", None));
}

#[test]
fn a_sampled_event_has_its_payload_if_allowed_and_a_truncated_id() {
    let journal = Journal::default();
    journal.allow_payloads(true);
    journal.on_ui_poll();
    offer_event(&journal, &"x".repeat(10_000), SampledOutcome::Dropped);
    let [event] = &journal.events_after(0)[..] else { panic!("one event") };
    assert_eq!(event.payload.as_deref(), Some("secret"));
    // An ID is truncated to 200 bytes and an ellipsis, so 300 is a loose upper bound.
    assert!(event.id.len() < 300, "{}", event.id.len());
}

#[test]
fn a_sampled_payload_lacks_the_members_that_a_route_omits() {
    let text = "source: {postgres: {url: x}}\nroutes: [{omit: payload.email}]";
    let config = Config::parse(text, /* file */ None, &|_variable| None).unwrap();
    let journal = Journal::default();
    journal.allow_payloads(true);
    journal.omit_members_of(&config.routes);
    journal.on_ui_poll();

    let values = [Value::Text(b"a"), Value::Text(br#"{"email": "secret", "n": 1}"#)];
    let offered = OutboxEvent { tuple: Tuple::from_values(values), ..event("a") };
    journal.sample_event(&offered, "orders", SampledOutcome::Acknowledged, /* why */ "");
    let [sampled] = &journal.events_after(0)[..] else { panic!("one event") };
    assert_eq!(sampled.payload.as_deref(), Some(r#"{"n": 1}"#));
}

#[test]
fn the_activity_log_truncates_texts_and_evicts_the_oldest_entries() {
    let journal = Journal::default();
    for number in 0..1000 {
        journal.log_activity(Tone::Plain, format!("{number}{}", "ü".repeat(1000)));
    }
    let entries = journal.activity_after(0);
    assert_eq!(entries.len(), MAX_ACTIVITY_ENTRIES);
    assert!(entries.last().unwrap().text.starts_with("999ü"));
    // A text is truncated to 500 characters, and `ü` takes two bytes. That makes about 1,000 bytes,
    // and the rest is a margin.
    assert!(entries.iter().all(|it| it.text.len() < 1100));
}

/// `HourHistory` keeps the last hour for the UI's charts. A point has the number of events that
/// were delivered in its interval, and the 99th percentile of their latency in seconds.
#[test]
fn merging_chart_points_preserves_the_event_count_and_the_highest_p99() {
    let point_at = |second: i64, delivered, p99| HourPoint {
        at: Timestamp::from_micros(second * 1_000_000),
        seconds: 1.0,
        delivered,
        p99: Some(p99),
        ..HourPoint::default()
    };
    let mut hour = HourHistory::default();
    for second in 0..200 {
        hour.push(point_at(second, 1, 0.1));
    }
    assert_eq!(hour.points().count(), 200, "a point a second at first");

    // Add one latency spike of 9 s, and then almost an hour of ordinary points. Whenever the
    // history exceeds 240 points, it merges them in pairs, which leaves about 120.
    hour.push(point_at(200, 1, 9.0));
    for second in 201..3700 {
        hour.push(point_at(second, 1, 0.1));
    }
    let points: Vec<_> = hour.points().cloned().collect();
    assert!((120..=240).contains(&points.len()), "{}", points.len());
    // An hour has 3,600 events, give or take the length of a merged point.
    let delivered: u64 = points.iter().map(|it| it.delivered).sum();
    assert!((3580..=3640).contains(&delivered), "{delivered}");
    assert_eq!(points.iter().filter(|it| it.p99 == Some(9.0)).count(), 1);

    // The bound still holds after several hours.
    for second in 3700..20_000 {
        hour.push(point_at(second, 1, 0.1));
    }
    assert!(hour.points().count() <= 240);
}
