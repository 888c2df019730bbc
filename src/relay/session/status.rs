//! What a session publishes: its state, its figures, and that it is alive.

use tokio::time::Instant;
use tracing::debug;

use super::{Phase, Session};
use crate::relay::outgoing::Outgoing;
use crate::relay::state::{HoldsBack, PublicationGap, SinkStatus, State, combine};
use crate::routing::SinkIndex;
use crate::timestamp::Timestamp;

impl Session<'_> {
    /// One state for everything that decides it.
    pub(super) fn state(&self) -> State {
        let own = match &self.phase {
            // After a renewal it streams again in a moment.
            Phase::Running | Phase::Renewing => None,
            Phase::Stopping => {
                let reason = match self.unsettled() {
                    0 if self.marks.in_transaction() => {
                        "reading the rest of the current transaction".to_owned()
                    }
                    0 => "confirming acknowledged events".to_owned(),
                    1 => "waiting for 1 event to be acknowledged".to_owned(),
                    events => format!("waiting for {events} events to be acknowledged"),
                };
                Some(State::Stopping { reason })
            }
            Phase::Lost(failure) => Some(State::Starting { reason: failure.to_string() }),
        };
        let gap = self.source.health().gap;
        let setback = self.relay.setback.as_ref().map(|setback| &setback.failure);
        let halts = [self.source_halt.as_ref(), setback, gap.as_ref()].into_iter().flatten();
        let own = own.into_iter().chain(halts.map(State::halted));
        combine(own.chain(self.parking.state()).chain(self.full()).chain(self.sinks_state()))
    }

    /// A sink that is away is the relay's state only while no other one is well.
    fn sinks_state(&self) -> impl Iterator<Item = State> + '_ {
        let sinks = &self.relay.outgoing;
        let is_any_well = sinks.iter().any(|sink| !sink.is_away());
        sinks.iter().filter_map(Outgoing::state).filter(move |_| !is_any_well)
    }

    fn sinks_status(&self) -> Vec<SinkStatus> {
        let with_refusals = |outgoing: &Outgoing| {
            let mut status = outgoing.status();
            for refusal in self.parking.blocked(outgoing.index) {
                if !status.blocked.iter().any(|it| it.destination == refusal.destination) {
                    status.blocked.push(refusal);
                }
            }
            status
        };
        self.relay.outgoing.iter().map(with_refusals).collect()
    }

    /// The window is full of events that can neither be sent nor written.
    fn full(&self) -> Option<State> {
        let source = &self.relay.config.source;
        // The last eighth may be less than one buffer.
        let has_room = self.unsettled() < source.window_events
            && self.relay.window.held() < source.window_bytes - source.window_bytes / 8;
        let why = self.parking.why_not_written();
        let may_write = why.is_none() && self.keeper.is_some() && self.parking.state().is_none();
        if has_room || self.parking.waiting() == 0 || may_write {
            return None;
        }
        // What is under way makes room in a moment, and the oldest event may be one of that.
        if self.relay.outgoing.iter().any(Outgoing::is_moving) {
            return None;
        }
        let why = why.map_or_else(String::new, |why| format!("; cannot park more events: {why}"));
        let waits = self.holds_back().map(|event| {
            let reason = event.reason.map_or_else(String::new, |reason| format!(", {reason}"));
            format!(": delivery is blocked by event `{}`{reason}", event.event)
        });
        let waits = waits.unwrap_or_default();
        Some(State::Blocked {
            reason: format!("the window is full of events that cannot be delivered{waits}{why}"),
        })
    }

    pub(super) fn publish(&mut self) {
        let state = self.state();
        let (health, holds_back) = (self.source.health(), self.holds_back());
        let (unsettled, confirmed) = (self.unsettled(), self.marks.confirmed());
        let is_full = self.full().is_some();
        let sinks = &self.relay.config.sinks;
        let name = |sink: SinkIndex| sinks.get(usize::from(sink.0)).map(|(name, _)| name.clone());
        let parked = self.parking.report(|sink| name(sink).unwrap_or_default());
        self.relay.liveness.beat_with(health.turns);
        self.relay.publisher.update(|status| {
            status.state = state;
            status.confirmed = confirmed.lsn();
            status.received = health.heard.lsn().max(status.confirmed);
            status.window_events = unsettled as u64;
            status.window_bytes = self.relay.window.held() as u64;
            status.oldest_unacknowledged = holds_back.as_ref().map(|event| event.committed_at);
            status.blocked_by = holds_back;
            status.sinks = self.sinks_status();
            status.parked = parked;
            status.window_full = is_full;
            status.publication_gap = health.gap.map(|failure| {
                PublicationGap::new(failure.to_string(), failure.known_fix().map(str::to_owned))
            });
            status.halted_events = self.parking.halted_events();
        });
        self.show_traffic();
        debug!(unsettled, %confirmed, "tick");
    }

    /// Nothing is counted for it while nobody looks.
    fn show_traffic(&mut self) {
        let (is_watched, now) = (self.relay.journal.is_watched(), Instant::now());
        let mut traffic = Vec::new();
        for outgoing in &mut self.relay.outgoing {
            if is_watched { traffic.extend(outgoing.traffic(now)) } else { outgoing.is_unwatched() }
        }
        if is_watched {
            self.relay.journal.show_traffic(traffic);
        }
    }

    /// The oldest unsettled event: nothing past it is confirmed.
    fn holds_back(&self) -> Option<HoldsBack> {
        let number = self.marks.oldest()?;
        if let Some(event) = self.relay.outgoing.iter().find_map(|it| it.holds_back(number)) {
            return Some(event);
        }
        let (event, sink, reason) = self.parking.holds_back(number)?;
        let sink = sink.and_then(|sink| self.relay.config.sinks.get(usize::from(sink.0)));
        Some(HoldsBack {
            event: event.id.clone(),
            sink: sink.map(|(name, _)| name.clone()).unwrap_or_default(),
            destination: event.destination.clone(),
            committed_at: Timestamp::from_micros(event.transaction.commit_time_micros),
            reason: Some(reason),
        })
    }
}
