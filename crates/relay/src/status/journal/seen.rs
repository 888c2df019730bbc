//! Keeps a sample of the latest events and their outcomes, which the journal provides to the web
//! UI.
//!
//! A sample accepts events only while it has [quota](super). That keeps sampling cheap at any rate.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;
use pgoutbox_outbox::{OutboxEvent, Role};
use pgoutbox_primitives::timestamp::Timestamp;
use serde::Serialize;

use super::push_bounded;

/// How many of the latest events one sample keeps.
const MAX_SAMPLED_EVENTS: usize = 200;

/// How many events may be sampled after each poll of the web UI.
pub(super) const QUOTA_PER_UI_POLL: u32 = 50;
/// How many events may be sampled per second without such a poll.
pub(super) const QUOTA_PER_SECOND: u32 = 5;

/// An ID, key, event type or destination is truncated to this length.
const MAX_NAME_BYTES: usize = 200;
/// A payload or an explanation is truncated to this length.
const MAX_TEXT_BYTES: usize = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SampledOutcome {
    /// The broker has acknowledged the event.
    Acknowledged,
    /// The destination has rejected the event, or the event has no destination.
    Refused,
    /// The event waits behind an earlier event of its key, or for a blocked destination or a paused
    /// sink.
    Waits,
    /// The event's route, or the setting `on_unmatched`, has discarded it.
    Dropped,
}

/// An event as the web UI lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SampledEvent {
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
    pub outcome: SampledOutcome,
    /// The explanation of the outcome, which may be empty.
    pub why: String,
    /// The start of the payload, if the configuration allows showing it.
    pub payload: Option<String>,
}

impl SampledEvent {
    /// Describes an event with truncated texts. Its `number` is 0 until the journal assigns one.
    pub(super) fn new(
        event: &OutboxEvent,
        destination: &str,
        outcome: SampledOutcome,
        why: &str,
        payload: Option<&[u8]>,
    ) -> Self {
        let text = |role, max_bytes| preview(event.text(role).unwrap_or_default(), max_bytes);
        Self {
            number: 0,
            at: Timestamp::now(),
            id: text(Role::Id, MAX_NAME_BYTES),
            key: text(Role::AggregateId, MAX_NAME_BYTES),
            event_type: text(Role::EventType, MAX_NAME_BYTES),
            destination: preview(destination.as_bytes(), MAX_NAME_BYTES),
            outcome,
            why: preview(why.as_bytes(), MAX_TEXT_BYTES),
            payload: payload.map(|payload| preview(payload, MAX_TEXT_BYTES)),
        }
    }
}

/// Returns at most `max_bytes` of `bytes` as text, or in hexadecimal if they are binary. An
/// ellipsis shows a truncation.
fn preview(bytes: &[u8], max_bytes: usize) -> String {
    let is_truncated = bytes.len() > max_bytes;
    let ellipsis = if is_truncated { "…" } else { "" };
    let start = bytes.get(..max_bytes).unwrap_or(bytes);

    let is_binary = std::str::from_utf8(start).is_err_and(|error| {
        // `error_len` is `None` if the bytes end within a character, which truncating valid text
        // can cause.
        let has_split_character = is_truncated && error.error_len().is_none();
        !has_split_character
    });
    if is_binary {
        format!("0x{}{ellipsis}", hex::encode(start))
    } else {
        String::from_utf8_lossy(start).into_owned() + ellipsis
    }
}

/// A bounded list of the latest sampled events.
#[derive(Debug, Default)]
pub(super) struct EventSample {
    /// How many more events may be added before the next refill.
    quota: AtomicU32,
    events: Mutex<VecDeque<SampledEvent>>,
}

impl EventSample {
    pub(super) fn has_quota(&self) -> bool {
        self.quota.load(Ordering::Relaxed) > 0
    }

    /// Uses up the quota for one event. Returns `false` if none is left.
    pub(super) fn try_take_quota(&self) -> bool {
        let decrement = |quota: u32| quota.checked_sub(1);
        self.has_quota()
            && self.quota.try_update(Ordering::Relaxed, Ordering::Relaxed, decrement).is_ok()
    }

    /// Raises the quota to `events`, unless it is already higher.
    pub(super) fn refill_quota(&self, events: u32) {
        self.quota.fetch_max(events, Ordering::Relaxed);
    }

    /// Appends an event, and evicts the oldest one if the list is full. The caller must have taken
    /// quota for it.
    pub(super) fn put(&self, event: SampledEvent) {
        push_bounded(&self.events, event, MAX_SAMPLED_EVENTS);
    }

    /// Returns the events with a sequence number above `number`.
    pub(super) fn after(&self, number: u64) -> Vec<SampledEvent> {
        self.events.lock().iter().filter(|event| event.number > number).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_keys_are_shown_in_hexadecimal() {
        assert_eq!(preview(b"\x00\xff", 8), "0x00ff");
        // Text that is truncated in the middle of a character does not count as binary.
        assert!(preview("aé".as_bytes(), 2).starts_with('a'));
    }
}
