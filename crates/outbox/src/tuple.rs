//! Stores a row's values in one buffer, and reads them without copying.
//!
//! The encoding is pgoutput's `TupleData` without the column count. Each value starts with a *kind*
//! byte:
//!
//! | Kind | Value | Followed by |
//! |---|---|---|
//! | `n` | NULL | Nothing |
//! | `u` | An unchanged TOAST value | Nothing |
//! | `t` | Text | A 4-byte length and the text |
//! | `o` | Omitted by the relay | The 4-byte length of the original value |

use bytes::{BufMut, Bytes, BytesMut};

/// The kind byte of a value that the relay discarded because of `max_event_size`. pgoutput itself
/// has no such kind.
const OMITTED: u8 = b'o';

/// The value of one column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    Null,
    /// The value in PostgreSQL's text format.
    Text(&'a [u8]),
    /// A TOASTed value that an UPDATE left alone: pgoutput does not send it.
    Unchanged,
    /// The value was too large to be kept. This is its length in bytes.
    Omitted(u32),
}

/// The encoded values of one row. The constructors ensure that the encoding is valid, so reading
/// cannot fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tuple {
    bytes: Bytes,
}

/// Why bytes are not a valid `TupleData` with the expected number of columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TupleError {
    #[error("row ends inside column {0}")]
    Truncated(usize),
    #[error("column {column} has the unknown kind {kind:#04x}")]
    Kind { column: usize, kind: u8 },
    #[error("column {0} has a negative length")]
    NegativeLength(usize),
    #[error("{0} bytes follow the last column")]
    Trailing(usize),
}

impl Value<'_> {
    /// Appends the value in the form in which [`Tuple::parse`] reads it.
    pub fn encode_into(self, out: &mut BytesMut) {
        match self {
            Self::Null => out.put_u8(b'n'),
            Self::Unchanged => out.put_u8(b'u'),
            Self::Omitted(length) => {
                out.put_u8(OMITTED);
                out.put_u32(length);
            }
            Self::Text(text) => {
                out.put_u8(b't');
                out.put_i32(i32::try_from(text.len()).unwrap_or(i32::MAX));
                out.put_slice(text);
            }
        }
    }
}

impl Tuple {
    /// Validates that `bytes` hold exactly `column_count` values. They must begin at the first
    /// column's kind byte.
    pub fn parse(bytes: Bytes, column_count: usize) -> Result<Self, TupleError> {
        let mut rest: &[u8] = &bytes;
        for column in 0..column_count {
            take_value(&mut rest, column)?;
        }
        if rest.is_empty() { Ok(Self { bytes }) } else { Err(TupleError::Trailing(rest.len())) }
    }

    /// Encodes `values` in a new buffer. This is for rows that do not come from a replication
    /// stream.
    pub fn from_values<'a>(values: impl IntoIterator<Item = Value<'a>>) -> Self {
        Self::with_buffer(BytesMut::new(), values)
    }

    /// Encodes `values` in the buffer `bytes`, which must be empty but may have reserved capacity.
    pub fn with_buffer<'a>(
        mut bytes: BytesMut,
        values: impl IntoIterator<Item = Value<'a>>,
    ) -> Self {
        for value in values {
            value.encode_into(&mut bytes);
        }
        Self { bytes: bytes.freeze() }
    }

    /// Copies the row into a buffer of its own. A streamed row is a slice of a larger network
    /// buffer, and a mere clone would keep all of that buffer alive.
    pub fn deep_copy(&self) -> Self {
        Self { bytes: Bytes::copy_from_slice(&self.bytes) }
    }

    /// Returns the encoded size in bytes.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the size that the row would have if it had kept its omitted values.
    pub fn full_size(&self) -> usize {
        let omitted_length = |value| match value {
            Value::Omitted(length) => length as usize,
            Value::Null | Value::Text(_) | Value::Unchanged => 0,
        };
        self.size() + self.values().map(omitted_length).sum::<usize>()
    }

    pub fn values(&self) -> impl Iterator<Item = Value<'_>> {
        let mut rest: &[u8] = &self.bytes;
        // The encoding is valid, so `take_value` fails only at the end of the row, which ends the
        // iteration. It needs the column index only for that discarded error, so 0 is
        // passed for every column.
        std::iter::from_fn(move || take_value(&mut rest, 0).ok())
    }

    /// Returns the value of the column at `index`, or `None` if the row has no such column.
    pub fn value(&self, index: usize) -> Option<Value<'_>> {
        self.values().nth(index)
    }

    /// Returns `text` as `Bytes` that share the row's buffer. `text` must be a slice of one of this
    /// row's values.
    pub fn slice_ref(&self, text: &[u8]) -> Bytes {
        self.bytes.slice_ref(text)
    }
}

/// Takes one value off the front of a row; `column` is its index, for errors.
#[inline]
fn take_value<'a>(rest: &mut &'a [u8], column: usize) -> Result<Value<'a>, TupleError> {
    let truncated = TupleError::Truncated(column);
    let [kind] = take_bytes(rest).ok_or(truncated)?;
    match kind {
        b'n' => Ok(Value::Null),
        b'u' => Ok(Value::Unchanged),
        OMITTED => Ok(Value::Omitted(u32::from_be_bytes(take_bytes(rest).ok_or(truncated)?))),
        b't' => {
            let length = i32::from_be_bytes(take_bytes(rest).ok_or(truncated)?);
            let length = usize::try_from(length).map_err(|_| TupleError::NegativeLength(column))?;
            let (text, tail) = rest.split_at_checked(length).ok_or(truncated)?;
            *rest = tail;
            Ok(Value::Text(text))
        }
        kind => Err(TupleError::Kind { column, kind }),
    }
}

/// Takes `N` bytes off the front of `rest`, or returns `None` if it has fewer. This runs many times
/// per event, so it replaces the methods of [`bytes::Buf`], which are not always inlined.
#[inline]
fn take_bytes<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, tail) = rest.split_first_chunk()?;
    *rest = tail;
    Some(*taken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_through_the_encoding() {
        let values = [Value::Text(b"a"), Value::Null, Value::Text(b""), Value::Omitted(1 << 30)];
        let tuple = Tuple::from_values(values);
        assert_eq!(tuple.values().collect::<Vec<_>>(), values);
        assert_eq!(tuple.value(3), Some(Value::Omitted(1 << 30)));
        assert_eq!(tuple.value(4), None);
        assert_eq!(tuple.full_size(), tuple.size() + (1 << 30));
        assert_eq!(Tuple::parse(tuple.bytes.clone(), 4), Ok(tuple));
    }

    #[test]
    fn a_truncated_or_overlong_row_is_rejected() {
        let whole = Tuple::from_values([Value::Text(b"abc"), Value::Null, Value::Text(b"x")]).bytes;
        for length in 0..whole.len() {
            assert!(Tuple::parse(whole.slice(..length), 3).is_err(), "{length}");
        }
        // The third value is left over: a kind byte, a 4-byte length, and one byte of text.
        assert_eq!(Tuple::parse(whole, 2), Err(TupleError::Trailing(6)));
    }

    #[test]
    fn invalid_lengths_and_unknown_kinds_are_rejected() {
        let negative = Bytes::from_static(b"t\xff\xff\xff\xff");
        assert_eq!(Tuple::parse(negative, 1), Err(TupleError::NegativeLength(0)));
        let huge = Bytes::from_static(b"t\x7f\xff\xff\xffabc");
        assert_eq!(Tuple::parse(huge, 1), Err(TupleError::Truncated(0)));
        let kind = Bytes::from_static(b"b\0\0\0\0");
        assert_eq!(Tuple::parse(kind, 1), Err(TupleError::Kind { column: 0, kind: b'b' }));
    }
}
