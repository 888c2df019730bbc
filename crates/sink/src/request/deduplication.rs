//! Computes the ID by which a receiver recognizes a redelivered event. The request driver sends it
//! with each event. The ID stays the same across retries and restarts, and differs between
//! messages.

use std::borrow::Cow;

use pgoutbox_outbox::Role;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::{RESENT_HEADER, RoutedEvent};
use ring::digest::{Context, SHA256};

/// How many bytes of the SHA-256 hash form the ID.
const ID_BYTES: usize = 16;

/// The length prefix of a NULL field, which distinguishes it from an empty one.
const NULL_LENGTH: u64 = u64::MAX;

/// Returns the ID of `event` as 32 hexadecimal digits. `salt` identifies the relay. `key` is the
/// message key, or `None` if the event has none or the receiver does not get it.
///
/// A receiver acknowledges and discards an ID that it has seen, so a collision is a silent loss.
/// Event IDs repeat across tables and after a sequence restarts, so the hash covers the whole
/// message. If the source polls, the message can contain the time at which its row was read. That
/// time is left out, because it changes when the row is read again.
///
/// A resend, a dead letter or a Cassandra sweep repeats an event on purpose. The header that it
/// adds to the message changes the ID, so that the receiver does not discard the repetition.
pub(super) fn deduplication_id(
    salt: &str,
    is_polling: bool,
    event: &RoutedEvent,
    key: Option<&[u8]>,
) -> String {
    let read_at = if is_polling { read_time(event) } else { None };
    let without_read_time = |part| remove_time(part, read_at.as_deref());
    let mut hash = Context::new(&SHA256);
    // Each field is prefixed with its length, so that the boundaries between fields affect the
    // hash.
    let mut hash_field = |part: Option<&[u8]>| {
        let length = part.map_or(NULL_LENGTH, |bytes| bytes.len() as u64);
        hash.update(&length.to_be_bytes());
        hash.update(part.unwrap_or_default());
    };

    // `event` is the outgoing message, and its field `event` is the outbox row from which it was
    // built.
    let row = &event.event;
    for text in [salt, &row.shape.schema, &row.shape.table, &event.destination.name()] {
        hash_field(Some(text.as_bytes()));
    }
    hash_field(Some(&event.id));
    hash_field(row.text(Role::AggregateId));
    hash_field(Some(&row.created_at_micros().unwrap_or_default().to_be_bytes()));
    hash_field(event.value.as_deref().map(without_read_time).as_deref());
    for (name, value) in event.headers.iter() {
        hash_field(Some(name.as_bytes()));
        hash_field(value.map(|it| without_read_time(it)).as_deref());
    }
    // The key adds one field and each header adds two, so a key cannot be mistaken for a header.
    if let Some(key) = key {
        hash_field(Some(&remove_time(key, read_at.as_deref())));
    }

    let digest = hash.finish();
    let mut prefix = 0_u128;
    for byte in digest.as_ref().iter().take(ID_BYTES) {
        prefix = (prefix << 8) | u128::from(*byte);
    }
    format!("{prefix:032x}")
}

/// Returns the time at which a polled row was read, as text, or `None` if its message cannot
/// contain that time.
///
/// The poller does not know a row's commit time, and puts the read time in `commit_time_micros`. A
/// message that states the time of its event therefore contains the read time. There are two
/// exceptions: a row with a creation time uses that instead, and a resend uses the time at which
/// the operator requested it.
fn read_time(event: &RoutedEvent) -> Option<String> {
    let has_stable_time = event.event.created_at_micros().is_some()
        || event.headers.iter().any(|(name, _)| name == RESENT_HEADER);
    (!has_stable_time)
        .then(|| Timestamp::from_micros(event.transaction.commit_time_micros).to_string())
}

/// Removes every occurrence of `time` from `part`. Bytes that are not UTF-8 are returned unchanged.
fn remove_time<'a>(part: &'a [u8], time: Option<&str>) -> Cow<'a, [u8]> {
    if let Some(time) = time
        && let Ok(text) = str::from_utf8(part)
    {
        return Cow::Owned(text.replace(time, "").into_bytes());
    }
    Cow::Borrowed(part)
}
