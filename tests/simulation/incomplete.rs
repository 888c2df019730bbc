//! Decides whether a resend had a reason to list something as incomplete, and which records such an entry excuses.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pgoutbox::internals::resend::{IncompleteEdit, IncompleteEntry, ResendJob, ResendRow};

use crate::actions::Key;
use crate::checks::{Checked, ensure};
use crate::coverage::Exemption;
use crate::fixtures::TOPIC_NAMES;
use crate::sinks::Message;
use crate::world::World;

/// What has happened during the latest resend.
#[derive(Default)]
pub struct ResendFacts {
    pub was_reconfigured: bool,
    /// The events whose rows it has read.
    read: BTreeSet<usize>,
    /// The keys that it has begun and that its stored cursor has not passed, with their numbers in that cursor.
    open_keys: BTreeMap<Key, i64>,
}

/// A key that was unfinished when a resend recorded its whole table as incomplete.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct AbandonedKey {
    key: Key,
    /// Identifies the resend, as in a [`Message`].
    asked_at: Option<Bytes>,
}

impl World<'_> {
    pub fn observe_resend_read(&mut self, row: &ResendRow) {
        let id: usize = row.id.parse().unwrap();
        self.resend_facts.read.insert(id);
        self.resend_facts.open_keys.insert(self.wal.events[id].key, row.key);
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
                if entry.key.is_none() {
                    self.abandon_unfinished_keys(entry);
                }
            }
        }
        if let Some(cursor) = job.and_then(|job| job.progress.cursor.as_ref()) {
            let open_keys = &mut self.resend_facts.open_keys;
            open_keys.retain(|_, number| (*number, i64::MAX) > (cursor.key, cursor.place));
        }
        Ok(())
    }

    fn check_new_entry(&self, entry: &IncompleteEntry) -> Checked {
        ensure!(Incomplete, self.has_had_fault(), "{} is listed without a fault", entry.describe());
        let is_canceled = self.resend.job.as_ref().is_some_and(|job| job.is_canceled);
        ensure!(
            Incomplete,
            entry.key.is_some() || is_canceled || self.resend_facts.was_reconfigured,
            "{} is listed without a cancellation or a new configuration",
            entry.describe()
        );
        Ok(())
    }

    /// A key is unfinished if it is open, or if one of its rows has not arrived: a second pass can send that row alone.
    fn abandon_unfinished_keys(&mut self, entry: &IncompleteEntry) {
        let asked_at = Some(Bytes::from(entry.asked_at.to_string()));
        let mut keys: Vec<Key> =
            std::mem::take(&mut self.resend_facts.open_keys).into_keys().collect();
        for &id in &self.resend_facts.read {
            let has_arrived = self
                .messages
                .iter()
                .any(|it| it.event == id && it.topic.is_some() && it.asked_at == asked_at);
            if !has_arrived {
                keys.push(self.wal.events[id].key);
            }
        }
        for key in keys {
            self.abandoned_keys.insert(AbandonedKey { key, asked_at: asked_at.clone() });
        }
    }

    /// Whether an entry for the whole table stands for the key of this resent message.
    pub fn is_listed_as_table(&self, message: &Message) -> bool {
        let key = AbandonedKey { key: message.key, asked_at: message.asked_at.clone() };
        self.abandoned_keys.contains(&key)
            && self.resend.incomplete.iter().any(|it| it.key.is_none())
    }

    /// Why a key may end on this message although it has a newer event.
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

/// An entry without a destination stands for all destinations of its key.
fn names_key_of(entry: &IncompleteEntry, message: &Message) -> bool {
    let Some(key) = &entry.key else { return false };
    let topic = message.topic.map(|topic| TOPIC_NAMES[topic]);
    let destination = entry.missing.destination.as_deref();
    key.parts.last() == Some(&Some(message.key.to_string()))
        && (destination.is_none() || destination == topic)
}
