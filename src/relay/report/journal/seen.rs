//! The latest events, and what became of each.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use serde::Serialize;

use super::push;
use crate::outbox::{OutboxEvent, Role};
use crate::primitives::timestamp::Timestamp;

/// Events on one shelf.
const KEPT: usize = 200;

/// So many more are kept until the next look, and in a second without one.
pub(super) const FOR_A_LOOK: u32 = 50;
pub(super) const FOR_A_SECOND: u32 = 5;

/// Longest id, key, type or name, and longest beginning of a payload, in bytes.
const NAME: usize = 200;
const PAYLOAD: usize = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SeenOutcome {
    /// Its broker has it.
    Acknowledged,
    /// Its destination does not take it, or there is none for it.
    Refused,
    /// An earlier event of its key has to go first.
    Waits,
    /// Its route says so, or `on_unmatched`.
    Dropped,
}

/// An event as the page lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SeenEvent {
    #[serde(skip)]
    pub(super) number: u64,
    pub at: Timestamp,
    pub id: String,
    /// The aggregate's id.
    pub key: String,
    pub event_type: String,
    /// Empty if it has none.
    pub destination: String,
    pub outcome: SeenOutcome,
    /// Empty if there is nothing to say.
    pub why: String,
    /// Its beginning, if the configuration allows that.
    pub payload: Option<String>,
}

impl SeenEvent {
    pub(super) fn new(
        event: &OutboxEvent,
        destination: &str,
        outcome: SeenOutcome,
        why: &str,
        has_payload: bool,
    ) -> Self {
        let text = |role, most| beginning(event.text(role).unwrap_or_default(), most);
        Self {
            number: 0,
            at: Timestamp::now(),
            id: text(Role::Id, NAME),
            key: text(Role::AggregateId, NAME),
            event_type: text(Role::EventType, NAME),
            destination: beginning(destination.as_bytes(), NAME),
            outcome,
            why: beginning(why.as_bytes(), PAYLOAD),
            payload: has_payload.then(|| text(Role::Payload, PAYLOAD)),
        }
    }
}

/// The beginning of `bytes` as text, or in hexadecimal if it is binary.
fn beginning(bytes: &[u8], most: usize) -> String {
    let end = if bytes.len() > most { "…" } else { "" };
    let start = bytes.get(..most).unwrap_or(bytes);
    match std::str::from_utf8(start) {
        // The cut may have split a character.
        Err(error) if error.error_len().is_some() || end.is_empty() => {
            start.iter().fold("0x".to_owned(), |text, byte| text + &format!("{byte:02x}")) + end
        }
        _ => String::from_utf8_lossy(start).into_owned() + end,
    }
}

/// A fixed number of events. It takes only as many as there is room for, so that thousands a second cost nothing.
#[derive(Debug, Default)]
pub(super) struct Shelf {
    room: AtomicU32,
    events: Mutex<VecDeque<SeenEvent>>,
}

impl Shelf {
    pub(super) fn has_room(&self) -> bool {
        self.room.load(Ordering::Relaxed) > 0
    }

    /// Whether there is room for one more, which is then taken.
    pub(super) fn takes_one(&self) -> bool {
        let less = |room: u32| room.checked_sub(1);
        self.has_room()
            && self.room.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }

    /// Room for so many, unless there is more.
    pub(super) fn make_room(&self, events: u32) {
        self.room.fetch_max(events, Ordering::Relaxed);
    }

    pub(super) fn put(&self, event: SeenEvent) {
        push(&self.events, event, KEPT);
    }

    pub(super) fn after(&self, number: u64) -> Vec<SeenEvent> {
        self.events.lock().iter().filter(|event| event.number > number).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_keys_are_shown_in_hexadecimal() {
        assert_eq!(beginning(b"\x00\xff", 8), "0x00ff");
        assert!(beginning("aé".as_bytes(), 2).starts_with('a'));
    }
}
