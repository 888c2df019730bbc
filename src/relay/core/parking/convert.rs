//! Conversions between the forms of a waiting event: with a sink, held in memory, and stored.

use std::time::Duration;

use crate::outbox::{OutboxEvent, Place, Position, Transaction, Value};
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::window::Share;
use crate::relay::core::context::Context;
use crate::relay::core::doubts::Doubts;
use crate::relay::core::queues::{Cause, HeldEvent, QueueId, StoredQueue, behind};
use crate::relay::core::unsettled::Unsettled;
use crate::relay::parked::{Fate, ParkedEvent, ParkedUnit, PendingLetter, Refusal};
use crate::relay::store::StoreContent;
use crate::routing::{DeadLetterCause, RoutedEvent, Undeliverable, ordering_hash};

/// An event that leaves its sink in order to wait in memory.
pub(super) fn held(
    cx: &Context<'_>,
    event: Unsettled,
    number: u64,
    refusal: Option<Refusal>,
    fate: Fate,
) -> HeldEvent {
    let Unsettled { place, event, share, refusal: earlier, .. } = event;
    let refusal = refusal.or(earlier.filter(|it| it.letter.is_some()).map(|it| *it));
    let age = refusal.as_ref().map(|it| age(cx, it.first_at)).unwrap_or_default();
    HeldEvent {
        since: cx.now.instant.checked_sub(age).unwrap_or(cx.now.instant),
        id: String::from_utf8_lossy(&event.id).into_owned(),
        destination: event.destination.name().into_owned(),
        refusal,
        fate,
        ..held_row(cx, event.event, event.transaction, number, place, &share)
    }
}

/// Copies the row if the budget allows, so that it does not pin the buffer that it was read with.
pub(super) fn held_row(
    cx: &Context<'_>,
    row: OutboxEvent,
    transaction: Transaction,
    number: u64,
    place: Place,
    share: &Share,
) -> HeldEvent {
    let is_partial = row.tuple.values().any(|value| matches!(value, Value::Omitted(_)));
    let (event, share) = match cx.pipeline.held_window.try_take(row.tuple.size()) {
        Some(own) => (row.copied(), own),
        None => (row, share.clone()),
    };
    HeldEvent {
        number,
        place,
        event,
        transaction,
        id: String::new(),
        destination: String::new(),
        refusal: None,
        fate: Fate::Parked,
        is_partial,
        since: cx.now.instant,
        share,
    }
}

pub(super) fn parked(
    cx: &mut Context<'_>,
    queue: QueueId,
    event: &HeldEvent,
    fate: Fate,
) -> ParkedEvent {
    relocate_doubt(cx, event);
    ParkedEvent {
        place: event.place,
        transaction: event.transaction,
        event: event.event.clone(),
        id: event.id.clone(),
        sink: queue.sink.and_then(|sink| cx.pipeline.dispatch.name(sink)),
        destination: event.destination.clone(),
        // The key of a dead letter has continued, and must not wait for it after a restart either.
        key: match fate {
            Fate::Parked if queue.is_keyless(event.place) => None,
            _ => cx.pipeline.router.key_parts(&event.event, &event.transaction),
        },
        refusal: event.refusal.clone(),
        fate,
    }
}

/// The store names skipped events by place, so a doubt about an earlier read of the row must follow it there.
pub(super) fn relocate_doubt(cx: &mut Context<'_>, held: &HeldEvent) {
    for sink in cx.pipeline.dispatch.sinks_mut() {
        sink.doubts.relocate(&held.event, &held.id, held.place);
    }
}

/// The stored events that a broker may have, for a session from `start`. The store does not record that, so it is assumed
/// of all from the first queue that waits for its destination rather than for an invalid event.
pub(super) fn doubts(content: &StoreContent, start: Position) -> Doubts {
    let is_invalid =
        |unit: &&ParkedUnit| unit.refusal.as_ref().is_some_and(|it| it.failure.is_of_event());
    let mut doubts = Doubts::default();
    if let Some(first) = content.units.iter().filter(|it| !is_invalid(it)).map(|it| it.first).min()
    {
        let kept = content.kept.iter().map(|(place, _)| *place);
        doubts.add_range(first, kept.fold(start.next_row(), Place::max));
    }
    doubts
}

pub(super) fn stored_queue(cx: &Context<'_>, unit: ParkedUnit) -> StoredQueue {
    let ParkedUnit { sink, schema, table, key, first, refusal, destination, id, events } = unit;
    // The store was rerouted before the session, so it names only configured sinks.
    let sink =
        cx.pipeline.dispatch.sinks().find(|it| Some(&it.name) == sink.as_ref()).map(|it| it.index);
    let key = key.map(|parts| ordering_hash(&schema, &table, &parts));
    let age = refusal.as_ref().map(|it| age(cx, it.first_at));
    let (failure, since) =
        refusal.map_or_else(|| (behind(), cx.now.wall), |it| (it.failure, it.first_at));
    let cause = Cause { sink, destination, failure, event: id, since, age };
    StoredQueue { id: QueueId::new(sink, key, first), first, events: events as u32, cause }
}

/// The key of unreadable logical messages with this event's prefix. Their real key may be any.
pub(in crate::relay::core) fn prefix_key(event: &RoutedEvent) -> Option<u64> {
    let shape = &event.event.shape;
    shape.schema.is_empty().then(|| ordering_hash("", &shape.table, &[]))
}

/// The key whose later events wait for an unroutable one.
pub(in crate::relay::core) fn unroutable_key(event: &Undeliverable) -> Option<u64> {
    let shape = &event.event.shape;
    if event.is_unread {
        Some(ordering_hash(&shape.schema, &shape.table, &[]))
    } else {
        event.ordering_key
    }
}

pub(super) fn cause(cx: &Context<'_>, event: &RoutedEvent, failure: Failure) -> Cause {
    Cause {
        sink: Some(event.sink),
        destination: event.destination.name().into_owned(),
        failure,
        event: String::from_utf8_lossy(&event.id).into_owned(),
        since: cx.now.wall,
        age: None,
    }
}

pub(super) fn age(cx: &Context<'_>, first_failure: Timestamp) -> Duration {
    Duration::try_from_secs_f64(cx.now.wall.seconds_since(first_failure)).unwrap_or_default()
}

/// Adds a new rejection to the `earlier` ones of the same event.
pub(super) fn refusal(earlier: Option<&Refusal>, cause: &Cause, attempts: u32) -> Refusal {
    Refusal {
        failure: cause.failure.clone(),
        attempts: earlier.map_or(0, |it| it.attempts).saturating_add(attempts).max(1),
        first_at: earlier.map_or(cause.since, |it| it.first_at),
        last_at: cause.since,
        letter: earlier.and_then(|it| it.letter.clone()),
    }
}

/// Marks an event as a dead letter that has not been attempted yet.
pub(super) fn new_letter(
    cx: &Context<'_>,
    letter: &RoutedEvent,
    cause: DeadLetterCause,
) -> Refusal {
    let destination = letter.destination.name().into_owned();
    Refusal {
        failure: Failure::fixable("its dead letter is waiting to be sent"),
        attempts: 0,
        first_at: cx.now.wall,
        last_at: cx.now.wall,
        letter: Some(Box::new(PendingLetter { cause, destination })),
    }
}
