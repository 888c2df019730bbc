//! Retries waiting events, from memory and from the store, with the current routes.

use tracing::warn;

use super::{Parker, convert};
use crate::outbox::Position;
use crate::primitives::window::Share;
use crate::relay::core::context::Context;
use crate::relay::core::queues::{HeldEvent, Tried, behind};
use crate::relay::core::unsettled::Unsettled;
use crate::relay::parked::{ParkedEvent, ParkedPage};
use crate::relay::store::StoreJob;
use crate::routing::Routed;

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
                match self.find_queue(&event.event, place, true) {
                    Some(queue) => {
                        self.queues.called_back(tried, place, true);
                        self.wait_in(cx, queue, event, number);
                    }
                    None => cx.send(event),
                }
            }
            dropped @ (Routed::Dropped(_) | Routed::Unmatched(_)) => {
                self.count_dropped(cx, &id, &dropped);
                cx.marks.settle(number);
                self.queues.delivered(tried, place, true);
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
                if self.queues.is_behind(tried, event.queue()) {
                    // The event had no route, and another one of its key already waits for the sink that it has now.
                    let cause = convert::cause(cx, &event.event, behind());
                    self.queues.put_back(tried, place, cause, cx.now.instant);
                } else {
                    cx.send(event);
                }
            }
            dropped @ (Routed::Dropped(_) | Routed::Unmatched(_)) => {
                self.count_dropped(cx, &id, &dropped);
                self.queues.delivered(tried, place, false);
            }
            Routed::Undeliverable(event) => {
                self.on_stored_unroutable(cx, &event, tried, place, refusal.as_ref());
            }
        }
    }

    /// The current routes drop an event that was waiting.
    fn count_dropped(&mut self, cx: &Context<'_>, event: &str, routed: &Routed) {
        let metrics = &cx.pipeline.metrics;
        let (counter, setting) = match routed {
            Routed::Unmatched(_) => (&metrics.events_unmatched, "`on_unmatched`"),
            _ => (&metrics.events_dropped, "its route"),
        };
        counter.inc();
        if let Some(suppressed) = self.drop_log.admit(cx.now.instant) {
            warn!(event, suppressed, "dropped a waiting event, as {setting} now specifies");
        }
    }
}
