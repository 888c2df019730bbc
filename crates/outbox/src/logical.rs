//! Converts logical messages, which applications write with `pg_logical_emit_message`, into outbox
//! events.
//!
//! Each message is copied into a synthetic row, so that the rest of the relay treats messages and
//! table rows alike.
//!
//! The configuration has one [`LogicalConfig`] for each message prefix that the relay reads. Its
//! `content` setting determines the row's columns. With `columns`, the content is a JSON object,
//! and each member becomes a column. With `payload`, the whole content becomes the payload column.
//! `LogicalConfig::table` has the same settings as a real outbox table, and says which column has
//! which role.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use pgoutbox_config::{ColumnConfig, LogicalConfig, LogicalContent};
use pgoutbox_primitives::lsn::Lsn;
use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::{Column, LogicalMessage, OutboxEvent, Role, Shape, Transaction, Tuple, Value, types};

/// The most shapes that are cached for one prefix. A full cache is cleared. Each distinct sequence
/// of JSON member names and types needs its own shape, but an application writes only a few such
/// sequences, so the limit can be small.
const MAX_CACHED_SHAPES: usize = 32;

/// The name of the column for content that should be a JSON object, but is not one or was too large
/// to be kept. No role maps to this column, so the event has no payload.
const UNREADABLE_CONTENT_COLUMN: &str = "(content)";

/// Converts messages into events. For each configured prefix, it has the configuration and a cache
/// of the shapes seen.
#[derive(Debug)]
pub struct LogicalMessages(Vec<(LogicalConfig, Vec<Arc<Shape>>)>);

impl LogicalMessages {
    pub fn new(configured: &[LogicalConfig]) -> Self {
        Self(configured.iter().map(|config| (config.clone(), Vec::new())).collect())
    }

    /// Converts `message` into an event. Returns `None` if its prefix is not configured.
    ///
    /// Content in the wrong format gives an event without a payload. Routing reports that event as
    /// undeliverable, so the message is not lost silently.
    pub fn decode(
        &mut self,
        message: &LogicalMessage,
        transaction: &Transaction,
    ) -> Option<OutboxEvent> {
        let (config, shapes) =
            self.0.iter_mut().find(|(config, _)| config.prefix().as_bytes() == message.prefix)?;
        let mut members = split_content(config.content, message);

        // Generate an ID if the message has none, or if it is null. The ID is the member `id`,
        // unless another is configured.
        let id_column = match config.table.columns.get(Role::Id.name()) {
            Some(ColumnConfig::Name(member)) => member,
            _ => Role::Id.name(),
        };
        let has_id = members
            .iter()
            .any(|member| member.name == id_column && !matches!(member.value, MemberValue::Null));
        if !has_id {
            members.retain(|member| member.name != id_column);
            let text =
                MemberValue::Text(Cow::Owned(generate_id(message.lsn, transaction).into_bytes()));
            members.push(Member { name: id_column.into(), type_oid: types::TEXT, value: text });
        }

        let shape = cached_shape(config, shapes, &members);
        let tuple = Tuple::from_values(members.iter().map(|member| member.value.as_value()));
        drop(members);
        Some(OutboxEvent { shape, tuple })
    }
}

/// Returns the shape that all messages of a prefix have with `content: payload`. Returns `None`
/// with `content: columns`, where the shape depends on each message.
pub fn fixed_shape(config: &LogicalConfig) -> Option<Shape> {
    let column = |role: Role| Column { name: role.name().to_owned(), type_oid: types::TEXT };
    // The order is that of `decode`, which appends the generated ID after the payload.
    let columns = [Role::Payload, Role::Id].map(column).into();
    (config.content == LogicalContent::Payload)
        .then(|| Shape::resolve_lenient(&config.table, columns))
}

/// One column of the row that a message becomes.
struct Member<'a> {
    name: Cow<'a, str>,
    type_oid: u32,
    value: MemberValue<'a>,
}

/// The value of one column. Unlike a [`Value`], it can own its bytes.
enum MemberValue<'a> {
    Null,
    Text(Cow<'a, [u8]>),
    /// The value was too large to be kept. This is its length in bytes.
    Omitted(u32),
}

impl MemberValue<'_> {
    fn as_value(&self) -> Value<'_> {
        match self {
            Self::Null => Value::Null,
            Self::Text(text) => Value::Text(text),
            Self::Omitted(length) => Value::Omitted(*length),
        }
    }
}

/// Splits the content of `message` into columns, according to the configured `format`.
fn split_content(format: LogicalContent, message: &LogicalMessage) -> Vec<Member<'_>> {
    // An `Err` has the length of content that was too large to be kept.
    let text = match &message.content {
        Ok(text) => MemberValue::Text(Cow::Borrowed(text)),
        Err(length) => MemberValue::Omitted(*length),
    };
    if let (LogicalContent::Columns, Ok(text)) = (format, &message.content)
        && let Ok(Object(members)) = serde_json::from_slice(text)
    {
        return members;
    }
    let name = match format {
        LogicalContent::Columns => UNREADABLE_CONTENT_COLUMN,
        LogicalContent::Payload => Role::Payload.name(),
    };
    vec![Member { name: name.into(), type_oid: types::TEXT, value: text }]
}

/// The members of a JSON object, in their original order. If a name occurs twice, only the last
/// member is kept.
struct Object<'a>(Vec<Member<'a>>);

impl<'de> Deserialize<'de> for Object<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ObjectVisitor)
    }
}

struct ObjectVisitor;

impl<'de> Visitor<'de> for ObjectVisitor {
    type Value = Object<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members: Vec<Member<'de>> = Vec::new();
        while let Some((JsonString(name), value)) =
            map.next_entry::<JsonString<'de>, &'de RawValue>()?
        {
            let (type_oid, text) = column_type_and_value(value.get()).map_err(Error::custom)?;
            members.retain(|member| member.name != name);
            members.push(Member { name, type_oid, value: text });
        }
        Ok(Object(members))
    }
}

/// Returns the column's type OID and value for one JSON value. A string is unescaped, `null`
/// becomes NULL, and any other value keeps its exact JSON text.
fn column_type_and_value(json: &str) -> serde_json::Result<(u32, MemberValue<'_>)> {
    Ok(match json.as_bytes() {
        b"null" => (types::TEXT, MemberValue::Null),
        [b'"', ..] => {
            let text = match serde_json::from_str::<JsonString<'_>>(json)?.0 {
                Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
                Cow::Owned(text) => Cow::Owned(text.into_bytes()),
            };
            (types::TEXT, MemberValue::Text(text))
        }
        json => (types::JSON, MemberValue::Text(Cow::Borrowed(json))),
    })
}

/// A JSON string that borrows from the input unless it contains escapes.
#[derive(Deserialize)]
struct JsonString<'a>(#[serde(borrow)] Cow<'a, str>);

/// Returns the shape for `members` from the cache `shapes`, and adds it if it is new. Messages with
/// the same member names and types, in the same order, thus share one shape.
fn cached_shape(
    config: &LogicalConfig,
    shapes: &mut Vec<Arc<Shape>>,
    members: &[Member<'_>],
) -> Arc<Shape> {
    let is_same = |(column, member): (&Column, &Member<'_>)| {
        column.name == member.name && column.type_oid == member.type_oid
    };
    let matches_members = |shape: &&Arc<Shape>| {
        shape.columns.len() == members.len() && shape.columns.iter().zip(members).all(is_same)
    };
    if let Some(known) = shapes.iter().find(matches_members) {
        return Arc::clone(known);
    }

    let column = |member: &Member<'_>| Column {
        name: member.name.clone().into_owned(),
        type_oid: member.type_oid,
    };
    // The shape is built even if a required role has no column. A malformed message thus still
    // becomes an event, which routing reports as undeliverable.
    let shape =
        Arc::new(Shape::resolve_lenient(&config.table, members.iter().map(column).collect()));
    if shapes.len() >= MAX_CACHED_SHAPES {
        shapes.clear();
    }
    shapes.push(Arc::clone(&shape));
    shape
}

/// Generates the ID of a message that has none. It is unique, and the same each time that the
/// message is read.
///
/// The ID is a version 7 UUID, with the message's LSN in place of the random bits:
///
/// ```text
/// | 48 bits           | 4 bits  | 12 bits              | 2 bits  | 62 bits               |
/// | commit time in ms | version | the LSN's top 2 bits | variant | the LSN's low 62 bits |
/// ```
fn generate_id(lsn: Lsn, transaction: &Transaction) -> String {
    const VERSION: u128 = 7;
    const VARIANT: u128 = 0b10;
    const LSN_LOW_BITS: u32 = 62;

    let millis = u64::try_from(transaction.commit_time_micros / 1000).unwrap_or_default();
    let millis = u128::from(millis) & 0xffff_ffff_ffff;
    let lsn = u128::from(lsn.as_u64());
    let lsn_high = lsn >> LSN_LOW_BITS;
    let lsn_low = lsn & ((1 << LSN_LOW_BITS) - 1);
    let id = millis << 80 | VERSION << 76 | lsn_high << 64 | VARIANT << LSN_LOW_BITS | lsn_low;

    let hex = format!("{id:032x}");
    let part = |from: usize, to: usize| hex.get(from..to).unwrap_or_default();
    [part(0, 8), part(8, 12), part(12, 16), part(16, 20), part(20, 32)].join("-")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pgoutbox_config::Config;

    use super::*;
    use crate::RoleSource;

    /// The arbitrary LSN of every test message. Its digits reappear at the end of a generated ID.
    const LSN: u64 = 0x16b_3748;

    /// Converts a message with `content`, and returns the event and its columns as `name: value`.
    /// `prefix_yaml` is the entry of `messages` in the configuration.
    fn convert(prefix_yaml: &str, content: &'static str) -> (OutboxEvent, Vec<String>) {
        let text = format!("source: {{postgres: {{url: x, messages: [{prefix_yaml}]}}}}");
        // The configuration comes from no file, and refers to no environment variables.
        let config = Config::parse(&text, /* file */ None, /* env */ &|_| None).unwrap();
        let transaction =
            Transaction { commit_time_micros: 1_796_029_500_000_250, ..Transaction::default() };
        let message = LogicalMessage {
            is_transactional: true,
            lsn: Lsn::new(LSN),
            prefix: Bytes::from_static(b"outbox"),
            content: Ok(Bytes::from_static(content.as_bytes())),
        };

        // A second conversion must give the same values, and reuse the cached shape.
        let mut messages = LogicalMessages::new(&config.source.postgres().unwrap().messages);
        let event = messages.decode(&message, &transaction).unwrap();
        let again = messages.decode(&message, &transaction).unwrap();
        assert!(Arc::ptr_eq(&event.shape, &again.shape) && event.tuple == again.tuple);

        let names = event.shape.columns.iter().map(|column| &column.name);
        let shown = |(name, value)| match value {
            Value::Text(text) => format!("{name}: {}", String::from_utf8_lossy(text)),
            value => format!("{name}: {value:?}"),
        };
        let shown = names.zip(event.tuple.values()).map(shown).collect();
        (event, shown)
    }

    #[test]
    fn members_become_columns_and_only_strings_are_unescaped() {
        // The second `id` replaces the first. The payload's spacing, repeated name and numbers
        // would not survive parsing.
        let content = r#"{"id": "e-1", "aggregatetype": "\u00e4", "n": null, "id": 7,
                          "payload": {"a" : 1.10, "a":1E400}}"#;
        let (event, row) = convert("{prefix: outbox}", content);
        let expected =
            ["aggregatetype: ä", "n: Null", "id: 7", r#"payload: {"a" : 1.10, "a":1E400}"#];
        assert_eq!(row, expected);
        // The name `aggregatetype` is recognized as the aggregate type without any configuration.
        assert_eq!(event.shape.role(Role::AggregateType), &RoleSource::Column(0));
    }

    #[test]
    fn a_missing_id_is_generated_from_the_commit_time_and_lsn() {
        // `01a22bb3-4a60` is the commit time that `convert` sets, in milliseconds and hexadecimal.
        let (_, row) = convert("{prefix: outbox}", r#"{"payload": "x", "id": null}"#);
        assert_eq!(row, ["payload: x", "id: 01a22bb3-4a60-7000-8000-0000016b3748"]);
        // With `content: payload`, the content does not have to be valid JSON.
        let (event, row) = convert("{prefix: outbox, content: payload}", "{");
        assert_eq!(row, ["payload: {", "id: 01a22bb3-4a60-7000-8000-0000016b3748"]);
        assert_eq!(event.shape.role(Role::Payload), &RoleSource::Column(0));
    }

    #[test]
    fn content_that_is_not_a_json_object_gives_no_payload() {
        for content in ["", "[1]", "{\"payload\": 1", "\"payload\""] {
            let (event, row) = convert("{prefix: outbox, columns: {id: key}}", content);
            assert_eq!(event.shape.role(Role::Payload), &RoleSource::Missing);
            // The ID column, here `key`, still gets a generated UUID. `01` is the start of the
            // commit time in that UUID.
            assert!(row[1].starts_with("key: 01"), "{row:?}");
        }
    }
}
