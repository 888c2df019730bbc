//! Keeps an operator's pause of one sink, and tracks whether the sink is drained.
//!
//! The pause is separate from the sink's own updates, so that a reconnect cannot end it.
//!
//! The dispatcher's `order` has the events in flight. Its `unanswered` has the transmitted events
//! that it has stopped waiting for, but that may still reach the broker.

use pgoutbox_primitives::advice::RESUME;
use pgoutbox_primitives::failure::{Failure, FailureScope};
use pgoutbox_primitives::log::info;
use pgoutbox_sink::Recall;
use tokio::time::Instant;

use super::SinkDispatcher;
use crate::core::unsettled::Unsettled;
use crate::pause::{PAUSED_CODE, PausedSink};

#[derive(Debug)]
pub(super) struct ActivePause {
    details: PausedSink,
    /// Why the sink's events wait. The failure is transient, so that no route's policy discards
    /// them.
    failure: Failure,
}

impl SinkDispatcher {
    /// Pauses the sink, or updates the details of its pause.
    pub fn pause(&mut self, details: PausedSink) {
        let sink = &self.name;
        if !self.is_paused() {
            let reason = details.reason.as_deref().unwrap_or("");
            info!(sink, by = details.operator, reason, "sink paused");
        }
        let failure = Failure::transient(format!("an operator paused sink `{sink}`"))
            .code(PAUSED_CODE)
            .with_scope(FailureScope::Sink)
            .fix(format!("resume it: `{}`", RESUME.with_args(["--sink", sink.as_str()])));
        self.pause = Some(ActivePause { details, failure });
    }

    /// Ends the pause, and any backoff from before it.
    pub fn resume(&mut self) {
        info!(sink = self.name, "sink resumed");
        self.pause = None;
        self.end_backoffs();
    }

    pub fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    /// The failure that says why the sink's events wait, if the sink is paused.
    pub fn pause_failure(&self) -> Option<&Failure> {
        self.pause.as_ref().map(|pause| &pause.failure)
    }

    /// Describes the pause, if there is one. `PausedSink::events` counts only the events that are
    /// queued here or in flight, and that the confirmed position waits for.
    pub fn pause_status(&self) -> Option<PausedSink> {
        let details = self.pause.as_ref()?.details.clone();
        let events = self.origins().filter(|origin| origin.number().is_some()).count() as u64;
        let in_doubt = self.unanswered.count();
        Some(PausedSink { is_drained: self.is_drained(), events, in_doubt, ..details })
    }

    /// Whether the sink's client has nothing left to transmit, not even from an earlier session.
    pub fn is_drained(&self) -> bool {
        !self.unanswered.is_any_in_client() && !self.order.is_any_in_flight(|_| true)
    }

    /// Withdraws the events in flight if their broker is down or hangs. The client would otherwise
    /// transmit them as soon as the broker returns, in the middle of the pause.
    pub fn withdraw_stuck_events(&mut self) {
        if self.is_drained() {
            return;
        }
        let reason = if self.is_down() { Recall::Outage } else { Recall::Stalled };
        self.sink.recall(reason);
    }

    /// Records in `status` what has become of the events that this paused sink had in flight when
    /// the last session ended. The updates stay in the mailbox for the next session.
    pub fn describe_pause_between_sessions(&self, status: &mut PausedSink) {
        // Add the last session's events in flight to the unanswered ones, except those that the
        // sink has withdrawn unsent, and then apply the updates that have arrived since. This uses
        // a copy, because the next session applies the same updates.
        let mut unanswered = self.unanswered.clone();
        for id in self.order.in_flight_ids() {
            if !self.withdrawn.contains(&id)
                && let Some(delivery) = self.order.get(id)
            {
                unanswered.abandon(id, delivery.event.place);
            }
        }
        self.mailbox.peek(|update| unanswered.on_update(update));

        status.is_drained = !unanswered.is_any_in_client();
        status.in_doubt = unanswered.count();
    }

    /// Removes and returns all events that are not in flight.
    pub fn take_unsent(&mut self, now: Instant) -> Vec<Unsettled> {
        let events = self.order.take_if(now, |_event, _is_lane_closed| true);
        self.prune_slots();
        events
    }
}
