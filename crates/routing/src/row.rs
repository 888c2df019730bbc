//! Resolves the names in a route to values of a row, for conditions, templates and ordering keys.
//!
//! A name is resolved once per shape into a [`ValueSource`]. A [`Row`] splits an event's tuple
//! once, and then reads values in one of three formats. In each, `Ok(None)` stands for NULL.
//!
//! | Method | Format | Main use |
//! |---|---|---|
//! | [`Row::raw_column`] | Exactly what the source sent | Kafka Connect's converters |
//! | [`Row::text`] | Also trims a `char(n)`, spells out a boolean, and writes pairs as JSON | Conditions and ordering keys |
//! | [`Row::message_bytes`] | Also decodes a `bytea`, and writes a `timestamptz` in ISO 8601 | Messages |

use std::borrow::Cow;

use bytes::Bytes;
use pgoutbox_config::{Filter, TemplatePart};
use pgoutbox_outbox::{
    Binding, OutboxEvent, Role, RoleSource, Shape, Transaction, Value, pairs, types,
};
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::parse_hex;
use smallvec::SmallVec;

use super::error::RoutingError;
use super::{filter, member};

/// An OID that no type has. A column with this type is read without any conversion.
const OPAQUE_TYPE: u32 = 0;

/// Where a value comes from in rows of one shape.
#[derive(Clone, Debug)]
pub(super) enum ValueSource {
    /// The column at this index. Its type determines how its text is converted.
    Column { index: usize, type_oid: u32 },
    /// One value in a column of pairs, given by the column's index and the pair's name.
    PairValue(usize, String),
    /// A member of a JSON column, given by the column's index and the names that lead to the
    /// member.
    JsonMember(usize, Vec<String>),
    /// The literal text in a template, or a role's fixed value from the configuration.
    Constant(Bytes),
    /// A name that the configuration sets to `null`: a role, or a column in the setting
    /// `former_columns`.
    Null(String),
    /// `${@table}`, the qualified name of the row's table.
    Table,
    /// `${@lsn}`, the LSN of the row's commit.
    Lsn,
    /// `${@commit_time}`, the time of the row's commit.
    CommitTime,
    /// `${@xid}`, the ID of the row's transaction.
    Xid,
    /// Rows of this shape have no column of this name.
    Missing(String),
    /// The value of another source, after these filters are applied in order.
    Filtered(Box<Self>, Vec<Filter>),
}

impl ValueSource {
    /// Resolves one part of a template: literal text, or a placeholder with its filters.
    pub(super) fn from_template_part(part: &TemplatePart, shape: &Shape) -> Self {
        match part {
            TemplatePart::Literal(text) => Self::Constant(Bytes::copy_from_slice(text.as_bytes())),
            TemplatePart::Placeholder(name, filters) => match Self::from_placeholder(name, shape) {
                source if filters.is_empty() => source,
                source => Self::Filtered(Box::new(source), filters.clone()),
            },
        }
    }

    /// Resolves the name in `${name}`, which may also be metadata such as `@lsn`.
    pub(super) fn from_placeholder(name: &str, shape: &Shape) -> Self {
        match name {
            "@lsn" => Self::Lsn,
            "@commit_time" => Self::CommitTime,
            "@xid" => Self::Xid,
            "@table" => Self::Table,
            _ => Self::resolve(name, shape),
        }
    }

    /// Resolves `name` as a role, or else as a column's exact name, or else as `column.member`. A
    /// name in double quotes is never a role.
    pub(super) fn resolve(name: &str, shape: &Shape) -> Self {
        let role = Role::ALL.into_iter().find(|role| role.name() == name);
        let find = |name: &str| shape.bindings.find(&shape.columns, name);
        let quoted_column = || find(name.strip_prefix('"')?.strip_suffix('"')?);
        match role.map(|role| (role, shape.role(role))) {
            Some((_, RoleSource::Column(index))) => Self::from_column_index(*index, shape),
            Some((_, RoleSource::Literal(value))) => Self::Constant(value.clone()),
            Some((role, RoleSource::Null)) => Self::Null(role.name().into()),
            Some((_, RoleSource::Missing)) | None => match find(name).or_else(quoted_column) {
                Some(Binding::Column(index)) => Self::from_column_index(index, shape),
                Some(Binding::Null) => Self::Null(name.into()),
                None => {
                    Self::resolve_member(name, shape).unwrap_or_else(|| Self::Missing(name.into()))
                }
            },
        }
    }

    /// Resolves a `path` of the form `column.member`. Returns `None` unless the column exists and
    /// can hold pairs or JSON.
    fn resolve_member(path: &str, shape: &Shape) -> Option<Self> {
        let (column, name) = path.split_once('.')?;
        match Self::resolve(column, shape) {
            Self::Column { index, type_oid: types::PAIRS } => {
                Some(Self::PairValue(index, name.into()))
            }
            Self::Column {
                index,
                type_oid: types::JSON | types::JSONB | types::TEXT | types::VARCHAR,
            } => Some(Self::JsonMember(index, name.split('.').map(str::to_owned).collect())),
            Self::Null(_) => Some(Self::Null(path.into())),
            _ => None,
        }
    }

    fn from_column_index(index: usize, shape: &Shape) -> Self {
        let type_oid = shape.columns.get(index).map_or(OPAQUE_TYPE, |column| column.type_oid);
        Self::Column { index, type_oid }
    }

    /// Returns whether this refers to a column that the shape lacks.
    pub(super) fn is_missing(&self) -> bool {
        match self {
            Self::Missing(_) => true,
            Self::Filtered(source, _) => source.is_missing(),
            _ => false,
        }
    }

    /// Returns the column's index, if this is a whole column without filters.
    pub(super) fn column_index(&self) -> Option<usize> {
        if let Self::Column { index, .. } = self { Some(*index) } else { None }
    }

    /// Returns the column's index, if this is a whole column or one of its JSON members.
    pub(super) fn base_column(&self) -> Option<usize> {
        if let Self::JsonMember(index, _) = self { Some(*index) } else { self.column_index() }
    }

    /// Returns a source that reads the column without the formatting for its type, such as trimming
    /// a `char(n)`. This is for the payload, which must be sent unchanged. A `bytea` is still
    /// decoded from hexadecimal.
    pub(super) fn into_opaque(self) -> Self {
        match self {
            Self::Column { index, type_oid } if type_oid != types::BYTEA => {
                Self::Column { index, type_oid: OPAQUE_TYPE }
            }
            source => source,
        }
    }
}

/// An event and its transaction, with the tuple split into values for access by index.
pub(super) struct Row<'e> {
    pub(super) event: &'e OutboxEvent,
    pub(super) transaction: &'e Transaction,
    values: SmallVec<Value<'e>, 16>,
}

impl<'e> Row<'e> {
    pub(super) fn new(event: &'e OutboxEvent, transaction: &'e Transaction) -> Self {
        Self { event, transaction, values: event.tuple.values().collect() }
    }

    /// Returns a `TooLarge` error if the source has discarded any value because of
    /// `max_event_size`. The error names the largest such value, because smaller ones may have
    /// been discarded along with it.
    pub(super) fn size_error(&self) -> Option<RoutingError> {
        let sizes = self.values.iter().enumerate().filter_map(|(index, value)| match value {
            Value::Omitted(size) => Some((*size, index)),
            _ => None,
        });
        let (_, index) = sizes.max()?;
        // Reading a discarded value produces the error.
        self.raw_column(index).err()
    }

    /// Returns the value of `source` as text, which is borrowed where possible.
    pub(super) fn text<'s>(
        &'s self,
        source: &'s ValueSource,
    ) -> Result<Option<Cow<'s, [u8]>>, RoutingError> {
        let formatted = match source {
            // The trailing spaces of a `char(n)` are only padding.
            ValueSource::Column { index, type_oid: types::BPCHAR } => {
                return Ok(self.raw_column(*index)?.map(unpadded).map(Cow::Borrowed));
            }
            // PostgreSQL prints `t` and `f`, but conditions and consumers expect `true` and
            // `false`.
            ValueSource::Column { index, type_oid: types::BOOL } => {
                match self.raw_column(*index)? {
                    Some(b"t") => "true".to_owned(),
                    Some(_) => "false".to_owned(),
                    None => return Ok(None),
                }
            }
            ValueSource::Column { index, type_oid: types::PAIRS } => {
                match self.raw_column(*index)? {
                    Some(bytes) => pairs::to_json(bytes),
                    None => return Ok(None),
                }
            }
            ValueSource::PairValue(index, name) => {
                let found =
                    self.pairs(*index)?.into_iter().find(|(pair_name, _)| pair_name == name);
                return Ok(found.and_then(|(_, value)| value).map(Cow::Borrowed));
            }
            ValueSource::JsonMember(index, path) => {
                let Some(json) = self.raw_column(*index)? else { return Ok(None) };
                let not_json = |_| RoutingError::not_json(self.column_name(*index), json);
                return member::extract(json, path).map_err(not_json);
            }
            ValueSource::Null(_) => return Ok(None),
            ValueSource::Table => table_name(&self.event.shape),
            ValueSource::Column { index, .. } => {
                return Ok(self.raw_column(*index)?.map(Cow::Borrowed));
            }
            ValueSource::Constant(value) => return Ok(Some(Cow::Borrowed(value))),
            ValueSource::Missing(name) => return Err(RoutingError::MissingColumn(name.clone())),
            ValueSource::Lsn => self.transaction.commit_lsn.to_string(),
            ValueSource::CommitTime => {
                Timestamp::from_micros(self.transaction.commit_time_micros).to_string()
            }
            ValueSource::Xid => self.transaction.xid.to_string(),
            // A filter's input is always formatted as by `message_bytes`, so a filtered value has
            // no separate text format.
            ValueSource::Filtered(..) => return self.message_bytes(source),
        };
        Ok(Some(Cow::Owned(formatted.into_bytes())))
    }

    /// Returns the value of `source` as it is sent to a broker. Unlike [`Row::text`], it decodes a
    /// `bytea`, and writes a `timestamptz` in ISO 8601.
    pub(super) fn message_bytes<'s>(
        &'s self,
        source: &'s ValueSource,
    ) -> Result<Option<Cow<'s, [u8]>>, RoutingError> {
        match source {
            ValueSource::Column { index, type_oid: types::BYTEA } => {
                let Some(text) = self.raw_column(*index)? else { return Ok(None) };
                Ok(Some(Cow::Owned(self.decode_bytea(*index, text)?)))
            }
            ValueSource::Column { index, type_oid: types::TIMESTAMPTZ } => {
                Ok(self.raw_column(*index)?.map(|text| Cow::Owned(iso_8601(text))))
            }
            ValueSource::Filtered(..) => {
                let mut text = Vec::new();
                let has_value = self.append_unless_null(source, &mut text)?;
                Ok(has_value.then_some(Cow::Owned(text)))
            }
            _ => self.text(source),
        }
    }

    /// Appends [`Row::message_bytes`] with any filters applied, and returns `true`. For a NULL, it
    /// returns `false`.
    pub(super) fn append_unless_null(
        &self,
        source: &ValueSource,
        into: &mut Vec<u8>,
    ) -> Result<bool, RoutingError> {
        let (source, filters) = match source {
            ValueSource::Filtered(source, filters) => (&**source, &**filters),
            _ => (source, &[][..]),
        };
        let Some(text) = self.message_bytes(source)? else { return Ok(false) };
        let start = into.len();
        into.extend_from_slice(&text);
        for filter in filters {
            // The filter rewrites `into[start..]` in place, and returns `None` if that is not valid
            // input for it.
            if filter::apply(*filter, into, start).is_none() {
                return Err(RoutingError::InvalidFilterInput(
                    self.source_name(source),
                    filter.name(),
                ));
            }
        }
        Ok(true)
    }

    /// Returns [`Row::message_bytes`] as `Bytes`, which share the row's buffer if the value needs
    /// no conversion.
    pub(super) fn shared_bytes(&self, source: &ValueSource) -> Result<Option<Bytes>, RoutingError> {
        if let ValueSource::Constant(value) = source {
            return Ok(Some(value.clone()));
        }
        Ok(self.message_bytes(source)?.map(|content| match content {
            Cow::Borrowed(text) => self.event.tuple.slice_ref(text),
            Cow::Owned(converted) => Bytes::from(converted),
        }))
    }

    /// Returns the JSON text of the member at `path` in the column at `index`. Unlike
    /// [`Row::text`], it keeps the quotes of a string.
    pub(super) fn member_json(
        &self,
        index: usize,
        path: &[String],
    ) -> Result<Option<&'e str>, RoutingError> {
        let Some(json) = self.raw_column(index)? else { return Ok(None) };
        member::find(json, path).map_err(|_| RoutingError::not_json(self.column_name(index), json))
    }

    /// Returns the row's ID as text, or `None` if it is NULL or cannot be read.
    pub(super) fn id(&self) -> Option<Bytes> {
        match self.event.shape.role(Role::Id) {
            RoleSource::Column(index) => {
                self.raw_column(*index).ok()?.map(|text| self.event.tuple.slice_ref(text))
            }
            RoleSource::Literal(value) => Some(value.clone()),
            RoleSource::Null | RoleSource::Missing => None,
        }
    }

    /// Returns the name of the column, member or role that `source` reads, for error messages.
    pub(super) fn source_name(&self, source: &ValueSource) -> String {
        match source {
            ValueSource::Column { index, .. } => self.column_name(*index),
            ValueSource::PairValue(index, name) => format!("{}.{name}", self.column_name(*index)),
            ValueSource::JsonMember(index, path) => {
                format!("{}.{}", self.column_name(*index), path.join("."))
            }
            ValueSource::Null(name) => name.clone(),
            ValueSource::Filtered(source, _) => self.source_name(source),
            // Constants and metadata such as `@lsn` get no name, because they cannot be NULL. The
            // error for a missing column already includes its name.
            _ => String::new(),
        }
    }

    /// Decodes the column of pairs at `index`. A NULL gives an empty list. Such columns hold
    /// message headers, so malformed pairs are reported as invalid headers.
    pub(super) fn pairs(&self, index: usize) -> Result<Vec<pairs::Pair<'e>>, RoutingError> {
        let Some(bytes) = self.raw_column(index)? else { return Ok(Vec::new()) };
        pairs::parse(bytes).ok_or_else(|| RoutingError::InvalidHeaders(self.column_name(index)))
    }

    /// Returns `part`, which must be a slice of one of the row's values, as `Bytes` that share the
    /// row's buffer.
    pub(super) fn slice_ref(&self, part: &[u8]) -> Bytes {
        self.event.tuple.slice_ref(part)
    }

    /// Fails if the row was found malformed when it was read. The Cassandra backend appends a
    /// column for this, here at `index`, which is NULL for a valid row, and otherwise explains
    /// the defect.
    pub(super) fn check_defect(&self, index: usize) -> Result<(), RoutingError> {
        match self.raw_column(index)? {
            Some(defect) => {
                Err(RoutingError::Malformed(String::from_utf8_lossy(defect).into_owned()))
            }
            None => Ok(()),
        }
    }

    /// Returns the column at `index` exactly as the source sent it. Fails if the value was
    /// discarded or not sent.
    pub(super) fn raw_column(&self, index: usize) -> Result<Option<&'e [u8]>, RoutingError> {
        match self.values.get(index) {
            Some(Value::Text(text)) => Ok(Some(text)),
            Some(Value::Null) => Ok(None),
            Some(Value::Omitted(size)) => {
                Err(RoutingError::TooLarge { column: self.column_name(index), size: *size })
            }
            Some(Value::Unchanged) | None => Err(RoutingError::NotSent(self.column_name(index))),
        }
    }

    fn column_name(&self, index: usize) -> String {
        let column = self.event.shape.columns.get(index);
        column.map_or_else(|| format!("#{index}"), |column| column.name.clone())
    }

    /// Decodes `text`, the value of the `bytea` column at `index`, from `\x` followed by two
    /// hexadecimal digits per byte. The relay's SQL sessions set `bytea_output`, so no other
    /// format occurs.
    fn decode_bytea(&self, index: usize, text: &[u8]) -> Result<Vec<u8>, RoutingError> {
        let decode = || {
            let (digit_pairs, rest) = text.strip_prefix(b"\\x")?.as_chunks::<2>();
            if rest.is_empty() {
                digit_pairs.iter().copied().map(parse_hex).collect()
            } else {
                None
            }
        };
        decode().ok_or_else(|| RoutingError::NotHex(self.column_name(index)))
    }
}

/// Removes the trailing spaces with which PostgreSQL pads a `char(n)`.
pub(super) fn unpadded(text: &[u8]) -> &[u8] {
    let end = text.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
    text.get(..end).unwrap_or(text)
}

/// Converts a `timestamptz` from `2026-01-02 01:04:05.678901+00`, its format in the relay's SQL
/// sessions, to `2026-01-02T01:04:05.678901Z`. As in Debezium, the fraction always has six digits.
/// Any other text, such as `infinity` or a year BC, is returned unchanged.
fn iso_8601(text: &[u8]) -> Vec<u8> {
    const DATE_BYTES: usize = 10; // YYYY-MM-DD
    const TIME_BYTES: usize = 8; // HH:MM:SS
    const ZERO_FRACTION: &[u8] = b".000000";

    let date_and_time =
        text.strip_suffix(b"+00").and_then(|text| text.split_at_checked(DATE_BYTES));
    match date_and_time {
        Some((date, [b' ', time @ ..])) => {
            // PostgreSQL omits trailing zeros, so append the part of `.000000` that the time lacks.
            let fraction_bytes = time.len().saturating_sub(TIME_BYTES);
            let padding = ZERO_FRACTION.get(fraction_bytes..).unwrap_or_default();
            [date, b"T", time, padding, b"Z"].concat()
        }
        _ => text.to_vec(),
    }
}

/// Returns the value of `${@table}`, which is `schema.table` without quotes. For an event from
/// `pg_logical_emit_message`, it is the message's prefix, which the shape stores as a table name
/// with an empty schema.
pub(super) fn table_name(shape: &Shape) -> String {
    match shape.schema.as_str() {
        "" => shape.table.clone(),
        schema => format!("{schema}.{}", shape.table),
    }
}

/// Names the table or logical message prefix that an event comes from, for error messages.
pub(super) fn describe_origin(shape: &Shape) -> String {
    let kind = if shape.schema.is_empty() { "logical message" } else { "table" };
    format!("{kind} `{}`", table_name(shape))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_timestamps_become_iso_8601_and_others_are_unchanged() {
        let iso = |text: &str| String::from_utf8(iso_8601(text.as_bytes())).unwrap();
        assert_eq!(iso("2026-01-02 01:04:05.678901+00"), "2026-01-02T01:04:05.678901Z");
        assert_eq!(iso("2026-01-02 01:04:05+00"), "2026-01-02T01:04:05.000000Z");
        assert_eq!(iso("infinity"), "infinity");
        assert_eq!(iso("0044-03-15 12:00:00+00 BC"), "0044-03-15 12:00:00+00 BC");
    }

    #[test]
    fn only_blanks_at_the_end_are_padding() {
        assert_eq!(unpadded(b" a b  "), b" a b");
        assert_eq!(unpadded(b"   "), b"");
    }
}
