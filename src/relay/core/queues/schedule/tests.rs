//! Keys take turns when there are more of them than one load can serve.

use std::sync::Arc;

use super::*;
use crate::outbox::{OutboxEvent, RoleSource, Shape, Transaction, Tuple};
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::relay::core::queues::StoredQueue;
use crate::relay::core::unsettled::Origin;
use crate::relay::parked::{Fate, ParkedEvent, ParkedPage, ParkedTotals};
use crate::routing::SinkIndex;

const KEYS: u64 = 300;
const EVENTS_PER_KEY: u32 = 100;

/// Each key's events were committed in a transaction of their own, whose LSN is the key.
fn place(key: u64, ordinal: u32) -> Place {
    Place { commit_lsn: Lsn::new(key), ordinal }
}

/// The queues after an outage. The first `failed_key_count` keys were attempted, and so have a backoff of their own.
fn queues_after_outage(failed_key_count: u64, now: Instant) -> Queues {
    let sink = Some(SinkIndex(0));
    let stored_queue = |key: u64| {
        let cause = Cause {
            sink,
            destination: "orders".to_owned(),
            failure: Failure::transient("connection refused"),
            event: key.to_string(),
            since: Timestamp::from_micros(0),
            age: (key < failed_key_count).then_some(Duration::from_secs(60)),
        };
        let first = place(key, 0);
        let id = QueueId::new(sink, Some(key), first);
        StoredQueue { id, first, events: EVENTS_PER_KEY, cause }
    };
    let mut queues = Queues::new(ParkedTotals::default(), now);
    queues.reconcile((0..KEYS).map(stored_queue).collect(), |_| false, now);
    queues
}

fn parked_event(place: Place) -> ParkedEvent {
    let shape = Shape {
        schema: "public".to_owned(),
        table: "outbox".to_owned(),
        columns: Vec::new(),
        roles: [const { RoleSource::Missing }; 5],
        created_at: None,
        receipt_time: None,
        declarations: Vec::new(),
    };
    ParkedEvent {
        place,
        transaction: Transaction::default(),
        event: OutboxEvent { shape: Arc::new(shape), tuple: Tuple::from_values([]) },
        id: place.to_string(),
        sink: None,
        destination: String::new(),
        key: None,
        refusal: None,
        fate: Fate::Parked,
    }
}

/// Loads, delivers and removes one batch of pages. Returns the keys that it served.
fn deliver_one_load(queues: &mut Queues, now: Instant) -> Vec<u64> {
    let batch = queues.begin_retries(now);
    let read_page = |first: &Place| {
        let key = first.commit_lsn.as_u64();
        let end = first.ordinal + u32::try_from(batch.page_size).unwrap();
        let events = (first.ordinal..end).map(|ordinal| parked_event(place(key, ordinal)));
        ParkedPage { first: *first, events: events.collect(), next: Some(place(key, end)) }
    };
    for (_, retry, event) in queues.on_loaded(batch.pages.iter().map(read_page).collect()) {
        queues.on_settled(Origin::Stored { retry }, event.place);
    }
    let delivered = queues.begin_removal().unwrap();
    queues.on_removed(delivered.len());
    batch.pages.iter().map(|first| first.commit_lsn.as_u64()).collect()
}

#[track_caller]
fn assert_every_key_is_served_once_per_round(failed_key_count: u64) {
    let now = Instant::now();
    let mut queues = queues_after_outage(failed_key_count, now);
    assert_eq!(deliver_one_load(&mut queues, now).len(), 1, "one key probes the destination");

    let every_key: Vec<u64> = (0..KEYS).collect();
    for _round in 0..2 {
        let mut served_keys = Vec::new();
        for _ in 0..every_key.len() / MAX_KEYS_PER_LOAD {
            served_keys.extend(deliver_one_load(&mut queues, now));
        }
        served_keys.sort_unstable();
        assert_eq!(served_keys, every_key);
    }
}

#[test]
fn keys_take_turns() {
    assert_every_key_is_served_once_per_round(0);
}

#[test]
fn keys_that_failed_during_the_outage_get_their_turns_too() {
    assert_every_key_is_served_once_per_round(10);
}
