//! Tests that the journal, which holds the web UI's recent history, stays bounded and keeps the newest entries.
//!
//! The journal samples events only while it has quota, which each poll of the UI refills. Its entries have sequence
//! numbers, and asking for those after 0 returns all of them.

use std::sync::Arc;

use super::*;
use crate::outbox::{Column, RoleSource, Shape, Tuple, Value};

const TEXT_OID: u32 = 25;

/// Returns an event with this ID and the payload `secret`.
fn event(id: &str) -> OutboxEvent {
    let column = |name: &str| Column { name: name.to_owned(), type_oid: TEXT_OID };
    let shape = Shape {
        declarations: Vec::new(),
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

fn see(journal: &Journal, id: &str, outcome: SeenOutcome) {
    journal.see(&event(id), "orders", outcome, /* why */ "");
}

#[test]
fn only_a_few_events_are_kept_between_two_looks() {
    let journal = Journal::default();
    // A new journal has no quota.
    see(&journal, "unseen", SeenOutcome::Acknowledged);
    assert!(journal.events(0).is_empty());

    // Each poll admits 50 events, and the journal keeps the latest 200.
    for _ in 0..10 {
        journal.look();
        for _ in 0..1000 {
            see(&journal, "a", SeenOutcome::Acknowledged);
        }
    }
    let events = journal.events(0);
    assert_eq!(events.len(), 200);
    let last = journal.last();
    assert!(journal.events(last).is_empty());

    // Undelivered events have a quota of their own.
    see(&journal, "b", SeenOutcome::Refused);
    let [event] = &journal.events(last)[..] else { panic!("one event") };
    assert_eq!((event.id.as_str(), event.payload.as_deref()), ("b", None));
}

#[test]
fn a_payload_is_kept_only_where_that_is_allowed() {
    let journal = Journal::default();
    journal.allow_payloads(true);
    journal.look();
    see(&journal, &"x".repeat(10_000), SeenOutcome::Dropped);
    let [event] = &journal.events(0)[..] else { panic!("one event") };
    assert_eq!(event.payload.as_deref(), Some("secret"));
    // An ID is truncated to 200 bytes and an ellipsis.
    assert!(event.id.len() < 300, "{}", event.id.len());
}

#[test]
fn what_happened_is_short_and_the_oldest_goes() {
    let journal = Journal::default();
    for number in 0..1000 {
        journal.note(Tone::Plain, format!("{number}{}", "ü".repeat(1000)));
    }
    let entries = journal.happenings(0);
    assert_eq!(entries.len(), HAPPENINGS);
    assert!(entries.last().unwrap().text.starts_with("999ü"));
    // A text is truncated to 500 characters, and `ü` takes two bytes.
    assert!(entries.iter().all(|it| it.text.len() < 1100));
}

#[test]
fn an_hour_keeps_its_events_and_its_longest_delay() {
    let point_at = |second: i64, delivered, p99| HourPoint {
        at: Timestamp::from_micros(second * 1_000_000),
        seconds: 1.0,
        delivered,
        p99: Some(p99),
        ..HourPoint::default()
    };
    let mut hour = Hour::default();
    for second in 0..200 {
        hour.push(point_at(second, 1, 0.1));
    }
    assert_eq!(hour.points().count(), 200, "a point a second at first");

    // One latency spike is followed by almost an hour. Beyond 240 points, they are merged in pairs.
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
