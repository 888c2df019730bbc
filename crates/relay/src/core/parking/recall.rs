//! Takes unsent events back from the sinks, so that they neither overtake a failed event nor fill
//! the window.
//!
//! The parker recalls and evicts events after rejections, and periodically. A few retried events
//! stay queued as test events, to show when their destination has recovered.

use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink::Recall;

use super::Parker;
use super::rejection::FailureOrigin;
use crate::core::context::Context;
use crate::core::queues::MAX_PROBES_PER_SINK;
use crate::core::resend_outcomes;
use crate::core::unsettled::{Origin, Unsettled};

impl Parker {
    /// Takes back from the sinks the unsent events that follow a rejected one, or whose destination
    /// is blocked.
    pub(in crate::core) fn recall_blocked(&mut self, cx: &mut Context<'_>) {
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            let queues = &self.queues;
            let resend = &cx.resend_watch.notifier;
            // Skip the scan of the sink's events if none of them could have a reason to wait.
            if queues.is_empty() && !sink.has_blocked_destinations() && resend.in_flight() == 0 {
                continue;
            }

            let must_wait = |unsettled: &Unsettled| {
                if queues.must_recall(unsettled.queue(), unsettled.origin, unsettled.place) {
                    return true;
                }
                // A resent event is also recalled if the resend has stopped sending its key, or no
                // longer wants the event.
                let Origin::Resent { ticket, .. } = unsettled.origin else { return false };
                resend.must_withhold(ticket, unsettled.event.ordering_key)
            };
            for (event, reason) in sink.take_waiting(must_wait, cx.now.instant) {
                self.on_recalled(cx, event, reason);
            }
        }
    }

    /// Decides what becomes of a recalled event. `reason` is the failure of its destination, or
    /// `None` if the event was recalled because of an earlier one of its key.
    fn on_recalled(&mut self, cx: &mut Context<'_>, event: Unsettled, reason: Option<Failure>) {
        if let Some(failure) = reason {
            return self.on_rejected(cx, event, failure, FailureOrigin::BlockedDestination);
        }
        match event.origin {
            Origin::Live { .. } | Origin::Held { .. } => {
                // The event is held in the group that blocks its key. If there is no such group, it
                // is sent after all.
                let group = self.group_of_key(&event.event, event.place);
                self.hold_or_send(cx, event, group);
            }
            // The event is still in the store, so its queue only has to note that it must be loaded
            // again.
            Origin::Stored { .. } => self.queues.on_recalled(event.origin, event.place),
            Origin::Resent { ticket, .. } => resend_outcomes::on_blocked(cx, self, ticket, &event),
            // Dropping a lookahead probe loses nothing. A session never confirms what its lookahead
            // has read, so the source will deliver the event again after the session is reopened.
            Origin::LookaheadProbe => {}
        }
    }

    /// Evicts the events of unreachable sinks once they threaten to fill the window, stall the
    /// source, keep large parked events from being loaded, or delay a stop. During a total outage,
    /// that would help no other sink, so it is done only under WAL pressure.
    pub(super) fn evict_from_unreachable_sinks(&mut self, cx: &mut Context<'_>) {
        let has_wal_pressure = cx.pipeline.pressure.requires_eviction();
        let can_park = self.has_store() && !self.queues.store.is_full();
        if !can_park || (self.is_outage(cx) && !has_wal_pressure) {
            return;
        }

        let holds_up_source =
            has_wal_pressure || self.outage.is_source_exhausted || self.is_half_full(cx);
        let holds_up_others = holds_up_source || self.queues.awaits_large_events();
        let is_urgent = cx.shutdown.is_stopping() || (cx.shutdown.is_running() && holds_up_others);
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            // Once an eviction has begun, it is repeated until the sink recovers, because the
            // events that were in flight return to their lanes only later. `evict_all`
            // returns `None` for a reachable sink.
            if (is_urgent || sink.is_evicting())
                && let Some((events, failure)) = sink.evict_all(cx.now.instant)
            {
                for event in events {
                    self.on_rejected(cx, event, failure.clone(), FailureOrigin::BlockedDestination);
                }
            }
        }
    }

    /// Opens the circuit breakers that are due, and retries the destinations whose `Retry-After`
    /// has ended.
    ///
    /// This method also withdraws the timed-out events of a sink's stalled partitions, so that they
    /// can be parked. That happens under WAL pressure, if a large parked event waits for those
    /// that are loaded, or if the window is full and over a quarter of the events in it are that
    /// sink's.
    pub(super) fn update_breakers(&mut self, cx: &mut Context<'_>) {
        let is_full = self.is_window_full(cx);
        let is_half_full = self.is_half_full(cx);
        let total = self.unsettled_count(cx);
        let is_urgent =
            cx.pipeline.pressure.requires_eviction() || self.queues.awaits_large_events();
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            let crowds_window = is_full && sink.outstanding_count() > total / 4;
            let can_park = self.has_store() && !self.queues.store.is_full();
            if (is_urgent || crowds_window) && can_park {
                // `sink.sink` is the broker's client.
                sink.sink.recall(Recall::Stalled);
            }

            // A sink is *saturated* if the window is at least half full, and most of the events in
            // it are this sink's. The status reports the sink as slow if that lasts.
            let is_saturated = is_half_full && sink.outstanding_count() > total / 2;
            sink.set_saturated(is_saturated, cx.now.instant);

            for name in sink.breakers.advance(cx.now.instant) {
                self.retry_destination(cx, index, &name);
            }
        }
    }

    /// Evicts the unsent events of open breakers, to free the window.
    pub(super) fn evict_from_open_breakers(&mut self, cx: &mut Context<'_>) {
        for index in cx.pipeline.dispatch.indexes() {
            if !cx.may_send() || !cx.pipeline.dispatch.sink_mut(index).breakers.is_any_open() {
                continue;
            }

            // A held event is not parked while it serves as a test event, so it holds back the
            // confirmed position. That is harmless only in a total outage without WAL
            // pressure, when it would not be parked anyway.
            let may_test_with_held =
                self.is_outage(cx) && !cx.pipeline.pressure.requires_eviction();
            // A stop, and an operator's request such as `parked skip`, wait until all running
            // retries have ended. A test event is such a retry and would delay them, so
            // no test event stays queued then.
            let may_test = cx.shutdown.is_running() && !self.has_request();
            // Test events have the same limit as the probes of failure groups. They may take at
            // most a quarter of the window, but a single one is always allowed.
            let mut test_events_left =
                MAX_PROBES_PER_SINK.min(cx.pipeline.limits.window_events / 4).max(1);
            let stays = |event: &Unsettled| {
                if !may_test {
                    return false;
                }
                let is_candidate = match event.origin {
                    // The lookahead limits its own probes.
                    Origin::LookaheadProbe => return true,
                    Origin::Stored { .. } => true,
                    Origin::Held { .. } => may_test_with_held,
                    Origin::Live { .. } | Origin::Resent { .. } => false,
                };
                if !is_candidate || test_events_left == 0 {
                    return false;
                }
                test_events_left -= 1;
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
            // The evicted events now block their keys, so take back the later events of those keys
            // too.
            self.recall_blocked(cx);
        }
    }
}
