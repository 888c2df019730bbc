//! Checks in the core's simulation that resent events arrive in order, and that each key ends on
//! its newest event unless a resend has listed it as incomplete.
//!
//! An event is *abandoned* if its key may continue without it, as after a skip.

use std::collections::BTreeMap;

use crate::actions::{Broker, Kind, NO_KEY, Setting};
use crate::checks::{Check, Checked, Violation, ensure};
use crate::coverage::{Exemption, Reached};
use crate::sinks::Message;
use crate::world::World;

impl World<'_> {
    /// Checks the order of a resent message, and returns whether its receiver keeps it. Brokers
    /// keep every message, but the webhook discards an event that the same resend has already
    /// delivered.
    pub fn check_and_deduplicate(&mut self, message: &Message) -> Checked<bool> {
        let id = message.event;
        let key = self.wal.events[message.event].key;
        if !message.is_resent || key == NO_KEY {
            return Ok(true);
        }

        // `resend_header` identifies the resend.
        let earlier = || {
            self.messages.iter().filter(|other| {
                other.resend_header == message.resend_header
                    && other.topic == message.topic
                    && other.broker == message.broker
                    && self.wal.events[other.event].key == key
            })
        };
        // With the setting `Webhook`, the sink that is labeled `RabbitMq` simulates a webhook.
        let deduplicates = self.has_setting(Setting::Webhook) && message.broker == Broker::RabbitMq;
        if earlier().any(|it| it.event == id) {
            return Ok(!deduplicates);
        }

        // An event that was rejected at first may arrive after later ones: when a resend resumes,
        // it tries that event again, and then repeats the rest of its key. That is not
        // allowed for a webhook, which would discard the repeated events. Any kind of event
        // other than `Valid` may have been rejected.
        let is_retry = !deduplicates
            && (self.facts[id].was_rejected || self.wal.events[id].kind != Kind::Valid);
        if is_retry || message.was_frozen || earlier().all(|it| it.event < id) {
            return Ok(true);
        }
        // Disorder is excused only if the list of incomplete keys has an entry for the whole table
        // that covers this key.
        ensure!(Resend, self.is_listed_as_table(message), "resent event {id} was overtaken");
        self.coverage.exempt(Exemption::TableListedAsIncomplete, 1);
        Ok(true)
    }

    /// Records that the key of a `found` event now belongs to that event's partition. A key can
    /// leave a partition and return, and its last record is then the last one there.
    pub fn observe_current_partition(&mut self, found: &Message) {
        let has_same_key = |it: &&mut Message| it.key == found.key && it.topic == found.topic;
        for message in self.messages.iter_mut().filter(has_same_key) {
            message.is_in_former_partition =
                message.broker != found.broker || message.lane != found.lane;
        }
    }

    /// Checks each key's last record in each topic, once all faults have ended and the relay is
    /// idle.
    pub fn check_last_records(&mut self) -> Checked {
        // A key need not end on an event that was abandoned, or that its route discarded after a
        // rejection. The same holds if the application has deleted the event's row, and the resend
        // cannot notice that the event is missing. That happens in two cases:
        //
        // - The row was already gone when the resend queried the rows of its key.
        // - The row's batch continues a key from the previous batch, and the row is not that key's
        //   last one in the batch. The batch does not know which destinations got the key's older
        //   events, so it cannot tell which destination needed the deleted row.
        let is_required = |id: usize| {
            let is_deleted_in_later_batch = self.resend.deleted.contains(&id)
                && self.resend.rows_of_continued_keys.contains(&id);
            !self.facts[id].is_abandoned
                && !self.facts[id].is_discarded
                && !self.resend.deleted_before_listing.contains(&id)
                && !is_deleted_in_later_batch
        };

        let mut by_key_and_topic = BTreeMap::<_, Vec<&Message>>::new();
        for message in self.messages.iter().filter(|it| it.topic.is_some()) {
            by_key_and_topic
                .entry((self.wal.events[message.event].key, message.topic))
                .or_default()
                .push(message);
        }

        for ((key, _), mut messages) in by_key_and_topic {
            let ids = Vec::from_iter(messages.iter().map(|it| it.event));
            let newest = ids.iter().copied().filter(|id| is_required(*id)).max();
            let left_behind = messages.extract_if(.., |it| it.is_in_former_partition).count();
            if left_behind > 0 && key != NO_KEY {
                self.coverage.exempt(Exemption::LeftInFormerPartition, left_behind);
            }
            // An operator can retry an old, abandoned event alone, so such a message does not count
            // as the last record.
            let can_be_last = |message: &&Message| {
                is_required(message.event)
                    || message.is_resent
                    || newest.is_none_or(|newest| message.event > newest)
            };
            let Some(last) = messages.into_iter().rfind(can_be_last) else { continue };
            self.coverage.record_if(Reached::ResendChecked, last.is_resent);

            if key == NO_KEY || newest.is_none_or(|newest| last.event >= newest) {
                continue;
            }
            if last.was_frozen {
                self.coverage.exempt(Exemption::LastRecordOfFrozenRelay, 1);
                continue;
            }
            // The only remaining excuse is that a resend has listed the key or its table as
            // incomplete.
            let Some(excuse) = self.excuse_for_last_record(last) else {
                let detail = format!("key {key} ends on an old event: {ids:?}");
                return Err(Violation { check: Check::LastRecord, detail });
            };
            self.coverage.record(Reached::KeyIncomplete);
            self.coverage.exempt(excuse, 1);
        }
        Ok(())
    }
}
