//! Serializes an event as one JSON object, for the stdout sink and for `pgoutbox tail`.

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use pgoutbox_outbox::Role;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_routing::{ContentKind, Destination, Headers, RoutedEvent};
use serde::ser::{Serialize, SerializeMap, Serializer};

/// An event that serializes as one JSON object, without a trailing newline.
///
/// A field that is not valid UTF-8 is written in base64, and `_base64` is appended to its name. A
/// binary payload, as from a `bytea` column, is written that way even if it happens to be valid
/// UTF-8, so that consumers always find it in one field.
pub struct JsonLine<'a>(pub &'a RoutedEvent);

impl Serialize for JsonLine<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(event) = self;
        let mut line = serializer.serialize_map(None)?;
        text_entry(&mut line, "id", Some(&event.id))?;
        let outbox_row = &event.event;
        text_entry(&mut line, "aggregate_type", outbox_row.text(Role::AggregateType))?;
        text_entry(&mut line, "aggregate_id", outbox_row.text(Role::AggregateId))?;
        text_entry(&mut line, "event_type", outbox_row.text(Role::EventType))?;

        match &event.destination {
            Destination::Topic(topic) => {
                line.serialize_entry("topic", &**topic)?;
                text_entry(&mut line, "key", event.key.as_deref())?;
            }
            Destination::Exchange { exchange, routing_key } => {
                line.serialize_entry("exchange", &**exchange)?;
                line.serialize_entry("routing_key", &**routing_key)?;
            }
        }
        line.serialize_entry("headers", &JsonHeaders(&event.headers))?;

        let is_binary = event.content == ContentKind::Binary;
        match event.value.as_deref() {
            Some(payload) if is_binary => base64_entry(&mut line, "payload", payload)?,
            payload => text_entry(&mut line, "payload", payload)?,
        }

        line.serialize_entry("lsn", &format_args!("{}", event.transaction.commit_lsn))?;
        let commit_time = Timestamp::from_micros(event.transaction.commit_time_micros);
        line.serialize_entry("commit_time", &commit_time)?;
        // The message's timestamp is shown only if it differs from the commit time.
        let timestamp = event.timestamp_micros.map(Timestamp::from_micros);
        if timestamp != Some(commit_time) {
            line.serialize_entry("timestamp", &timestamp)?;
        }
        if let Some(partition) = event.partition {
            line.serialize_entry("partition", &partition)?;
        }
        line.end()
    }
}

/// The headers of an event, which serialize as a JSON object.
struct JsonHeaders<'a>(&'a Headers);

impl Serialize for JsonHeaders<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut headers = serializer.serialize_map(None)?;
        for (name, value) in self.0.iter() {
            text_entry(&mut headers, name, value.map(|value| &**value))?;
        }
        headers.end()
    }
}

/// Writes `value` as a string, as `null` if it is `None`, or in base64 if it is not UTF-8.
fn text_entry<M: SerializeMap>(
    map: &mut M,
    name: &str,
    value: Option<&[u8]>,
) -> Result<(), M::Error> {
    let Some(bytes) = value else { return map.serialize_entry(name, &None::<&str>) };
    match std::str::from_utf8(bytes) {
        Ok(text) => map.serialize_entry(name, text),
        Err(_) => base64_entry(map, name, bytes),
    }
}

fn base64_entry<M: SerializeMap>(map: &mut M, name: &str, bytes: &[u8]) -> Result<(), M::Error> {
    let base64 = Base64Display::new(bytes, &STANDARD);
    map.serialize_entry(&format!("{name}_base64"), &format_args!("{base64}"))
}
