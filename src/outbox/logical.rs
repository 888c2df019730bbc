//! Events out of logical messages, which PostgreSQL writes with `pg_logical_emit_message`.
//!
//! A message becomes a row, so that everything after this treats both alike: the members of a JSON object
//! are its columns, or the whole content is its payload. It is copied for that, unlike a row.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::{Column, LogicalMessage, OutboxEvent, Role, Shape, Transaction, Tuple, Value, types};
use crate::config::{ColumnConfig, LogicalConfig, LogicalContent};
use crate::primitives::lsn::Lsn;

/// Shapes that are kept for each prefix: an application writes its members in few different orders.
const MAX_SHAPES: usize = 32;

/// The name of a content that is no JSON object, or was too large to be kept. No role has it.
const CONTENT: &str = "(content)";

/// The configured kinds of messages, each with the shapes that they have had.
#[derive(Debug)]
pub struct LogicalMessages(Vec<(LogicalConfig, Vec<Arc<Shape>>)>);

impl LogicalMessages {
    pub fn new(configured: &[LogicalConfig]) -> Self {
        Self(configured.iter().map(|config| (config.clone(), Vec::new())).collect())
    }

    /// The event that `message` is; `None` if its prefix is not configured.
    ///
    /// A content that is not as configured makes an event without a payload: it must not be left out, and cannot
    /// be delivered.
    pub fn event(
        &mut self,
        message: &LogicalMessage,
        transaction: &Transaction,
    ) -> Option<OutboxEvent> {
        let (config, shapes) =
            self.0.iter_mut().find(|(config, _)| config.prefix().as_bytes() == message.prefix)?;
        let mut members = members(config.content, message);
        let id = match config.table.columns.get(Role::Id.name()) {
            Some(ColumnConfig::Name(member)) => member,
            _ => Role::Id.name(),
        };
        if !members.iter().any(|member| member.name == id && !matches!(member.text, Text::Null)) {
            members.retain(|member| member.name != id);
            let text = Text::Is(Cow::Owned(made_id(message.lsn, transaction).into_bytes()));
            members.push(Member { name: id.into(), type_oid: types::TEXT, text });
        }
        let shape = shape(config, shapes, &members);
        let tuple = Tuple::from_values(members.iter().map(|member| member.text.value()));
        drop(members);
        Some(OutboxEvent { shape, tuple })
    }
}

/// The shape of all messages of this kind, if it is the same whatever they hold.
pub fn fixed_shape(config: &LogicalConfig) -> Option<Shape> {
    let column = |role: Role| Column { name: role.name().to_owned(), type_oid: types::TEXT };
    let columns = [Role::Payload, Role::Id].map(column).into();
    (config.content == LogicalContent::Payload).then(|| Shape::of(&config.table, columns))
}

/// One column of the row that a message becomes.
struct Member<'a> {
    name: Cow<'a, str>,
    type_oid: u32,
    text: Text<'a>,
}

enum Text<'a> {
    Null,
    Is(Cow<'a, [u8]>),
    /// Too large to be kept; its length.
    Omitted(u32),
}

impl Text<'_> {
    fn value(&self) -> Value<'_> {
        match self {
            Self::Null => Value::Null,
            Self::Is(text) => Value::Text(text),
            Self::Omitted(length) => Value::Omitted(*length),
        }
    }
}

fn members(content: LogicalContent, message: &LogicalMessage) -> Vec<Member<'_>> {
    let text = match &message.content {
        Ok(text) => Text::Is(Cow::Borrowed(text)),
        Err(length) => Text::Omitted(*length),
    };
    if let (LogicalContent::Columns, Ok(text)) = (content, &message.content)
        && let Ok(Object(members)) = serde_json::from_slice(text)
    {
        return members;
    }
    let name = match content {
        LogicalContent::Columns => CONTENT,
        LogicalContent::Payload => Role::Payload.name(),
    };
    vec![Member { name: name.into(), type_oid: types::TEXT, text }]
}

/// A JSON object's members in their order; of two with one name, the last counts.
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
            let (type_oid, text) = value_of(value.get()).map_err(Error::custom)?;
            members.retain(|member| member.name != name);
            members.push(Member { name, type_oid, text });
        }
        Ok(Object(members))
    }
}

/// A string is its text; anything else stays as it was written, to the byte.
fn value_of(json: &str) -> serde_json::Result<(u32, Text<'_>)> {
    Ok(match json.as_bytes() {
        b"null" => (types::TEXT, Text::Null),
        [b'"', ..] => {
            let text = match serde_json::from_str::<JsonString<'_>>(json)?.0 {
                Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
                Cow::Owned(text) => Cow::Owned(text.into_bytes()),
            };
            (types::TEXT, Text::Is(text))
        }
        json => (types::JSON, Text::Is(Cow::Borrowed(json))),
    })
}

/// A JSON string, without a copy if it has no escapes.
#[derive(Deserialize)]
struct JsonString<'a>(#[serde(borrow)] Cow<'a, str>);

/// The shape of these members, of which all messages that have them share one.
fn shape(
    config: &LogicalConfig,
    shapes: &mut Vec<Arc<Shape>>,
    members: &[Member<'_>],
) -> Arc<Shape> {
    let is_same = |(column, member): (&Column, &Member<'_>)| {
        column.name == member.name && column.type_oid == member.type_oid
    };
    let has_them = |shape: &&Arc<Shape>| {
        shape.columns.len() == members.len() && shape.columns.iter().zip(members).all(is_same)
    };
    if let Some(known) = shapes.iter().find(has_them) {
        return Arc::clone(known);
    }
    let column = |member: &Member<'_>| Column {
        name: member.name.clone().into_owned(),
        type_oid: member.type_oid,
    };
    let shape = Arc::new(Shape::of(&config.table, members.iter().map(column).collect()));
    if shapes.len() >= MAX_SHAPES {
        shapes.clear();
    }
    shapes.push(Arc::clone(&shape));
    shape
}

/// The id of a message that brings none: always the same for the same message, and no other's. A UUID of version
/// 7, with the message's position where others have chance.
fn made_id(lsn: Lsn, transaction: &Transaction) -> String {
    const POSITION: u32 = 62;
    let millis = u64::try_from(transaction.commit_time_micros / 1000).unwrap_or_default();
    let millis = u128::from(millis) & 0xffff_ffff_ffff;
    let lsn = u128::from(lsn.as_u64());
    let low = lsn & ((1 << POSITION) - 1);
    let id = millis << 80 | 7 << 76 | (lsn >> POSITION) << 64 | 0b10 << POSITION | low;
    let hex = format!("{id:032x}");
    let part = |from: usize, to: usize| hex.get(from..to).unwrap_or_default();
    [part(0, 8), part(8, 12), part(12, 16), part(16, 20), part(20, 32)].join("-")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::config::Config;
    use crate::outbox::RoleSource;

    const LSN: u64 = 0x16b_3748;

    /// Column names and values of the event that a message with `content` becomes.
    fn event(messages: &str, content: &'static str) -> (OutboxEvent, Vec<String>) {
        let text = format!("source: {{postgres: {{url: x, messages: [{messages}]}}}}");
        let config = Config::parse(&text, None, &|_| None).unwrap();
        let transaction =
            Transaction { commit_time_micros: 1_796_029_500_000_250, ..Transaction::default() };
        let message = LogicalMessage {
            is_transactional: true,
            lsn: Lsn::new(LSN),
            prefix: Bytes::from_static(b"outbox"),
            content: Ok(Bytes::from_static(content.as_bytes())),
        };
        let mut messages = LogicalMessages::new(&config.source.postgres().unwrap().messages);
        let event = messages.event(&message, &transaction).unwrap();
        let again = messages.event(&message, &transaction).unwrap();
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
    fn members_are_columns_and_what_is_no_string_stays_as_it_is() {
        let content = r#"{"id": "e-1", "aggregatetype": "\u00e4", "n": null, "id": 7,
                          "payload": {"a" : 1.10, "a":1E400}}"#;
        let (event, row) = event("{prefix: outbox}", content);
        let expected =
            ["aggregatetype: ä", "n: Null", "id: 7", r#"payload: {"a" : 1.10, "a":1E400}"#];
        assert_eq!(row, expected);
        assert_eq!(event.shape.role(Role::AggregateType), &RoleSource::Column(0));
    }

    #[test]
    fn a_message_without_an_id_has_that_of_its_place() {
        let (_, row) = event("{prefix: outbox}", r#"{"payload": "x", "id": null}"#);
        assert_eq!(row, ["payload: x", "id: 01a22bb3-4a60-7000-8000-0000016b3748"]);
        let (event, row) = event("{prefix: outbox, content: payload}", "{");
        assert_eq!(row, ["payload: {", "id: 01a22bb3-4a60-7000-8000-0000016b3748"]);
        assert_eq!(event.shape.role(Role::Payload), &RoleSource::Column(0));
    }

    #[test]
    fn what_is_no_object_has_no_payload() {
        for content in ["", "[1]", "{\"payload\": 1", "\"payload\""] {
            let (event, row) = event("{prefix: outbox, columns: {id: key}}", content);
            assert_eq!(event.shape.role(Role::Payload), &RoleSource::Missing);
            assert!(row[1].starts_with("key: 01"), "{row:?}");
        }
    }
}
