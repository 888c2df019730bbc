//! One event as a row of the table.

mod decode;

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;

pub(super) use self::decode::{ColumnReader, StoredRowError};
use super::text::{TextColumn, unescape};
use crate::outbox::{Column, Place, Role, Shape, Value};
use crate::primitives::failure::{CLASSES, Class, Failure};
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::relay::parked::{Fate, ParkedEvent, Refusal};

/// A larger value stays in its own table: as part of one JSON, the server could not read it.
const LARGEST: usize = 64 << 20;
/// What a row takes besides its values, about.
const OVERHEAD: usize = 256;

/// The columns that [`StoredEvent`] has, with their types.
pub(super) const COLUMNS: [(&str, &str); 26] = [
    ("commit_lsn", "pg_lsn"),
    ("ordinal", "bigint"),
    ("id", "text"),
    ("fate", "text"),
    ("sink", "text"),
    ("destination", "text"),
    ("key", "text[]"),
    ("aggregate_id", "text"),
    ("event_type", "text"),
    ("code", "text"),
    ("reason", "text"),
    ("fix", "text"),
    ("class", "text"),
    ("attempts", "bigint"),
    ("first_tried_at", "timestamptz"),
    ("last_tried_at", "timestamptz"),
    ("committed_at", "timestamptz"),
    ("xid", "bigint"),
    ("table_schema", "text"),
    ("table_name", "text"),
    ("column_names", "text[]"),
    ("column_types", "bigint[]"),
    ("column_values", "text[]"),
    ("column_lengths", "bigint[]"),
    ("is_escaped", "boolean"),
    ("size", "bigint"),
];

/// A waiting dead letter has its original rejection in `class`, as JSON after a space. That needs no new column, and an earlier
/// release reads it as `fixable`.
pub(super) const IS_LETTER: &str = "((class LIKE '% {%') IS TRUE)";

/// Those of [`StoredRefusal`].
pub(super) const REFUSAL: [&str; 7] =
    ["code", "reason", "fix", "class", "attempts", "first_tried_at", "last_tried_at"];

/// The row, without what only the server computes. It is written as JSON, and read as JSON or [column by column](decode).
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredEvent<'a> {
    pub(super) commit_lsn: Lsn,
    pub(super) ordinal: u32,
    pub(super) id: Cow<'a, str>,
    pub(super) fate: Fate,
    pub(super) sink: Option<Cow<'a, str>>,
    pub(super) destination: Cow<'a, str>,
    pub(super) key: Option<Vec<Option<Cow<'a, str>>>>,
    aggregate_id: Option<Cow<'a, str>>,
    event_type: Option<Cow<'a, str>>,
    #[serde(flatten)]
    pub(super) refusal: StoredRefusal,
    pub(super) committed_at: Timestamp,
    pub(super) xid: u32,
    pub(super) table_schema: Cow<'a, str>,
    pub(super) table_name: Cow<'a, str>,
    pub(super) column_names: Vec<Cow<'a, str>>,
    pub(super) column_types: Vec<u32>,
    pub(super) column_values: Vec<Option<Cow<'a, str>>>,
    /// Of values that are not in the row.
    pub(super) column_lengths: Option<Vec<Option<u32>>>,
    pub(super) is_escaped: bool,
    size: usize,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StoredRefusal {
    code: Option<String>,
    reason: Option<String>,
    fix: Option<String>,
    class: Option<String>,
    attempts: u32,
    first_tried_at: Option<Timestamp>,
    last_tried_at: Option<Timestamp>,
}

impl<'a> StoredEvent<'a> {
    pub(super) fn new(parked: &'a ParkedEvent, column: TextColumn) -> Self {
        let ParkedEvent { place, transaction, event, .. } = parked;
        let shape = &event.shape;
        let role = |role| event.text(role).map(|text| column.escape(text));
        let key = parked.key.as_ref().map(|parts| {
            parts.iter().map(|part| part.as_ref().map(|part| column.escape(part))).collect()
        });
        let kept = |value| match value {
            Value::Text(text) if text.len() <= LARGEST => Some(text),
            _ => None,
        };
        let is_escaped = event.tuple.values().filter_map(kept).any(|it| column.take(it).is_none());
        let text = |text| match column.take(text) {
            Some(text) if !is_escaped => Cow::Borrowed(text),
            _ => column.escape(text),
        };
        let lengths: Vec<_> = event.tuple.values().map(length).collect();
        let values = event.tuple.values().filter_map(kept).map(<[u8]>::len);
        let parts = parked.key.iter().flatten().flatten().map(Bytes::len);
        Self {
            commit_lsn: place.commit_lsn,
            ordinal: place.ordinal,
            id: column.escape(parked.id.as_bytes()),
            fate: parked.fate,
            sink: parked.sink.as_ref().map(|sink| column.escape(sink.as_bytes())),
            destination: column.escape(parked.destination.as_bytes()),
            key,
            aggregate_id: role(Role::AggregateId),
            event_type: role(Role::EventType),
            refusal: StoredRefusal::new(parked.refusal.as_ref(), column),
            committed_at: Timestamp::from_micros(transaction.commit_time_micros),
            xid: transaction.xid,
            table_schema: column.escape(shape.schema.as_bytes()),
            table_name: column.escape(shape.table.as_bytes()),
            column_names: shape
                .columns
                .iter()
                .map(|it| column.escape(it.name.as_bytes()))
                .collect(),
            column_types: shape.columns.iter().map(|it| it.type_oid).collect(),
            column_values: event.tuple.values().map(|value| kept(value).map(text)).collect(),
            column_lengths: lengths.iter().any(Option::is_some).then_some(lengths),
            is_escaped,
            size: OVERHEAD + values.chain(parts).sum::<usize>(),
        }
    }

    /// Whether a value has to be read from the event's own row.
    pub(super) fn is_partial(&self) -> bool {
        self.column_lengths.is_some()
    }

    pub(super) fn columns(&self) -> Vec<Column> {
        let typed = self.column_names.iter().zip(&self.column_types);
        typed.map(|(name, oid)| Column { name: text_of(name), type_oid: *oid }).collect()
    }

    /// Whether `shape` has this event's table and columns.
    pub(super) fn has_shape(&self, shape: &Shape) -> bool {
        let names = self.column_names.iter().map(|name| unescaped_text(name));
        let type_oids = self.column_types.iter().copied();
        shape.schema == unescaped_text(&self.table_schema)
            && shape.table == unescaped_text(&self.table_name)
            && names.eq(shape.columns.iter().map(|column| column.name.as_str()))
            && type_oids.eq(shape.columns.iter().map(|column| column.type_oid))
    }

    pub(super) fn place(&self) -> Place {
        Place { commit_lsn: self.commit_lsn, ordinal: self.ordinal }
    }

    /// A value as it was, if it is here.
    pub(super) fn value(&self, index: usize) -> Option<Cow<'_, [u8]>> {
        let text = self.column_values.get(index)?.as_ref()?;
        Some(match self.is_escaped {
            true => Cow::Owned(unescape(text)),
            false => Cow::Borrowed(text.as_bytes()),
        })
    }
}

/// The length of a value that is not kept here.
fn length(value: Value<'_>) -> Option<u32> {
    match value {
        Value::Omitted(length) => Some(length),
        Value::Text(text) if text.len() > LARGEST => u32::try_from(text.len()).ok(),
        _ => None,
    }
}

/// The parts of a key as they were.
pub(super) fn key_of(parts: Option<&[Option<Cow<'_, str>>]>) -> Option<Vec<Option<Bytes>>> {
    let part = |part: &Cow<'_, str>| Bytes::from(unescape(part));
    parts.map(|parts| parts.iter().map(|it| it.as_ref().map(part)).collect())
}

/// A text that was escaped.
pub(super) fn text_of(text: &str) -> String {
    unescaped_text(text).into_owned()
}

fn unescaped_text(text: &str) -> Cow<'_, str> {
    if !text.contains('\\') {
        return Cow::Borrowed(text);
    }
    Cow::Owned(String::from_utf8_lossy(&unescape(text)).into_owned())
}

impl StoredRefusal {
    /// Drops the fix if `destination` contains a backtick. Version 0.1 stored fixes with the destination unescaped,
    /// so part of it could be shown as a command. The next delivery attempt supplies a new fix.
    pub(super) fn without_ambiguous_fix(self, destination: &str) -> Self {
        Self { fix: self.fix.filter(|_| !destination.contains('`')), ..self }
    }

    pub(super) fn new(refusal: Option<&Refusal>, column: TextColumn) -> Self {
        let Some(Refusal { failure, attempts, first_at, last_at, letter }) = refusal else {
            return Self::default();
        };
        let code = failure.peer_code();
        let text = failure.to_string();
        // A failure's text ends with its code.
        let reason =
            code.and_then(|code| text.strip_suffix(&format!(" ({code})"))).unwrap_or(&text);
        let letter =
            letter.as_ref().map(|it| format!(" {}", column.readable(&json!(it).to_string())));
        Self {
            code: code.map(|code| column.readable(code)),
            reason: Some(column.readable(reason)),
            fix: failure.known_fix().map(|fix| column.readable(fix)),
            class: Some(class_name(failure.class()).to_owned() + &letter.unwrap_or_default()),
            attempts: *attempts,
            first_tried_at: Some(*first_at),
            last_tried_at: Some(*last_at),
        }
    }

    pub(super) fn refusal(&self) -> Option<Refusal> {
        let Self { code, reason, fix, class, attempts, .. } = self;
        let class = class.as_deref()?;
        let (class, letter) = class.split_once(' ').unwrap_or((class, "null"));
        let mut failure = Failure::new(class_of(class), reason.as_ref()?);
        if let Some(code) = code {
            failure = failure.code(code);
        }
        if let Some(fix) = fix {
            failure = failure.fix(fix);
        }
        let first_at = self.first_tried_at?;
        let last_at = self.last_tried_at?;
        Some(Refusal {
            failure,
            attempts: *attempts,
            first_at,
            last_at,
            letter: serde_json::from_str(letter).unwrap_or_default(),
        })
    }
}

fn class_name(class: Class) -> &'static str {
    CLASSES.iter().find(|(it, _)| *it == class).map_or("fixable", |(_, name)| name)
}

/// An operator must see what is not known.
fn class_of(name: &str) -> Class {
    CLASSES.iter().find(|(_, it)| *it == name).map_or(Class::Fixable, |(class, _)| *class)
}
