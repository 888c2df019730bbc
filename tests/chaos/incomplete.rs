//! Judges the entries in a relay's list of incomplete keys, for the chaos test.
//!
//! An entry is *justified* if the walk has disturbed its resend in a way that matches the entry's
//! cause. An entry *excuses* a resent record if it allows the key to end on that record instead of
//! its newest event.

use std::collections::{BTreeMap, BTreeSet};

use time::OffsetDateTime;

/// The table, key and destination that an entry lists as incomplete.
#[derive(Clone, Debug, PartialEq)]
pub struct Subject {
    /// An index into the walk's tables, or `None` if the name is not one of theirs.
    pub table: Option<usize>,
    /// `None` for a whole table.
    pub key: Option<String>,
    /// `None` for all destinations.
    pub destination: Option<String>,
}

/// An entry in a relay's stored list of incomplete keys.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    pub subject: Subject,
    /// The cause as the relay stores it, such as `canceled` or `rejected`.
    pub cause: String,
    /// When the resend was requested, which identifies it.
    pub asked_at: OffsetDateTime,
}

/// A record that a resend has sent.
pub struct ResentRecord<'a> {
    /// An index into the walk's tables.
    pub table: usize,
    pub key: &'a str,
    pub destination: &'a str,
    /// When the resend was requested.
    pub asked_at: OffsetDateTime,
}

/// Something that the walk does, and that can keep a resend from completing a key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disturbance {
    Cancellation,
    RouteChange,
    /// A table is renamed or replaced, gets an order column, or is missing from an instance's
    /// configuration.
    TableChange,
    /// Requests fail or time out.
    SinkFailure,
    /// `clean` or retention deletes rows.
    Cleanup,
    /// A route, a schema or a webhook rejects an event of this key.
    Rejection(String),
    /// An event of this key has been parked.
    Parking(String),
    /// The application or a failover has removed a row of this key.
    Deletion(String),
}

/// One relay's list of incomplete keys, and what the walk has done to justify it.
#[derive(Default)]
pub struct IncompleteList {
    /// The entries at the previous check. All of them are justified.
    entries: Vec<Entry>,
    /// The request time and table index of each resend that has listed a whole table as
    /// incomplete. `entries` is not enough for this, because the relay replaces a table's
    /// entry when a later resend lists the same table.
    abandoned_tables: BTreeSet<(OffsetDateTime, usize)>,
    /// The disturbances that may have been in effect at some time since the previous call of
    /// `sample`.
    recent: BTreeSet<Disturbance>,
    /// The latest time at which each disturbance may have been in effect.
    last_in_effect: BTreeMap<Disturbance, OffsetDateTime>,
}

impl Subject {
    fn includes(&self, record: &ResentRecord) -> bool {
        self.table == Some(record.table)
            && self.key.as_ref().is_none_or(|key| key == record.key)
            && self.destination.as_ref().is_none_or(|name| name == record.destination)
    }
}

impl Entry {
    /// Returns the disturbances of which any one justifies the entry. Nothing justifies the cause
    /// `too_many_keys`, because no walk has enough keys to reach the relay's limit for the
    /// list.
    fn possible_reasons(&self) -> Vec<Disturbance> {
        use Disturbance::{
            Cancellation, Cleanup, Deletion, Parking, Rejection, RouteChange, SinkFailure,
            TableChange,
        };
        // A whole table (no key) has the cause `rejected` if some of its resent rows were
        // rejected, and the table then changed.
        match (self.cause.as_str(), self.subject.key.clone()) {
            ("canceled", _) => vec![Cancellation],
            ("rerouted", _) => vec![RouteChange],
            ("table_changed" | "rejected", None) => vec![TableChange],
            ("rejected", Some(key)) => vec![Rejection(key)],
            ("failed", Some(key)) => vec![SinkFailure, Rejection(key)],
            ("parked", Some(key)) => vec![SinkFailure, Rejection(key.clone()), Parking(key)],
            ("deleted", Some(key)) => vec![Cleanup, TableChange, Deletion(key)],
            _ => Vec::new(),
        }
    }
}

impl IncompleteList {
    /// Records a momentary disturbance. It gets the time of the next call of `sample`.
    pub fn record_disturbance(&mut self, disturbance: Disturbance) {
        self.recent.insert(disturbance);
    }

    /// Records the disturbances that are in effect now. They count as lasting until the next
    /// sample.
    pub fn sample(&mut self, current: BTreeSet<Disturbance>, now: OffsetDateTime) {
        for disturbance in self.recent.union(&current) {
            self.last_in_effect.insert(disturbance.clone(), now);
        }
        self.recent = current;
    }

    /// Checks the entries that the relay has stored, and remembers them for the next check. Returns
    /// how many are new, or the first unjustified entry as the error.
    pub fn update(&mut self, entries: Vec<Entry>) -> Result<usize, Entry> {
        let mut new_entries = 0;
        for entry in entries.iter().filter(|entry| !self.is_known(entry)) {
            if !self.is_justified(entry) {
                return Err(entry.clone());
            }
            new_entries += 1;
        }

        for entry in &entries {
            if let Subject { table: Some(table), key: None, .. } = entry.subject {
                self.abandoned_tables.insert((entry.asked_at, table));
            }
        }
        self.entries = entries;
        Ok(new_entries)
    }

    /// Returns whether the previous check has accepted this entry. For a key, the time may differ:
    /// a later resend that cannot complete a listed key may keep the entry's cause, and replace
    /// only its time.
    fn is_known(&self, entry: &Entry) -> bool {
        self.entries.iter().any(|known| {
            known.subject == entry.subject
                && known.cause == entry.cause
                && (known.asked_at == entry.asked_at || entry.subject.key.is_some())
        })
    }

    fn is_justified(&self, entry: &Entry) -> bool {
        let has_affected_resend = |reason: &Disturbance| {
            self.last_in_effect.get(reason).is_some_and(|&time| time >= entry.asked_at)
        };
        entry.possible_reasons().iter().any(has_affected_resend)
    }

    /// Returns the subject of an entry that excuses this record. The subject must also be in
    /// `status`, the list that the relay's status shows to operators. An entry for a whole
    /// table excuses the record only if the record's own resend has listed that table.
    pub fn find_excusing_subject(
        &self,
        record: &ResentRecord,
        status: &[Subject],
    ) -> Option<&Subject> {
        let is_abandoned = self.abandoned_tables.contains(&(record.asked_at, record.table));
        self.entries.iter().map(|entry| &entry.subject).find(|subject| {
            subject.includes(record)
                && status.contains(subject)
                && (subject.key.is_some() || is_abandoned)
        })
    }
}
