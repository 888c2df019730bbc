//! One row's values, found in one walk, and what a route's names mean in it.

use std::borrow::Cow;

use bytes::Bytes;
use smallvec::SmallVec;

use super::obstacle::Obstacle;
use super::{filter, member};
use crate::config::{Filter, TemplatePart};
use crate::outbox::{OutboxEvent, Role, RoleSource, Shape, Transaction, Value, pairs, types};
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::parse_hex;

/// Where a value comes from in rows of one shape.
#[derive(Clone, Debug)]
pub(super) enum ValueSource {
    /// The column at this index. Its type says what its text is.
    Column {
        index: usize,
        type_oid: u32,
    },
    /// The value of this name in the [`types::PAIRS`] column at this index.
    Member(usize, String),
    /// The member at this path in the JSON text of the column at this index.
    JsonMember(usize, Vec<String>),
    /// Always the same.
    Constant(Bytes),
    /// A role that the configuration sets to `null`.
    Null(Role),
    Table,
    Lsn,
    CommitTime,
    Xid,
    /// Rows of this shape have no column of this name.
    Missing(String),
    /// Another one's value, after these.
    Filtered(Box<Self>, Vec<Filter>),
}

impl ValueSource {
    /// One part of a template.
    pub(super) fn of_part(part: &TemplatePart, shape: &Shape) -> Self {
        match part {
            TemplatePart::Literal(text) => Self::Constant(Bytes::copy_from_slice(text.as_bytes())),
            TemplatePart::Placeholder(name, filters) => match Self::of_placeholder(name, shape) {
                source if filters.is_empty() => source,
                source => Self::Filtered(Box::new(source), filters.clone()),
            },
        }
    }

    /// `${name}` of a template.
    pub(super) fn of_placeholder(name: &str, shape: &Shape) -> Self {
        match name {
            "@lsn" => Self::Lsn,
            "@commit_time" => Self::CommitTime,
            "@xid" => Self::Xid,
            "@table" => Self::Table,
            _ => Self::of(name, shape),
        }
    }

    /// What `name` means in rows of `shape`: a role first, else a column by its exact name. A name in double
    /// quotes is never a role.
    pub(super) fn of(name: &str, shape: &Shape) -> Self {
        let role = Role::ALL.into_iter().find(|role| role.name() == name);
        let quoted = || shape.column(name.strip_prefix('"')?.strip_suffix('"')?);
        match role.map(|role| (role, shape.role(role))) {
            Some((_, RoleSource::Column(index))) => Self::at(*index, shape),
            Some((_, RoleSource::Literal(value))) => Self::Constant(value.clone()),
            Some((role, RoleSource::Null)) => Self::Null(role),
            Some((_, RoleSource::Missing)) | None => match shape.column(name).or_else(quoted) {
                Some(index) => Self::at(index, shape),
                None => Self::member(name, shape).unwrap_or_else(|| Self::Missing(name.into())),
            },
        }
    }

    /// `column.name`.
    fn member(path: &str, shape: &Shape) -> Option<Self> {
        let (column, name) = path.split_once('.')?;
        match Self::of(column, shape) {
            Self::Column { index, type_oid: types::PAIRS } => {
                Some(Self::Member(index, name.into()))
            }
            Self::Column {
                index,
                type_oid: types::JSON | types::JSONB | types::TEXT | types::VARCHAR,
            } => Some(Self::JsonMember(index, name.split('.').map(str::to_owned).collect())),
            _ => None,
        }
    }

    fn at(index: usize, shape: &Shape) -> Self {
        Self::Column { index, type_oid: shape.columns.get(index).map_or(0, |it| it.type_oid) }
    }

    /// Whether rows of the shape lack it.
    pub(super) fn is_missing(&self) -> bool {
        match self {
            Self::Missing(_) => true,
            Self::Filtered(source, _) => source.is_missing(),
            _ => false,
        }
    }

    /// The index of the column that it is.
    pub(super) fn column(&self) -> Option<usize> {
        if let Self::Column { index, .. } = self { Some(*index) } else { None }
    }

    /// The index of the column that it is, or is a member of.
    pub(super) fn base_column(&self) -> Option<usize> {
        if let Self::JsonMember(index, _) = self { Some(*index) } else { self.column() }
    }

    /// The payload: opaque, so its text stays as it is. Only a bytea is its bytes.
    pub(super) fn into_payload(self) -> Self {
        match self {
            Self::Column { index, type_oid } if type_oid != types::BYTEA => {
                Self::Column { index, type_oid: 0 }
            }
            source => source,
        }
    }
}

/// A row and its transaction, ready to be read.
pub(super) struct Row<'e> {
    pub(super) event: &'e OutboxEvent,
    pub(super) transaction: &'e Transaction,
    values: SmallVec<[Value<'e>; 16]>,
}

impl<'e> Row<'e> {
    pub(super) fn new(event: &'e OutboxEvent, transaction: &'e Transaction) -> Self {
        Self { event, transaction, values: event.tuple.values().collect() }
    }

    /// The largest value that was not kept: smaller ones may have been dropped with it.
    pub(super) fn omitted(&self) -> Option<Obstacle> {
        let sizes = self.values.iter().enumerate().filter_map(|(index, value)| match value {
            Value::Omitted(size) => Some((*size, index)),
            _ => None,
        });
        let (_, index) = sizes.max()?;
        self.column(index).err()
    }

    /// The value as PostgreSQL wrote it, without a copy if there is something to refer to.
    pub(super) fn text<'s>(
        &'s self,
        source: &'s ValueSource,
    ) -> Result<Option<Cow<'s, [u8]>>, Obstacle> {
        let made = match source {
            // Trailing blanks of a `char(n)` mean nothing.
            ValueSource::Column { index, type_oid: types::BPCHAR } => {
                return Ok(self.column(*index)?.map(unpadded).map(Cow::Borrowed));
            }
            // PostgreSQL prints `t` and `f`; everybody else means these.
            ValueSource::Column { index, type_oid: types::BOOL } => match self.column(*index)? {
                Some(b"t") => "true".to_owned(),
                Some(_) => "false".to_owned(),
                None => return Ok(None),
            },
            ValueSource::Column { index, type_oid: types::PAIRS } => match self.column(*index)? {
                Some(bytes) => pairs::to_json(bytes),
                None => return Ok(None),
            },
            ValueSource::Member(index, name) => {
                let found = self.pairs(*index)?.into_iter().find(|(other, _)| other == name);
                return Ok(found.and_then(|(_, value)| value).map(Cow::Borrowed));
            }
            ValueSource::JsonMember(index, path) => {
                let Some(json) = self.column(*index)? else { return Ok(None) };
                let not_json = |_| Obstacle::NotJson(self.column_name(*index));
                return member::at(json, path).map_err(not_json);
            }
            ValueSource::Null(_) => return Ok(None),
            ValueSource::Table => table_name(&self.event.shape),
            ValueSource::Column { index, .. } => {
                return Ok(self.column(*index)?.map(Cow::Borrowed));
            }
            ValueSource::Constant(value) => return Ok(Some(Cow::Borrowed(value))),
            ValueSource::Missing(name) => return Err(Obstacle::Missing(name.clone())),
            ValueSource::Lsn => self.transaction.commit_lsn.to_string(),
            ValueSource::CommitTime => {
                Timestamp::from_micros(self.transaction.commit_time_micros).to_string()
            }
            ValueSource::Xid => self.transaction.xid.to_string(),
            ValueSource::Filtered(..) => return self.content(source),
        };
        Ok(Some(Cow::Owned(made.into_bytes())))
    }

    /// The value as it goes to a broker: as [`Row::text`], but a bytea's bytes themselves, and times as
    /// ISO 8601.
    pub(super) fn content<'s>(
        &'s self,
        source: &'s ValueSource,
    ) -> Result<Option<Cow<'s, [u8]>>, Obstacle> {
        match source {
            ValueSource::Column { index, type_oid: types::BYTEA } => {
                let Some(text) = self.column(*index)? else { return Ok(None) };
                Ok(Some(Cow::Owned(self.unhex(*index, text)?)))
            }
            ValueSource::Column { index, type_oid: types::TIMESTAMPTZ } => {
                Ok(self.column(*index)?.map(|text| Cow::Owned(iso_8601(text))))
            }
            ValueSource::Filtered(..) => {
                let mut text = Vec::new();
                Ok(self.write(source, &mut text)?.then_some(Cow::Owned(text)))
            }
            _ => self.text(source),
        }
    }

    /// Appends [`Row::content`]; false if it is NULL.
    pub(super) fn write(&self, source: &ValueSource, into: &mut Vec<u8>) -> Result<bool, Obstacle> {
        let (source, filters) = match source {
            ValueSource::Filtered(source, filters) => (&**source, &**filters),
            _ => (source, &[][..]),
        };
        let Some(text) = self.content(source)? else { return Ok(false) };
        let start = into.len();
        into.extend_from_slice(&text);
        for filter in filters {
            if filter::apply(*filter, into, start).is_none() {
                return Err(Obstacle::Unfiltered(self.name(source), filter.name()));
            }
        }
        Ok(true)
    }

    /// [`Row::content`] as a counted reference into the row, if it stands there as it is.
    pub(super) fn share(&self, source: &ValueSource) -> Result<Option<Bytes>, Obstacle> {
        if let ValueSource::Constant(value) = source {
            return Ok(Some(value.clone()));
        }
        Ok(self.content(source)?.map(|content| match content {
            Cow::Borrowed(text) => self.event.tuple.share(text),
            Cow::Owned(made) => Bytes::from(made),
        }))
    }

    /// The text of the row's id, if it has one.
    pub(super) fn id(&self) -> Option<Bytes> {
        match self.event.shape.role(Role::Id) {
            RoleSource::Column(index) => {
                self.column(*index).ok()?.map(|text| self.event.tuple.share(text))
            }
            RoleSource::Literal(value) => Some(value.clone()),
            RoleSource::Null | RoleSource::Missing => None,
        }
    }

    /// The name of its column, for messages.
    pub(super) fn name(&self, source: &ValueSource) -> String {
        match source {
            ValueSource::Column { index, .. } => self.column_name(*index),
            ValueSource::Member(index, name) => format!("{}.{name}", self.column_name(*index)),
            ValueSource::JsonMember(index, path) => {
                format!("{}.{}", self.column_name(*index), path.join("."))
            }
            ValueSource::Null(role) => role.name().to_owned(),
            ValueSource::Filtered(source, _) => self.name(source),
            // Never NULL, or never found.
            _ => String::new(),
        }
    }

    /// The pairs in the column at `index`; NULL has none.
    pub(super) fn pairs(&self, index: usize) -> Result<Vec<pairs::Pair<'e>>, Obstacle> {
        let Some(bytes) = self.column(index)? else { return Ok(Vec::new()) };
        pairs::parse(bytes).ok_or_else(|| Obstacle::NotHeaders(self.column_name(index)))
    }

    /// A counted reference to part of one of the row's values.
    pub(super) fn share_part(&self, part: &[u8]) -> Bytes {
        self.event.tuple.share(part)
    }

    /// Fails if the source has found the row malformed. `index` is its [`types::DEFECT`] column.
    pub(super) fn check_defect(&self, index: usize) -> Result<(), Obstacle> {
        let defect = self.column(index)?.map(|text| String::from_utf8_lossy(text).into_owned());
        defect.map_or(Ok(()), |defect| Err(Obstacle::Malformed(defect)))
    }

    /// The text of the column at `index`, exactly as PostgreSQL sent it.
    pub(super) fn column(&self, index: usize) -> Result<Option<&'e [u8]>, Obstacle> {
        match self.values.get(index) {
            Some(Value::Text(text)) => Ok(Some(text)),
            Some(Value::Null) => Ok(None),
            Some(Value::Omitted(size)) => {
                Err(Obstacle::TooLarge { column: self.column_name(index), size: *size })
            }
            Some(Value::Unchanged) | None => Err(Obstacle::NotSent(self.column_name(index))),
        }
    }

    fn column_name(&self, index: usize) -> String {
        let column = self.event.shape.columns.get(index);
        column.map_or_else(|| format!("#{index}"), |column| column.name.clone())
    }

    /// PostgreSQL manual, "bytea Hex Format": `\x`, then two digits a byte. The sessions pin
    /// `bytea_output`, so there is no other form.
    fn unhex(&self, index: usize, text: &[u8]) -> Result<Vec<u8>, Obstacle> {
        let bytes = || {
            let (pairs, rest) = text.strip_prefix(b"\\x")?.as_chunks::<2>();
            if rest.is_empty() { pairs.iter().copied().map(parse_hex).collect() } else { None }
        };
        bytes().ok_or_else(|| Obstacle::NotHex(self.column_name(index)))
    }
}

pub(super) fn unpadded(text: &[u8]) -> &[u8] {
    let end = text.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
    text.get(..end).unwrap_or(text)
}

/// `2026-01-02 01:04:05.678901+00`, as the sessions' settings have PostgreSQL print a `timestamptz`, becomes
/// `2026-01-02T01:04:05.678901Z`, always with six digits, as Debezium has them; anything else (`infinity`, a year
/// BC) stays as it is.
fn iso_8601(text: &[u8]) -> Vec<u8> {
    const NO_FRACTION: &[u8] = b".000000";
    let time = text.strip_suffix(b"+00").and_then(|time| time.split_at_checked(10));
    match time {
        Some((date, [b' ', clock @ ..])) => {
            let missing = NO_FRACTION.get(clock.len().saturating_sub(8)..).unwrap_or_default();
            [date, b"T", clock, missing, b"Z"].concat()
        }
        _ => text.to_vec(),
    }
}

/// `schema.table` as `${@table}` gives it: exact, without quotes. For a logical message it is its prefix.
pub(super) fn table_name(shape: &Shape) -> String {
    match shape.schema.as_str() {
        "" => shape.table.clone(),
        schema => format!("{schema}.{}", shape.table),
    }
}

/// What an event comes from, for messages.
pub(super) fn subject(shape: &Shape) -> String {
    let kind = if shape.schema.is_empty() { "logical message" } else { "table" };
    format!("{kind} `{}`", table_name(shape))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_iso_8601_where_there_is_such_a_form() {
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
