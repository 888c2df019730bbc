use super::*;

const KEPT: PartitionRest = PartitionRest { deleted_until: None, is_compacted: false };

/// Events 1 to `count` of key `k`, written a second after each other.
fn events(count: i64) -> ComparedEvents {
    let mut events = ComparedEvents::new(100);
    for n in 1..=count {
        assert!(events.add(event("k", n)));
    }
    events.complete();
    events
}

fn event(key: &str, n: i64) -> ComparedEvent {
    let line = Some(FixedState::with_seed(1).hash_one(key));
    ComparedEvent { place: n, written: n * 1_000_000, ..ComparedEvent::new(id(key, n), line, 0) }
}

fn id(key: &str, n: i64) -> u64 {
    identity(0, "t", Some(key.as_bytes()), n.to_string().as_bytes())
}

/// Records with these numbers come one after the other, each with the time of its event's row.
fn meet(events: &mut ComparedEvents, numbers: &[i64]) {
    for (offset, n) in (0..).zip(numbers) {
        events.meet(id("k", *n), (0, offset), n * 1000, false);
    }
}

/// What is not as it should be, by the numbers of the events.
fn judged(events: &mut ComparedEvents, kept: PartitionRest) -> Vec<(i64, Verdict)> {
    let mut told = Vec::new();
    events.judge(&[kept], |event, verdict| told.push((event.place, verdict)));
    told.retain(|(_, verdict)| *verdict != Verdict::Found);
    told
}

#[test]
fn records_that_are_there_in_order_are_found() {
    let mut events = events(4);
    // As after a restart.
    meet(&mut events, &[1, 2, 3, 2, 3, 4]);
    assert_eq!(judged(&mut events, KEPT), []);
}

#[test]
fn what_is_published_and_not_there_is_missing() {
    let mut events = events(3);
    meet(&mut events, &[1, 3]);
    assert_eq!(judged(&mut events, KEPT), [(2, Verdict::Missing)]);
}

#[test]
fn what_came_after_a_later_event_is_out_of_order() {
    let mut events = events(4);
    meet(&mut events, &[1, 3, 2, 4]);
    assert_eq!(judged(&mut events, KEPT), [(2, Verdict::OutOfOrder)]);
}

#[test]
fn rows_that_were_committed_in_another_order_are_in_order() {
    let mut events = events(3);
    for (offset, n) in [(0, 1), (1, 3), (2, 2)] {
        // Commit times.
        events.meet(id("k", n), (0, offset), offset * 1000, false);
    }
    assert_eq!(judged(&mut events, KEPT), []);
}

#[test]
fn an_old_event_must_not_be_the_last_record_of_its_key() {
    let mut events = events(3);
    meet(&mut events, &[1, 2, 3, 1]);
    assert_eq!(judged(&mut events, KEPT), [(1, Verdict::Stale)]);
}

#[test]
fn what_is_sent_again_ends_with_the_newest_event() {
    for last in [2, 3] {
        let mut events = events(3);
        // The first was missing, and the second came late.
        meet(&mut events, &[3, 2]);
        for (offset, n) in (7..).zip(1..=last) {
            let met = events.meet(id("k", n), (0, offset), n * 1000, true);
            assert_eq!(met, if n == 1 { Met::First } else { Met::Copy });
        }
        let expected = [(2, Verdict::OutOfOrder), (2, Verdict::Stale)];
        let expected = if last == 2 { &expected[..] } else { &[] };
        assert_eq!(judged(&mut events, KEPT), expected);
    }
}

#[test]
fn records_of_others_are_told_apart() {
    assert_eq!(events(1).meet(id("k", 9), (0, 9), 9000, false), Met::Unknown);
}

#[test]
fn a_topic_may_have_forgotten_what_is_old() {
    let mut events = events(4);
    meet(&mut events, &[3]);
    let kept = PartitionRest { deleted_until: Some(2000), ..KEPT };
    let expected = [(1, Verdict::Deleted), (2, Verdict::Deleted), (4, Verdict::Missing)];
    assert_eq!(judged(&mut events, kept), expected);
}

#[test]
fn a_compacted_topic_has_the_newest_event_of_each_key() {
    let compacted = PartitionRest { is_compacted: true, ..KEPT };
    let mut with_newest = events(3);
    meet(&mut with_newest, &[3]);
    let expected = [(1, Verdict::Compacted), (2, Verdict::Compacted)];
    assert_eq!(judged(&mut with_newest, compacted), expected);
    let mut without = events(3);
    meet(&mut without, &[2]);
    let expected = [(1, Verdict::Compacted), (3, Verdict::Missing)];
    assert_eq!(judged(&mut without, compacted), expected);
}

#[test]
fn events_that_look_alike_need_as_many_records() {
    let mut events = ComparedEvents::new(9);
    for table in [1, 2] {
        events.add(ComparedEvent::new(id("k", 7), Some(table), 0));
    }
    events.complete();
    assert_eq!(events.meet(id("k", 7), (0, 0), 0, false), Met::First);
    assert_eq!(events.meet(id("k", 7), (0, 1), 0, false), Met::First);
    assert_eq!(events.meet(id("k", 7), (0, 2), 0, false), Met::Copy);
}

#[test]
fn more_events_than_fit_are_compared_key_by_key() {
    let keys: Vec<String> = (0..200).map(|key| format!("key {key}")).collect();
    let mut events = ComparedEvents::new(100);
    let mut missing = 0;
    let mut found = 0;
    let mut shares = 0;
    loop {
        for key in &keys {
            (1..=5).for_each(|n| assert!(events.add(event(key, n))));
        }
        events.complete();
        for (offset, key) in (0..).zip(&keys) {
            for n in [1, 2, 3, 5] {
                events.meet(id(key, n), (0, offset * 10 + n), n * 1000, false);
            }
        }
        shares += 1;
        let is_more = events.judge(&[KEPT], |event, verdict| match verdict {
            Verdict::Missing if event.place == 4 => missing += 1,
            Verdict::Found => found += 1,
            other => panic!("{other:?}"),
        });
        if !is_more {
            break;
        }
    }
    assert_eq!((missing, found), (200, 800));
    assert!(shares >= 10, "{shares}");
}

#[test]
fn a_single_key_cannot_be_split() {
    let mut events = ComparedEvents::new(3);
    // Its share may come last.
    while (1..=4).all(|n| events.add(event("k", n))) {
        assert!(events.judge(&[KEPT], |event, _| panic!("{event:?}")));
    }
}
