//! Derives what the core publishes on each timer tick: the relay's *state*, such as streaming,
//! blocked or halted, and the detailed *status* for `/status`. This module only reads the core's
//! parts.

use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log::debug;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::SinkIndex;

use super::context::Context;
use super::dispatch::SinkDispatcher;
use super::parking::Parker;
use super::queues::HeldFor;
use super::shutdown::Drain;
use crate::pause::PausedSink;
use crate::source::Health;
use crate::status::snapshot::SessionSnapshot;
use crate::status::state::{
    BlockedDestination, Clause, OldestUnsettledEvent, PublicationGap, ReportedFailure, SinkStatus,
    State, StateError,
};

/// The reason that is shown for an event while another instance may own the stream.
const NO_CONTACT_REASON: &str =
    "sending waits until the database answers, because another instance may have taken over";

/// The parts of the core from which the state and the status are derived.
pub(super) struct StatusView<'a> {
    pub(super) cx: &'a Context<'a>,
    pub(super) parker: &'a Parker,
    /// The source's latest report about itself: why the stream may miss new events (`gap`), what
    /// delays reading (`stall`), and why the stored state cannot be read or written
    /// (`state_error`).
    pub(super) health: &'a Health,
    /// The failure that has stopped the source until an operator acts, if there is one.
    pub(super) source_halt: Option<&'a Failure>,
}

impl StatusView<'_> {
    pub(super) fn state(&self) -> State {
        let (state, _causes) = self.state_and_causes();
        state
    }

    /// Returns the most severe state that applies, with its causes. Each [`Clause`] is one
    /// clause of the state's reason.
    fn state_and_causes(&self) -> (State, Vec<Clause>) {
        let draining = self.draining();
        if self.cx.shutdown.is_stopping()
            && let Some(stopping) = draining
        {
            return (stopping, Vec::new());
        }

        let Stops { halts, blocks } = self.stops();
        if !halts.is_empty() {
            return (State::halted_by(&halts), halts);
        }

        // `Blocked` has no field for a fix, so the stall's fix is appended to its reason. The
        // returned causes keep the two apart.
        let stall = self.health.stall.as_ref().map(ReportedFailure::of);
        let mut stall_with_fix = stall.clone();
        if let Some(ReportedFailure { error, fix: Some(fix), .. }) = &mut stall_with_fix {
            error.push_str(&format!(": {fix}"));
        }
        let with_blocks = |stall: Option<ReportedFailure>| {
            let stall = stall.map(|failure| Clause::new("", failure));
            Vec::from_iter(stall.into_iter().chain(blocks.iter().cloned()))
        };
        let causes = with_blocks(stall);
        if causes.is_empty() {
            return (draining.unwrap_or(State::Streaming), causes);
        }
        (State::blocked_by(&with_blocks(stall_with_fix)), causes)
    }

    fn stops(&self) -> Stops {
        let setback = self.cx.pipeline.setback.as_ref().map(|setback| &setback.failure);
        let Health { coverage_gap, stall, state_error, .. } = self.health;
        // The stored state counts as lost, which halts the relay, if an error in accessing it
        // stalls the source and is permanent.
        let lost_state = state_error
            .as_ref()
            .filter(|error| stall.is_some() && error.class() == FailureClass::Definite);

        let mut stops = Stops::default();
        // Each of these errors is complete by itself, so its clause has no leading text.
        for failure in
            [self.source_halt, setback, coverage_gap.as_ref(), lost_state].into_iter().flatten()
        {
            stops.halts.push(Clause::new("", ReportedFailure::of(failure)));
        }

        let queues = self.parker.queues();
        let halting_events = queues.describe_halting_events(|sink| self.sink_name(sink));
        // A halting event with a transient failure only blocks the relay. If all such events belong
        // to paused sinks, they are meant to wait, and are not reported.
        if queues.halts_for_operator() {
            stops.halts.extend(halting_events);
        } else if !halting_events.is_empty() && !queues.halts_only_paused_sinks() {
            stops.blocks.extend(halting_events);
        }

        self.add_total_outage(&mut stops);
        stops.blocks.extend(self.describe_stalled_window());
        stops
    }

    /// Returns the name of a sink. It is empty for `None`, which stands for an event without a
    /// route.
    fn sink_name(&self, sink: Option<SinkIndex>) -> String {
        sink.and_then(|sink| self.cx.pipeline.dispatch.sink_name(sink)).unwrap_or_default()
    }

    fn pause_status(&self, sink: &SinkDispatcher) -> Option<PausedSink> {
        let mut status = sink.pause_status()?;
        status.events += self.parker.queues().count_waiting_for(sink.index);
        Some(status)
    }

    /// Adds each sink's failure during a total outage. If no sink is reachable, a failure that
    /// needs an operator halts the relay. If a sink is reachable but its deliveries stall, the
    /// relay is only blocked.
    fn add_total_outage(&self, stops: &mut Stops) {
        let dispatch = &self.cx.pipeline.dispatch;
        if !dispatch.is_any_reachable() {
            for sink in dispatch.sinks() {
                let Some(failure) = sink.unexpected_outage() else { continue };
                let reported = ReportedFailure::of_delivery(&sink.name, None, failure);
                let cause = Clause::new(format!("sink `{}`", sink.name), reported);
                match failure.class() {
                    FailureClass::Transient => stops.blocks.push(cause),
                    _ => stops.halts.push(cause),
                }
            }
            return;
        }

        // This is set only if the relay has a single sink, which could not connect at startup.
        let startup_failure = self.cx.pipeline.startup_failure.as_ref();
        let mut causes = Vec::new();
        for sink in dispatch.sinks() {
            // One sink without a failure is enough to rule out a total outage.
            let Some(failure) = self.parker.why_unavailable(self.cx, sink).or(startup_failure)
            else {
                return;
            };
            let intro = if causes.is_empty() { "no destination is accepting events: " } else { "" };
            let lead = format!("{intro}sink `{}`", sink.name);
            causes.push(Clause::new(lead, ReportedFailure::of(failure)));
        }
        stops.blocks.extend(causes);
    }

    /// Returns the state together with the rest of the status that this session determines.
    pub(super) fn snapshot(&self) -> SessionSnapshot {
        let pipeline = &self.cx.pipeline;
        let queues = self.parker.queues();
        let unsettled = self.parker.unsettled_count(self.cx);
        let confirmed = self.cx.acks.confirmable_position();
        debug!(events = unsettled, %confirmed, "tick");

        let describe_gap = |gap: &Failure| PublicationGap {
            reason: gap.to_string(),
            fix: gap.known_fix().map(str::to_owned),
        };
        let sink_name = |index| pipeline.dispatch.sink_name(index).unwrap_or_default();
        let is_reachable = |index| {
            pipeline.dispatch.sinks().any(|sink| sink.index == index && !sink.is_unreachable())
        };
        let (state, state_causes) = self.state_and_causes();
        SessionSnapshot {
            state,
            state_causes,
            confirmed,
            received: self.health.server_position.max(confirmed),
            window_events: unsettled as u64,
            window_bytes: pipeline.window().reserved_bytes() as u64,
            window_full: self.is_window_stalled(),
            window_at_limit: self.parker.is_window_full(self.cx),
            can_deliver: self.can_deliver(),
            blocked_by: self.oldest_unsettled(),
            sinks: pipeline.dispatch.sinks().map(|sink| self.sink_status(sink)).collect(),
            paused: pipeline.dispatch.sinks().filter_map(|sink| self.pause_status(sink)).collect(),
            parked: queues.report(sink_name, is_reachable, self.cx.now.instant),
            wal_budget: pipeline.pressure.status,
            has_halted_events: queues.halts_for_operator(),
            publication_gap: self.health.coverage_gap.as_ref().map(describe_gap),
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
            || self.is_window_stalled();
        !is_stopped && self.cx.pipeline.dispatch.is_any_reachable()
    }

    /// Returns the state of a session that is about to end, or `None` if there is nothing to
    /// report.
    fn draining(&self) -> Option<State> {
        match self.cx.shutdown.reason()? {
            // The relay streams again in a moment.
            Drain::Reopen => None,
            Drain::SourceLost(failure) => Some(State::Starting { reason: failure.to_string() }),
            Drain::MakeWay(reason) => Some(State::Blocked { reason: reason.clone() }),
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

    /// Returns a sink's own status, completed with the destinations that held or parked events wait
    /// for.
    fn sink_status(&self, sink: &SinkDispatcher) -> SinkStatus {
        let mut status = sink.status();
        if let Some(failure) = &self.cx.pipeline.startup_failure {
            let whole_sink = None;
            status.blocked.push(BlockedDestination::new(whole_sink, failure));
        }
        status.throttled = sink.throttling(self.cx.now.instant);

        // If an operator skips all the events that opened a circuit breaker, the breaker stays open
        // although nothing waits for it. To avoid a false alarm, open breakers are shown
        // only if events wait because of a failure of this sink, or a destination is
        // blocked.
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

    /// Whether the window is full of events that can be neither sent nor parked.
    fn is_window_stalled(&self) -> bool {
        let pipeline = &self.cx.pipeline;
        let queues = self.parker.queues();
        let has_waiting_events = queues.held_count() > 0
            || pipeline.dispatch.paused_sinks().any(|sink| sink.outstanding_count() > 0);
        if !self.parker.is_window_full(self.cx) || !has_waiting_events {
            return false;
        }

        let write_failure = queues.write_failure();
        // While every sink is paused, the events are meant to wait in the source.
        if write_failure.is_none() && pipeline.dispatch.sinks().all(SinkDispatcher::is_paused) {
            return false;
        }
        // In a total outage, events are parked only under WAL pressure.
        let can_park = write_failure.is_none()
            && self.parker.has_store()
            && !queues.has_halting_events()
            && (!self.parker.is_outage(self.cx) || pipeline.pressure.can_free_window);
        !can_park && !pipeline.dispatch.sinks().any(SinkDispatcher::has_deliverable_events)
    }

    /// Says why the window is stalled. Returns nothing if it is not.
    fn describe_stalled_window(&self) -> Vec<Clause> {
        if !self.is_window_stalled() {
            return Vec::new();
        }

        let mut window = Clause::new("the window is full of events that cannot be delivered", None);
        if let Some(event) = self.oldest_unsettled() {
            window.lead += &format!(": delivery is blocked by event `{}`", event.event);
            // If the failure was first seen for another event, the text names that event too.
            // Without a failure, `reason` says what the event waits for.
            let wait = match event.failure {
                Some(_) => event.describe_other_failed_event(),
                None => event.reason,
            };
            window.lead.extend(wait.map(|wait| format!(", {wait}")));
            window.failure = event.failure;
        }
        let write_failure = self.parker.queues().write_failure().map(|error| {
            Clause::new("cannot park more events", ReportedFailure::new(error, /* fix */ None))
        });
        [window].into_iter().chain(write_failure).collect()
    }

    /// Describes the event that holds back the confirmed position. A sink has it, or else it is
    /// held in memory.
    fn oldest_unsettled(&self) -> Option<OldestUnsettledEvent> {
        let sequence_number = self.cx.acks.oldest_unsettled()?;
        let dispatch = &self.cx.pipeline.dispatch;
        for sink in dispatch.sinks() {
            let Some(mut event) = sink.describe_unsettled_event(sequence_number) else { continue };
            // The sink does not know why it is given no events.
            if !self.cx.may_send() && event.failure.is_none() && !sink.is_paused() {
                event.reason = Some(NO_CONTACT_REASON.to_owned());
            }
            return Some(event);
        }
        let (held, sink, held_for) = self.parker.queues().find_held(sequence_number)?;
        let event = OldestUnsettledEvent {
            event: held.id.clone(),
            sink: self.sink_name(sink),
            destination: held.destination.clone(),
            committed_at: Timestamp::from_micros(held.transaction.commit_time_micros),
            ..OldestUnsettledEvent::default()
        };
        Some(match held_for {
            HeldFor::Failure { event: failed_event, destination, failure } => {
                let failure = ReportedFailure::of_delivery(&event.sink, Some(destination), failure);
                event.with_failure(failed_event, failure)
            }
            HeldFor::Wait(reason) => OldestUnsettledEvent { reason: Some(reason), ..event },
        })
    }
}

#[derive(Default)]
struct Stops {
    /// The conditions that need an operator.
    halts: Vec<Clause>,
    /// The conditions that can end without an operator.
    blocks: Vec<Clause>,
}
