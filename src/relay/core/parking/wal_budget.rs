//! Tells [`pressure`](crate::relay::core::pressure) what waits, and what the store can take.

use super::{Parker, convert};
use crate::relay::core::context::Context;
use crate::relay::core::dispatch::Outgoing;
use crate::relay::core::pressure::{ParkingDemand, WaitingEvent};
use crate::relay::parked::ParkedTotals;
use crate::relay::report::state::BudgetState;
use crate::relay::source::RetainedLog;

impl Parker {
    pub(in crate::relay::core) fn update_pressure(
        &self,
        cx: &mut Context<'_>,
        log: Option<RetainedLog>,
    ) {
        let mut pressure = std::mem::take(&mut cx.pipeline.pressure);
        pressure.end_if(|event, began| {
            let sink = cx.pipeline.dispatch.sinks().find(|it| it.index == event.sink);
            sink.is_none_or(|it| {
                it.breakers.acknowledged_at() >= Some(began)
                    && !self.is_unavailable(cx, it, &event.destination)
            })
        });
        if let Some(log) = log {
            pressure.observe_oldest(
                self.oldest_event(cx),
                log,
                cx.marks.confirmed(),
                cx.now.instant,
            );
            pressure.update(log, pressure.has_outage().then(|| self.demand(cx, log)));
        } else {
            pressure.pause();
        }
        cx.pipeline.pressure = pressure;
    }

    fn is_unavailable(&self, cx: &Context<'_>, sink: &Outgoing, destination: &str) -> bool {
        sink.is_failing(destination) || self.why_unavailable(cx, sink).is_some()
    }

    fn oldest_event(&self, cx: &Context<'_>) -> Option<WaitingEvent> {
        let number = cx.marks.oldest()?;
        let sinks = || cx.pipeline.dispatch.sinks();
        let with_sink = sinks()
            .find_map(|sink| sink.holds_back(number).map(|it| (sink, it.event, it.destination)));
        let (sink, id, destination) = with_sink.or_else(|| {
            let (event, index, _) = self.queues.find_held(number)?;
            Some((
                sinks().find(|it| Some(it.index) == index)?,
                event.id.clone(),
                event.destination.clone(),
            ))
        })?;
        let unavailable_for = self.is_unavailable(cx, sink, &destination).then(|| {
            let causes = self.queues.groups.failing(sink.index);
            let causes =
                causes.filter(|it| it.destination == destination && it.failure.is_unavailability());
            causes.map(|it| convert::age(cx, it.since)).max().unwrap_or_default()
        });
        Some(WaitingEvent { id, sink: sink.index, destination, unavailable_for })
    }

    fn demand(&self, cx: &Context<'_>, log: RetainedLog) -> ParkingDemand {
        let with_sinks =
            cx.pipeline.dispatch.sinks().flat_map(Outgoing::events).map(|it| &it.event);
        let events = self.queues.held().map(|it| &it.event).chain(with_sinks);
        let lacks_store = !self.has_store() || self.queues.write_failure().is_some();
        let halt = self.queues.halted_state().map(|_| BudgetState::Halted);
        ParkingDemand {
            confirmed: cx.marks.confirmed(),
            unsettled: ParkedTotals {
                events: self.unsettled(cx) as u64,
                bytes: events.map(|it| it.tuple.size() as u64).sum(),
            },
            read_to: if self.is_window_full(cx) { cx.marks.received() } else { log.end },
            room: self.queues.store.room(),
            obstacle: halt.or(lacks_store.then_some(BudgetState::StoreUnavailable)),
        }
    }
}
