//! Formats an event as one line for the stdout sink on a terminal. The line has the commit time,
//! the event type, the aggregate and the beginning of the payload.

use std::borrow::Cow;

use pgoutbox_outbox::Role;
use pgoutbox_primitives::terminal::{escape, truncate_with_ellipsis};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::show_bytes;
use pgoutbox_routing::{ContentKind, RoutedEvent};

/// The width in characters to which the event type and the aggregate are padded.
const MIN_FIELD_WIDTH: usize = 18;

/// The length of `HH:MM:SS.mmm`.
const TIME_OF_DAY_LEN: usize = 12;

/// How much of a payload is decoded. This is more than fits on a line, and avoids decoding all of a
/// large payload.
const MAX_PAYLOAD_BYTES: usize = 4096;

/// Returns the event's summary, truncated to `columns` characters and followed by a newline.
pub(super) fn summary_line(event: &RoutedEvent, columns: usize) -> String {
    let timestamp = Timestamp::from_micros(event.transaction.commit_time_micros).to_string();
    // The timestamp has the form `2026-01-02T03:04:05.000006Z`.
    let time = match timestamp.split_once('T') {
        Some((_date, time)) => time.get(..TIME_OF_DAY_LEN).unwrap_or(time),
        None => timestamp.as_str(),
    };

    let outbox_row = &event.event;
    let text = |role| outbox_row.text(role).map(String::from_utf8_lossy);
    let parts = [text(Role::AggregateType), text(Role::AggregateId)];
    let aggregate = parts.into_iter().flatten().collect::<Vec<Cow<'_, str>>>().join("/");
    let event_type = text(Role::EventType).unwrap_or_default();
    let payload = match event.value.as_deref() {
        None => Cow::Borrowed("null"),
        Some(value) if event.content == ContentKind::Binary => {
            Cow::Owned(format!("{} of binary data", show_bytes(value.len() as f64)))
        }
        Some(value) => String::from_utf8_lossy(value.get(..MAX_PAYLOAD_BYTES).unwrap_or(value)),
    };

    let line =
        format!("{time}  {event_type:MIN_FIELD_WIDTH$} {aggregate:MIN_FIELD_WIDTH$} {payload}");
    // Control characters in the event's data must not move the terminal's cursor.
    let line = line.replace(['\n', '\t'], " ");
    truncate_with_ellipsis(&escape(line.trim_end()), columns) + "\n"
}
