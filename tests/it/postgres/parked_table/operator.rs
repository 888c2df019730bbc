//! Tests the queries behind `pgoutbox parked`, which find, show, skip and retry events.
//!
//! A place consists of a commit LSN and an ordinal. The fixture's events have the ID `e-<place>`, the ordering key
//! `order/<key>`, the sink `events` and the destination `refund`. A *queue* is the parked events of one key.

use pgoutbox::internals::parked::{ParkedFilter, find, revive, show, skip};

use super::*;

on_postgres!(events_are_found_by_what_an_operator_knows, what_is_given_up_stays_and_can_come_back);

fn id(place: Place) -> ParkedFilter {
    ParkedFilter { ids: vec![format!("e-{place}")], ..ParkedFilter::default() }
}

fn to(name: &str) -> ParkedFilter {
    ParkedFilter { to: Some(name.to_owned()), ..ParkedFilter::default() }
}

fn key(name: &str) -> ParkedFilter {
    ParkedFilter { key: Some(name.to_owned()), ..ParkedFilter::default() }
}

fn cause(code: &str) -> ParkedFilter {
    ParkedFilter { cause: Some(code.to_owned()), ..ParkedFilter::default() }
}

fn all() -> ParkedFilter {
    ParkedFilter { all: true, ..ParkedFilter::default() }
}

async fn events_are_found_by_what_an_operator_knows(server: Server) {
    let fixture = Scene::new(server).await;
    let [mut a, mut b, mut c] = [1, 2, 3].map(|n| fixture.event(at(n, 0), Some(&n.to_string())));
    a.refusal = Some(refusal("29"));
    b.destination = "exchange pay, routing key order.x".to_owned();
    c.destination = "default exchange, routing key jobs".to_owned();
    c.sink = None;
    fixture.park(&[a, b, c]).await;

    // This closure returns the commit LSNs of the first two matching events after the place `after`.
    let found = async |filter: ParkedFilter, after| {
        let states = [Fate::Parked, Fate::Dead];
        let found = find(&fixture.session, SLOT, &filter, &states, after, 2).await.unwrap();
        found.iter().map(|line| line.place().commit_lsn.as_u64()).collect::<Vec<_>>()
    };
    assert_eq!(found(all(), None).await, [1, 2]);
    assert_eq!(found(all(), Some(at(2, 0))).await, [3]);
    // An empty filter matches nothing.
    assert_eq!(found(ParkedFilter::default(), None).await, Vec::<u64>::new());
    for (filter, expected) in [
        (id(at(2, 0)), vec![2]),
        (key("1"), vec![1]),
        (key("order/1"), vec![1]),
        (key("order"), vec![]),
        (cause("29"), vec![1]),
        (to("refund"), vec![1]),
        (to("events"), vec![1, 2]),
        (to("pay"), vec![2]),
        (to("order.x"), vec![2]),
        (to("x"), vec![]),
        (to("jobs"), vec![3]),
        (ParkedFilter { key: Some("2".to_owned()), ..to("refund") }, vec![]),
    ] {
        assert_eq!(found(filter.clone(), None).await, expected, "{filter:?}");
    }

    let mut row = show(&fixture.session, SLOT, "e-0/1:0").await.unwrap().remove(0);
    let column = &row.columns[3];
    assert_eq!((&*column.name, column.value.as_deref()), ("type", Some("Placed")));
    // Replace the only value that differs between runs.
    row.line.parked_at = Timestamp::from_micros(0);
    insta::assert_snapshot!(serde_json::to_string(&row.line).unwrap(), @r#"{"id":"e-0/1:0","fate":"parked","sink":"events","destination":"refund","key":"order/1","event_type":"Placed","schema":"public","table":"outbox","commit_lsn":"0/1","ordinal":0,"committed_at":"2026-11-30T09:05:00.000251Z","code":"29","reason":"topic `refund`: not authorized","fix":"allow it","attempts":3,"first_tried_at":"1970-01-01T00:00:00.000007Z","last_tried_at":"2026-11-30T09:05:00.000252Z","parked_at":"1970-01-01T00:00:00.000000Z","skipped_at":null,"skipped_by":null,"skip_reason":null,"bytes":296}"#);
}

async fn what_is_given_up_stays_and_can_come_back(server: Server) {
    let fixture = Scene::new(server).await;
    let session = &fixture.session;
    let holder = &fixture.holder;
    let events = [1, 2, 3].map(|n| fixture.event(at(n, 0), Some("1")));
    let mut halted = fixture.event(at(4, 0), Some("2"));
    halted.fate = Fate::Halted;
    fixture.park(&[&events[..], &[halted]].concat()).await;

    // A retry returns the first place of each matching queue. A skip takes a reason and a user, and returns the places of
    // the skipped events.
    assert_eq!(revive(session, holder, &key("2")).await.unwrap(), [at(4, 0)]);
    let skipped_by_empty_filter =
        skip(session, holder, &ParkedFilter::default(), "", "").await.unwrap();
    assert_eq!(skipped_by_empty_filter, []);
    assert_eq!(skip(session, holder, &id(at(1, 0)), "a test", "ann").await.unwrap(), [at(1, 0)]);
    assert_eq!(skip(session, holder, &key("2"), "too", "ann").await.unwrap(), [at(4, 0)]);
    assert_eq!(parked::units(session, SLOT).await.unwrap()[0].first, at(2, 0));

    // The record of a skip survives the takeover by the next session, even for the event at which the relay had halted.
    let holder = &ParkingHolder::take(session, SLOT).await.unwrap();
    let limit = 9;
    let skipped = find(session, SLOT, &all(), &[Fate::Skipped], None, limit).await.unwrap();
    let shown: Vec<_> = skipped
        .iter()
        .map(|line| (line.place(), line.skip_reason.as_deref(), line.skipped_by.as_deref()))
        .collect();
    assert_eq!(
        shown,
        [(at(1, 0), Some("a test"), Some("ann")), (at(4, 0), Some("too"), Some("ann"))]
    );
    assert!(skipped[0].skipped_at.is_some());

    // A skipped event returns to the head of its queue only if the filter names its ID.
    assert_eq!(revive(session, holder, &all()).await.unwrap(), [at(2, 0)]);
    assert_eq!(revive(session, holder, &id(at(3, 0))).await.unwrap(), [at(2, 0)]);
    assert_eq!(revive(session, holder, &id(at(1, 0))).await.unwrap(), [at(1, 0)]);
    assert_eq!(parked::units(session, SLOT).await.unwrap()[0].events, 3);
}
