//! Asks the sink whether its broker already has an event, and settles the events that it finds.
//!
//! A found event gets a delivery receipt, but is no acknowledgement: it does not show that the
//! broker accepts events now, or that the event is the latest record of its key. It therefore ends
//! no slow start, resets no count of failures, completes no resent key, and has no latency or span.

use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_sink::Lookup;
use tokio::time::Instant;

use super::{Outcomes, SinkDispatcher};
use crate::core::dispatch::lookups::Lookups;
use crate::core::interface::Now;
use crate::core::order::Delivery;
use crate::core::recorder::{Arrival, Recorder};
use crate::core::unsettled::Unsettled;
use crate::receipt::Via;

impl SinkDispatcher {
    /// Asks the sink about the next ready delivery, and returns whether that must be sent. If not,
    /// it has left the ready queue: it was found, or its lane waits for the answer.
    pub(super) fn must_send_next(&mut self, lookups: &Lookups, now: Instant) -> bool {
        let Some((_, lane, unsettled)) = self.order.peek_ready() else { return false };
        match self.sink.find(lane, &unsettled.event, lookups.is_candidate(unsettled)) {
            Lookup::Absent => return true,
            Lookup::Wait => self.order.await_lookup(lane),
            Lookup::Found(record) => {
                self.found.extend(self.order.end_next_unsent(now).map(|found| (found, record)));
            }
        }
        false
    }

    /// Records the receipts of the events that were found since the last call, and adds the events
    /// to `outcomes`.
    pub(in crate::core::dispatch) fn settle_found(
        &mut self,
        lookups: &mut Lookups,
        outcomes: &mut Outcomes,
        receipts: &mut Recorder,
        now: Now,
    ) {
        for (Delivery { event: unsettled, lane, .. }, record) in self.found.drain(..) {
            let Unsettled { origin, place, event, .. } = unsettled;
            let created = event.event.created_at_micros().map(Timestamp::from_micros);
            let arrival = Arrival { at: now.wall, record: Some(record), via: Some(Via::Lookup) };
            receipts.add_acknowledged(&event, created, &self.name, self.sink.cluster(), arrival);
            outcomes.settled.push((origin, place));
            self.metrics.found.inc();
            lookups.found_count += 1;

            // An earlier session may have ended while this event was hanging. It has arrived since,
            // and no acknowledgement will follow that could end the alarm.
            self.unanswered.forget(place);
            if let Some(topic) = self.breakers.forget_stall_before(lane, lookups.session_began_at) {
                outcomes.recovered_destinations.push((self.index, topic));
            }
        }
    }

    /// Opens the lanes that still wait for an answer, because the sink will give none.
    pub(in crate::core::dispatch) fn end_lookups(&mut self, now: Instant) {
        self.order.end_lookups(now);
    }
}
