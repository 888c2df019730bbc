//! Recognizes a total outage, and suspends parking while it lasts.
//!
//! Parking lets the events for healthy destinations pass those for a failing one. A total outage
//! has no healthy destination, so the events stay in the source until the [WAL
//! budget](crate::core::pressure) is exceeded.

use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use tokio::time::Instant;

use super::Parker;
use crate::core::context::Context;
use crate::core::dispatch::SinkDispatcher;
use crate::core::unsettled::Unsettled;

/// Parking stays suspended for this long after an outage, because the other destinations usually
/// recover moments later.
const RECOVERY_GRACE_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct OutageState {
    /// Whether there was an outage at the last call of [`Parker::track_outage`].
    is_active: bool,
    grace_period_ends_at: Option<Instant>,
    /// Whether the relay cannot read on until the held events are parked. Either they take the
    /// memory that the lookahead needs, or the source waits for them to settle. They are then
    /// parked despite the outage, so that the relay can look for a working destination.
    is_starved: bool,
    pub(super) is_source_exhausted: bool,
    /// The lookahead probes that failed because of their destination. They stay here until the
    /// lookahead takes them for a retry.
    pub(super) rejected_probes: Vec<Unsettled>,
}

impl Parker {
    /// Whether there is a total outage right now.
    pub(in crate::core) fn is_outage(&self, cx: &Context<'_>) -> bool {
        cx.pipeline.dispatch.sinks().all(|sink| self.why_unavailable(cx, sink).is_some())
    }

    /// Why a sink accepts no events, or `None` if no such reason is known.
    pub(in crate::core) fn why_unavailable<'a>(
        &'a self,
        cx: &'a Context<'_>,
        sink: &'a SinkDispatcher,
    ) -> Option<&'a Failure> {
        if !sink.is_unreachable() && !sink.breakers.is_stalled(cx.now.instant) {
            // The sink is presumed to work, unless it could not connect at startup. That failure is
            // recorded only for a relay's sole sink, and cleared once the sink reports its state.
            return cx.pipeline.startup_failure.as_ref();
        }
        // Prefer the sink's own report. Otherwise, search the failures of the events that wait for
        // this sink for one that means "unavailable" rather than "rejected".
        let mut failures =
            self.queues.groups.failing_causes(sink.index).map(|cause| &cause.failure);
        sink.unavailability().or_else(|| failures.find(|it| it.is_unavailability()))
    }

    /// Whether any dead letters are in memory. Unlike other events, they are parked even during an
    /// outage. That frees room in the window, so the core need not start a lookahead in order
    /// to read on.
    pub(in crate::core) fn will_park_dead_letters(&self, cx: &Context<'_>) -> bool {
        self.queues.holds_dead_letters()
            || cx.pipeline.dispatch.sinks().any(SinkDispatcher::has_unstored_dead_letters)
    }

    /// Records whether reading has to wait until the held events are stored.
    pub(in crate::core) fn set_starved(&mut self, is_starved: bool) {
        self.outage.is_starved = is_starved;
    }

    pub(in crate::core) fn set_source_exhausted(&mut self, is_exhausted: bool) {
        self.outage.is_source_exhausted = is_exhausted;
    }

    pub(in crate::core) fn take_rejected_probes(&mut self) -> Vec<Unsettled> {
        std::mem::take(&mut self.outage.rejected_probes)
    }

    /// Records whether there is an outage, and retries every destination as soon as one ends.
    pub(super) fn track_outage(&mut self, cx: &Context<'_>) {
        let is_outage = self.is_outage(cx);
        let was_outage = self.outage.is_active;
        self.outage.is_active = is_outage;
        if was_outage && !is_outage {
            self.outage.grace_period_ends_at = Some(cx.now.instant + RECOVERY_GRACE_PERIOD);
            self.queues.groups.retry_now(cx.now.instant, |_| true);
        }
    }

    /// Whether the events of unavailable destinations must stay in memory, as they do in a total
    /// outage without WAL pressure.
    ///
    /// Parking is not suspended while an operator's request to skip events is pending. That request
    /// searches the store, so the held events must be written there first.
    pub(super) fn is_parking_suspended(&self, cx: &Context<'_>) -> bool {
        let is_recovering =
            self.outage.grace_period_ends_at.is_some_and(|until| cx.now.instant < until);
        (self.outage.is_active || is_recovering || self.is_outage(cx))
            && !self.outage.is_starved
            && !self.has_skip_request()
            && !cx.pipeline.pressure.allows_parking
    }
}
