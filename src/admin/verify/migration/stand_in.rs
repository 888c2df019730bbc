//! A row in place of a deleted one. Routing it shows the configuration's encodings and header names.

use std::sync::Arc;

use crate::admin::verify::encoding::{WireFormat, decoded, is_json, members, respaced};
use crate::config::{RouteConfig, TemplatePart, TemplateText};
use crate::outbox::{Column, OutboxEvent, Role, RoleSource, Shape, Tuple, Value, types};

/// The date of every time column, by which a time that is sent as text is recognized.
const DAY: &str = "2001-02-03";

/// `pg_type.oid` of `date` and `time`.
const DATE: u32 = 1082;
const TIME: u32 = 1083;

/// A row with the payload in `value`, and an arbitrary value of the right type in every other column.
pub(super) fn row(shape: &Arc<Shape>, route: &RouteConfig, value: Option<&[u8]>) -> OutboxEvent {
    let text = |(index, column): (usize, &Column)| {
        let is_named_by = |template: &TemplateText| matches!(&*template.parts, [TemplatePart::Placeholder(name, _)] if *name == column.name);
        let is_payload = *shape.role(Role::Payload) == RoleSource::Column(index)
            || route.message.payload.as_ref().is_some_and(is_named_by);
        let recovered =
            value.filter(|_| is_payload).and_then(|it| payload(it, column.type_oid, route));
        let has_headers = route.headers_from.as_ref().is_some_and(is_named_by);
        recovered.unwrap_or_else(|| {
            arbitrary(if has_headers { types::JSON } else { column.type_oid }).into_bytes()
        })
    };
    let texts: Vec<Vec<u8>> = shape.columns.iter().enumerate().map(text).collect();
    let tuple = Tuple::from_values(texts.iter().map(|text| Value::Text(text)));
    OutboxEvent { shape: Arc::clone(shape), tuple }
}

/// Whether Debezium's key or header has the same encoding as that of a stand-in row.
pub(super) fn is_alike(theirs: &[u8], ours: &[u8]) -> bool {
    let kind = |bytes| match WireFormat::of(Some(bytes)) {
        quoted @ (WireFormat::JsonString | WireFormat::WithSchema { .. }) => quoted,
        // Random bytes can start like a schema ID, but a registry's IDs are small.
        WireFormat::Registry if bytes.starts_with(&[0, 0]) => WireFormat::Registry,
        _ => WireFormat::Plain,
    };
    let is_number = || str::from_utf8(&decoded(theirs)).is_ok_and(|it| it.parse::<i64>().is_ok());
    let is_other_time = decoded(ours).starts_with(DAY.as_bytes()) && is_number();
    // `JsonConverter` writes NULL in the same way for every column type.
    let is_null = *decoded(theirs) == *b"null";
    match (kind(theirs), kind(ours)) {
        _ if theirs == b"null" => true,
        (WireFormat::WithSchema { .. }, WireFormat::WithSchema { .. }) if is_null => true,
        (theirs, ours) => theirs == ours && !is_other_time,
    }
}

/// The same for values. Envelopes must also have the same members, and the same encoding of the payload.
pub(super) fn is_alike_value(theirs: &[u8], ours: &[u8], is_envelope: bool) -> bool {
    let outline = |bytes| {
        let members = members(bytes).filter(|_| is_envelope)?;
        let payload = members.get("payload").map(|it| WireFormat::of(Some(it.get().as_bytes())));
        Some((members.into_keys().collect::<Vec<_>>(), payload))
    };
    match (WireFormat::of(Some(theirs)), WireFormat::of(Some(ours))) {
        (WireFormat::JsonNull, _) => true,
        (WireFormat::Json { .. }, WireFormat::Json { .. }) if is_envelope => {
            is_same_outline(outline(theirs), outline(ours))
        }
        (left, right) => left == right && is_same_outline(outline(theirs), outline(ours)),
    }
}

/// An envelope's member names, and the encoding of its payload.
type Outline = Option<(Vec<String>, Option<WireFormat>)>;

fn is_same_outline(theirs: Outline, ours: Outline) -> bool {
    match (theirs, ours) {
        (Some((theirs, Some(WireFormat::JsonNull))), Some((ours, _))) => theirs == ours,
        (theirs, ours) => theirs == ours,
    }
}

/// The text that the payload column most likely had.
fn payload(value: &[u8], type_oid: u32, route: &RouteConfig) -> Option<Vec<u8>> {
    let envelope = route.message.value.as_ref().and_then(|_| members(value));
    let value = envelope.and_then(|it| Some(it.get("payload")?.get().as_bytes())).unwrap_or(value);
    let content = decoded(value);
    // A JSON column may itself hold a string.
    let json = || [&*content, value].into_iter().find(|it| is_json(it));
    match type_oid {
        types::JSONB => json().map(|json| respaced(json, b" ")),
        types::JSON => json().map(<[u8]>::to_vec),
        // Under `JsonConverter` the content is base64, and any bytes give the same encoding.
        types::BYTEA => (content.len() == value.len()).then(|| {
            let digits = value.iter().flat_map(|byte| [byte >> 4, byte & 15]);
            let digits = digits.filter_map(|digit| char::from_digit(digit.into(), 16));
            r"\x".chars().chain(digits).collect::<String>().into_bytes()
        }),
        _ => str::from_utf8(&content).ok().map(Vec::from),
    }
}

fn arbitrary(type_oid: u32) -> String {
    match type_oid {
        types::BOOL => "t".to_owned(),
        types::BYTEA => r"\x31".to_owned(),
        types::JSON | types::JSONB => "{}".to_owned(),
        types::UUID => "00000000-0000-4000-8000-000000000001".to_owned(),
        types::TIMESTAMP => format!("{DAY} 04:05:06"),
        types::TIMESTAMPTZ => format!("{DAY} 04:05:06+00"),
        DATE => DAY.to_owned(),
        TIME => "04:05:06".to_owned(),
        // Valid as text, as a number and as JSON.
        _ => "1".to_owned(),
    }
}
