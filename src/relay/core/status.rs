//! Derives the relay's state and status from the parts of the core. Changes nothing.

use tracing::debug;

use super::context::Context;
use super::dispatch::Outgoing;
use super::parking::Parker;
use super::shutdown::Drain;
use crate::primitives::failure::{Class, Failure};
use crate::primitives::timestamp::Timestamp;
use crate::relay::report::snapshot::SessionSnapshot;
use crate::relay::report::state::{
    BlockedDestination, HoldsBack, PublicationGap, SinkStatus, State, StateError, combine,
};
use crate::relay::source::Health;

pub(super) struct StatusView<'a> {
    pub(super) cx: &'a Context<'a>,
    pub(super) parker: &'a Parker,
    pub(super) health: &'a Health,
    pub(super) source_halt: Option<&'a Failure>,
}

impl StatusView<'_> {
    pub(super) fn state(&self) -> State {
        let setback = self.cx.pipeline.setback.as_ref().map(|setback| &setback.failure);
        let Health { gap, stall, state_error, .. } = self.health;
        let lost_state =
            state_error.as_ref().filter(|it| stall.is_some() && it.class() == Class::Definite);
        let halts = [self.source_halt, setback, gap.as_ref(), lost_state].into_iter().flatten();
        let stall = stall.as_ref().map(|failure| State::Blocked {
            reason: failure
                .known_fix()
                .map_or(failure.to_string(), |fix| format!("{failure}: {fix}")),
        });
        let own = self.draining().into_iter().chain(halts.map(State::halted)).chain(stall);
        combine(
            own.chain(self.parker.queues().halted_state())
                .chain(self.outage())
                .chain(self.window_stalled()),
        )
    }

    /// A failing sink determines the state only if no other sink accepts events.
    fn outage(&self) -> Option<State> {
        let dispatch = &self.cx.pipeline.dispatch;
        if !dispatch.is_any_reachable() {
            return Some(combine(dispatch.sinks().filter_map(Outgoing::state)));
        }
        let reason = |sink: &Outgoing| {
            let failure = self.parker.why_unavailable(self.cx, sink).or(self
                .cx
                .pipeline
                .startup_failure
                .as_ref())?;
            Some(format!("sink `{}`: {failure}", sink.name))
        };
        let reasons: Vec<String> = dispatch.sinks().map(reason).collect::<Option<_>>()?;
        let reason = format!("no destination is accepting events: {}", reasons.join("; "));
        Some(State::Blocked { reason })
    }

    pub(super) fn snapshot(&self) -> SessionSnapshot {
        let pipeline = &self.cx.pipeline;
        let queues = self.parker.queues();
        let unsettled = self.parker.unsettled(self.cx);
        let confirmed = self.cx.marks.confirmed();
        debug!(unsettled, %confirmed, "tick");
        let gap = |gap: &Failure| {
            PublicationGap::new(gap.to_string(), gap.known_fix().map(str::to_owned))
        };
        let sink_name = |index| pipeline.dispatch.name(index).unwrap_or_default();
        let is_reachable =
            |index| pipeline.dispatch.sinks().any(|sink| sink.index == index && !sink.is_away());
        SessionSnapshot {
            state: self.state(),
            confirmed,
            received: self.health.heard.max(confirmed),
            window_events: unsettled as u64,
            window_bytes: pipeline.window().held() as u64,
            window_full: self.window_stalled().is_some(),
            can_deliver: self.can_deliver(),
            blocked_by: self.oldest_unsettled(),
            sinks: pipeline.dispatch.sinks().map(|sink| self.sink_status(sink)).collect(),
            parked: queues.report(sink_name, is_reachable, self.cx.now.instant),
            wal_budget: pipeline.pressure.status,
            halted_events: queues.halted_events(),
            publication_gap: self.health.gap.as_ref().map(gap),
            state_error: self.health.state_error.as_ref().map(|failure| StateError {
                reason: failure.to_string(),
                fix: failure.known_fix().map(str::to_owned),
                stops_delivery: self.health.stall.is_some(),
            }),
        }
    }

    fn can_deliver(&self) -> bool {
        let Health { stall, state_error, .. } = self.health;
        let is_stopped = self.cx.shutdown.reason().is_some()
            || self.source_halt.is_some()
            || stall.is_some() && state_error.is_some()
            || self.window_stalled().is_some();
        !is_stopped && self.cx.pipeline.dispatch.is_any_reachable()
    }

    fn draining(&self) -> Option<State> {
        match self.cx.shutdown.reason()? {
            // The relay streams again in a moment.
            Drain::Reopen => None,
            Drain::SourceLost(failure) => Some(State::Starting { reason: failure.to_string() }),
            Drain::Stop => {
                let reason = match self.parker.unsettled(self.cx) {
                    0 if self.cx.marks.in_transaction() => {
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

    fn sink_status(&self, sink: &Outgoing) -> SinkStatus {
        let mut status = sink.status();
        status.blocked.extend(
            self.cx.pipeline.startup_failure.iter().map(|it| BlockedDestination::new(None, it)),
        );
        status.throttled = sink.throttling(self.cx.now.instant);
        // A breaker whose events were all skipped stays open, but affects nothing.
        if self.parker.queues().groups.failing(sink.index).next().is_some()
            || !status.blocked.is_empty()
        {
            status.open_breakers = sink.open_breakers();
        }
        for blocked in self.parker.queues().blocked(sink.index) {
            if !status.blocked.iter().any(|it| it.destination == blocked.destination) {
                status.blocked.push(blocked);
            }
        }
        status
    }

    /// The state if the window is full of events that can be neither sent nor parked.
    fn window_stalled(&self) -> Option<State> {
        let pipeline = &self.cx.pipeline;
        let queues = self.parker.queues();
        if !self.parker.is_window_full(self.cx) || queues.held_count() == 0 {
            return None;
        }
        let why = queues.write_failure();
        let can_park = why.is_none()
            && self.parker.has_store()
            && queues.halted_state().is_none()
            && (!self.parker.is_outage(self.cx) || pipeline.pressure.fits_cap);
        if can_park || pipeline.dispatch.sinks().any(Outgoing::is_moving) {
            return None;
        }
        let why = why.map_or_else(String::new, |why| format!("; cannot park more events: {why}"));
        let blocker = self.oldest_unsettled().map_or_else(String::new, |event| {
            let reason = event.reason.map_or_else(String::new, |reason| format!(", {reason}"));
            format!(": delivery is blocked by event `{}`{reason}", event.event)
        });
        Some(State::Blocked {
            reason: format!("the window is full of events that cannot be delivered{blocker}{why}"),
        })
    }

    fn oldest_unsettled(&self) -> Option<HoldsBack> {
        let number = self.cx.marks.oldest()?;
        let dispatch = &self.cx.pipeline.dispatch;
        if let Some(event) = dispatch.sinks().find_map(|sink| sink.holds_back(number)) {
            return Some(event);
        }
        let (event, sink, reason) = self.parker.queues().find_held(number)?;
        Some(HoldsBack {
            event: event.id.clone(),
            sink: sink.and_then(|sink| dispatch.name(sink)).unwrap_or_default(),
            destination: event.destination.clone(),
            committed_at: Timestamp::from_micros(event.transaction.commit_time_micros),
            reason: Some(reason),
        })
    }
}
