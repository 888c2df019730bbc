//! The resender's copy of the incomplete keys, with the edits that are not stored yet.

use bytes::Bytes;
use tracing::{info, warn};

use crate::postgres::store::incomplete::{IncompleteEdit, IncompleteEntry};
use crate::primitives::sabotage::{self, Fault};
use crate::routing::ordering_hash;

#[derive(Debug, Default)]
pub(super) struct IncompleteList {
    pub(super) entries: Vec<IncompleteEntry>,
    pub(super) edits: Vec<IncompleteEdit>,
}

impl IncompleteList {
    pub(super) fn load(&mut self, stored: Vec<IncompleteEntry>) {
        self.entries = stored;
        self.edits.iter().for_each(|edit| edit.apply(&mut self.entries));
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
            self.edits.push(edit);
        }
    }

    pub(super) fn remove(&mut self, is_complete: impl Fn(&IncompleteEntry) -> bool) {
        for entry in self.entries.extract_if(.., |it| is_complete(it)) {
            info!(key = entry.describe(), "an incomplete key has received its newest event");
            self.edits.push(IncompleteEdit::Remove(entry));
        }
    }

    pub(super) fn on_live_ack(&mut self, key: u64, destination: &str) {
        self.remove(|it| {
            it.missing.destination.as_deref() == Some(destination) && ordering_key(it) == Some(key)
        });
    }

    /// The keys that a live event can complete, with their destinations.
    pub(super) fn awaited(&self) -> Vec<(u64, String)> {
        self.entries
            .iter()
            .filter_map(|it| ordering_key(it).zip(it.missing.destination.clone()))
            .collect()
    }
}

fn ordering_key(entry: &IncompleteEntry) -> Option<u64> {
    let parts = entry.key.as_ref()?.parts.iter().map(|part| part.clone().map(Bytes::from));
    Some(ordering_hash(&entry.table.schema, &entry.table.table, &Vec::from_iter(parts)))
}
