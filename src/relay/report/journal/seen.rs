//! Keeps a sample of the latest events and their outcomes, which the journal provides to the web UI.
//!
//! A sample accepts events only while it has *quota*, which the journal refills. That keeps sampling cheap at any rate.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use serde::Serialize;

use super::push;
use crate::outbox::{OutboxEvent, Role};
use crate::primitives::timestamp::Timestamp;

/// How many of the latest events one sample keeps.
const KEPT: usize = 200;

/// How many events may be sampled after each poll of the web UI.
pub(super) const FOR_A_LOOK: u32 = 50;
/// How many events may be sampled per second without such a poll.
pub(super) const FOR_A_SECOND: u32 = 5;

/// An ID, key, event type or destination is truncated to this length.
const NAME: usize = 200;
/// A payload or an explanation is truncated to this length.
const PAYLOAD: usize = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SeenOutcome {
    /// The broker has acknowledged the event.
    Acknowledged,
    /// The destination has rejected the event, or the event has no destination.
    Refused,
    /// The event waits behind an earlier event of its key.
    Waits,
    /// The event's route, or the setting `on_unmatched`, has discarded it.
    Dropped,
}

/// An event as the web UI lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SeenEvent {
    /// The sequence number that the journal assigns when it adds the event.
    #[serde(skip)]
    pub(super) number: u64,
    /// When the event was sampled.
    pub at: Timestamp,
    pub id: String,
    /// The aggregate's id.
    pub key: String,
    pub event_type: String,
    /// This is empty if the event has no destination.
    pub destination: String,
    pub outcome: SeenOutcome,
    /// The explanation of the outcome, which may be empty.
    pub why: String,
    /// The start of the payload, if the configuration allows showing it.
    pub payload: Option<String>,
}

impl SeenEvent {
    pub(super) fn new(
        event: &OutboxEvent,
        destination: &str,
        outcome: SeenOutcome,
        why: &str,
        include_payload: bool,
    ) -> Self {
        let text = |role, max_bytes| beginning(event.text(role).unwrap_or_default(), max_bytes);
        Self {
            number: 0,
            at: Timestamp::now(),
            id: text(Role::Id, NAME),
            key: text(Role::AggregateId, NAME),
            event_type: text(Role::EventType, NAME),
            destination: beginning(destination.as_bytes(), NAME),
            outcome,
            why: beginning(why.as_bytes(), PAYLOAD),
            payload: include_payload.then(|| text(Role::Payload, PAYLOAD)),
        }
    }
}

/// Returns at most `max_bytes` of `bytes` as text, or in hexadecimal if they are binary. An ellipsis shows a truncation.
fn beginning(bytes: &[u8], max_bytes: usize) -> String {
    let is_truncated = bytes.len() > max_bytes;
    let ellipsis = if is_truncated { "…" } else { "" };
    let start = bytes.get(..max_bytes).unwrap_or(bytes);

    let is_binary = std::str::from_utf8(start).is_err_and(|error| {
        let has_split_character = is_truncated && error.error_len().is_none();
        !has_split_character
    });
    if is_binary {
        start.iter().fold("0x".to_owned(), |text, byte| text + &format!("{byte:02x}")) + ellipsis
    } else {
        String::from_utf8_lossy(start).into_owned() + ellipsis
    }
}

/// A bounded list of the latest sampled events.
#[derive(Debug, Default)]
pub(super) struct Shelf {
    /// How many more events may be added before the next refill.
    room: AtomicU32,
    events: Mutex<VecDeque<SeenEvent>>,
}

impl Shelf {
    pub(super) fn has_room(&self) -> bool {
        self.room.load(Ordering::Relaxed) > 0
    }

    /// Uses up the quota for one event. Returns `false` if none is left.
    pub(super) fn takes_one(&self) -> bool {
        let decrement = |quota: u32| quota.checked_sub(1);
        self.has_room()
            && self.room.fetch_update(Ordering::Relaxed, Ordering::Relaxed, decrement).is_ok()
    }

    /// Raises the quota to `events`, unless it is already higher.
    pub(super) fn make_room(&self, events: u32) {
        self.room.fetch_max(events, Ordering::Relaxed);
    }

    pub(super) fn put(&self, event: SeenEvent) {
        push(&self.events, event, KEPT);
    }

    /// Returns the events with a sequence number above `number`.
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
        // Text that is truncated in the middle of a character does not count as binary.
        assert!(beginning("aé".as_bytes(), 2).starts_with('a'));
    }
}
