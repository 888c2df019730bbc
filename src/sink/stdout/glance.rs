//! An event on one line of a terminal: when, what, of which aggregate, and the beginning of the payload.

use std::borrow::Cow;

use crate::outbox::Role;
use crate::primitives::terminal::{cut, escape};
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::show_bytes;
use crate::routing::{Content, RoutedEvent};

/// Type and key have so many columns, where they are not longer.
const COLUMN: usize = 18;

/// The line with its end, in `columns` characters at most.
pub(super) fn glance(event: &RoutedEvent, columns: usize) -> String {
    let time = Timestamp::from_micros(event.transaction.commit_time_micros).to_string();
    let time = time.split_once('T').map_or(&*time, |(_, time)| time.get(..12).unwrap_or(time));
    let text = |role| event.event.text(role).map(String::from_utf8_lossy);
    let parts = [text(Role::AggregateType), text(Role::AggregateId)];
    let key = parts.into_iter().flatten().collect::<Vec<Cow<'_, str>>>().join("/");
    let kind = text(Role::EventType).unwrap_or_default();
    let payload = match event.value.as_deref() {
        None => Cow::Borrowed("null"),
        Some(value) if event.content == Content::Binary => {
            Cow::Owned(format!("{} of binary data", show_bytes(value.len() as f64)))
        }
        // Far more than any line has, and far less than there may be.
        Some(value) => String::from_utf8_lossy(value.get(..4096).unwrap_or(value)),
    };
    let line = format!("{time}  {kind:COLUMN$} {key:COLUMN$} {payload}");
    // What comes from elsewhere must not move the cursor.
    let line = line.replace(['\n', '\t'], " ");
    cut(&escape(line.trim_end()), columns) + "\n"
}
