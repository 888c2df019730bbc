//! Applies an operator's pauses to the sinks, and evicts the events of paused sinks, so that they
//! do not fill the window.
//!
//! A paused sink counts as unreachable, so the rules of an [outage](super::outage) decide whether
//! its events may be parked.

use super::Parker;
use super::rejection::FailureOrigin;
use crate::core::context::Context;
use crate::pause::PausedSink;

impl Parker {
    /// Pauses the listed sinks, and resumes all others.
    pub(in crate::core) fn set_pauses(&mut self, cx: &mut Context<'_>, pauses: &[PausedSink]) {
        let mut paused_sinks = Vec::new();
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            if let Some(pause) = pauses.iter().find(|pause| pause.sink == sink.name) {
                sink.pause(pause.clone());
                paused_sinks.push(index);
            } else if sink.is_paused() {
                sink.resume();
                let every_destination = "";
                self.retry_destination(cx, index, every_destination);
            }
        }
        self.queues.set_paused_sinks(paused_sinks);
    }

    /// Whether the events of paused sinks are being evicted. That is useful only if another sink
    /// can deliver meanwhile, or if the WAL budget is exceeded. It also needs a store, and a
    /// session that has not lost its source.
    pub(in crate::core) fn evicts_paused_events(&self, cx: &Context<'_>) -> bool {
        self.has_store()
            && cx.shutdown.is_connected()
            && (cx.pipeline.dispatch.is_any_reachable() || cx.pipeline.pressure.requires_eviction())
    }

    /// Withdraws the events that are stuck in the clients of paused sinks, and evicts the unsent
    /// ones if that is useful.
    pub(super) fn drain_paused_sinks(&mut self, cx: &mut Context<'_>) {
        let evicts = self.evicts_paused_events(cx);
        for index in cx.pipeline.dispatch.indexes() {
            let sink = cx.pipeline.dispatch.sink_mut(index);
            // Only a paused sink has this failure, which says why its events wait.
            let Some(failure) = sink.pause_failure().cloned() else { continue };
            sink.withdraw_stuck_events();
            if evicts {
                for event in sink.take_unsent(cx.now.instant) {
                    self.on_rejected(cx, event, failure.clone(), FailureOrigin::BlockedDestination);
                }
            }
        }
    }
}
