//! Converts between a parked event and its row in `pgoutbox.parked`.
//!
//! The event's outbox row is stored as parallel arrays of column names, types and values. Of an
//! omitted value, only the length is stored.

mod decode;
mod encode;

use std::borrow::Cow;

use bytes::Bytes;
use pgoutbox_outbox::{Column, Place, Role, Shape, Value};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::parked::{ParkedEvent, ParkedState, Refusal};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub(super) use self::decode::{ColumnReader, StoredRowError};
pub(super) use self::encode::{column_arrays, rows_from_arrays_sql};
use super::text::{TextEncoding, unescape};

/// A larger value is omitted, because escaping could make it exceed the server's limit on the size
/// of a parameter.
const MAX_STORED_VALUE_BYTES: usize = 64 << 20;
/// The approximate size of a stored row without its values and key.
pub(super) const ROW_OVERHEAD_BYTES: usize = 256;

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

/// An SQL condition for the *pending* dead letters, which have yet to reach their dead-letter
/// destination.
///
/// The column `class` normally has only the latest failure's class, such as `transient`. For a
/// pending dead letter, a space and the event's original rejection as JSON are appended, which is
/// what this pattern matches. This format needs no new column. An earlier release does not
/// recognize such a value, and treats it as `fixable`, the class of failures that need an operator.
pub(super) const IS_PENDING_DEAD_LETTER: &str = "((class LIKE '% {%') IS TRUE)";

/// The first word of the column `class` of an [erased](super::erasure) event.
pub(super) const ERASED_CLASS: &str = "erased";

/// An SQL condition for the erased events.
pub(super) const IS_ERASED: &str = "((fate = 'skipped' AND class LIKE 'erased%') IS TRUE)";

/// The columns that [`StoredRefusal`] has.
pub(super) const REFUSAL_COLUMNS: [&str; 7] =
    ["code", "reason", "fix", "class", "attempts", "first_tried_at", "last_tried_at"];

/// A row of `pgoutbox.parked`, without the columns that the server computes. It is written as
/// [arrays](encode), and read as JSON or [column by column](decode). Its names, IDs and keys are
/// always escaped, and `column_values` only if `is_escaped` is set.
#[derive(Debug, Deserialize)]
pub(super) struct StoredEvent<'a> {
    pub(super) commit_lsn: Lsn,
    /// The event's number within its transaction.
    pub(super) ordinal: u32,
    pub(super) id: Cow<'a, str>,
    #[serde(rename = "fate")]
    pub(super) state: ParkedState,
    /// This is `None` if the event has no route.
    pub(super) sink: Option<Cow<'a, str>>,
    pub(super) destination: Cow<'a, str>,
    /// The parts of the ordering key, any of which can be NULL, or `None` if the event has no key.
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
    /// A value is `None` if it is NULL or omitted.
    pub(super) column_values: Vec<Option<Cow<'a, str>>>,
    /// For each column, the length in bytes of its value if that is omitted. It is `None` if no
    /// value is omitted.
    pub(super) column_lengths: Option<Vec<Option<u32>>>,
    /// Whether `column_values` are escaped. All of them are if the database cannot store one of
    /// them verbatim.
    pub(super) is_escaped: bool,
    /// The approximate size of the stored row in bytes.
    size: usize,
}

/// The history of an event's failed deliveries. It is empty for an event that only waits behind
/// another.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StoredRefusal {
    /// The error code of the latest failure.
    code: Option<String>,
    reason: Option<String>,
    fix: Option<String>,
    /// The name of the [`FailureClass`]. A space and one of two suffixes may follow: the JSON that
    /// [`IS_PENDING_DEAD_LETTER`] describes, or else [`Refusal::own_rejections`] unless that is 0.
    /// An earlier release drops that number at its next write, so the count starts again.
    class: Option<String>,
    attempts: u32,
    first_tried_at: Option<Timestamp>,
    last_tried_at: Option<Timestamp>,
}

impl<'a> StoredEvent<'a> {
    pub(super) fn new(parked: &'a ParkedEvent, encoding: TextEncoding) -> Self {
        let ParkedEvent { place, transaction, event, .. } = parked;
        let shape = &event.shape;
        let role_text = |role| event.text(role).map(|text| encoding.escape(text));
        let key = parked.key.as_ref().map(|parts| {
            parts.iter().map(|part| part.as_ref().map(|part| encoding.escape(part))).collect()
        });

        let storable_bytes = |value| match value {
            Value::Text(text) if text.len() <= MAX_STORED_VALUE_BYTES => Some(text),
            _ => None,
        };
        let is_escaped = event
            .tuple
            .values()
            .filter_map(storable_bytes)
            .any(|it| encoding.verbatim(it).is_none());
        let encode_value = |text| match encoding.verbatim(text) {
            Some(text) if !is_escaped => Cow::Borrowed(text),
            _ => encoding.escape(text),
        };
        let omitted_lengths: Vec<_> = event.tuple.values().map(omitted_length).collect();
        let value_sizes = event.tuple.values().filter_map(storable_bytes).map(<[u8]>::len);
        let key_sizes = parked.key.iter().flatten().flatten().map(Bytes::len);

        Self {
            commit_lsn: place.commit_lsn,
            ordinal: place.ordinal,
            id: encoding.escape(parked.id.as_bytes()),
            state: parked.state,
            sink: parked.sink.as_ref().map(|sink| encoding.escape(sink.as_bytes())),
            destination: encoding.escape(parked.destination.as_bytes()),
            key,
            aggregate_id: role_text(Role::AggregateId),
            event_type: role_text(Role::EventType),
            refusal: StoredRefusal::new(parked.refusal.as_ref(), encoding),
            committed_at: Timestamp::from_micros(transaction.commit_time_micros),
            xid: transaction.xid,
            table_schema: encoding.escape(shape.schema.as_bytes()),
            table_name: encoding.escape(shape.table.as_bytes()),
            column_names: shape
                .columns
                .iter()
                .map(|it| encoding.escape(it.name.as_bytes()))
                .collect(),
            column_types: shape.columns.iter().map(|it| it.type_oid).collect(),
            column_values: event
                .tuple
                .values()
                .map(|value| storable_bytes(value).map(encode_value))
                .collect(),
            column_lengths: omitted_lengths.iter().any(Option::is_some).then_some(omitted_lengths),
            is_escaped,
            size: ROW_OVERHEAD_BYTES + value_sizes.chain(key_sizes).sum::<usize>(),
        }
    }

    pub(super) fn is_erased(&self) -> bool {
        self.state == ParkedState::Skipped
            && self.refusal.class.as_ref().is_some_and(|class| class.starts_with(ERASED_CLASS))
    }

    /// Whether the event needs a value row, because its own row lacks a value.
    pub(super) fn has_omitted_values(&self) -> bool {
        self.column_lengths.is_some()
    }

    /// Returns the total length of the omitted values.
    pub(super) fn omitted_bytes(&self) -> u64 {
        self.column_lengths.iter().flatten().flatten().copied().map(u64::from).sum()
    }

    pub(super) fn columns(&self) -> Vec<Column> {
        let typed = self.column_names.iter().zip(&self.column_types);
        typed.map(|(name, oid)| Column { name: unescape_string(name), type_oid: *oid }).collect()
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

    /// Returns the unescaped value of a column, or `None` if it is NULL or omitted.
    pub(super) fn value(&self, index: usize) -> Option<Cow<'_, [u8]>> {
        let text = self.column_values.get(index)?.as_ref()?;
        Some(match self.is_escaped {
            true => Cow::Owned(unescape(text)),
            false => Cow::Borrowed(text.as_bytes()),
        })
    }
}

/// Returns the length of a value that is too large to store, and `None` for any other.
fn omitted_length(value: Value<'_>) -> Option<u32> {
    match value {
        Value::Omitted(length) => Some(length),
        Value::Text(text) if text.len() > MAX_STORED_VALUE_BYTES => u32::try_from(text.len()).ok(),
        _ => None,
    }
}

/// Restores the original bytes of [`StoredEvent::key`].
pub(super) fn unescape_key(parts: Option<&[Option<Cow<'_, str>>]>) -> Option<Vec<Option<Bytes>>> {
    let part = |part: &Cow<'_, str>| Bytes::from(unescape(part));
    parts.map(|parts| parts.iter().map(|it| it.as_ref().map(part)).collect())
}

/// Restores a stored text. Invalid UTF-8 becomes replacement characters.
pub(super) fn unescape_string(text: &str) -> String {
    unescaped_text(text).into_owned()
}

/// Like [`unescape_string`], but borrows a text that has no escapes.
fn unescaped_text(text: &str) -> Cow<'_, str> {
    if !text.contains('\\') {
        return Cow::Borrowed(text);
    }
    Cow::Owned(String::from_utf8_lossy(&unescape(text)).into_owned())
}

impl StoredRefusal {
    /// Drops the fix if `destination` contains a backtick. In a fix, backticks enclose a command
    /// for the operator to run. A fix that version 0.1 stored quotes the destination unescaped,
    /// so part of that name could be shown as such a command. The next delivery attempt
    /// supplies a new fix.
    pub(super) fn without_ambiguous_fix(self, destination: &str) -> Self {
        if destination.contains('`') { Self { fix: None, ..self } } else { self }
    }

    pub(super) fn new(refusal: Option<&Refusal>, encoding: TextEncoding) -> Self {
        let Some(Refusal {
            failure,
            attempts,
            own_rejections,
            first_failed_at: first_at,
            last_failed_at: last_at,
            letter: dead_letter,
        }) = refusal
        else {
            return Self::default();
        };
        let code = failure.error_code();
        let text = failure.to_string();
        // A failure's text ends with its code, which has a column of its own here.
        let reason =
            code.and_then(|code| text.strip_suffix(&format!(" ({code})"))).unwrap_or(&text);
        let suffix = match dead_letter {
            Some(pending) => {
                format!(" {}", encoding.replace_unsupported(&json!(pending).to_string()))
            }
            None if *own_rejections > 0 => format!(" {own_rejections}"),
            None => String::new(),
        };
        Self {
            code: code.map(|code| encoding.replace_unsupported(code)),
            reason: Some(encoding.replace_unsupported(reason)),
            fix: failure.known_fix().map(|fix| encoding.replace_unsupported(fix)),
            class: Some(failure.class().name().to_owned() + &suffix),
            attempts: *attempts,
            first_tried_at: Some(*first_at),
            last_tried_at: Some(*last_at),
        }
    }

    /// Restores the history, or returns `None` if no failure is stored.
    pub(super) fn to_refusal(&self) -> Option<Refusal> {
        let Self { code, reason, fix, class, attempts, .. } = self;
        let class = class.as_deref()?;
        let (class, suffix) = class.split_once(' ').unwrap_or((class, ""));
        let mut failure = Failure::new(parse_class(class), reason.as_ref()?);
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
            own_rejections: suffix.parse().unwrap_or(0),
            first_failed_at: first_at,
            last_failed_at: last_at,
            // `letter` holds the original rejection of a pending dead letter.
            letter: serde_json::from_str(suffix).unwrap_or_default(),
        })
    }
}

/// Parses a stored class. An unknown name counts as fixable, which brings the failure to an
/// operator's attention.
fn parse_class(name: &str) -> FailureClass {
    FailureClass::from_name(name).unwrap_or(FailureClass::Fixable)
}
