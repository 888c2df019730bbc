//! Tests the queries behind `pgoutbox parked`, which find, show, skip and retry events.
//!
//! `fixture.event` takes a place and a key, and `place_at` a commit LSN and an ordinal. The
//! fixture's events have the ID `e-<place>`, the ordering key `order/<key>`, the sink `events` and
//! the destination `refund`. They have the columns `id`, `aggregate_type`, `aggregate_id`, `type`
//! and `payload`, and the type `Placed`. The fixture also supplies the fixed times, attempts and
//! texts that appear in the snapshot.

use pgoutbox_postgres_store::parked::{find, requeue, show, skip};
use pgoutbox_relay::parked::ParkedFilter;

use super::*;

on_postgres!(
    events_are_found_by_id_key_error_code_sink_or_destination,
    a_skipped_event_stays_on_record_and_can_be_retried_by_id
);

fn by_id(place: Place) -> ParkedFilter {
    ParkedFilter { ids: vec![format!("e-{place}")], ..ParkedFilter::default() }
}

fn by_sink_or_destination(name: &str) -> ParkedFilter {
    ParkedFilter { to: Some(name.to_owned()), ..ParkedFilter::default() }
}

fn by_key(name: &str) -> ParkedFilter {
    ParkedFilter { key: Some(name.to_owned()), ..ParkedFilter::default() }
}

fn by_error_code(code: &str) -> ParkedFilter {
    ParkedFilter { cause: Some(code.to_owned()), ..ParkedFilter::default() }
}

fn all_events() -> ParkedFilter {
    ParkedFilter { all: true, ..ParkedFilter::default() }
}

async fn events_are_found_by_id_key_error_code_sink_or_destination(server: Server) {
    let fixture = Fixture::new(server).await;
    let [mut a, mut b, mut c] =
        [1, 2, 3].map(|n| fixture.event(place_at(n, 0), Some(&n.to_string())));
    a.refusal = Some(rejection_with_code("29"));
    // These two are RabbitMQ destinations, which a filter can match by their exchange or by their
    // whole routing key.
    b.destination = "exchange pay, routing key order.x".to_owned();
    c.destination = "default exchange, routing key jobs".to_owned();
    // Without a sink, `c` must not match a filter for the sink `events`.
    c.sink = None;
    fixture.park(&[a, b, c]).await;

    // This closure returns the commit LSNs of the first two matching events after the place
    // `after`.
    let found = async |filter: ParkedFilter, after| {
        let states = [ParkedState::Parked, ParkedState::Dead];
        let limit = 2;
        let found = find(&fixture.session, SLOT, &filter, &states, after, limit).await.unwrap();
        found.iter().map(|line| line.place().commit_lsn.as_u64()).collect::<Vec<_>>()
    };
    assert_eq!(found(all_events(), None).await, [1, 2]);
    assert_eq!(found(all_events(), Some(place_at(2, 0))).await, [3]);
    // An empty filter matches nothing.
    assert_eq!(found(ParkedFilter::default(), None).await, Vec::<u64>::new());
    for (filter, expected) in [
        (by_id(place_at(2, 0)), vec![2]),
        (by_key("1"), vec![1]),
        (by_key("order/1"), vec![1]),
        // A key matches as a whole or by its last part, but not by its first part.
        (by_key("order"), vec![]),
        (by_error_code("29"), vec![1]),
        (by_sink_or_destination("refund"), vec![1]),
        (by_sink_or_destination("events"), vec![1, 2]),
        (by_sink_or_destination("pay"), vec![2]),
        (by_sink_or_destination("order.x"), vec![2]),
        (by_sink_or_destination("x"), vec![]),
        (by_sink_or_destination("jobs"), vec![3]),
        (ParkedFilter { key: Some("2".to_owned()), ..by_sink_or_destination("refund") }, vec![]),
    ] {
        assert_eq!(found(filter.clone(), None).await, expected, "{filter:?}");
    }

    // This is the ID of event `a`.
    let mut row = show(&fixture.session, SLOT, "e-0/1:0").await.unwrap().remove(0);
    let column = &row.columns[3];
    assert_eq!((&*column.name, column.value.as_deref()), ("type", Some("Placed")));
    // Replace the only value that differs between runs.
    row.summary.parked_at = Timestamp::from_micros(0);
    insta::assert_snapshot!(serde_json::to_string(&row.summary).unwrap(), @r#"{"id":"e-0/1:0","fate":"parked","sink":"events","destination":"refund","key":"order/1","has_table_wide_key":false,"event_type":"Placed","schema":"public","table":"outbox","commit_lsn":"0/1","ordinal":0,"committed_at":"2026-11-30T09:05:00.000251Z","code":"29","reason":"topic `refund`: not authorized","fix":"allow it","attempts":3,"first_tried_at":"1970-01-01T00:00:00.000007Z","last_tried_at":"2026-11-30T09:05:00.000252Z","parked_at":"1970-01-01T00:00:00.000000Z","skipped_at":null,"skipped_by":null,"skip_reason":null,"erased":false,"bytes":296}"#);
}

async fn a_skipped_event_stays_on_record_and_can_be_retried_by_id(server: Server) {
    let fixture = Fixture::new(server).await;
    let session = &fixture.session;
    let claim = &fixture.claim;
    let events = [1, 2, 3].map(|n| fixture.event(place_at(n, 0), Some("1")));
    let mut halted = fixture.event(place_at(4, 0), Some("2"));
    halted.state = ParkedState::Halted;
    fixture.park(&[&events[..], &[halted]].concat()).await;

    // `requeue` implements `parked retry`, and returns the first place of each matching queue.
    // `skip` takes a filter, a reason and a user, and returns the places of the skipped events.
    assert_eq!(requeue(session, claim, &by_key("2")).await.unwrap(), [place_at(4, 0)]);
    let skipped_by_empty_filter =
        skip(session, claim, &ParkedFilter::default(), "", "").await.unwrap();
    assert_eq!(skipped_by_empty_filter, []);
    assert_eq!(
        skip(session, claim, &by_id(place_at(1, 0)), "a test", "ann").await.unwrap(),
        [place_at(1, 0)]
    );
    assert_eq!(skip(session, claim, &by_key("2"), "too", "ann").await.unwrap(), [place_at(4, 0)]);
    // Only the queue of key `1` remains. It now starts at event 2, because event 1 is skipped.
    assert_eq!(parked::queues(session, SLOT).await.unwrap()[0].first, place_at(2, 0));

    // The record of a skip survives the takeover by the next session, even for the event at which
    // the relay had halted.
    let claim = &EpochClaim::take(session, SLOT).await.unwrap();
    let after_place = None;
    let limit = 9;
    let skipped = find(session, SLOT, &all_events(), &[ParkedState::Skipped], after_place, limit)
        .await
        .unwrap();
    let shown: Vec<_> = skipped
        .iter()
        .map(|line| (line.place(), line.skip_reason.as_deref(), line.skipped_by.as_deref()))
        .collect();
    assert_eq!(
        shown,
        [(place_at(1, 0), Some("a test"), Some("ann")), (place_at(4, 0), Some("too"), Some("ann"))]
    );
    assert!(skipped[0].skipped_at.is_some());

    // A skipped event returns to the head of its queue only if the filter undoes its skip. So the
    // queue of key `1` starts at event 2 until the last call revives the skipped event 1. It
    // then has all three events again.
    assert_eq!(requeue(session, claim, &all_events()).await.unwrap(), [place_at(2, 0)]);
    assert_eq!(requeue(session, claim, &by_id(place_at(3, 0))).await.unwrap(), [place_at(2, 0)]);
    let refusal = requeue(session, claim, &by_id(place_at(1, 0))).await.unwrap_err();
    assert!(refusal.to_string().contains("has already been skipped"), "{refusal}");
    let revival = ParkedFilter { revives_skipped: true, ..by_id(place_at(1, 0)) };
    assert_eq!(requeue(session, claim, &revival).await.unwrap(), [place_at(1, 0)]);
    assert_eq!(parked::queues(session, SLOT).await.unwrap()[0].events, 3);
}
