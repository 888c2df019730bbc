//! Tests that `judge` detects each kind of violation, because the other tests rely on it to fail.
//! The deliveries are synthetic.

use uuid::Uuid;

use super::{Content, Delivery, ExpectedMessage, Report, judge};
use crate::checker::{Event, History};

/// The aggregates `a` and `b` with three events each, one rolled-back row, and the deliveries of a
/// correct relay.
struct Fixture {
    history: History,
    /// Indexes 0 to 5 initially hold a1, b1, a2, b2, a3 and b3. A delivery's `lane` is its topic
    /// and partition.
    deliveries: Vec<Delivery>,
}

const ROLLED_BACK_ID: Uuid = Uuid::from_u128(99);

impl Fixture {
    fn new() -> Self {
        let events: Vec<Event> = (1..=3).flat_map(|n| [event("a", n), event("b", n)]).collect();
        let deliveries = events.iter().map(delivery).collect();
        let mut history = History::default();
        history.commit(events);
        history.roll_back([Event { id: ROLLED_BACK_ID, ..event("a", 4) }]);
        Self { history, deliveries }
    }

    fn judge(&self) -> Report {
        judge(&self.history, &self.deliveries, |event| vec![expected(event)])
    }

    /// Appends a duplicate of the delivery at `index`, and returns the duplicate.
    fn redeliver(&mut self, index: usize) -> &mut Delivery {
        self.deliveries.push(self.deliveries[index].clone());
        self.deliveries.last_mut().unwrap()
    }
}

/// Returns the `n`th event of an aggregate, with a unique ID that is derived from both arguments.
fn event(aggregate_id: &str, n: i64) -> Event {
    let first_letter = u128::from(aggregate_id.as_bytes()[0]);
    Event {
        id: Uuid::from_u128(first_letter * 1000 + u128::try_from(n).unwrap()),
        aggregate_type: "order".to_owned(),
        aggregate_id: aggregate_id.to_owned(),
        event_type: "created".to_owned(),
        payload: format!("{{\"n\": {n}}}"),
        n,
    }
}

fn delivery(event: &Event) -> Delivery {
    Delivery {
        id: Some(event.id),
        lane: ("orders".to_owned(), 0),
        content: Content {
            key: Some(event.aggregate_id.clone().into_bytes()),
            value: Some(event.payload.clone().into_bytes()),
            headers: vec![("id".to_owned(), Some(event.id.to_string().into_bytes()))],
            timestamp: Some(1),
        },
    }
}

fn expected(event: &Event) -> ExpectedMessage {
    ExpectedMessage {
        destination: "orders".to_owned(),
        key: Some(event.aggregate_id.clone().into_bytes()),
        headers: vec![("id".to_owned(), event.id.to_string().into_bytes())],
    }
}

#[test]
fn correct_deliveries_give_a_clean_report() {
    let report = Fixture::new().judge();
    assert!(report.is_clean(), "{report}");
    assert_eq!((report.written, report.delivered, report.duplicates), (6, 6, 0));
}

#[test]
fn identical_duplicates_are_counted_and_allowed_even_after_later_events() {
    let mut fixture = Fixture::new();
    fixture.redeliver(0);
    fixture.redeliver(0);
    let report = fixture.judge();
    assert!(report.is_clean(), "{report}");
    assert_eq!(report.duplicates, 2);
}

#[test]
fn a_key_whose_last_record_is_an_older_event_ends_stale() {
    let mut fixture = Fixture::new();
    // Redeliver a2 after a3, which leaves a stale last record for the key.
    fixture.redeliver(2);
    assert_eq!(fixture.judge().stale, [event("a", 2).id]);
    // Once a3 is redelivered too, as after a restart, the key ends on its newest event again.
    fixture.redeliver(4);
    assert!(fixture.judge().stale.is_empty());
}

#[test]
fn a_committed_row_that_did_not_arrive_is_missing() {
    let mut fixture = Fixture::new();
    let lost = fixture.deliveries.remove(5);
    let report = fixture.judge();
    assert_eq!(report.missing, [lost.id.unwrap()]);
    assert!(!report.is_clean());
    assert_eq!(report.delivered, 5);
}

#[test]
fn a_rolled_back_row_is_unexpected() {
    let mut fixture = Fixture::new();
    fixture.redeliver(0).id = Some(ROLLED_BACK_ID);
    let report = fixture.judge();
    assert_eq!(report.unexpected, [format!("{ROLLED_BACK_ID}, rolled back")]);
    assert!(!report.is_clean());
}

#[test]
fn a_row_that_nobody_wrote_is_unexpected() {
    let mut fixture = Fixture::new();
    fixture.redeliver(0).id = Some(Uuid::nil());
    let report = fixture.judge();
    assert_eq!(report.unexpected, [format!("{}, never written", Uuid::nil())]);
}

#[test]
fn a_message_without_an_id_is_unexpected() {
    let mut fixture = Fixture::new();
    fixture.redeliver(0).id = None;
    assert_eq!(fixture.judge().unexpected.len(), 1);
}

#[test]
fn an_event_at_the_wrong_destination_is_both_unexpected_and_missing() {
    let mut fixture = Fixture::new();
    fixture.deliveries[5].lane.0 = "payments".to_owned();
    let report = fixture.judge();
    assert_eq!((report.unexpected.len(), report.missing.len()), (1, 1));
}

#[test]
fn an_event_with_two_destinations_must_reach_both_and_is_a_duplicate_in_neither() {
    let mut fixture = Fixture::new();
    let mut audit_deliveries = fixture.deliveries.clone();
    for delivery in &mut audit_deliveries {
        delivery.lane.0 = "audit".to_owned();
    }
    let audit =
        |event: &Event| ExpectedMessage { destination: "audit".to_owned(), ..expected(event) };
    let both = |event: &Event| vec![expected(event), audit(event)];
    let without_audit = judge(&fixture.history, &fixture.deliveries, both);
    // An event counts as delivered only once it has reached both destinations, so all six are
    // missing.
    assert_eq!((without_audit.delivered, without_audit.missing.len()), (0, 6));

    // Order is checked per destination: only `audit` gets a2 before a1.
    audit_deliveries.swap(0, 2);
    fixture.deliveries.extend(audit_deliveries);
    let report = judge(&fixture.history, &fixture.deliveries, both);
    assert_eq!((report.delivered, report.duplicates), (6, 0));
    assert_eq!(report.reordered, [event("a", 1).id]);
}

#[test]
fn an_event_first_delivered_after_a_later_one_is_reordered() {
    let mut fixture = Fixture::new();
    // Deliver a2 before a1. A further duplicate of a2 does not repair the order.
    fixture.deliveries.swap(0, 2);
    fixture.redeliver(0);
    let report = fixture.judge();
    assert_eq!(report.reordered, [event("a", 1).id]);
    assert!(!report.is_clean());
}

#[test]
fn events_of_different_keys_may_arrive_in_any_order() {
    let mut fixture = Fixture::new();
    fixture.deliveries.swap(0, 1);
    let report = fixture.judge();
    assert!(report.is_clean(), "{report}");
}

#[test]
fn a_key_that_changes_its_partition_is_reordered() {
    let mut fixture = Fixture::new();
    // Move a3 to partition 1. Kafka does not order records across partitions, so a consumer could
    // see it before a2.
    fixture.deliveries[4].lane.1 = 1;
    assert_eq!(fixture.judge().reordered, [event("a", 3).id]);
}

#[test]
fn a_key_value_or_header_that_differs_from_the_row_is_altered() {
    let changes: [fn(&mut Content); 4] = [
        |content| content.key = Some(b"c".to_vec()),
        |content| content.value = None,
        // This is the same JSON as the payload, but without its space. Values must match byte for
        // byte.
        |content| content.value = Some(b"{\"n\":1}".to_vec()),
        |content| content.headers.clear(),
    ];
    for change in changes {
        let mut fixture = Fixture::new();
        change(&mut fixture.deliveries[0].content);
        let report = fixture.judge();
        assert_eq!(report.altered, [event("a", 1).id]);
        assert!(!report.is_clean());
    }
}

#[test]
fn a_duplicate_that_differs_from_the_first_delivery_is_reported() {
    let changes: [fn(&mut Content); 5] = [
        |content| content.key = None,
        |content| content.value = Some(b"{}".to_vec()),
        |content| content.headers[0].1 = None,
        |content| content.headers.push(("sent-at".to_owned(), Some(b"now".to_vec()))),
        |content| content.timestamp = Some(2),
    ];
    for change in changes {
        let mut fixture = Fixture::new();
        change(&mut fixture.redeliver(0).content);
        let report = fixture.judge();
        assert_eq!(report.changed_duplicates, [event("a", 1).id]);
        assert!(!report.is_clean());
    }
}
