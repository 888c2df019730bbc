//! Each key ends on its newest event, or is listed as incomplete. The webhook deduplicates resent events; the brokers do not.

use std::collections::BTreeMap;

use crate::actions::{Broker, Kind, NO_KEY, Setting};
use crate::checks::{Check, Checked, Violation, ensure};
use crate::coverage::{Exemption, Reached};
use crate::sinks::Message;
use crate::world::World;

impl World<'_> {
    /// A webhook discards a resent event that it has processed. The others must arrive in order.
    pub fn is_processed(&mut self, message: &Message) -> Checked<bool> {
        let id = message.event;
        let key = self.wal.events[message.event].key;
        if !message.is_resent || key == NO_KEY {
            return Ok(true);
        }
        let earlier = || {
            self.messages.iter().filter(|it| {
                it.asked_at == message.asked_at
                    && it.topic == message.topic
                    && it.broker == message.broker
                    && self.wal.events[it.event].key == key
            })
        };
        let deduplicates = self.has(Setting::Webhook) && message.broker == Broker::RabbitMq;
        if earlier().any(|it| it.event == id) {
            return Ok(!deduplicates);
        }
        // A resumed resend retries a rejected event at a broker, and then repeats the rest of its key.
        let is_retry = !deduplicates
            && (self.facts[id].was_rejected || self.wal.events[id].kind != Kind::Valid);
        if is_retry || self.facts[id].may_be_late || earlier().all(|it| it.event < id) {
            return Ok(true);
        }
        ensure!(Resend, self.is_listed_as_table(message), "resent event {id} was overtaken");
        self.coverage.exempt(Exemption::TableListedAsIncomplete, 1);
        Ok(true)
    }

    /// After the drain.
    pub fn check_last_records(&mut self) -> Checked {
        let counts = |id: usize| {
            !self.facts[id].is_abandoned
                && !self.facts[id].is_discarded
                && !self.resend.unlisted.contains(&id)
                && !self.resend.deleted.intersection(&self.resend.continued).any(|it| *it == id)
        };
        let mut keys = BTreeMap::<_, Vec<&Message>>::new();
        for message in self.messages.iter().filter(|it| it.topic.is_some()) {
            keys.entry((self.wal.events[message.event].key, message.topic))
                .or_default()
                .push(message);
        }
        for ((key, _), messages) in keys {
            let ids = Vec::from_iter(messages.iter().map(|it| it.event));
            let newest = ids.iter().copied().filter(|id| counts(*id)).max();
            // An operator can retry an abandoned event alone.
            let is_final =
                |it: &&Message| counts(it.event) || it.is_resent || Some(it.event) > newest;
            let Some(last) = messages.into_iter().rfind(is_final) else { continue };
            self.coverage.mark_if(Reached::ResendChecked, last.is_resent);
            if key == NO_KEY || Some(last.event) >= newest {
                continue;
            }
            if self.facts[last.event].may_be_late {
                self.coverage.exempt(Exemption::LastRecordOfSupersededRelay, 1);
                continue;
            }
            let Some(excuse) = self.excuse_for_last_record(last) else {
                let detail = format!("key {key} ends on an old event: {ids:?}");
                return Err(Violation { check: Check::LastRecord, detail });
            };
            self.coverage.mark(Reached::KeyIncomplete);
            self.coverage.exempt(excuse, 1);
        }
        Ok(())
    }
}
