//! Runs the reads of Kafka's tails in a simulated session, and checks that the relay repeats no
//! event that such a read has shown to it.

use super::Session;
use crate::actions::Broker;
use crate::checks::{Check, Checked, Violation, ensure};
use crate::coverage::{Exemption, Reached};
use crate::sinks::Repeat;

impl Session<'_, '_> {
    pub(super) fn read_tail(&self, nth: usize) {
        self.clients[Broker::Kafka as usize].0.lock().read_tail(nth, &self.world.messages);
    }

    pub(super) fn read_all_tails(&self) {
        let count = self.clients[Broker::Kafka as usize].0.lock().pending_reads();
        let oldest = 0;
        for _ in 0..count {
            self.read_tail(oldest);
        }
    }

    /// Checks that each repeat of the core's last step has a reason.
    pub(super) fn check_repeats(&mut self) -> Checked {
        let repeats = self.clients[Broker::Kafka as usize].0.lock().take_repeats();
        for Repeat { event, excuse } in repeats {
            let reason = if self.world.facts[event].was_stored {
                Some(Exemption::RepeatOfParkedEvent)
            } else if self.core.is_looking_ahead() {
                Some(Exemption::RepeatDuringLookahead)
            } else {
                excuse
            };
            let Some(reason) = reason else {
                let detail = format!("event {event} is repeated although its record was read");
                return Err(Violation { check: Check::Duplicate, detail });
            };
            self.world.coverage.exempt(reason, 1);
            self.world.coverage.record_if(Reached::RepeatInTail, reason == Exemption::RepeatInTail);
        }
        Ok(())
    }

    /// Checks that Kafka has stored the events with these IDs, in this order, and no others.
    pub(super) fn expect_records(&self, expected: &[usize]) -> Checked {
        let records = self.world.messages.iter().filter(|it| it.broker == Broker::Kafka);
        let ids = Vec::from_iter(records.map(|it| it.event));
        ensure!(Delivery, ids == expected, "Kafka has {ids:?} instead of {expected:?}");
        Ok(())
    }
}
