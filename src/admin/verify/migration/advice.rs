//! Finds the columns of a row that Debezium's record was built from.

use crate::admin::verify::encoding::{decoded, members, respaced};
use crate::outbox::{OutboxEvent, Role, RoleSource, Value, time_micros, types};

/// The column whose value a converter has turned into `bytes`.
pub(super) fn column<'r>(row: &'r OutboxEvent, bytes: &[u8]) -> Option<&'r str> {
    let content = decoded(bytes);
    let is_source = |(_, type_oid, text): &(&str, u32, &[u8])| match *type_oid {
        _ if **text == *content => true,
        types::BOOL => matches!((*text, &*content), (b"t", b"true") | (b"f", b"false")),
        types::JSON | types::JSONB => respaced(text, b"") == respaced(&content, b""),
        types::TIMESTAMP | types::TIMESTAMPTZ => is_time(text, &content),
        _ => false,
    };
    values(row).find(is_source).map(|(name, ..)| name)
}

/// A template for [`column`], as YAML.
pub(super) fn template(row: &OutboxEvent, bytes: &[u8]) -> Option<String> {
    column(row, bytes).map(|name| quoted(&format!("${{{name}}}")))
}

/// A template that gives `topic` for this row, as YAML. It uses the longest value that the name contains.
pub(super) fn topic(row: &OutboxEvent, topic: &str) -> String {
    let mut found = Vec::new();
    for (name, _, text) in values(row).filter(|(.., text)| (2..=topic.len()).contains(&text.len()))
    {
        let text = String::from_utf8_lossy(text);
        let forms = [
            ("", text.to_string()),
            ("|lower", text.to_lowercase()),
            ("|upper", text.to_uppercase()),
        ];
        found.extend(forms.into_iter().find_map(|(filter, text)| {
            let (before, after) = topic.rsplit_once(&text)?;
            Some((before.len() + after.len(), format!("{before}${{{name}{filter}}}{after}")))
        }));
    }
    quoted(found.iter().min_by_key(|(rest, _)| *rest).map_or(topic, |(_, template)| template))
}

/// The `value` setting for an envelope around the row's payload, if each member comes from a column.
pub(super) fn envelope(row: &OutboxEvent, value: &[u8]) -> Option<String> {
    let mut members: Vec<_> = members(value)?.into_iter().collect();
    // Each member borrows from `value`, so addresses give the original order.
    members.sort_by_key(|(_, json)| json.get().as_ptr());
    let (first, payload) = members.first()?;
    if first != "payload" || column(row, payload.get().as_bytes())? != payload_column(row)? {
        return None;
    }
    let member = |(name, json): &(String, &serde_json::value::RawValue)| {
        Some(format!("{}: {}", quoted(name), template(row, json.get().as_bytes())?))
    };
    let members: Vec<String> = members.iter().map(member).collect::<Option<_>>()?;
    Some(format!("{{{}}}", members.join(", ")))
}

pub(super) fn payload_column(row: &OutboxEvent) -> Option<&str> {
    let RoleSource::Column(index) = row.shape.role(Role::Payload) else { return None };
    Some(&row.shape.columns.get(*index)?.name)
}

pub(super) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// The name, type and text of each column that is not NULL.
fn values(row: &OutboxEvent) -> impl Iterator<Item = (&str, u32, &[u8])> {
    row.shape.columns.iter().zip(row.tuple.values()).filter_map(|(column, value)| match value {
        Value::Text(text) => Some((column.name.as_str(), column.type_oid, text)),
        _ => None,
    })
}

/// Whether `content` is the time `text` in ISO 8601, or in milliseconds or microseconds since 1970.
fn is_time(text: &[u8], content: &[u8]) -> bool {
    let (Some(micros), Ok(content)) = (time_micros(text), str::from_utf8(content)) else {
        return false;
    };
    match content.parse::<i64>() {
        Ok(number) => number == micros || number == micros / 1000,
        Err(_) => time_micros(content.trim_end_matches('Z').as_bytes()) == Some(micros),
    }
}
