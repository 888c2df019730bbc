//! Derives what the core publishes on each timer tick: the relay's *state*, such as streaming, blocked or halted, and the
//! detailed *status* for `/status`. This module only reads the core's parts.
//!
//! A *halting* event is an undeliverable event that stays in memory instead of being parked, as the route setting
//! `refused: halt` demands. It holds back the confirmed position. `halted_events` lists such events, and `halted_state`
//! returns the state that they cause.

use tracing::debug;

use super::context::Context;
use super::dispatch::SinkDispatcher;
use super::parking::Parker;
use super::shutdown::Drain;
use crate::primitives::failure::{Failure, FailureClass};
use crate::primitives::timestamp::Timestamp;
use crate::relay::pause::PausedSink;
use crate::relay::report::snapshot::SessionSnapshot;
use crate::relay::report::state::{
    BlockedDestination, OldestUnsettledEvent, PublicationGap, SinkStatus, State, StateError,
    combine,
};
use crate::relay::source::Health;

/// The parts of the core that determine the status.
pub(super) struct StatusView<'a> {
    /// The state that the core's parts share. `acks` tracks which events are settled, and `shutdown` whether the session is
    /// ending. `pipeline` has what outlives a session, such as the sinks and the window.
    pub(super) cx: &'a Context<'a>,
    /// The owner of the held and parked events.
    pub(super) parker: &'a Parker,
    /// The source's latest report about itself: why the stream may miss new events (`gap`), what delays reading (`stall`),
    /// and why the stored state cannot be read or written (`state_error`).
    pub(super) health: &'a Health,
    /// The failure that has stopped the source until an operator acts, if there is one.
    pub(super) source_halt: Option<&'a Failure>,
}

impl StatusView<'_> {
    /// Collects the states that the source, parking, the sinks and the window imply, and returns the most severe one.
    pub(super) fn state(&self) -> State {
        // A setback is a failure that ended an earlier session at some position in the stream. It may recur there, so the
        // relay counts as halted until a session has read past that position.
        let setback = self.cx.pipeline.setback.as_ref().map(|setback| &setback.failure);
        let Health { gap, stall, state_error, .. } = self.health;
        // The stored state counts as lost, which halts the relay, if an error in accessing it stalls the source and is permanent. The
        // class `Definite` means that retrying cannot help.
        let lost_state = state_error
            .as_ref()
            .filter(|error| stall.is_some() && error.class() == FailureClass::Definite);
        let halts = [self.source_halt, setback, gap.as_ref(), lost_state].into_iter().flatten();
        let stall = stall.as_ref().map(|failure| State::Blocked {
            reason: failure
                .known_fix()
                .map_or(failure.to_string(), |fix| format!("{failure}: {fix}")),
        });

        let session_states =
            self.draining().into_iter().chain(halts.map(State::halted)).chain(stall);
        combine(
            session_states
                .chain(self.halting_events_state())
                .chain(self.outage())
                .chain(self.window_stalled()),
        )
    }

    /// Returns the state that halting events cause. Those that only wait for a paused sink do not block the relay.
    fn halting_events_state(&self) -> Option<State> {
        let queues = self.parker.queues();
        match queues.halted_state()? {
            State::Blocked { .. } if queues.halts_only_paused_sinks() => None,
            state => Some(state),
        }
    }

    fn pause_status(&self, sink: &SinkDispatcher) -> Option<PausedSink> {
        let mut status = sink.pause_status()?;
        status.events += self.parker.queues().count_waiting_for(sink.index);
        Some(status)
    }

    /// Returns the state during a total outage, or `None` if any sink accepts events. It is `Streaming` if every sink is paused.
    fn outage(&self) -> Option<State> {
        let dispatch = &self.cx.pipeline.dispatch;
        if !dispatch.is_any_reachable() {
            return Some(combine(dispatch.sinks().filter_map(SinkDispatcher::state)));
        }

        // If the relay has a single sink that could not connect at startup, this is the reason. It stands in for the sink's own
        // state until the sink first reports one.
        let startup_failure = self.cx.pipeline.startup_failure.as_ref();
        let mut reasons = Vec::new();
        for sink in dispatch.sinks() {
            // One sink without a failure is enough to rule out a total outage.
            let failure = self.parker.why_unavailable(self.cx, sink).or(startup_failure)?;
            reasons.push(format!("sink `{}`: {failure}", sink.name));
        }
        let reason = format!("no destination is accepting events: {}", reasons.join("; "));
        Some(State::Blocked { reason })
    }

    /// Returns the state together with the rest of the status that this session determines.
    pub(super) fn snapshot(&self) -> SessionSnapshot {
        let pipeline = &self.cx.pipeline;
        let queues = self.parker.queues();
        let unsettled = self.parker.unsettled_count(self.cx);
        let confirmed = self.cx.acks.confirmed();
        debug!(events = unsettled, unsettled, %confirmed, "tick");

        let describe_gap = |gap: &Failure| {
            PublicationGap::new(gap.to_string(), gap.known_fix().map(str::to_owned))
        };
        let sink_name = |index| pipeline.dispatch.sink_name(index).unwrap_or_default();
        let is_reachable = |index| {
            pipeline.dispatch.sinks().any(|sink| sink.index == index && !sink.is_unreachable())
        };
        SessionSnapshot {
            state: self.state(),
            confirmed,
            received: self.health.server_position.max(confirmed),
            window_events: unsettled as u64,
            window_bytes: pipeline.window().reserved_bytes() as u64,
            window_full: self.window_stalled().is_some(),
            can_deliver: self.can_deliver(),
            blocked_by: self.oldest_unsettled(),
            sinks: pipeline.dispatch.sinks().map(|sink| self.sink_status(sink)).collect(),
            paused: pipeline.dispatch.sinks().filter_map(|sink| self.pause_status(sink)).collect(),
            parked: queues.report(sink_name, is_reachable, self.cx.now.instant),
            wal_budget: pipeline.pressure.status,
            halted_events: queues.halted_events(),
            publication_gap: self.health.gap.as_ref().map(describe_gap),
            state_error: self.health.state_error.as_ref().map(|failure| StateError {
                reason: failure.to_string(),
                fix: failure.known_fix().map(str::to_owned),
                stops_delivery: self.health.stall.is_some(),
            }),
        }
    }

    /// Whether a new event would be read and sent, even if other events are blocked or halted.
    fn can_deliver(&self) -> bool {
        let Health { stall, state_error, .. } = self.health;
        let is_stalled_by_stored_state = stall.is_some() && state_error.is_some();
        let is_stopped = self.cx.shutdown.reason().is_some()
            || self.source_halt.is_some()
            || is_stalled_by_stored_state
            || self.window_stalled().is_some();
        !is_stopped && self.cx.pipeline.dispatch.is_any_reachable()
    }

    /// Returns the state of a session that is about to end, or `None` if there is nothing to report.
    fn draining(&self) -> Option<State> {
        match self.cx.shutdown.reason()? {
            // The relay streams again in a moment.
            Drain::Reopen => None,
            Drain::SourceLost(failure) => Some(State::Starting { reason: failure.to_string() }),
            Drain::Stop => {
                let reason = match self.parker.unsettled_count(self.cx) {
                    0 if self.cx.acks.in_transaction() => {
                        "reading the rest of the current transaction".to_owned()
                    }
                    0 => "confirming acknowledged events".to_owned(),
                    1 => "waiting for 1 event to be acknowledged".to_owned(),
                    events => format!("waiting for {events} events to be acknowledged"),
                };
                Some(State::Stopping { reason })
            }
        }
    }

    /// Returns a sink's own status, completed with the destinations that held or parked events wait for.
    fn sink_status(&self, sink: &SinkDispatcher) -> SinkStatus {
        let mut status = sink.status();
        if let Some(failure) = &self.cx.pipeline.startup_failure {
            // An entry without a destination stands for the whole sink.
            let whole_sink = None;
            status.blocked.push(BlockedDestination::new(whole_sink, failure));
        }
        status.throttled = sink.throttling(self.cx.now.instant);

        // If an operator skips all the events that opened a circuit breaker, the breaker stays open although nothing waits for
        // it. To avoid a false alarm, open breakers are shown only if events wait because of a failure of this sink, or a
        // destination is blocked.
        let has_failing_events =
            self.parker.queues().groups.failing_causes(sink.index).any(|cause| !cause.is_pause());
        if has_failing_events || !status.blocked.is_empty() {
            status.open_breakers = sink.open_breakers();
        }

        for blocked in self.parker.queues().blocked_destinations(sink.index) {
            if !status.blocked.iter().any(|it| it.destination == blocked.destination) {
                status.blocked.push(blocked);
            }
        }
        status
    }

    /// Returns `Blocked` if the window is full of events that can be neither sent nor parked.
    fn window_stalled(&self) -> Option<State> {
        let pipeline = &self.cx.pipeline;
        let queues = self.parker.queues();
        let has_waiting_events = queues.held_count() > 0
            || pipeline.dispatch.paused_sinks().any(|sink| sink.unsettled_count() > 0);
        if !self.parker.is_window_full(self.cx) || !has_waiting_events {
            return None;
        }

        // This is set if the store of parked events is full, or its last write has failed.
        let write_failure = queues.write_failure();
        // While every sink is paused, the events are meant to wait in the source.
        if write_failure.is_none() && pipeline.dispatch.sinks().all(SinkDispatcher::is_paused) {
            return None;
        }
        // In a total outage, events are parked only so that the slot can release WAL. Parking writes WAL itself, so the parked bytes
        // are then capped at a fraction of the released WAL.
        // `fits_cap` says that all events in memory can be parked within that cap.
        let can_park = write_failure.is_none()
            && self.parker.has_store()
            && queues.halted_state().is_none()
            && (!self.parker.is_outage(self.cx) || pipeline.pressure.fits_cap);
        if can_park || pipeline.dispatch.sinks().any(SinkDispatcher::has_deliverable_events) {
            return None;
        }

        let why = write_failure
            .map_or_else(String::new, |why| format!("; cannot park more events: {why}"));
        let blocker = self.oldest_unsettled().map_or_else(String::new, |event| {
            let reason = event.reason.map_or_else(String::new, |reason| format!(", {reason}"));
            format!(": delivery is blocked by event `{}`{reason}", event.event)
        });
        Some(State::Blocked {
            reason: format!("the window is full of events that cannot be delivered{blocker}{why}"),
        })
    }

    /// Describes the event that holds back the confirmed position. A sink has it, or else it is held in memory.
    fn oldest_unsettled(&self) -> Option<OldestUnsettledEvent> {
        let sequence_number = self.cx.acks.oldest_unsettled()?;
        let dispatch = &self.cx.pipeline.dispatch;
        if let Some(event) =
            dispatch.sinks().find_map(|sink| sink.describe_unsettled_event(sequence_number))
        {
            return Some(event);
        }
        let (event, sink, reason) = self.parker.queues().find_held(sequence_number)?;
        Some(OldestUnsettledEvent {
            event: event.id.clone(),
            sink: sink.and_then(|sink| dispatch.sink_name(sink)).unwrap_or_default(),
            destination: event.destination.clone(),
            committed_at: Timestamp::from_micros(event.transaction.commit_time_micros),
            reason: Some(reason),
        })
    }
}
