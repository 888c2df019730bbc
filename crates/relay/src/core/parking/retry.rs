//! Retries waiting events, from memory and from the store, with the current routes.
//!
//! The [queues](crate::core::queues) choose which keys to retry, and this module routes and
//! sends their events. A key's stored events go first, one page at a time. Its held events follow
//! once the stored ones are delivered and removed. Every event of a retry is reported back to the
//! queues as settled, rejected or recalled. An event that is never sent counts as recalled.
//!
//! The routes may have changed since an event failed, so it may now be dropped, or belong to
//! another sink's queue.

use pgoutbox_outbox::{OutboxEvent, Position};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::warn;
use pgoutbox_primitives::window::WindowReservation;
use pgoutbox_routing::{RouteIndex, Routed, Undeliverable};

use super::{Parker, convert};
use crate::core::context::Context;
use crate::core::queues::{Cause, HeldEvent, QueueId, RetryId};
use crate::core::recorder::dropped_by;
use crate::core::unsettled::{Origin, Unsettled};
use crate::parked::{ParkedEvent, ParkedPage, ParkedState, Refusal};
use crate::store::StoreJob;

impl Parker {
    /// Starts the retries that are due. Held events are sent at once, and stored ones are first
    /// requested from the store.
    pub(in crate::core) fn retry_due(&mut self, cx: &mut Context<'_>) {
        // The parker sets `may_retry` whenever something has changed that may allow a retry.
        let may_retry = std::mem::take(&mut self.may_retry);
        if !may_retry || !cx.shutdown.is_running() {
            return;
        }
        // Delivered rows are normally deleted from the store on the core's periodic tick. Delete
        // them now if an operator's request or many keys are waiting for the deletion. A
        // key cannot start its next page until its delivered rows are gone.
        if self.has_request() || self.queues.is_removal_urgent() {
            self.remove_delivered();
        }
        // An operator's request waits for the running retries to end, so no new ones start.
        if self.has_request() {
            return;
        }

        let batch = self.queues.begin_retries(cx.now.instant);
        if !batch.pages.is_empty() {
            self.jobs.push(StoreJob::Load(batch.pages, batch.page_size));
        }
        for (retry, event) in batch.held {
            self.retry_held(cx, retry, event);
        }
    }

    /// Sends the events that the store has read.
    pub(super) fn on_loaded(&mut self, cx: &mut Context<'_>, pages: Vec<ParkedPage>) {
        for (queue, retry, event) in self.queues.on_loaded(pages, cx.now.instant) {
            self.retry_stored(cx, queue, retry, event);
        }
    }

    /// Handles the store's answer to a removal of delivered rows, and sends the held events that
    /// waited behind them.
    pub(super) fn on_removed(
        &mut self,
        cx: &mut Context<'_>,
        deleted_rows: usize,
        barrier: Option<Position>,
    ) {
        let released = self.queues.on_removed(deleted_rows);
        // A failover that undid the removal would make the relay send the removed events again,
        // after the newer events of their keys. The newer events must then be repeated too,
        // so they stay unconfirmed until the removal is durable. The barrier applies from the
        // first released event on, or from the next event that the source sends if none was
        // released.
        if let Some(barrier) = barrier {
            match released.iter().map(|(_, event)| event.number).min() {
                Some(first) => cx.acks.add_barrier(first, barrier),
                None => cx.acks.add_barrier_for_future_events(barrier),
            }
        }
        for (retry, event) in released {
            self.retry_held(cx, retry, event);
        }
    }

    /// Routes a held event again, and sends it, holds it again or drops it.
    pub(super) fn retry_held(&mut self, cx: &mut Context<'_>, retry: RetryId, held: HeldEvent) {
        let HeldEvent {
            number,
            place,
            event,
            transaction,
            rejection,
            reservation,
            id,
            waiting_since: since,
            ..
        } = held;
        let origin = Origin::Held { number, retry };
        // If the event has become a dead letter, this makes the router choose its dead-letter
        // destination.
        let dead_letter_cause = rejection.as_ref().and_then(Refusal::dead_letter_cause);
        let (dropped_row, route) =
            match cx.pipeline.router.reroute(event, &transaction, dead_letter_cause) {
                Routed::Deliver(event) => {
                    let event =
                        Unsettled::new(event, place, origin, reservation).with_refusal(rejection);
                    let queue = event.queue();
                    let Some(cause) = self.predecessor_cause(queue, &event) else {
                        // The event is held if its key has been blocked again. Otherwise it is
                        // sent, even to a failing destination, because retries are how the relay
                        // learns of a recovery.
                        return self.hold_or_send(cx, event, self.queues.group_of(queue));
                    };
                    // An event in another queue must go first. This one has not failed itself, so
                    // it waits with that queue's cause.
                    self.queues.on_recalled(origin, place);
                    let own_rejection = None;
                    let held = convert::to_held_event(
                        cx,
                        event,
                        number,
                        own_rejection,
                        ParkedState::Parked,
                    );
                    return self.queues.hold_rejected(queue, held, cause, cx.now.instant);
                }
                Routed::Undeliverable(event) => {
                    self.queues.on_recalled(origin, place);
                    // The event's copy in the store, if it has one, lacks the new routing error.
                    self.queues.invalidate_stored_copy(number);
                    let held = convert::row_to_held_event(
                        cx,
                        event.event.clone(),
                        transaction,
                        number,
                        place,
                        &reservation,
                    );
                    return self.on_held_unroutable(
                        cx,
                        event,
                        HeldEvent { waiting_since: since, rejection, ..held },
                    );
                }
                Routed::Dropped(dropped_row, route) => (dropped_row, Some(route)),
                Routed::Unmatched(dropped_row) => (dropped_row, None),
            };
        self.record_drop(cx, &id, &dropped_row, route);
        self.settle(cx, origin, place);
    }

    /// Routes an event from the store again, and sends it, leaves it stored or drops it.
    fn retry_stored(
        &mut self,
        cx: &mut Context<'_>,
        queue: QueueId,
        retry: RetryId,
        stored: ParkedEvent,
    ) {
        let ParkedEvent {
            place, event, transaction, refusal: rejection, id, is_value_missing, ..
        } = stored;
        let origin = Origin::Stored { retry };
        // The event stays stored if its key has abandoned this retry, as happens when an earlier
        // event of the page cannot be routed.
        if self.queues.must_recall(queue, origin, place) {
            return self.queues.on_recalled(origin, place);
        }
        let dead_letter_cause = rejection.as_ref().and_then(Refusal::dead_letter_cause);
        let (dropped_row, route) =
            match cx.pipeline.router.reroute(event, &transaction, dead_letter_cause) {
                Routed::Deliver(event) => {
                    // Events from the store take none of the window's bytes.
                    let event = Unsettled::new(event, place, origin, WindowReservation::default());
                    let Some(cause) = self.predecessor_cause(queue, &event) else {
                        return cx.send(event.with_refusal(rejection));
                    };
                    // An event in another queue must go first, so this one stays stored as if it
                    // had failed with the same cause.
                    return self.queues.on_stored_rejected(retry, place, cause, cx.now.instant);
                }
                Routed::Undeliverable(event) => {
                    let event = if is_value_missing { explain_missing_value(event) } else { event };
                    return self.on_stored_unroutable(cx, &event, retry, place, rejection.as_ref());
                }
                Routed::Dropped(dropped_row, route) => (dropped_row, Some(route)),
                Routed::Unmatched(dropped_row) => (dropped_row, None),
            };
        self.record_drop(cx, &id, &dropped_row, route);
        self.settle(cx, origin, place);
    }

    /// If a queue other than `current_queue` has an event that must precede this one, returns why
    /// that queue is blocked. An example is an earlier event of the same key that has no route.
    fn predecessor_cause(&self, current_queue: QueueId, event: &Unsettled) -> Option<Cause> {
        // The event must also wait behind those of its table whose keys are unknown.
        let table_wide_key = Some(convert::table_wide_key(&event.event));
        let group = self.queues.predecessor_group(
            current_queue,
            event.queue(),
            table_wide_key,
            event.place,
        )?;
        self.queues.groups.cause(group).cloned()
    }

    /// Records that the current routes drop an event that was waiting. `route` is `None` if no
    /// route matches it.
    fn record_drop(
        &mut self,
        cx: &mut Context<'_>,
        event_id: &str,
        row: &OutboxEvent,
        route: Option<RouteIndex>,
    ) {
        let error_code = None;
        cx.receipts.add_discarded(row, cx.now, || dropped_by(route, error_code));
        let metrics = &cx.pipeline.metrics;
        let (counter, setting) = match route {
            None => (&metrics.events_unmatched, "`on_unmatched`"),
            Some(_) => (&metrics.events_dropped, "its route"),
        };
        counter.inc();
        if let Some(suppressed) = self.drop_log.admit(cx.now.instant) {
            warn!(
                event = event_id,
                suppressed, "dropped a waiting event, as {setting} now specifies"
            );
        }
    }
}

/// Replaces the "too large" error of a stored event whose oversized value the store cannot supply.
/// That error would advise a higher size limit, which is not enough to deliver the event.
fn explain_missing_value(event: Undeliverable) -> Undeliverable {
    let shape = &event.event.shape;
    let is_logical_message = shape.schema.is_empty();
    if event.code != "too_large" || is_logical_message {
        return event;
    }

    let message = format!(
        "its oversized value could not be copied from `{}.{}`, where the row is missing, changed or unreadable",
        shape.schema, shape.table
    );
    let fix =
        "restore the row, its column names and the relay's SELECT privilege, or skip the event";
    Undeliverable { reason: Failure::new(event.reason.class(), message).fix(fix), ..event }
}
