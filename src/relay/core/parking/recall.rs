//! Takes unsent events back from the sinks, so that they neither overtake a failed event nor fill the window.

use super::Parker;
use crate::primitives::failure::Failure;
use crate::relay::core::context::Context;
use crate::relay::core::queues::MAX_PROBES;
use crate::relay::core::resent;
use crate::relay::core::unsettled::{Origin, Unsettled};

impl Parker {
    /// Takes back from the sinks the unsent events that follow a rejected one, or whose destination is blocked.
    pub(in crate::relay::core) fn recall_blocked(&mut self, cx: &mut Context<'_>) {
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            let queues = &self.queues;
            let reporter = &cx.resending.reporter;
            if queues.is_empty() && !sink.has_blocked() && reporter.in_flight() == 0 {
                continue;
            }
            let must_wait = |it: &Unsettled| {
                queues.must_recall(it.queue(), it.origin, it.place)
                    || it
                        .origin
                        .ticket()
                        .is_some_and(|ticket| reporter.must_withhold(ticket, it.event.ordering_key))
            };
            for (event, reason) in sink.take_waiting(must_wait, cx.now.instant) {
                self.on_recalled(cx, event, reason);
            }
        }
    }

    /// Without a `reason` of its own, the event only follows one that waits.
    fn on_recalled(&mut self, cx: &mut Context<'_>, event: Unsettled, reason: Option<Failure>) {
        if let Some(failure) = reason {
            return self.on_rejected(cx, event, failure, None);
        }
        match event.origin {
            Origin::Live { .. } | Origin::Held { .. } => {
                let group = self.group_of_key(&event.event, event.place);
                self.hold_or_send(cx, event, group);
            }
            Origin::Stored { .. } => self.queues.on_recalled(event.origin, event.place),
            Origin::Resent(ticket) => resent::on_blocked(cx, self, ticket, &event),
            Origin::Probe => {}
        }
    }

    /// While another sink accepts events, those of an unreachable one must not fill the window or delay the session's end.
    /// Under WAL pressure, they must not hold back the position.
    pub(super) fn evict_from_unreachable_sinks(&mut self, cx: &mut Context<'_>) {
        let releases_wal = cx.pipeline.pressure.evicts();
        if !self.has_store() || self.queues.store.is_full() || self.is_outage(cx) && !releases_wal {
            return;
        }
        let is_urgent = cx.shutdown.is_stopping()
            || cx.shutdown.is_running()
                && (releases_wal || self.outage.is_source_exhausted || self.is_half_full(cx));
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            if (is_urgent || sink.is_emptied())
                && let Some((events, failure)) = sink.take_all(cx.now.instant)
            {
                for event in events {
                    self.on_rejected(cx, event, failure.clone(), None);
                }
            }
        }
    }

    pub(super) fn update_breakers(&mut self, cx: &mut Context<'_>) {
        let is_full = self.is_window_full(cx);
        let is_tight = self.is_half_full(cx);
        let total = self.unsettled(cx);
        let releases_wal = cx.pipeline.pressure.evicts();
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            if (releases_wal || is_full && sink.unsettled() > total / 4)
                && self.has_store()
                && !self.queues.store.is_full()
            {
                sink.sink.withdraw_stalled();
            }
            sink.set_saturated(is_tight && sink.unsettled() > total / 2, cx.now.instant);
            for name in sink.breakers.advance(cx.now.instant) {
                self.retry_destination(cx, index, &name);
            }
        }
    }

    /// An open breaker gives up the window. A few retries stay queued as its probes, unless they hold back the position.
    pub(super) fn evict_from_open_breakers(&mut self, cx: &mut Context<'_>) {
        for index in cx.pipeline.dispatch.indexes() {
            if !cx.may_send() || !cx.pipeline.dispatch.sink_mut(index).breakers.is_any_open() {
                continue;
            }
            let keeps_held = self.is_outage(cx) && !cx.pipeline.pressure.evicts();
            let may_probe = cx.shutdown.is_running() && !self.has_request();
            let mut probes = 0..MAX_PROBES.min(cx.pipeline.limits.window_events / 4).max(1);
            let stays = |event: &Unsettled| {
                may_probe
                    && match event.origin {
                        Origin::Probe => true,
                        Origin::Stored { .. } => probes.next().is_some(),
                        Origin::Held { .. } => keeps_held && probes.next().is_some(),
                        Origin::Live { .. } | Origin::Resent(_) => false,
                    }
            };
            let evicted = cx.pipeline.dispatch.sink_mut(index).evict(stays, cx.now.instant);
            if evicted.is_empty() {
                continue;
            }
            for (event, failure) in evicted {
                self.on_rejected(cx, event, failure, Some(0));
            }
            self.recall_blocked(cx);
        }
    }
}
