//! The ID by which a receiver recognizes a redelivery.

use std::borrow::Cow;

use ring::digest::{Context, SHA256};

use crate::outbox::Role;
use crate::primitives::timestamp::Timestamp;
use crate::routing::{RESENT, RoutedEvent};

/// A receiver acknowledges and discards an ID that it has seen, so a collision is a silent loss. Event IDs repeat across
/// tables and after a sequence restarts, so the hash covers the whole message, except a read time. Resends, dead letters and the repeats of a
/// Cassandra sweep differ in a header.
pub(super) fn deduplication_id(relay: &str, is_polling: bool, event: &RoutedEvent) -> String {
    let read_at = is_polling.then(|| read_time(event)).flatten();
    let stable = |part| without(part, read_at.as_deref());
    let mut hash = Context::new(&SHA256);
    let mut add = |part: Option<&[u8]>| {
        hash.update(&part.map_or(u64::MAX, |it| it.len() as u64).to_be_bytes());
        hash.update(part.unwrap_or_default());
    };
    let row = &event.event;
    for text in [relay, &row.shape.schema, &row.shape.table, &event.destination.name()] {
        add(Some(text.as_bytes()));
    }
    add(Some(&event.id));
    add(row.text(Role::AggregateId));
    add(Some(&row.created_at_micros().unwrap_or_default().to_be_bytes()));
    add(event.value.as_deref().map(stable).as_deref());
    for (name, value) in event.headers.iter() {
        add(Some(name.as_bytes()));
        add(value.map(|it| stable(it)).as_deref());
    }
    let prefix = hash
        .finish()
        .as_ref()
        .iter()
        .take(16)
        .fold(0_u128, |all, byte| all << 8 | u128::from(*byte));
    format!("{prefix:032x}")
}

/// A polled row without a creation time is dated by its read, which differs after a restart. A resend has the time of its request.
fn read_time(event: &RoutedEvent) -> Option<String> {
    let is_dated = event.event.created_at_micros().is_some()
        || event.headers.iter().any(|(name, _)| name == RESENT);
    (!is_dated).then(|| Timestamp::from_micros(event.transaction.commit_time_micros).to_string())
}

fn without<'a>(part: &'a [u8], time: Option<&str>) -> Cow<'a, [u8]> {
    let rest = time.and_then(|time| Some(str::from_utf8(part).ok()?.replace(time, "")));
    rest.map_or(Cow::Borrowed(part), |it| Cow::Owned(it.into_bytes()))
}
