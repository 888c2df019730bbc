//! Makes up a stand-in row for a record whose outbox row was deleted, for
//! `pgoutbox verify --migration`.
//!
//! Routing that row shows the configuration's encodings and header names, although not the real
//! content.

use std::sync::Arc;

use pgoutbox_config::{RouteConfig, TemplatePart, TemplateText};
use pgoutbox_outbox::{Column, OutboxEvent, Role, RoleSource, Shape, Tuple, Value, types};

use crate::verify::encoding::{
    WireFormat, is_json, json_members, strip_json_encoding, with_json_spacing,
};

/// The date in every date or timestamp column of a stand-in row. If our key or header starts with
/// this date, the route must be sending such a column as text.
const DAY: &str = "2001-02-03";

/// `pg_type.oid` of `date` and `time`.
const DATE_OID: u32 = 1082;
const TIME_OID: u32 = 1083;

/// Builds a stand-in row. Its payload is recovered from `value`, the value of Debezium's record,
/// and every other column has an arbitrary value of the right type.
pub(super) fn row(shape: &Arc<Shape>, route: &RouteConfig, value: Option<&[u8]>) -> OutboxEvent {
    let column_text = |(index, column): (usize, &Column)| {
        // This tells whether a route's template is nothing but this column's placeholder, as in
        // `${payload}`.
        let is_named_by = |template: &TemplateText| match &*template.parts {
            [TemplatePart::Placeholder(name, _)] => *name == column.name,
            _ => false,
        };
        let is_payload = *shape.role(Role::Payload) == RoleSource::Column(index)
            || route.message.payload.as_ref().is_some_and(is_named_by);
        if is_payload
            && let Some(value) = value
            && let Some(recovered) = recover_payload(value, column.type_oid, route)
        {
            return recovered;
        }

        // The setting `headers_from` names a column whose members become headers. It must hold a
        // JSON object, whatever its type.
        let holds_headers = route.headers_from.as_ref().is_some_and(is_named_by);
        let type_oid = if holds_headers { types::JSON } else { column.type_oid };
        arbitrary_value(type_oid).into_bytes()
    };
    let texts: Vec<Vec<u8>> = shape.columns.iter().enumerate().map(column_text).collect();
    let tuple = Tuple::from_values(texts.iter().map(|text| Value::Text(text)));
    OutboxEvent { shape: Arc::clone(shape), tuple }
}

/// Returns whether Debezium's key or header has the same encoding as that of a stand-in row.
pub(super) fn has_same_encoding(theirs: &[u8], ours: &[u8]) -> bool {
    // Only quotes, a schema wrapper and a schema ID reveal the converter. Any other format, such as
    // a JSON object, may just be the column's content, and counts as plain.
    let kind = |bytes| match WireFormat::detect(Some(bytes)) {
        quoted @ (WireFormat::JsonString | WireFormat::WithSchema { .. }) => quoted,
        // Confluent's format is a zero byte and a four-byte ID. Real schema IDs are small, so their
        // first byte is zero too. Requiring both zeros avoids mistaking a binary key, such
        // as a UUID that starts with a zero, for that format.
        WireFormat::Registry if bytes.starts_with(&[0, 0]) => WireFormat::Registry,
        _ => WireFormat::Plain,
    };

    // The encodings also differ if we send a time as text, and Debezium sends it as a number.
    let is_number =
        || str::from_utf8(&strip_json_encoding(theirs)).is_ok_and(|it| it.parse::<i64>().is_ok());
    let time_format_differs = strip_json_encoding(ours).starts_with(DAY.as_bytes()) && is_number();
    // A JSON null does not show how Debezium encodes the column's other values, so it is no
    // evidence of a difference.
    let is_null = *strip_json_encoding(theirs) == *b"null";
    match (kind(theirs), kind(ours)) {
        _ if theirs == b"null" => true,
        (WireFormat::WithSchema { .. }, WireFormat::WithSchema { .. }) if is_null => true,
        (theirs, ours) => theirs == ours && !time_format_differs,
    }
}

/// Returns whether Debezium's value has the same encoding as that of a stand-in row. If the route
/// builds an envelope, the member names and the encoding of the payload must match too.
pub(super) fn has_same_value_encoding(theirs: &[u8], ours: &[u8], is_envelope: bool) -> bool {
    let outline = |bytes| -> Outline {
        if !is_envelope {
            return None;
        }
        let members = json_members(bytes)?;
        let payload =
            members.get("payload").map(|it| WireFormat::detect(Some(it.get().as_bytes())));
        Some((members.into_keys().collect::<Vec<_>>(), payload))
    };
    match (WireFormat::detect(Some(theirs)), WireFormat::detect(Some(ours))) {
        // A null reveals nothing about the encoding.
        (WireFormat::JsonNull, _) => true,
        // Envelopes may differ in their whitespace.
        (WireFormat::Json { .. }, WireFormat::Json { .. }) if is_envelope => {
            is_same_outline(outline(theirs), outline(ours))
        }
        (left, right) => left == right && is_same_outline(outline(theirs), outline(ours)),
    }
}

/// An envelope's member names, and the encoding of its payload if it has one. `None` if the value
/// is not an envelope.
type Outline = Option<(Vec<String>, Option<WireFormat>)>;

fn is_same_outline(theirs: Outline, ours: Outline) -> bool {
    match (theirs, ours) {
        // If Debezium's payload is null, only the member names can be compared.
        (Some((theirs, Some(WireFormat::JsonNull))), Some((ours, _))) => theirs == ours,
        (theirs, ours) => theirs == ours,
    }
}

/// Returns the text that the payload column most likely had, or `None` if the record's `value` does
/// not reveal it.
fn recover_payload(value: &[u8], type_oid: u32, route: &RouteConfig) -> Option<Vec<u8>> {
    // In an envelope, the payload is only one member of the record's value.
    let envelope = if route.message.value.is_some() { json_members(value) } else { None };
    let value = envelope
        .and_then(|envelope| Some(envelope.get("payload")?.get().as_bytes()))
        .unwrap_or(value);
    let content = strip_json_encoding(value);
    // If the unquoted content is not JSON, the column itself held a JSON string, so keep the
    // quotes.
    let json = || [&*content, value].into_iter().find(|it| is_json(it));
    match type_oid {
        // PostgreSQL prints `jsonb` with a space after each colon and comma.
        types::JSONB => json().map(|json| with_json_spacing(json, b" ")),
        types::JSON => json().map(<[u8]>::to_vec),
        // The value had quotes or a schema, so Kafka Connect's `JsonConverter` wrote the bytes as
        // base64. They need not be decoded: `row` falls back to arbitrary bytes, which
        // serve equally well, because only encodings are compared.
        types::BYTEA if content.len() != value.len() => None,
        types::BYTEA => {
            // The value is the column's raw bytes. Write them in PostgreSQL's hex format.
            let nibbles = value.iter().flat_map(|byte| [byte >> 4, byte & 0x0F]);
            let hex_digits = nibbles.filter_map(|nibble| char::from_digit(nibble.into(), 16));
            Some(r"\x".chars().chain(hex_digits).collect::<String>().into_bytes())
        }
        _ => str::from_utf8(&content).ok().map(Vec::from),
    }
}

/// Returns some valid value of the type, in PostgreSQL's text format.
fn arbitrary_value(type_oid: u32) -> String {
    match type_oid {
        types::BOOL => "t".to_owned(),
        types::BYTEA => r"\x31".to_owned(),
        types::JSON | types::JSONB => "{}".to_owned(),
        types::UUID => "00000000-0000-4000-8000-000000000001".to_owned(),
        types::TIMESTAMP => format!("{DAY} 04:05:06"),
        types::TIMESTAMPTZ => format!("{DAY} 04:05:06+00"),
        DATE_OID => DAY.to_owned(),
        TIME_OID => "04:05:06".to_owned(),
        // Valid as text, as a number and as JSON.
        _ => "1".to_owned(),
    }
}
