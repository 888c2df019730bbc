//! Converts between the forms of an event that parking handles, and builds the records of its
//! failures.
//!
//! An event is [`Unsettled`] while it is queued for a sink or in flight, a [`HeldEvent`] while it
//! waits in memory, and a [`ParkedEvent`] in the store.

use std::time::Duration;

use pgoutbox_outbox::{
    INCOMPLETE_ROW_CODE, MISSING_COLUMN_CODE, OutboxEvent, Place, Position, Transaction, Value,
};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::window::WindowReservation;
use pgoutbox_routing::{DeadLetterCause, RoutedEvent, Undeliverable, ordering_hash};

use crate::core::context::Context;
use crate::core::doubts::InDoubtEvents;
use crate::core::queues::{Cause, HeldEvent, QueueId, StoredQueue, waiting_behind_failure};
use crate::core::unsettled::Unsettled;
use crate::parked::{
    ParkedEvent, ParkedQueueSummary, ParkedState, PendingDeadLetter, Refusal, qualified_name,
};
use crate::store::StoreContent;

/// Converts an event that leaves its sink to wait in memory. `rejection` is `None` if it only waits
/// behind another event. `state` is the state that its row will have if it is stored.
pub(super) fn to_held_event(
    cx: &Context<'_>,
    event: Unsettled,
    number: u64,
    rejection: Option<Refusal>,
    state: ParkedState,
) -> HeldEvent {
    let Unsettled { place, event, share: reservation, refusal: earlier, .. } = event;
    // Without a new `rejection`, the event's earlier rejection record is normally discarded. A dead
    // letter must keep that record, because its field `letter` is all that identifies the event
    // as a dead letter.
    let dead_letter_record = earlier.filter(|record| record.letter.is_some()).map(|boxed| *boxed);
    let rejection = rejection.or(dead_letter_record);
    // A held event is parked once it has waited long enough. The wait counts from the first
    // failure, so that retries do not restart it.
    let age = rejection.as_ref().map_or_default(|record| time_since(cx, record.first_failed_at));
    HeldEvent {
        waiting_since: cx.now.instant.checked_sub(age).unwrap_or(cx.now.instant),
        id: String::from_utf8_lossy(&event.id).into_owned(),
        destination: event.destination.name().into_owned(),
        rejection,
        state,
        ..row_to_held_event(cx, event.event, event.transaction, number, place, &reservation)
    }
}

/// Wraps a row as a held event, whose ID and destination the caller must fill in.
///
/// The row points into a larger read buffer, whose memory `reservation` accounts for. So that this
/// buffer can be freed, the row is copied if there is room in `held_window`, a separate memory
/// budget for such copies.
pub(super) fn row_to_held_event(
    cx: &Context<'_>,
    row: OutboxEvent,
    transaction: Transaction,
    number: u64,
    place: Place,
    reservation: &WindowReservation,
) -> HeldEvent {
    let is_partial = row.tuple.values().any(|value| matches!(value, Value::Omitted(_)));
    let (event, reservation) = match cx.pipeline.held_window.try_reserve(row.tuple.size()) {
        Some(own_reservation) => (row.deep_copy(), own_reservation),
        None => (row, reservation.clone()),
    };
    HeldEvent {
        number,
        place,
        event,
        transaction,
        id: String::new(),
        destination: String::new(),
        rejection: None,
        state: ParkedState::Parked,
        has_omitted_value: is_partial,
        waiting_since: cx.now.instant,
        reservation,
    }
}

/// Converts a held event of `queue` for the store, where it will have this `state`.
pub(super) fn to_parked_event(
    cx: &mut Context<'_>,
    queue: QueueId,
    event: &HeldEvent,
    state: ParkedState,
) -> ParkedEvent {
    update_in_doubt_place(cx, event);
    ParkedEvent {
        place: event.place,
        transaction: event.transaction,
        event: event.event.clone(),
        id: event.id.clone(),
        sink: queue.sink.and_then(|sink| cx.pipeline.dispatch.sink_name(sink)),
        destination: event.destination.clone(),
        // A queue is *keyless* if its single event has no ordering key, or is a dead letter that
        // waits to be sent. Such a dead letter is stored without its key, or the key's
        // later events would wait for it after a restart.
        key: match state {
            ParkedState::Parked if queue.is_keyless(event.place) => None,
            _ => cx.pipeline.router.key_parts(&event.event, &event.transaction),
        },
        refusal: event.rejection.clone(),
        state,
        is_value_missing: false,
    }
}

/// Keeps an event marked as in doubt after its place has changed. Polling and backfills give a row
/// a new place whenever they read it. `parked skip` looks up the events in doubt by place, so it
/// could otherwise fail to warn about this one.
pub(super) fn update_in_doubt_place(cx: &mut Context<'_>, held: &HeldEvent) {
    for sink in cx.pipeline.dispatch.sinks_mut() {
        sink.in_doubt.add_place_if_in_doubt(&held.event, &held.id, held.place);
    }
}

/// Estimates which stored events are in doubt when a session begins at `start`, because the store
/// does not record that.
///
/// A queue whose first event was rejected as invalid, or held back for a missing column, is
/// ignored, because that outcome is certain. After any other failure, such as a timeout, the broker
/// may have the event. All stored events from the start of the oldest such queue onward are
/// therefore assumed to be in doubt.
pub(super) fn stored_events_in_doubt(content: &StoreContent, start: Position) -> InDoubtEvents {
    let has_certain_outcome = |queue: &ParkedQueueSummary| {
        queue.refusal.as_ref().is_some_and(|Refusal { failure, .. }| {
            failure.is_caused_by_event()
                || matches!(failure.error_code(), Some(MISSING_COLUMN_CODE | INCOMPLETE_ROW_CODE))
        })
    };
    let other_queues = content.queues.iter().filter(|queue| !has_certain_outcome(queue));

    let mut in_doubt = InDoubtEvents::default();
    if let Some(first) = other_queues.map(|queue| queue.first).min() {
        // Find an upper bound for the places of all stored events. Each either precedes `start`,
        // which `next_row_place` converts to a place, or is in `content.kept`, the list of
        // stored events that the source may redeliver.
        let redeliverable = content.kept.iter().map(|(place, _)| *place);
        let last = redeliverable.fold(start.next_row_place(), Place::max);
        in_doubt.add_range(first, last);
    }
    in_doubt
}

/// Converts the store's summary of one key's parked events into the form that the queues use.
pub(super) fn to_stored_queue(cx: &Context<'_>, summary: ParkedQueueSummary) -> StoredQueue {
    let ParkedQueueSummary {
        sink,
        schema,
        table,
        key,
        first,
        refusal: rejection,
        destination,
        id,
        events,
    } = summary;
    // The store applied the current routes to its events before the session, so it names only
    // configured sinks.
    let sink = cx
        .pipeline
        .dispatch
        .sinks()
        .find(|dispatcher| Some(&dispatcher.name) == sink.as_ref())
        .map(|dispatcher| dispatcher.index);
    // An empty schema marks a logical message, which belongs to no table.
    let is_whole_table = !schema.is_empty() && key.as_ref().is_some_and(Vec::is_empty);
    let whole_table = is_whole_table.then(|| qualified_name(&schema, &table));
    let key = key.map(|parts| ordering_hash(&schema, &table, &parts));
    let age = rejection.as_ref().map(|it| time_since(cx, it.first_failed_at));
    let (failure, since) = match rejection {
        Some(rejection) => (rejection.failure, rejection.first_failed_at),
        // The queue's first event has not failed itself, so a placeholder says that it waits behind
        // another.
        None => (waiting_behind_failure(), cx.now.wall),
    };
    let cause = Cause { sink, destination, failure, event_id: id, since, age };
    let id = QueueId::new(sink, key, first);
    StoredQueue { id, first, event_count: events as u32, cause, whole_table }
}

/// Returns the table-wide key for this event. For a logical message, the message's prefix takes the
/// place of the table.
pub(in crate::core) fn table_wide_key(event: &RoutedEvent) -> u64 {
    let shape = &event.event.shape;
    ordering_hash(&shape.schema, &shape.table, /* parts */ &[])
}

/// The key whose later events must wait for an event that cannot be routed. If its key is unknown,
/// this is the table-wide key.
pub(in crate::core) fn unroutable_key(event: &Undeliverable) -> Option<u64> {
    let shape = &event.event.shape;
    if event.has_unknown_key {
        Some(ordering_hash(&shape.schema, &shape.table, &[]))
    } else {
        event.ordering_key
    }
}

/// Describes a failure that has just happened to this event.
pub(super) fn failure_cause(cx: &Context<'_>, event: &RoutedEvent, failure: Failure) -> Cause {
    Cause {
        sink: Some(event.sink),
        destination: event.destination.name().into_owned(),
        failure,
        event_id: String::from_utf8_lossy(&event.id).into_owned(),
        since: cx.now.wall,
        // The caller sets `age`, the time since the first failure, if the key needs its own
        // backoff.
        age: None,
    }
}

pub(super) fn time_since(cx: &Context<'_>, first_failure: Timestamp) -> Duration {
    Duration::try_from_secs_f64(cx.now.wall.seconds_since(first_failure)).unwrap_or_default()
}

/// Builds an event's rejection record from its `earlier` one and `attempts` further failures. It
/// counts at least one attempt, and adds none to `own_rejections`.
pub(super) fn rejection_record(earlier: Option<&Refusal>, cause: &Cause, attempts: u32) -> Refusal {
    Refusal {
        failure: cause.failure.clone(),
        attempts: earlier.map_or(0, |it| it.attempts).saturating_add(attempts).max(1),
        own_rejections: earlier.map_or(0, |it| it.own_rejections),
        first_failed_at: earlier.map_or(cause.since, |it| it.first_failed_at),
        last_failed_at: cause.since,
        letter: earlier.and_then(|it| it.letter.clone()),
    }
}

/// Builds the first rejection record of an event that is about to be sent to its dead-letter
/// destination. That delivery has not failed, so the record has a placeholder failure, and only
/// serves to identify the event as a dead letter.
pub(super) fn dead_letter_record(
    cx: &Context<'_>,
    letter: &RoutedEvent,
    cause: DeadLetterCause,
) -> Refusal {
    let destination = letter.destination.name().into_owned();
    Refusal {
        failure: Failure::fixable("its dead letter is waiting to be sent"),
        attempts: 0,
        own_rejections: 0,
        first_failed_at: cx.now.wall,
        last_failed_at: cx.now.wall,
        letter: Some(Box::new(PendingDeadLetter { cause, destination })),
    }
}
