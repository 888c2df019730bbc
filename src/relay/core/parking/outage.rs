//! Recognizes an outage, in which no destination accepts events.
//!
//! Parking lets other events pass a failing destination. In an outage none could, so the events stay in the source
//! instead of being copied to the database, until there is [WAL pressure](crate::relay::core::pressure).
//! [`lookahead`](crate::relay::core::lookahead) finds a healthy destination whose
//! first event is behind the full window.

use std::time::Duration;

use tokio::time::Instant;

use super::Parker;
use crate::primitives::failure::Failure;
use crate::relay::core::context::Context;
use crate::relay::core::dispatch::Outgoing;
use crate::relay::core::unsettled::Unsettled;

/// Destinations recover moments apart. For this long after an outage, the later ones' events are not parked either.
const RECOVERY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct OutageState {
    /// As of the last sweep.
    is_active: bool,
    recovers_until: Option<Instant>,
    is_starved: bool,
    /// The source reads nothing more until all its events are settled.
    pub(super) is_source_exhausted: bool,
    /// Probes that failed because of their destination, until the lookahead takes them.
    pub(super) rejected_probes: Vec<Unsettled>,
}

impl Parker {
    pub(in crate::relay::core) fn is_outage(&self, cx: &Context<'_>) -> bool {
        cx.pipeline.dispatch.sinks().all(|sink| self.why_unavailable(cx, sink).is_some())
    }

    /// Why a sink accepts nothing. One that is reachable and has no failing destination is presumed to work.
    pub(in crate::relay::core) fn why_unavailable<'a>(
        &'a self,
        cx: &'a Context<'_>,
        sink: &'a Outgoing,
    ) -> Option<&'a Failure> {
        if !sink.is_away() && !sink.breakers.is_stalled(cx.now.instant) {
            return cx.pipeline.startup_failure.as_ref();
        }
        let mut failures = self.queues.groups.failing(sink.index).map(|cause| &cause.failure);
        sink.unavailability().or_else(|| failures.find(|it| it.is_unavailability()))
    }

    /// Dead letters are parked even during an outage, so the window will have room without a lookahead.
    pub(in crate::relay::core) fn will_park_letters(&self, cx: &Context<'_>) -> bool {
        self.queues.holds_letters() || cx.pipeline.dispatch.sinks().any(Outgoing::has_letters)
    }

    /// Whether no later event can be read until the waiting ones are stored.
    pub(in crate::relay::core) fn set_starved(&mut self, is_starved: bool) {
        self.outage.is_starved = is_starved;
    }

    pub(in crate::relay::core) fn set_source_exhausted(&mut self, is_exhausted: bool) {
        self.outage.is_source_exhausted = is_exhausted;
    }

    pub(in crate::relay::core) fn take_rejected_probes(&mut self) -> Vec<Unsettled> {
        std::mem::take(&mut self.outage.rejected_probes)
    }

    /// Retries every destination as soon as an outage ends.
    pub(super) fn track_outage(&mut self, cx: &Context<'_>) {
        let is_outage = self.is_outage(cx);
        if std::mem::replace(&mut self.outage.is_active, is_outage) && !is_outage {
            self.outage.recovers_until = Some(cx.now.instant + RECOVERY);
            self.queues.groups.retry_now(cx.now.instant, |_| true);
        }
    }

    /// How many bytes may be stored for unavailable destinations. A skip applies to stored events.
    pub(super) fn outage_allowance(&self, cx: &Context<'_>) -> u64 {
        let is_recovering = self.outage.recovers_until.is_some_and(|until| cx.now.instant < until);
        let is_suspended = (self.outage.is_active || is_recovering || self.is_outage(cx))
            && !self.outage.is_starved
            && !self.has_skip_request();
        if is_suspended { cx.pipeline.pressure.allowance } else { u64::MAX }
    }
}
