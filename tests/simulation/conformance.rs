//! Tests the contract for stores of parked events. Every case runs against the simulation's
//! in-memory store, PostgreSQL and Cassandra, which shows that the simulation models the real
//! stores.
//!
//! A *queue* is the parked events of one ordering key and sink. Events are identified by a number,
//! which is both their ID and their commit LSN. `store.open` starts a new session whose stream
//! begins at the given LSN. `StoreJob::Remove` takes the events in its first list out of their
//! queues. An event that is also in the second list stays stored as a dead letter.
//!
//! The submodule `subjects` defines the stores under test, except for Cassandra's.
//!
//! A [`Refusal`] is the history of an event's failed deliveries. Its `letter` is set while a dead
//! letter has yet to reach its dead-letter destination. The answer to `StoreJob::Park` lists the
//! events that could not be stored in `ParkOutcome::missing`.
//!
//! `store.call` runs a job and returns its answer, whereas `store.submit` only queues it. `skip`
//! and `retry` build an operator's requests for the given IDs.
//!
//! `event(id, key)` builds a parked event for the sink `kafka`. `rejected_event(id, attempts)` and
//! `event_in_state` use key 0. `queues` summarizes each queue as `(first ID, length)`, and `pages`
//! each loaded page as `(IDs, ID at which the queue continues)`.

mod cassandra;
mod subjects;

use pgoutbox_outbox::Place;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::control::ParkedRequest;
use pgoutbox_relay::parked::{ParkedEvent, ParkedPage, ParkedState, PendingDeadLetter, Refusal};
use pgoutbox_relay::store::{StoreAnswer, StoreContent, StoreJob};
use pgoutbox_routing::DeadLetterCause;

use self::subjects::StoreUnderTest;
use crate::actions::{Key, Kind, NO_KEY};
use crate::fixtures::{key_parts, row, transaction};
use crate::store::{erase, retry, retry_all, retry_unless_skipped, skip};

/// A page size that exceeds the length of every queue in these cases.
const WHOLE_QUEUE: usize = 9;

/// Defines a module for each case, with one test per store.
macro_rules! cases {
    ($($case:ident),* $(,)?) => {$(
        mod $case {
            use super::subjects::{Memory, with_postgres};

            #[tokio::test]
            async fn memory() {
                super::$case(&mut Memory::new().await).await;
            }

            #[tokio::test]
            async fn cassandra() {
                super::$case(&mut super::cassandra::Cassandra::new().await).await;
            }

            #[tokio::test]
            async fn postgres() {
                with_postgres(async |store| super::$case(store).await).await;
            }
        }
    )*};
}

cases! {
    an_event_is_loaded_as_it_was_parked,
    a_repeated_write_keeps_the_row_and_takes_the_newer_refusal,
    queues_are_loaded_in_order_and_in_pages,
    removal_is_idempotent_and_keeps_dead_letters,
    a_dead_letter_leaves_the_queue_of_its_key,
    a_skipped_event_returns_only_when_its_skip_is_undone,
    an_erased_event_never_returns,
    reopening_keeps_everything_but_halted_copies,
    a_superseded_session_cannot_write,
}

async fn an_event_is_loaded_as_it_was_parked(store: &mut impl StoreUnderTest) {
    let before = store.open(0).await.barrier;
    let event = rejected_event(1, 3);
    let answer = store.call(StoreJob::Park(vec![event.clone()])).await;
    let StoreAnswer::Parked(Ok(outcome)) = answer else { panic!("{answer:?}") };
    // A store that uses barriers must return a later one than before the write.
    assert!(outcome.missing.is_empty() && store.is_valid_barrier(outcome.barrier, before));
    let loaded = load(store, &[1], 1).await;
    assert_eq!(format!("{:?}", loaded[0].events), format!("{:?}", [event]));
}

async fn a_repeated_write_keeps_the_row_and_takes_the_newer_refusal(
    store: &mut impl StoreUnderTest,
) {
    let attempts = |content: StoreContent| content.queues[0].refusal.as_ref().unwrap().attempts;
    // The event is first stored as halted, and the second write makes it parked. The later writes
    // must neither change its sink nor make it halted again.
    let moved = ParkedEvent { sink: None, ..event(1, 0) };
    for event in [
        event_in_state(1, ParkedState::Halted),
        rejected_event(1, 1),
        rejected_event(1, 2),
        moved,
        event_in_state(1, ParkedState::Halted),
    ] {
        park(store, [event]).await;
    }
    // One queue with one event remains. It has the newest of the refusals, which is the one with 2
    // attempts.
    let stored = content(store).await;
    assert_eq!((queues(&stored), stored.queues[0].sink.as_deref()), (vec![(1, 1)], Some("kafka")));
    assert_eq!(attempts(stored), 2);

    store.submit(StoreJob::RecordRejection(place(1), refusal(5)));
    assert_eq!(attempts(content(store).await), 5);

    // Once the event is dead, parking it again does not return it to its queue.
    for state in [ParkedState::Dead, ParkedState::Parked] {
        park(store, [event_in_state(1, state)]).await;
        assert_eq!(queues(&content(store).await), []);
    }
}

async fn queues_are_loaded_in_order_and_in_pages(store: &mut impl StoreUnderTest) {
    let unrouted = ParkedEvent { sink: None, ..event(5, 0) };
    park(
        store,
        [
            event(4, 0),
            event(1, 0),
            event(2, 1),
            event(3, 0),
            unrouted,
            event(6, NO_KEY),
            event(7, NO_KEY),
        ],
    )
    .await;
    // Key 0 has the events 1, 3 and 4. The unrouted event, and each event without a key, has a
    // queue of its own.
    assert_eq!(queues(&content(store).await), [(1, 3), (2, 1), (5, 1), (6, 1), (7, 1)]);
    assert_eq!(
        pages(store, &[1, 2, 6], 2).await,
        [(vec![1, 3], Some(4)), (vec![2], None), (vec![6], None)]
    );
    assert_eq!(pages(store, &[3], 2).await, [(vec![3, 4], None)]);
}

async fn removal_is_idempotent_and_keeps_dead_letters(store: &mut impl StoreUnderTest) {
    park(store, [1, 2, 3].map(|id| event(id, 0))).await;
    let before = content(store).await.barrier;
    // Event 1 is delivered, and event 2 becomes a dead letter. The answer counts only the delivered
    // event, whereas the totals count events 2 and 3, which stay stored. The job is repeated to
    // show that it is idempotent.
    for _ in 0..2 {
        let answer = store
            .call(StoreJob::Remove(vec![place(1), place(2)], vec![(place(2), refusal(1))]))
            .await;
        assert!(
            matches!(answer, StoreAnswer::Removed { events: 1, barrier } if store.is_valid_barrier(barrier, before)),
            "{answer:?}"
        );
        let left = content(store).await;
        assert_eq!(queues(&left), vec![(3, 1)]);
        assert_eq!(redeliverable_ids(&left), vec![2, 3]);
        assert_eq!(left.totals.events, 2);
    }

    // A load finds its queue through the row at the given place. Row 1 is gone, but the dead row 2
    // still leads to event 3. Retrying event 2 then puts it back at the head of that queue.
    assert_eq!(pages(store, &[1], WHOLE_QUEUE).await, [(vec![], None)]);
    assert_eq!(pages(store, &[2], WHOLE_QUEUE).await, [(vec![3], None)]);
    let (_, after_retry) = apply_request(store, retry(&[2])).await;
    assert_eq!(queues(&after_retry), [(2, 2)]);
}

async fn a_dead_letter_leaves_the_queue_of_its_key(store: &mut impl StoreUnderTest) {
    park(store, [event(1, 0), event(2, 0)]).await;
    let cause = DeadLetterCause {
        reason: "a \\ \"b\"\n é".to_owned(),
        code: Some("422".to_owned()),
        attempts: 2,
    };
    let letter = Some(Box::new(PendingDeadLetter { cause, destination: "dead".to_owned() }));
    // The job is repeated to show that it is idempotent.
    for _ in 0..2 {
        let refusal = Refusal { letter: letter.clone(), ..refusal(0) };
        store.call(StoreJob::Remove(vec![place(1)], vec![(place(1), refusal)])).await;
        let left = content(store).await;
        // Event 1 now waits for the dead-letter destination in a queue of its own, so event 2 heads
        // the key's queue.
        assert_eq!(queues(&left), [(1, 1), (2, 1)]);
        let queue = left.queues.iter().find(|it| it.first == place(1)).unwrap();
        assert_eq!(
            (&*queue.destination, &queue.refusal.as_ref().unwrap().letter),
            ("dead", &letter)
        );
    }
    assert_eq!(pages(store, &[1], WHOLE_QUEUE).await, [(vec![1], None)]);
}

async fn a_skipped_event_returns_only_when_its_skip_is_undone(store: &mut impl StoreUnderTest) {
    park(store, [event(1, 0), event(2, 0), event(3, 1), event_in_state(4, ParkedState::Halted)])
        .await;
    // There is no event 9. Skipped events stay stored, but do not count in the totals.
    let (skipped, left) = apply_request(store, skip(&[1, 4, 9])).await;
    assert_eq!(
        (skipped, redeliverable_ids(&left), left.totals.events),
        (vec![1, 4], vec![1, 2, 3, 4], 2)
    );
    let (skipped_again, _) = apply_request(store, skip(&[1])).await;
    assert!(skipped_again.is_empty());

    // Neither parking, removal nor a retry of all events revives event 1. A retry returns the first
    // ID of each affected queue.
    park(store, [event(1, 0)]).await;
    store.call(StoreJob::Remove(vec![place(1)], Vec::new())).await;
    let (queue_heads, _) = apply_request(store, retry_all()).await;
    assert_eq!(queue_heads, [2, 3]);

    // Naming the event is not enough either.
    match store.call(StoreJob::ApplyRequest(retry_unless_skipped(&[1]))).await {
        StoreAnswer::RequestApplied(Err(refusal)) => {
            assert_eq!(refusal.to_string(), "event `1` has already been skipped");
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(queues(&content(store).await), [(2, 1), (3, 1)]);

    let (queue_heads, left) = apply_request(store, retry(&[1])).await;
    assert_eq!((queue_heads, queues(&left)), (vec![1], vec![(1, 2), (3, 1)]));
}

async fn an_erased_event_never_returns(store: &mut impl StoreUnderTest) {
    let dead = event_in_state(3, ParkedState::Dead);
    let halted = event_in_state(4, ParkedState::Halted);
    park(store, [rejected_event(1, 1), event(2, 0), dead, halted, event(5, 0)]).await;
    apply_request(store, skip(&[2])).await;

    // An erasure applies to events in every state, and the source must still not send them.
    let (erased, left) = apply_request(store, erase(&[1, 2, 3, 4])).await;
    assert_eq!((erased, queues(&left), left.totals.events), (vec![1, 2, 3, 4], vec![(5, 1)], 1));
    assert_eq!(redeliverable_ids(&store.open(0).await), [1, 2, 3, 4, 5]);

    // A late write of the event does not undo the erasure.
    park(store, [rejected_event(1, 2)]).await;
    let (erased_again, _) = apply_request(store, erase(&[1])).await;
    assert!(erased_again.is_empty());

    for request in [retry(&[1]), retry_unless_skipped(&[1]), retry(&[1, 5])] {
        let answer = store.call(StoreJob::ApplyRequest(request)).await;
        let StoreAnswer::RequestApplied(Err(refusal)) = answer else { panic!("{answer:?}") };
        assert_eq!(refusal.to_string(), "event `1` has been erased, and can never be delivered");
    }
    assert_eq!(queues(&content(store).await), [(5, 1)]);
}

/// The row of a halted event is only a copy for operators, because the source will deliver that
/// event again.
async fn reopening_keeps_everything_but_halted_copies(store: &mut impl StoreUnderTest) {
    park(
        store,
        [
            event(1, 0),
            event(2, 0),
            event_in_state(3, ParkedState::Dead),
            event_in_state(4, ParkedState::Halted),
        ],
    )
    .await;
    assert_eq!(redeliverable_ids(&content(store).await), [1, 2, 3]);
    // A stream that starts at LSN 2 cannot redeliver event 1. Events 1 and 2 are still queued, and
    // the total includes the dead event 3.
    let found = store.open(2).await;
    assert_eq!(
        (queues(&found), redeliverable_ids(&found), found.totals.events),
        (vec![(1, 2)], vec![2, 3], 3)
    );
    // The copy of the halted event is gone, so there is nothing to skip.
    let (skipped, _) = apply_request(store, skip(&[4])).await;
    assert!(skipped.is_empty());
}

async fn a_superseded_session_cannot_write(store: &mut impl StoreUnderTest) {
    park(store, [event(1, 0), event_in_state(2, ParkedState::Dead)]).await;
    // Another process takes over the store.
    store.supersede().await;
    store.submit(StoreJob::RecordRejection(place(1), refusal(1)));
    for job in [
        StoreJob::Park(vec![event(3, 0)]),
        StoreJob::Remove(vec![place(1)], Vec::new()),
        StoreJob::Remove(vec![place(1)], vec![(place(1), refusal(1))]),
        StoreJob::ApplyRequest(skip(&[1])),
        StoreJob::ApplyRequest(erase(&[1])),
        StoreJob::ApplyRequest(retry(&[2])),
    ] {
        let answer = store.call(job).await;
        assert!(matches!(answer, StoreAnswer::Fenced(_)), "{answer:?}");
    }
    // A new session finds that none of these writes has taken effect.
    let found = store.open(0).await;
    assert_eq!(queues(&found), [(1, 1)]);
    assert!(found.queues[0].refusal.is_none());
}

/// Returns the place of the event with this ID, which is also the LSN of its commit.
fn place(id: u64) -> Place {
    Place { commit_lsn: Lsn::new(id), ordinal: 0 }
}

fn id(place: Place) -> u64 {
    place.commit_lsn.as_u64()
}

fn event(id: u64, key: Key) -> ParkedEvent {
    let topic = 0;
    ParkedEvent {
        place: place(id),
        transaction: transaction(id),
        event: row(id as usize, key, topic, Kind::Valid),
        id: id.to_string(),
        sink: Some("kafka".to_owned()),
        destination: "t0".to_owned(),
        key: key_parts(key),
        refusal: None,
        state: ParkedState::Parked,
        is_value_missing: false,
    }
}

fn event_in_state(id: u64, state: ParkedState) -> ParkedEvent {
    ParkedEvent { state, ..event(id, 0) }
}

fn rejected_event(id: u64, attempts: u32) -> ParkedEvent {
    ParkedEvent { refusal: Some(refusal(attempts)), ..event(id, 0) }
}

fn refusal(attempts: u32) -> Refusal {
    let [first_at, last_at] = [1, 2].map(Timestamp::from_micros);
    Refusal {
        failure: Failure::fixable("not authorized").code("denied"),
        attempts,
        own_rejections: attempts / 2,
        first_failed_at: first_at,
        last_failed_at: last_at,
        letter: None,
    }
}

async fn park(store: &mut impl StoreUnderTest, events: impl Into<Vec<ParkedEvent>>) {
    let answer = store.call(StoreJob::Park(events.into())).await;
    assert!(
        matches!(&answer, StoreAnswer::Parked(Ok(outcome)) if outcome.missing.is_empty()),
        "{answer:?}"
    );
}

/// Loads up to `limit` events from each queue that starts at one of these event IDs.
async fn load(
    store: &mut impl StoreUnderTest,
    queue_heads: &[u64],
    limit: usize,
) -> Vec<ParkedPage> {
    match store.call(StoreJob::Load(queue_heads.iter().copied().map(place).collect(), limit)).await
    {
        StoreAnswer::Loaded(Ok(pages)) => pages,
        other => panic!("{other:?}"),
    }
}

/// Calls [`load`], and returns the event IDs of each page, and the ID at which its queue continues,
/// if it does.
async fn pages(
    store: &mut impl StoreUnderTest,
    queue_heads: &[u64],
    limit: usize,
) -> Vec<(Vec<u64>, Option<u64>)> {
    let summary =
        |page: ParkedPage| (page.events.iter().map(|it| id(it.place)).collect(), page.next.map(id));
    load(store, queue_heads, limit).await.into_iter().map(summary).collect()
}

/// Applies an operator's request. Returns the IDs of the affected events, and the store's content
/// afterwards.
async fn apply_request(
    store: &mut impl StoreUnderTest,
    request: ParkedRequest,
) -> (Vec<u64>, StoreContent) {
    match store.call(StoreJob::ApplyRequest(request)).await {
        StoreAnswer::RequestApplied(Ok((places, content))) => {
            (places.into_iter().map(id).collect(), content)
        }
        other => panic!("{other:?}"),
    }
}

/// Returns a summary of what the store holds, by applying a request that changes nothing.
async fn content(store: &mut impl StoreUnderTest) -> StoreContent {
    apply_request(store, ParkedRequest::Refresh).await.1
}

/// Returns the ID of the first event and the length of each queue.
fn queues(content: &StoreContent) -> Vec<(u64, u64)> {
    content.queues.iter().map(|queue| (id(queue.first), queue.events)).collect()
}

/// Returns the IDs of the stored events that the source may deliver again.
fn redeliverable_ids(content: &StoreContent) -> Vec<u64> {
    let mut ids: Vec<u64> = content.kept.iter().map(|(place, _)| id(*place)).collect();
    ids.sort_unstable();
    ids
}
