//! The contract of `src/relay/store.rs`. Every case runs against the in-memory store and both backends.

mod cassandra;
mod subjects;

use pgoutbox::internals::failure::Failure;
use pgoutbox::internals::parked::{Fate, ParkedEvent, ParkedPage, PendingLetter, Place, Refusal};
use pgoutbox::internals::relay::{ParkedRequest, StoreAnswer, StoreContent, StoreJob};
use pgoutbox::internals::routing::DeadLetterCause;
use pgoutbox::internals::timestamp::Timestamp;
use pgoutbox::lsn::Lsn;

use self::subjects::Subject;
use crate::actions::{Key, Kind, NO_KEY};
use crate::fixtures::{key_parts, row, transaction};
use crate::store::{retry, retry_all, skip};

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
    a_skipped_event_returns_only_when_retried_by_id,
    reopening_keeps_everything_but_halted_copies,
    a_superseded_session_cannot_write,
}

async fn an_event_is_loaded_as_it_was_parked(store: &mut impl Subject) {
    let before = store.open(0).await.barrier;
    let event = rejected(1, 3);
    let answer = store.call(StoreJob::Park(vec![event.clone()])).await;
    let StoreAnswer::Parked(Ok(receipt)) = answer else { panic!("{answer:?}") };
    assert!(receipt.missing.is_empty() && store.is_later(receipt.barrier, before));
    let loaded = load(store, &[1], 1).await;
    assert_eq!(format!("{:?}", loaded[0].events), format!("{:?}", [event]));
}

async fn a_repeated_write_keeps_the_row_and_takes_the_newer_refusal(store: &mut impl Subject) {
    let attempts = |content: StoreContent| content.units[0].refusal.as_ref().unwrap().attempts;
    let moved = ParkedEvent { sink: None, ..event(1, 0) };
    for event in [
        with_fate(1, Fate::Halted),
        rejected(1, 1),
        rejected(1, 2),
        moved,
        with_fate(1, Fate::Halted),
    ] {
        park(store, [event]).await;
    }
    let stored = content(store).await;
    assert_eq!((queues(&stored), stored.units[0].sink.as_deref()), (vec![(1, 1)], Some("kafka")));
    assert_eq!(attempts(stored), 2);
    store.submit(StoreJob::Refuse(place(1), refusal(5)));
    assert_eq!(attempts(content(store).await), 5);
    for fate in [Fate::Dead, Fate::Parked] {
        park(store, [with_fate(1, fate)]).await;
        assert_eq!(queues(&content(store).await), []);
    }
}

async fn queues_are_loaded_in_order_and_in_pages(store: &mut impl Subject) {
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
    assert_eq!(queues(&content(store).await), [(1, 3), (2, 1), (5, 1), (6, 1), (7, 1)]);
    assert_eq!(
        pages(store, &[1, 2, 6], 2).await,
        [(vec![1, 3], Some(4)), (vec![2], None), (vec![6], None)]
    );
    assert_eq!(pages(store, &[3], 2).await, [(vec![3, 4], None)]);
}

async fn removal_is_idempotent_and_keeps_dead_letters(store: &mut impl Subject) {
    park(store, [1, 2, 3].map(|id| event(id, 0))).await;
    let before = content(store).await.barrier;
    for _ in 0..2 {
        let answer = store
            .call(StoreJob::Remove(vec![place(1), place(2)], vec![(place(2), refusal(1))]))
            .await;
        assert!(
            matches!(answer, StoreAnswer::Removed { events: 1, barrier } if store.is_later(barrier, before)),
            "{answer:?}"
        );
        let left = content(store).await;
        assert_eq!((queues(&left), kept(&left), left.totals.events), (vec![(3, 1)], vec![2, 3], 2));
    }
    assert_eq!(pages(store, &[1], 9).await, [(vec![], None)]);
    assert_eq!(pages(store, &[2], 9).await, [(vec![3], None)]);
    assert_eq!(queues(&ask(store, retry(&[2])).await.1), [(2, 2)]);
}

async fn a_dead_letter_leaves_the_queue_of_its_key(store: &mut impl Subject) {
    park(store, [event(1, 0), event(2, 0)]).await;
    let cause = DeadLetterCause {
        reason: "a \\ \"b\"\n é".to_owned(),
        code: Some("422".to_owned()),
        attempts: 2,
    };
    let letter = Some(Box::new(PendingLetter { cause, destination: "dead".to_owned() }));
    for _ in 0..2 {
        let refusal = Refusal { letter: letter.clone(), ..refusal(0) };
        store.call(StoreJob::Remove(vec![place(1)], vec![(place(1), refusal)])).await;
        let left = content(store).await;
        assert_eq!(queues(&left), [(1, 1), (2, 1)]);
        let unit = left.units.iter().find(|it| it.first == place(1)).unwrap();
        assert_eq!((&*unit.destination, &unit.refusal.as_ref().unwrap().letter), ("dead", &letter));
    }
    assert_eq!(pages(store, &[1], 9).await, [(vec![1], None)]);
}

async fn a_skipped_event_returns_only_when_retried_by_id(store: &mut impl Subject) {
    park(store, [event(1, 0), event(2, 0), event(3, 1), with_fate(4, Fate::Halted)]).await;
    let (skipped, left) = ask(store, skip(&[1, 4, 9])).await;
    assert_eq!((skipped, kept(&left), left.totals.events), (vec![1, 4], vec![1, 2, 3, 4], 2));
    assert!(ask(store, skip(&[1])).await.0.is_empty());
    park(store, [event(1, 0)]).await;
    store.call(StoreJob::Remove(vec![place(1)], Vec::new())).await;
    assert_eq!(ask(store, retry_all()).await.0, [2, 3]);
    let (firsts, left) = ask(store, retry(&[1])).await;
    assert_eq!((firsts, queues(&left)), (vec![1], vec![(1, 2), (3, 1)]));
}

async fn reopening_keeps_everything_but_halted_copies(store: &mut impl Subject) {
    park(store, [event(1, 0), event(2, 0), with_fate(3, Fate::Dead), with_fate(4, Fate::Halted)])
        .await;
    assert_eq!(kept(&content(store).await), [1, 2, 3]);
    let found = store.open(2).await;
    assert_eq!((queues(&found), kept(&found), found.totals.events), (vec![(1, 2)], vec![2, 3], 3));
    assert!(ask(store, skip(&[4])).await.0.is_empty());
}

async fn a_superseded_session_cannot_write(store: &mut impl Subject) {
    park(store, [event(1, 0), with_fate(2, Fate::Dead)]).await;
    store.supersede().await;
    store.submit(StoreJob::Refuse(place(1), refusal(1)));
    for job in [
        StoreJob::Park(vec![event(3, 0)]),
        StoreJob::Remove(vec![place(1)], Vec::new()),
        StoreJob::Remove(vec![place(1)], vec![(place(1), refusal(1))]),
        StoreJob::Ask(skip(&[1])),
        StoreJob::Ask(retry(&[2])),
    ] {
        let answer = store.call(job).await;
        assert!(matches!(answer, StoreAnswer::Fenced(_)), "{answer:?}");
    }
    let found = store.open(0).await;
    assert_eq!(queues(&found), [(1, 1)]);
    assert!(found.units[0].refusal.is_none());
}

/// An event's ID is also the LSN of its commit.
fn place(id: u64) -> Place {
    Place { commit_lsn: Lsn::new(id), ordinal: 0 }
}

fn id(place: Place) -> u64 {
    place.commit_lsn.as_u64()
}

fn event(id: u64, key: Key) -> ParkedEvent {
    ParkedEvent {
        place: place(id),
        transaction: transaction(id),
        event: row(id as usize, key, 0, Kind::Valid),
        id: id.to_string(),
        sink: Some("kafka".to_owned()),
        destination: "t0".to_owned(),
        key: key_parts(key),
        refusal: None,
        fate: Fate::Parked,
    }
}

fn with_fate(id: u64, fate: Fate) -> ParkedEvent {
    ParkedEvent { fate, ..event(id, 0) }
}

fn rejected(id: u64, attempts: u32) -> ParkedEvent {
    ParkedEvent { refusal: Some(refusal(attempts)), ..event(id, 0) }
}

fn refusal(attempts: u32) -> Refusal {
    let [first_at, last_at] = [1, 2].map(Timestamp::from_micros);
    Refusal {
        failure: Failure::fixable("not authorized").code("denied"),
        attempts,
        first_at,
        last_at,
        letter: None,
    }
}

async fn park(store: &mut impl Subject, events: impl Into<Vec<ParkedEvent>>) {
    let answer = store.call(StoreJob::Park(events.into())).await;
    assert!(
        matches!(&answer, StoreAnswer::Parked(Ok(receipt)) if receipt.missing.is_empty()),
        "{answer:?}"
    );
}

async fn load(store: &mut impl Subject, firsts: &[u64], limit: usize) -> Vec<ParkedPage> {
    match store.call(StoreJob::Load(firsts.iter().copied().map(place).collect(), limit)).await {
        StoreAnswer::Loaded(Ok(pages)) => pages,
        other => panic!("{other:?}"),
    }
}

/// The events of each page, and where its queue continues.
async fn pages(
    store: &mut impl Subject,
    firsts: &[u64],
    limit: usize,
) -> Vec<(Vec<u64>, Option<u64>)> {
    let summary =
        |page: ParkedPage| (page.events.iter().map(|it| id(it.place)).collect(), page.next.map(id));
    load(store, firsts, limit).await.into_iter().map(summary).collect()
}

async fn ask(store: &mut impl Subject, request: ParkedRequest) -> (Vec<u64>, StoreContent) {
    match store.call(StoreJob::Ask(request)).await {
        StoreAnswer::Asked(Ok((places, content))) => {
            (places.into_iter().map(id).collect(), content)
        }
        other => panic!("{other:?}"),
    }
}

async fn content(store: &mut impl Subject) -> StoreContent {
    ask(store, ParkedRequest::Refresh).await.1
}

/// The first event and the length of each queue.
fn queues(content: &StoreContent) -> Vec<(u64, u64)> {
    content.units.iter().map(|unit| (id(unit.first), unit.events)).collect()
}

fn kept(content: &StoreContent) -> Vec<u64> {
    let mut ids: Vec<u64> = content.kept.iter().map(|(place, _)| id(*place)).collect();
    ids.sort_unstable();
    ids
}
