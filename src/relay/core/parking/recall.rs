//! Takes unsent events back from the sinks, so that they neither overtake a failed event nor fill the window.
//!
//! An event is *recalled* if its key or destination is blocked, and *evicted* if its sink is unreachable or its circuit
//! breaker is open. Either way, it then waits in memory or in the store. The parker does this after rejections, and
//! periodically. A *probe* is an event that stays queued to test whether a failing destination has recovered. There is *WAL
//! pressure* when waiting events must be parked because the slot's lag exceeds its budget.
//!
//! The *parker* is the part of the core that holds and parks events. An event's `origin` says where it came from: directly
//! from the source (`Live`), from memory or the store for a retry (`Held`, `Stored`), from the lookahead (`Probe`), or from
//! a resend, which knows it by a *ticket*. A *group* is the keys that wait for one destination for the same reason.

use super::Parker;
use super::rejection::FailureOrigin;
use crate::primitives::failure::Failure;
use crate::relay::core::context::Context;
use crate::relay::core::queues::MAX_PROBES_PER_SINK;
use crate::relay::core::resent;
use crate::relay::core::unsettled::{Origin, Unsettled};

impl Parker {
    /// Takes back from the sinks the unsent events that follow a rejected one, or whose destination is blocked.
    pub(in crate::relay::core) fn recall_blocked(&mut self, cx: &mut Context<'_>) {
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            let queues = &self.queues;
            let resend = &cx.resending.reporter;
            if queues.is_empty() && !sink.has_blocked_destinations() && resend.in_flight() == 0 {
                continue;
            }

            let must_wait = |unsettled: &Unsettled| {
                if queues.must_recall(unsettled.queue(), unsettled.origin, unsettled.place) {
                    return true;
                }
                // A resent event is also recalled if the resend has paused its key, or no longer wants the event.
                let Origin::Resent(ticket) = unsettled.origin else { return false };
                resend.must_withhold(ticket, unsettled.event.ordering_key)
            };
            for (event, reason) in sink.take_waiting(must_wait, cx.now.instant) {
                self.on_recalled(cx, event, reason);
            }
        }
    }

    /// Makes a recalled event wait. `reason` is the failure of its destination, or `None` if the event only has to wait
    /// behind an earlier one of its key.
    fn on_recalled(&mut self, cx: &mut Context<'_>, event: Unsettled, reason: Option<Failure>) {
        if let Some(failure) = reason {
            return self.on_rejected(cx, event, failure, FailureOrigin::BlockedDestination);
        }
        match event.origin {
            Origin::Live { .. } | Origin::Held { .. } => {
                let group = self.group_of_key(&event.event, event.place);
                self.hold_or_send(cx, event, group);
            }
            Origin::Stored { .. } => self.queues.on_recalled(event.origin, event.place),
            Origin::Resent(ticket) => resent::on_blocked(cx, self, ticket, &event),
            // The next session reads a probe of the lookahead again, so it can be dropped.
            Origin::Probe => {}
        }
    }

    /// Evicts the events of unreachable sinks once they threaten to fill the window, stall the source or delay a stop.
    /// During a total outage, that would help no other sink, so it is done only under WAL pressure.
    pub(super) fn evict_from_unreachable_sinks(&mut self, cx: &mut Context<'_>) {
        let has_wal_pressure = cx.pipeline.pressure.requires_eviction();
        let can_park = self.has_store() && !self.queues.store.is_full();
        if !can_park || (self.is_outage(cx) && !has_wal_pressure) {
            return;
        }

        // An exhausted source reads nothing more until all its events are settled. `is_half_full` refers to the window.
        let holds_up_source =
            has_wal_pressure || self.outage.is_source_exhausted || self.is_half_full(cx);
        let is_urgent = cx.shutdown.is_stopping() || (cx.shutdown.is_running() && holds_up_source);
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            if (is_urgent || sink.is_evicting())
                && let Some((events, failure)) = sink.evict_all(cx.now.instant)
            {
                for event in events {
                    self.on_rejected(cx, event, failure.clone(), FailureOrigin::BlockedDestination);
                }
            }
        }
    }

    /// Opens the circuit breakers that are due, and retries the destinations whose `Retry-After` has ended. A sink that
    /// crowds the window also withdraws the events of its hanging partitions, so that they can be parked.
    pub(super) fn update_breakers(&mut self, cx: &mut Context<'_>) {
        let is_full = self.is_window_full(cx);
        let is_half_full = self.is_half_full(cx);
        let total = self.unsettled_count(cx);
        let has_wal_pressure = cx.pipeline.pressure.requires_eviction();
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            let crowds_window = is_full && sink.unsettled_count() > total / 4;
            let can_park = self.has_store() && !self.queues.store.is_full();
            if (has_wal_pressure || crowds_window) && can_park {
                sink.sink.withdraw_stalled();
            }

            // The status reports a sink as slow if it stays saturated.
            let is_saturated = is_half_full && sink.unsettled_count() > total / 2;
            sink.set_saturated(is_saturated, cx.now.instant);

            for name in sink.breakers.advance(cx.now.instant) {
                self.retry_destination(cx, index, &name);
            }
        }
    }

    /// Evicts the unsent events of open breakers, to free the window. A few retries stay queued as probes.
    pub(super) fn evict_from_open_breakers(&mut self, cx: &mut Context<'_>) {
        for index in cx.pipeline.dispatch.indexes() {
            if !cx.may_send() || !cx.pipeline.dispatch.sink_mut(index).breakers.is_any_open() {
                continue;
            }

            // A held event keeps the position from advancing, which is harmless only in a total outage without WAL pressure.
            let held_may_probe = self.is_outage(cx) && !cx.pipeline.pressure.requires_eviction();
            // No probe stays during a stop, or while an operator's request is pending.
            let may_probe = cx.shutdown.is_running() && !self.has_request();
            // Probes may take a quarter of the window, and one is always allowed.
            let mut probes_left =
                MAX_PROBES_PER_SINK.min(cx.pipeline.limits.window_events / 4).max(1);
            let stays = |event: &Unsettled| {
                if !may_probe {
                    return false;
                }
                let is_candidate = match event.origin {
                    // The lookahead limits its own probes.
                    Origin::Probe => return true,
                    Origin::Stored { .. } => true,
                    Origin::Held { .. } => held_may_probe,
                    Origin::Live { .. } | Origin::Resent(_) => false,
                };
                if !is_candidate || probes_left == 0 {
                    return false;
                }
                probes_left -= 1;
                true
            };

            let evicted = cx
                .pipeline
                .dispatch
                .sink_mut(index)
                .evict_from_open_breakers(stays, cx.now.instant);
            if evicted.is_empty() {
                continue;
            }
            for (event, failure) in evicted {
                self.on_rejected(cx, event, failure, FailureOrigin::OpenBreaker);
            }
            self.recall_blocked(cx);
        }
    }
}
