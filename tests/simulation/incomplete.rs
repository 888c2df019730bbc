//! Checks the list of incomplete keys that a resend stores during the core's simulation.
//!
//! An *entry* of that list names one key, or a whole table. A listed key need not end on its newest
//! event, so a relay could hide bugs by listing too much. This module therefore requires a real
//! cause for every entry, and decides which messages an entry excuses. An entry's `missing` says
//! which destination lacks the key's events, and why.
//!
//! The world's `resend` is the stored resend with its list, and is *open* until it ends. A resend's
//! *cursor* is the key that it has reached, and the *place* (position) among that key's rows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use pgoutbox_outbox::Position;
use pgoutbox_postgres_jobs::resend::machine::ResendRow;
use pgoutbox_postgres_store::extra_row::incomplete::{
    IncompleteCause, IncompleteEdit, IncompleteEntry,
};
use pgoutbox_postgres_store::resend_job::ResendJob;

use crate::actions::{Broker, Key, Kind, TOPIC_COUNT, Topic};
use crate::checks::{Checked, ensure};
use crate::coverage::{Exemption, Reached};
use crate::fixtures::TOPIC_NAMES;
use crate::sinks::{Message, Observation};
use crate::store;
use crate::world::World;

/// What has happened during the latest resend.
#[derive(Default)]
pub struct ResendFacts {
    /// Whether the relay's configuration has changed during the resend.
    pub was_reconfigured: bool,
    /// The events whose rows the resend has read.
    read_events: BTreeSet<usize>,
    /// The *open* keys: the resend has read some of their rows, but its stored cursor has not
    /// passed them. A resend gives each key a number, which determines the order of the keys
    /// and identifies them in the cursor. That number is the value here.
    open_keys: BTreeMap<Key, i64>,
    /// How many events were visible to queries when the resend was requested.
    earlier_events: usize,
    /// The keys with an event that the router or a sink has rejected.
    rejected_keys: BTreeSet<Key>,
    /// The topics that were unavailable, rejected events or were degraded.
    failing_topics: BTreeSet<Topic>,
    /// The events that were waiting in the store, or in memory after a rejection.
    waiting_events: BTreeSet<usize>,
}

impl ResendFacts {
    pub fn new(earlier_events: usize) -> Self {
        Self { earlier_events, ..Self::default() }
    }
}

/// A key that was unfinished when a resend recorded its whole table as incomplete.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct AbandonedKey {
    key: Key,
    /// The time at which the resend was requested. It identifies the resend, whose messages have
    /// it as their `resend_header`.
    asked_at: Option<Bytes>,
}

impl World<'_> {
    /// Records that the resend has read `row`. Its key becomes open, and counts as rejected if the
    /// router may reject the row.
    pub fn observe_resend_read(&mut self, row: &ResendRow) {
        let id: usize = row.id.parse().unwrap();
        self.resend_facts.read_events.insert(id);
        let event = &self.wal.events[id];
        self.resend_facts.open_keys.insert(event.key, row.key);
        // The router can reject an event that is too large, needs a newer schema version
        // (`Evolved`), or has no route.
        if matches!(event.kind, Kind::Oversized | Kind::Evolved) || self.routing.is_unmatched(event)
        {
            self.resend_facts.rejected_keys.insert(event.key);
        }
    }

    /// Records the rejections and nacks of the sinks.
    pub fn observe_resend_failure(&mut self, observation: &Observation) {
        match observation {
            Observation::RejectedAsPoison(message) if message.is_resent => {
                self.resend_facts.rejected_keys.insert(message.key);
            }
            Observation::RejectedAsPoison(message) => {
                self.resend_facts.waiting_events.insert(message.event);
            }
            Observation::Reached(Reached::Nack) => {
                // The observation does not name the topic of the nack, so all of RabbitMQ's topics
                // count as failing.
                let topics = (0..TOPIC_COUNT)
                    .filter(|topic| self.routing.broker(*topic) == Some(Broker::RabbitMq));
                self.resend_facts.failing_topics.extend(topics);
            }
            _ => {}
        }
    }

    /// Records the lasting conditions that can stop a key of the open resend. Called after each
    /// action, with the events that the current session has read from its source, and the
    /// position that it has confirmed.
    pub fn observe_resend_obstacles(&mut self, read_events: &Range<usize>, confirmed: Position) {
        if !self.resend.is_open() {
            return;
        }
        for topic in 0..TOPIC_COUNT {
            let broker = self.routing.broker(topic);
            if broker.is_some_and(|broker| self.conditions.is_down[broker as usize])
                || self.conditions.rejects_writes_to(topic)
                || self.conditions.degraded[topic].is_some()
            {
                self.resend_facts.failing_topics.insert(topic);
            }
        }
        for (id, (event, facts)) in self.wal.events.iter().zip(&self.facts).enumerate() {
            let is_parked = self.store.rows.get(&event.place).is_some_and(store::is_waiting);
            // An event that an earlier session delivered waits too, if it is read again after its
            // route was removed.
            let waits_for_route = self.routing.is_unmatched(event)
                && read_events.contains(&id)
                && event.transaction.commit_lsn >= confirmed.lsn();
            if is_parked || waits_for_route || (facts.was_rejected && !facts.is_settled()) {
                self.resend_facts.waiting_events.insert(id);
            }
        }
    }

    /// Whether this message belongs to the latest resend, and queries could already see its row
    /// when the resend was requested.
    pub fn precedes_its_resend(&self, message: &Message) -> bool {
        let asked_at = self.resend.job.as_ref().map(|job| Bytes::from(job.asked_at.to_string()));
        message.resend_header == asked_at && message.event < self.resend_facts.earlier_events
    }

    /// Checks the entries that are about to be stored with `job`.
    pub fn check_resend_save(
        &mut self,
        job: Option<&ResendJob>,
        edits: &[IncompleteEdit],
    ) -> Checked {
        for edit in edits {
            if let IncompleteEdit::Add(entry) = edit {
                self.check_new_entry(entry)?;
                let lists_whole_table = entry.key.is_none();
                if lists_whole_table {
                    self.abandon_unfinished_keys(entry);
                }
            }
        }
        if let Some(cursor) = job.and_then(|job| job.progress.cursor.as_ref()) {
            let open_keys = &mut self.resend_facts.open_keys;
            // The cursor has passed a key once it is at that key's highest possible place, or at a
            // later key.
            open_keys.retain(|_, number| (*number, i64::MAX) > (cursor.key, cursor.place));
        }
        Ok(())
    }

    fn check_new_entry(&self, entry: &IncompleteEntry) -> Checked {
        let is_justified = match listed_key(entry) {
            Some(key) => self.has_occurred(entry.missing.cause, key),
            // Only a cancellation or a configuration change can make a resend abandon a whole
            // table.
            None => self.is_resend_canceled() || self.resend_facts.was_reconfigured,
        };
        ensure!(
            Incomplete,
            is_justified,
            "nothing during the resend justifies the entry {:?}",
            entry.describe()
        );
        Ok(())
    }

    /// Whether `cause` could have affected `key` during the latest resend.
    fn has_occurred(&self, cause: IncompleteCause, key: Key) -> bool {
        let facts = &self.resend_facts;
        let events = &self.wal.events;
        let uses_topic =
            |topic: Topic| events.iter().any(|event| event.key == key && event.topic == topic);
        let has_failing_topic = facts.failing_topics.iter().any(|topic| uses_topic(*topic));
        match cause {
            IncompleteCause::Failed => has_failing_topic,
            IncompleteCause::Rejected => facts.rejected_keys.contains(&key),
            IncompleteCause::Deleted => self.resend.deleted.iter().any(|id| events[*id].key == key),
            // The parked events of another key can block a whole destination.
            IncompleteCause::Parked => {
                has_failing_topic
                    || facts.waiting_events.iter().any(|id| uses_topic(events[*id].topic))
            }
            IncompleteCause::Canceled => self.is_resend_canceled(),
            IncompleteCause::TableChanged | IncompleteCause::Rerouted => facts.was_reconfigured,
            // The simulation has too few keys to fill the list.
            IncompleteCause::TooManyKeys => false,
        }
    }

    fn is_resend_canceled(&self) -> bool {
        self.resend.job.as_ref().is_some_and(|job| job.is_canceled)
    }

    /// Records which keys an entry for the whole table covers: the open keys, and those with a row
    /// that was read but has not reached its destination. If the resend starts the table again, a
    /// webhook could accept such a row, but discard the key's later rows as duplicates.
    fn abandon_unfinished_keys(&mut self, entry: &IncompleteEntry) {
        let asked_at = Some(Bytes::from(entry.asked_at.to_string()));
        let mut keys: Vec<Key> =
            std::mem::take(&mut self.resend_facts.open_keys).into_keys().collect();
        for &id in &self.resend_facts.read_events {
            let has_arrived = self.messages.iter().any(|message| {
                message.event == id && message.topic.is_some() && message.resend_header == asked_at
            });
            if !has_arrived {
                keys.push(self.wal.events[id].key);
            }
        }
        for key in keys {
            self.abandoned_keys.insert(AbandonedKey { key, asked_at: asked_at.clone() });
        }
    }

    /// Returns whether an entry for the whole table covers the key of this resent message.
    pub fn is_listed_as_table(&self, message: &Message) -> bool {
        let key = AbandonedKey { key: message.key, asked_at: message.resend_header.clone() };
        self.abandoned_keys.contains(&key)
            && self.resend.incomplete.iter().any(|it| it.key.is_none())
    }

    /// Returns why a key may end on this message although it has a newer event, or `None` if it may
    /// not.
    pub fn excuse_for_last_record(&self, message: &Message) -> Option<Exemption> {
        if !message.is_resent {
            None
        } else if self.resend.incomplete.iter().any(|entry| names_key_of(entry, message)) {
            Some(Exemption::KeyListedAsIncomplete)
        } else if self.is_listed_as_table(message) {
            Some(Exemption::TableListedAsIncomplete)
        } else {
            None
        }
    }
}

/// Returns whether the entry lists the message's key and destination. An entry without a
/// destination covers all of them.
fn names_key_of(entry: &IncompleteEntry, message: &Message) -> bool {
    let topic = message.topic.map(|topic| TOPIC_NAMES[topic]);
    let destination = entry.missing.destination.as_deref();
    listed_key(entry) == Some(message.key) && (destination.is_none() || destination == topic)
}

/// Returns the key that the entry lists, or `None` if it lists the whole table.
fn listed_key(entry: &IncompleteEntry) -> Option<Key> {
    let aggregate_id = entry.key.as_ref()?.parts.last().unwrap();
    Some(aggregate_id.as_ref().unwrap().parse().unwrap())
}
