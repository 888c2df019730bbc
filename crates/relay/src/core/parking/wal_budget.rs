//! Gathers the facts from which [`pressure`](crate::core::pressure) decides whether to park
//! events during an outage.
//!
//! On each tick, this module reports the oldest unsettled event, and the *demand*: what would have
//! to be parked to release the WAL, and how much room the store has.

use super::{Parker, convert};
use crate::core::context::Context;
use crate::core::dispatch::SinkDispatcher;
use crate::core::pressure::{ParkingDemand, WaitingEvent};
use crate::parked::ParkedTotals;
use crate::source::RetainedLog;
use crate::status::state::BudgetState;

impl Parker {
    /// Starts, updates or ends the pressure. `log` is `None` unless the source retains WAL and has
    /// a budget for it.
    pub(in crate::core) fn update_pressure(&self, cx: &mut Context<'_>, log: Option<RetainedLog>) {
        // The state is moved out for the update, so that `cx` can be borrowed at the same time.
        let mut pressure = std::mem::take(&mut cx.pipeline.pressure);
        // The pressure ends once the destination of the event that started it has recovered, or its
        // sink is gone. As proof of a recovery, the sink must have acknowledged an event since the
        // pressure began. Its circuit breakers keep the time of the last acknowledgement.
        pressure.end_if(|event, began_at| {
            let sink = cx.pipeline.dispatch.sinks().find(|sink| sink.index == event.sink);
            let Some(sink) = sink else { return true };
            let has_delivered_since =
                sink.breakers.last_acknowledged_at().is_some_and(|at| at >= began_at);
            has_delivered_since && !self.is_unavailable(cx, sink, &event.destination)
        });

        if let Some(log) = log {
            pressure.observe_oldest(
                self.oldest_event(cx),
                log,
                cx.acks.confirmable_position(),
                cx.now.instant,
            );
            let demand = pressure.has_outage().then(|| self.demand(cx, log));
            pressure.update(log, demand);
        } else {
            // Without a budget, no event may be parked to release WAL.
            pressure.disallow_parking();
        }
        cx.pipeline.pressure = pressure;
    }

    /// Whether this destination is failing, or its whole sink accepts no events.
    fn is_unavailable(&self, cx: &Context<'_>, sink: &SinkDispatcher, destination: &str) -> bool {
        sink.is_failing(destination) || self.why_unavailable(cx, sink).is_some()
    }

    /// Describes the oldest unsettled event, which holds back the slot. Returns `None` unless it is
    /// queued for a sink, in flight, or held with a known sink. An event without a route, for
    /// example, waits for no destination.
    fn oldest_event(&self, cx: &Context<'_>) -> Option<WaitingEvent> {
        let number = cx.acks.oldest_unsettled()?;
        let sinks = || cx.pipeline.dispatch.sinks();
        // `description.event` is the event's ID.
        let with_sink = sinks().find_map(|sink| {
            let description = sink.describe_unsettled_event(number)?;
            Some((sink, description.event, description.destination))
        });
        let (sink, id, destination) = with_sink.or_else(|| {
            let (held, sink_index, _reason) = self.queues.find_held(number)?;
            let sink = sinks().find(|sink| Some(sink.index) == sink_index)?;
            Some((sink, held.id.clone(), held.destination.clone()))
        })?;

        // The destination's outage is taken to be as old as the oldest failure group that the
        // outage has caused. If there is no such group yet, its age is zero.
        let unavailable_for = self.is_unavailable(cx, sink, &destination).then(|| {
            let causes = self.queues.groups.failing_causes(sink.index);
            let outages = causes.filter(|cause| {
                cause.destination == destination && cause.failure.is_unavailability()
            });
            outages.map(|cause| convert::time_since(cx, cause.since)).max().unwrap_or_default()
        });
        Some(WaitingEvent { id, sink: sink.index, destination, unavailable_for })
    }

    /// Sums up the events in memory, all of which would have to be parked, and checks whether the
    /// store can take them.
    fn demand(&self, cx: &Context<'_>, log: RetainedLog) -> ParkingDemand {
        let with_sinks =
            cx.pipeline.dispatch.sinks().flat_map(SinkDispatcher::events).map(|it| &it.event);
        let events = self.queues.held_events().map(|it| &it.event).chain(with_sinks);
        // Parking cannot release the WAL behind a halting event, which stays unsettled regardless.
        let blocked_state = if self.queues.has_halting_events() {
            Some(BudgetState::Halted)
        } else if self.has_store() && self.queues.store.is_full() {
            Some(BudgetState::Capped)
        } else if !self.has_store() || self.queues.write_failure().is_some() {
            Some(BudgetState::StoreUnavailable)
        } else {
            None
        };

        ParkingDemand {
            confirmable: cx.acks.confirmable_position(),
            unsettled: ParkedTotals {
                events: self.unsettled_count(cx) as u64,
                bytes: events.map(|it| it.tuple.size() as u64).sum(),
            },
            // `read_to` is the position up to which the relay has read all events. If the window is
            // full, reading has stopped at the last received position. Otherwise, the
            // relay is assumed to have read up to the end of the WAL.
            read_to: if self.is_window_full(cx) { cx.acks.received() } else { log.end },
            room: self.queues.store.room(),
            blocked_state,
        }
    }
}
