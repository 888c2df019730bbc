//! Finds the columns of a row that Debezium's record was built from, so that `pgoutbox verify
//! --migration` can suggest route settings that produce the same record. A suggestion is YAML,
//! usually a template such as `'${column}'`.

use pgoutbox_outbox::{OutboxEvent, Role, RoleSource, Value, time_micros, types};

use crate::verify::encoding::{json_members, strip_json_encoding, with_json_spacing};

/// The minimum length of a column value that is looked for in a topic name. A shorter value could
/// occur there by chance.
const MIN_TOPIC_PART_BYTES: usize = 2;

/// Returns the name of the first column whose value a Kafka Connect converter could have encoded as
/// `bytes`.
pub(super) fn source_column<'r>(row: &'r OutboxEvent, bytes: &[u8]) -> Option<&'r str> {
    let content = strip_json_encoding(bytes);
    let is_source = |(_, type_oid, text): &(&str, u32, &[u8])| match *type_oid {
        _ if **text == *content => true,
        types::BOOL => matches!((*text, &*content), (b"t", b"true") | (b"f", b"false")),
        types::JSON | types::JSONB => {
            // The empty spacing removes the whitespace between JSON tokens, so that formatting does
            // not affect the comparison.
            with_json_spacing(text, b"") == with_json_spacing(&content, b"")
        }
        types::TIMESTAMP | types::TIMESTAMPTZ => is_same_time(text, &content),
        _ => false,
    };
    non_null_columns(row).find(is_source).map(|(name, ..)| name)
}

/// Returns the template `'${column}'` for the column that `bytes` came from, if there is one.
pub(super) fn column_template(row: &OutboxEvent, bytes: &[u8]) -> Option<String> {
    source_column(row, bytes).map(|name| yaml_quoted(&format!("${{{name}}}")))
}

/// Returns a template that gives `topic` for this row. It replaces the longest column value in the
/// topic name with a placeholder. If the name contains no column value, the template is the name
/// itself.
pub(super) fn topic_template(row: &OutboxEvent, topic: &str) -> String {
    // Each candidate is the length of a template's constant text, and the template.
    let mut candidates = Vec::new();
    for (name, _, text) in non_null_columns(row) {
        if !(MIN_TOPIC_PART_BYTES..=topic.len()).contains(&text.len()) {
            continue;
        }
        let text = String::from_utf8_lossy(text);
        // Each pair is a template filter, as in `${type|lower}`, and the text that it would
        // produce.
        let forms = [
            ("", text.to_string()),
            ("|lower", text.to_lowercase()),
            ("|upper", text.to_uppercase()),
        ];
        for (filter, text) in forms {
            if let Some((before, after)) = topic.rsplit_once(&text) {
                let template = format!("{before}${{{name}{filter}}}{after}");
                candidates.push((before.len() + after.len(), template));
                break;
            }
        }
    }

    let best = candidates.iter().min_by_key(|(constant_length, _)| *constant_length);
    yaml_quoted(best.map_or(topic, |(_, template)| template))
}

/// Returns the route's `value` setting that reproduces `value`, if that is an envelope whose first
/// member is `payload`, and whose other members each come from a column.
pub(super) fn envelope_setting(row: &OutboxEvent, value: &[u8]) -> Option<String> {
    let mut members: Vec<_> = json_members(value)?.into_iter().collect();
    // `json_members` sorts by name. Each member's JSON is a slice of `value`, so sorting by address
    // restores the document's order.
    members.sort_by_key(|(_, json)| json.get().as_ptr());
    let (first_name, payload) = members.first()?;
    if first_name != "payload"
        || source_column(row, payload.get().as_bytes())? != payload_column(row)?
    {
        return None;
    }

    let member_setting = |(name, json): &(String, &serde_json::value::RawValue)| {
        Some(format!("{}: {}", yaml_quoted(name), column_template(row, json.get().as_bytes())?))
    };
    let members: Vec<String> = members.iter().map(member_setting).collect::<Option<_>>()?;
    Some(format!("{{{}}}", members.join(", ")))
}

pub(super) fn payload_column(row: &OutboxEvent) -> Option<&str> {
    let RoleSource::Column(index) = row.shape.role(Role::Payload) else { return None };
    Some(&row.shape.columns.get(*index)?.name)
}

pub(super) fn yaml_quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Returns the name, type OID and text of each column that is not NULL.
fn non_null_columns(row: &OutboxEvent) -> impl Iterator<Item = (&str, u32, &[u8])> {
    row.shape.columns.iter().zip(row.tuple.values()).filter_map(|(column, value)| match value {
        Value::Text(text) => Some((column.name.as_str(), column.type_oid, text)),
        _ => None,
    })
}

/// Returns whether `content` is the PostgreSQL timestamp `text` in ISO 8601, or in Unix
/// milliseconds or microseconds.
fn is_same_time(text: &[u8], content: &[u8]) -> bool {
    let (Some(micros), Ok(content)) = (time_micros(text), str::from_utf8(content)) else {
        return false;
    };
    match content.parse::<i64>() {
        Ok(number) => number == micros || number == micros / 1000,
        Err(_) => time_micros(content.trim_end_matches('Z').as_bytes()) == Some(micros),
    }
}
