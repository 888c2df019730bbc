//! Retries waiting events, from memory and from the store, with the current routes.

use tracing::warn;

use super::{Parker, convert};
use crate::outbox::{OutboxEvent, Position, Value};
use crate::primitives::failure::Failure;
use crate::primitives::window::Share;
use crate::relay::core::context::Context;
use crate::relay::core::queues::{Cause, HeldEvent, QueueId, RetryId};
use crate::relay::core::recorder::dropped_by;
use crate::relay::core::unsettled::{Origin, Unsettled};
use crate::relay::parked::{Fate, ParkedEvent, ParkedPage, Refusal};
use crate::relay::store::StoreJob;
use crate::routing::{RouteIndex, Routed, Undeliverable};

impl Parker {
    /// Sends the queues whose backoff has expired, and loads those that are stored.
    pub(in crate::relay::core) fn retry_due(&mut self, cx: &mut Context<'_>) {
        if !std::mem::take(&mut self.may_retry) || !cx.shutdown.is_running() {
            return;
        }
        if self.has_request() || self.queues.is_removal_urgent() {
            self.remove_delivered();
        }
        if self.has_request() {
            return;
        }
        let batch = self.queues.begin_retries(cx.now.instant);
        if !batch.pages.is_empty() {
            self.jobs.push(StoreJob::Load(batch.pages, batch.page_size));
        }
        batch.held.into_iter().for_each(|(retry, event)| self.retry_held(cx, retry, event));
    }

    pub(super) fn on_loaded(&mut self, cx: &mut Context<'_>, pages: Vec<ParkedPage>) {
        for (queue, retry, event) in self.queues.on_loaded(pages) {
            self.retry_stored(cx, queue, retry, event);
        }
    }

    /// Delivered events have left the store, so the events in memory behind them may follow.
    pub(super) fn on_removed(
        &mut self,
        cx: &mut Context<'_>,
        events: usize,
        barrier: Option<Position>,
    ) {
        let released = self.queues.on_removed(events);
        // Later events of those keys may be confirmed only once the removal would survive a failover.
        if let Some(barrier) = barrier {
            match released.iter().map(|(_, event)| event.number).min() {
                Some(first) => cx.marks.depends(first, barrier),
                None => cx.marks.depends_from_here(barrier),
            }
        }
        released.into_iter().for_each(|(retry, event)| self.retry_held(cx, retry, event));
    }

    pub(super) fn retry_held(&mut self, cx: &mut Context<'_>, retry: RetryId, held: HeldEvent) {
        let HeldEvent { number, place, event, transaction, refusal, share, id, since, .. } = held;
        let origin = Origin::Held { number, retry };
        let letter = refusal.as_ref().and_then(Refusal::letter);
        let (row, route) = match cx.pipeline.router.reroute(event, &transaction, letter) {
            Routed::Deliver(event) => {
                let event = Unsettled::new(event, place, origin, share).with_refusal(refusal);
                let queue = event.queue();
                let Some(cause) = self.predecessor_cause(queue, &event) else {
                    // A retry probes a blocked destination, so it waits only for its own key.
                    return self.hold_or_send(cx, event, self.queues.group_of(queue));
                };
                self.queues.on_recalled(origin, place);
                let held = convert::held(cx, event, number, None, Fate::Parked);
                return self.queues.hold_rejected(queue, held, cause, cx.now.instant);
            }
            Routed::Undeliverable(event) => {
                self.queues.on_recalled(origin, place);
                self.queues.mark_copy_outdated(number);
                let held =
                    convert::held_row(cx, event.event.clone(), transaction, number, place, &share);
                return self.on_held_unroutable(cx, event, HeldEvent { since, refusal, ..held });
            }
            Routed::Dropped(row, route) => (row, Some(route)),
            Routed::Unmatched(row) => (row, None),
        };
        self.record_drop(cx, &id, &row, route);
        self.settle(cx, origin, place);
    }

    fn retry_stored(
        &mut self,
        cx: &mut Context<'_>,
        queue: QueueId,
        retry: RetryId,
        stored: ParkedEvent,
    ) {
        let ParkedEvent { place, event, transaction, refusal, id, .. } = stored;
        let origin = Origin::Stored { retry };
        // An earlier event of the same page could not be routed.
        if self.queues.must_recall(queue, origin, place) {
            return self.queues.on_recalled(origin, place);
        }
        let letter = refusal.as_ref().and_then(Refusal::letter);
        let (row, route) = match cx.pipeline.router.reroute(event, &transaction, letter) {
            Routed::Deliver(event) => {
                let event = Unsettled::new(event, place, origin, Share::default());
                let Some(cause) = self.predecessor_cause(queue, &event) else {
                    return cx.send(event.with_refusal(refusal));
                };
                return self.queues.on_stored_rejected(retry, place, cause, cx.now.instant);
            }
            Routed::Undeliverable(event) => {
                let event = explain_missing_row(event, cx.pipeline.limits.max_event_size);
                return self.on_stored_unroutable(cx, &event, retry, place, refusal.as_ref());
            }
            Routed::Dropped(row, route) => (row, Some(route)),
            Routed::Unmatched(row) => (row, None),
        };
        self.record_drop(cx, &id, &row, route);
        self.settle(cx, origin, place);
    }

    /// Why an event from the queue `from` must wait for another queue, if it must.
    fn predecessor_cause(&self, from: QueueId, event: &Unsettled) -> Option<Cause> {
        let prefix = convert::prefix_key(&event.event);
        let group = self.queues.predecessor(from, event.queue(), prefix, event.place)?;
        self.queues.groups.cause(group).cloned()
    }

    /// The current routes drop an event that was waiting.
    fn record_drop(
        &mut self,
        cx: &mut Context<'_>,
        event: &str,
        row: &OutboxEvent,
        route: Option<RouteIndex>,
    ) {
        cx.receipts.discarded(row, cx.now, || dropped_by(route, None));
        let metrics = &cx.pipeline.metrics;
        let (counter, setting) = match route {
            None => (&metrics.events_unmatched, "`on_unmatched`"),
            Some(_) => (&metrics.events_dropped, "its route"),
        };
        counter.inc();
        if let Some(suppressed) = self.drop_log.admit(cx.now.instant) {
            warn!(event, suppressed, "dropped a waiting event, as {setting} now specifies");
        }
    }
}

/// If a stored event fits the size limit and still lacks a value, the store could not read its outbox row.
fn explain_missing_row(event: Undeliverable, max_event_size: usize) -> Undeliverable {
    let shape = &event.event.shape;
    let tuple = &event.event.tuple;
    let omitted = tuple.values().map(|value| match value {
        Value::Omitted(length) => u64::from(length),
        _ => 0,
    });
    let size = omitted.sum::<u64>() + tuple.size() as u64;
    if event.word != "too_large" || shape.schema.is_empty() || size > max_event_size as u64 {
        return event;
    }
    let message = format!(
        "its oversized value is stored only in `{}.{}`, where the row is missing, changed or unreadable",
        shape.schema, shape.table
    );
    let fix =
        "restore the row, its column names and the relay's SELECT privilege, or skip the event";
    Undeliverable { reason: Failure::new(event.reason.class(), message).fix(fix), ..event }
}
