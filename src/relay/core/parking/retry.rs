//! Retries waiting events, from memory and from the store, with the current routes.

use tracing::warn;

use super::{Parker, convert};
use crate::outbox::{OutboxEvent, Place, Position, Value};
use crate::primitives::failure::Failure;
use crate::primitives::window::Share;
use crate::relay::core::context::Context;
use crate::relay::core::queues::{Cause, HeldEvent, QueueId, Tried, behind};
use crate::relay::core::recorder::dropped_by;
use crate::relay::core::unsettled::Unsettled;
use crate::relay::parked::{Fate, ParkedEvent, ParkedPage};
use crate::relay::store::StoreJob;
use crate::routing::{RouteIndex, Routed, Undeliverable};

impl Parker {
    /// Sends the queues whose backoff has expired, and loads those that are stored.
    pub(in crate::relay::core) fn retry_due(&mut self, cx: &mut Context<'_>) {
        if !std::mem::take(&mut self.may_retry) || !cx.shutdown.is_running() {
            return;
        }
        // Before any load, which would return the delivered events again.
        self.remove_delivered();
        if self.has_request() {
            return;
        }
        let tries = self.queues.tries(cx.now.instant);
        if !tries.load.is_empty() {
            self.jobs.push(StoreJob::Load(tries.load, tries.rows));
        }
        for (tried, event) in tries.events {
            self.retry_held(cx, tried, event);
        }
    }

    pub(super) fn on_loaded(&mut self, cx: &mut Context<'_>, pages: Vec<ParkedPage>) {
        for (tried, event) in self.queues.loaded(pages) {
            self.retry_stored(cx, tried, event);
        }
    }

    /// Delivered events have left the store, so the events in memory behind them may follow.
    pub(super) fn on_removed(
        &mut self,
        cx: &mut Context<'_>,
        events: usize,
        barrier: Option<Position>,
    ) {
        let released = self.queues.removed(events);
        // Later events of those keys may be confirmed only once the removal would survive a failover.
        if let Some(barrier) = barrier {
            match released.iter().map(|(_, event)| event.number).min() {
                Some(first) => cx.marks.depends(first, barrier),
                None => cx.marks.depends_from_here(barrier),
            }
        }
        for (tried, event) in released {
            self.retry_held(cx, tried, event);
        }
    }

    fn retry_held(&mut self, cx: &mut Context<'_>, tried: Tried, held: HeldEvent) {
        let HeldEvent { number, place, event, transaction, refusal, share, id, .. } = held;
        match cx.pipeline.router.route(event, &transaction) {
            Routed::Deliver(event) => {
                let event = Unsettled::new(event, place, Some(number), share).retry(tried, refusal);
                if let Some(cause) = self.predecessor_cause(cx, event.queue(), &event) {
                    self.queues.called_back(tried, place, true);
                    let (queue, held) =
                        (event.queue(), convert::held(cx, event, number, None, Fate::Parked));
                    return self.queues.hold(queue, held, cause, cx.now.instant);
                }
                match self.find_queue(&event.event, place, true) {
                    Some(queue) => {
                        self.queues.called_back(tried, place, true);
                        self.wait_in(cx, queue, event, number);
                    }
                    None => cx.send(event),
                }
            }
            Routed::Dropped(event, route) => {
                self.drop_waiting(cx, &id, &event, Some(route), (tried, place, Some(number)));
            }
            Routed::Unmatched(event) => {
                self.drop_waiting(cx, &id, &event, None, (tried, place, Some(number)));
            }
            Routed::Undeliverable(event) => {
                self.queues.called_back(tried, place, true);
                self.on_unroutable(cx, event, transaction, number, place, &share);
            }
        }
    }

    fn retry_stored(&mut self, cx: &mut Context<'_>, tried: Tried, stored: ParkedEvent) {
        let ParkedEvent { place, event, transaction, refusal, id, .. } = stored;
        // An earlier event of the same page could not be routed.
        if self.queues.calls_back(tried.queue, Some(tried), place, false) {
            return self.queues.called_back(tried, place, false);
        }
        match cx.pipeline.router.route(event, &transaction) {
            Routed::Deliver(event) => {
                let event =
                    Unsettled::new(event, place, None, Share::default()).retry(tried, refusal);
                if let Some(cause) = self.predecessor_cause(cx, tried.queue, &event) {
                    self.queues.put_back(tried, place, cause, cx.now.instant);
                } else {
                    cx.send(event);
                }
            }
            Routed::Dropped(event, route) => {
                self.drop_waiting(cx, &id, &event, Some(route), (tried, place, None));
            }
            Routed::Unmatched(event) => {
                self.drop_waiting(cx, &id, &event, None, (tried, place, None));
            }
            Routed::Undeliverable(event) => {
                let event = explain_missing_row(event, cx.pipeline.limits.max_event_size);
                self.on_stored_unroutable(cx, &event, tried, place, refusal.as_ref());
            }
        }
    }

    /// Why an event from the queue `from` must wait for another queue, if it must.
    fn predecessor_cause(
        &self,
        cx: &Context<'_>,
        from: QueueId,
        event: &Unsettled,
    ) -> Option<Cause> {
        let prefix = convert::prefix_key(&event.event);
        let queue = self.queues.predecessor(from, event.queue(), prefix, event.place)?;
        Some(self.queues.cause(queue).unwrap_or_else(|| convert::cause(cx, &event.event, behind())))
    }

    /// The current routes drop an event that was waiting. It has a `number` unless it is stored.
    fn drop_waiting(
        &mut self,
        cx: &mut Context<'_>,
        event: &str,
        row: &OutboxEvent,
        route: Option<RouteIndex>,
        (tried, place, number): (Tried, Place, Option<u64>),
    ) {
        cx.receipts.discarded(row, cx.now, || dropped_by(route, None));
        number.into_iter().for_each(|number| cx.marks.settle(number));
        self.queues.delivered(tried, place, number.is_some());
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
    let (shape, tuple) = (&event.event.shape, &event.event.tuple);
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
