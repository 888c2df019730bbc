//! Tests how `pgoutbox verify` matches Kafka records with outbox events, and which verdicts it
//! gives.
//!
//! Events are numbered in insertion order. Event `n` is created at second `n`, and all records are
//! in one partition.
//!
//! `match_record` takes a record's identity, its partition and offset, its timestamp in
//! milliseconds, and whether it was resent.

use super::*;

const NOTHING_REMOVED: PartitionRetention =
    PartitionRetention { deleted_until_ms: None, is_compacted: false };
const PARTITION: u32 = 0;
const MAX_EVENTS_PER_PASS: usize = 100;

// These say whether a record was written by `pgoutbox resend`.
const RESENT: bool = true;
const NOT_RESENT: bool = false;

/// Returns the processed events 1 to `count` of key `k`, ready to be matched with records.
fn events(count: i64) -> ComparedEvents {
    let mut events = ComparedEvents::new(MAX_EVENTS_PER_PASS);
    for n in 1..=count {
        assert!(events.add(event("k", n)));
    }
    events.finish_adding();
    events
}

fn event(key: &str, n: i64) -> ComparedEvent {
    let ordering_key_hash = Some(FixedState::with_seed(1).hash_one(key));
    ComparedEvent {
        insert_order: n,
        created_micros: n * 1_000_000,
        ..ComparedEvent::new(identity_of(key, n), ordering_key_hash, PARTITION)
    }
}

/// Returns the hash by which event `n` is matched with its records in topic `t` of sink 0.
fn identity_of(key: &str, n: i64) -> u64 {
    identity(0, "t", Some(key.as_bytes()), n.to_string().as_bytes())
}

/// Matches a record for each of these events of key `k`, at consecutive offsets and with the
/// event's creation time.
fn match_records(events: &mut ComparedEvents, numbers: &[i64]) {
    for (offset, n) in (0..).zip(numbers) {
        events.match_record(identity_of("k", *n), (PARTITION, offset), n * 1000, NOT_RESENT);
    }
}

/// Finishes the pass, and returns every verdict other than `Found` with the number of its event.
fn deviations(events: &mut ComparedEvents, retention: PartitionRetention) -> Vec<(i64, Verdict)> {
    let mut verdicts = Vec::new();
    events.finish_pass(&[retention], |event, verdict| verdicts.push((event.insert_order, verdict)));
    verdicts.retain(|(_, verdict)| *verdict != Verdict::Found);
    verdicts
}

#[test]
fn duplicates_that_keep_the_order_are_accepted() {
    let mut events = events(4);
    // Events 2 and 3 are redelivered, as after a restart.
    match_records(&mut events, &[1, 2, 3, 2, 3, 4]);
    assert_eq!(deviations(&mut events, NOTHING_REMOVED), []);
}

#[test]
fn a_processed_event_without_a_record_is_missing() {
    let mut events = events(3);
    match_records(&mut events, &[1, 3]);
    assert_eq!(deviations(&mut events, NOTHING_REMOVED), [(2, Verdict::Missing)]);
}

#[test]
fn an_event_delivered_after_a_later_one_is_out_of_order() {
    let mut events = events(4);
    match_records(&mut events, &[1, 3, 2, 4]);
    assert_eq!(deviations(&mut events, NOTHING_REMOVED), [(2, Verdict::OutOfOrder)]);
}

#[test]
fn records_in_commit_order_are_accepted_despite_another_insert_order() {
    let mut events = events(3);
    // Event 3 commits before event 2. A record's timestamp is its commit time, which therefore
    // grows with the offset.
    for (offset, n) in [(0, 1), (1, 3), (2, 2)] {
        let commit_time_ms = offset * 1000;
        events.match_record(identity_of("k", n), (PARTITION, offset), commit_time_ms, NOT_RESENT);
    }
    assert_eq!(deviations(&mut events, NOTHING_REMOVED), []);
}

#[test]
fn an_old_event_must_not_be_the_last_record_of_its_key() {
    let mut events = events(3);
    match_records(&mut events, &[1, 2, 3, 1]);
    assert_eq!(deviations(&mut events, NOTHING_REMOVED), [(1, Verdict::Stale)]);
}

#[test]
fn a_resend_repairs_a_key_only_if_it_ends_with_the_newest_event() {
    for last_resent in [2, 3] {
        let mut events = events(3);
        // Event 1 is missing, and event 2 is out of order.
        match_records(&mut events, &[3, 2]);

        // The resend starts at an arbitrary later offset.
        for (offset, n) in (7..).zip(1..=last_resent) {
            let matched =
                events.match_record(identity_of("k", n), (PARTITION, offset), n * 1000, RESENT);
            assert_eq!(matched, if n == 1 { RecordMatch::First } else { RecordMatch::Duplicate });
        }

        // If the resend stops at event 2, that event still follows event 3, and is also the key's
        // last record.
        let expected = [(2, Verdict::OutOfOrder), (2, Verdict::Stale)];
        let expected = if last_resent == 2 { &expected[..] } else { &[] };
        assert_eq!(deviations(&mut events, NOTHING_REMOVED), expected);
    }
}

#[test]
fn a_record_without_an_event_is_unknown() {
    // Only event 1 exists, and the record is that of event 9.
    assert_eq!(
        events(1).match_record(identity_of("k", 9), (PARTITION, 9), 9000, NOT_RESENT),
        RecordMatch::Unknown
    );
}

#[test]
fn events_that_topic_retention_may_have_deleted_are_not_missing() {
    let mut events = events(4);
    match_records(&mut events, &[3]);
    // Kafka may have deleted the records up to second 2, which are those of events 1 and 2.
    let retention = PartitionRetention { deleted_until_ms: Some(2000), ..NOTHING_REMOVED };
    let expected = [(1, Verdict::Deleted), (2, Verdict::Deleted), (4, Verdict::Missing)];
    assert_eq!(deviations(&mut events, retention), expected);
}

#[test]
fn a_compacted_topic_has_the_newest_event_of_each_key() {
    let compacted = PartitionRetention { is_compacted: true, ..NOTHING_REMOVED };
    let mut with_newest = events(3);
    match_records(&mut with_newest, &[3]);
    let expected = [(1, Verdict::Compacted), (2, Verdict::Compacted)];
    assert_eq!(deviations(&mut with_newest, compacted), expected);

    let mut without_newest = events(3);
    match_records(&mut without_newest, &[2]);
    let expected = [(1, Verdict::Compacted), (3, Verdict::Missing)];
    assert_eq!(deviations(&mut without_newest, compacted), expected);
}

#[test]
fn events_with_the_same_identity_each_need_their_own_record() {
    // Two tables have an event with the same key and ID. Only their ordering keys differ.
    let mut events = ComparedEvents::new(MAX_EVENTS_PER_PASS);
    for ordering_key_hash in [1, 2] {
        events.add(ComparedEvent::new(identity_of("k", 7), Some(ordering_key_hash), PARTITION));
    }
    events.finish_adding();

    let timestamp_ms = 0;
    let mut match_at_offset = |offset| {
        events.match_record(identity_of("k", 7), (PARTITION, offset), timestamp_ms, NOT_RESENT)
    };
    assert_eq!(match_at_offset(0), RecordMatch::First);
    assert_eq!(match_at_offset(1), RecordMatch::First);
    assert_eq!(match_at_offset(2), RecordMatch::Duplicate);
}

#[test]
fn events_that_exceed_the_memory_limit_are_compared_in_several_passes() {
    // 200 keys with 5 events each need at least 10 passes. Event 4 of every key has no record.
    let keys: Vec<String> = (0..200).map(|key| format!("key {key}")).collect();
    let mut events = ComparedEvents::new(MAX_EVENTS_PER_PASS);
    let mut missing = 0;
    let mut found = 0;
    let mut passes = 0;
    loop {
        for key in &keys {
            for n in 1..=5 {
                assert!(events.add(event(key, n)));
            }
        }
        events.finish_adding();
        for (key_index, key) in (0..).zip(&keys) {
            for n in [1, 2, 3, 5] {
                // Each key gets its own range of ten offsets.
                let offset = key_index * 10 + n;
                events.match_record(identity_of(key, n), (PARTITION, offset), n * 1000, NOT_RESENT);
            }
        }
        passes += 1;
        let needs_another_pass =
            events.finish_pass(&[NOTHING_REMOVED], |event, verdict| match verdict {
                Verdict::Missing if event.insert_order == 4 => missing += 1,
                Verdict::Found => found += 1,
                other => panic!("{other:?}"),
            });
        if !needs_another_pass {
            break;
        }
    }

    assert_eq!((missing, found), (200, 800));
    assert!(passes >= 10, "{passes}");
}

#[test]
fn adding_fails_if_a_single_key_exceeds_the_memory_limit() {
    let mut events = ComparedEvents::new(3);
    // Four events of one key exceed the limit of three. When memory is full, `add` defers half of
    // the key hashes to a later pass. If `k` is among them, the pass ends without events and
    // the loop repeats. Once no further split is possible, `add` returns `false`.
    while (1..=4).all(|n| events.add(event("k", n))) {
        let needs_another_pass =
            events.finish_pass(&[NOTHING_REMOVED], |event, _| panic!("{event:?}"));
        assert!(needs_another_pass);
    }
}
