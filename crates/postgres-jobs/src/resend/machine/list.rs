//! Keeps the resend state machine's copy of the incomplete keys, and the edits to them that are not
//! stored yet.
//!
//! Edits are stored in the same transaction as the job's cursor.

use bytes::Bytes;
use pgoutbox_postgres_store::extra_row::incomplete::{IncompleteEdit, IncompleteEntry};
use pgoutbox_primitives::log::{info, warn};
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_routing::ordering_hash;

#[derive(Debug, Default)]
pub(super) struct IncompleteList {
    /// The stored entries, with the unsaved edits applied.
    entries: Vec<IncompleteEntry>,
    unsaved_edits: Vec<IncompleteEdit>,
}

impl IncompleteList {
    pub(super) fn entries(&self) -> &[IncompleteEntry] {
        &self.entries
    }

    pub(super) fn unsaved_edits(&self) -> &[IncompleteEdit] {
        &self.unsaved_edits
    }

    pub(super) fn on_saved(&mut self) {
        self.unsaved_edits.clear();
    }

    /// Replaces the entries with the stored ones, and applies the unsaved edits again.
    pub(super) fn load(&mut self, stored: Vec<IncompleteEntry>) {
        self.entries = stored;
        for edit in &self.unsaved_edits {
            edit.apply(&mut self.entries);
        }
    }

    pub(super) fn add(&mut self, mut entry: IncompleteEntry) {
        if sabotage::active(Fault::MisnameDestination) {
            entry.missing.destination = Some("another".to_owned());
        }
        warn!(
            key = entry.describe(),
            event = entry.missing.event,
            "a resend may have left a key on an old event"
        );
        if !sabotage::active(Fault::ForgetIncomplete) {
            let edit = IncompleteEdit::Add(entry);
            edit.apply(&mut self.entries);
            self.unsaved_edits.push(edit);
        }
    }

    pub(super) fn remove(&mut self, is_complete: impl Fn(&IncompleteEntry) -> bool) {
        for entry in self.entries.extract_if(.., |entry| is_complete(entry)) {
            info!(key = entry.describe(), "an incomplete key has received its newest event");
            self.unsaved_edits.push(IncompleteEdit::Remove(entry));
        }
    }

    /// Removes a key whose destination has acknowledged a live event, which is newer than any
    /// resent one.
    pub(super) fn on_live_ack(&mut self, key: u64, destination: &str) {
        self.remove(|entry| {
            entry.missing.destination.as_deref() == Some(destination)
                && ordering_key(entry) == Some(key)
        });
    }

    /// Returns the hashes of the keys that a live event can complete, each with the destination
    /// that it must reach.
    pub(super) fn awaiting_live_events(&self) -> Vec<(u64, String)> {
        self.entries
            .iter()
            .filter_map(|entry| ordering_key(entry).zip(entry.missing.destination.clone()))
            .collect()
    }
}

/// The hash by which the core knows the entry's key. An entry for a whole table has none.
fn ordering_key(entry: &IncompleteEntry) -> Option<u64> {
    let parts = entry.key.as_ref()?.parts.iter().map(|part| part.clone().map(Bytes::from));
    Some(ordering_hash(&entry.table.schema, &entry.table.table, &Vec::from_iter(parts)))
}
