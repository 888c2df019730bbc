//! A row's values, walked in place.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The kind byte of a value that was read and dropped, followed by its length (4 bytes).
/// pgoutput has no such kind; it stands where a value exceeded `max_event_size`.
const OMITTED: u8 = b'o';

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    Null,
    /// The type's text output.
    Text(&'a [u8]),
    /// A TOASTed value that an UPDATE left alone: pgoutput does not send it.
    Unchanged,
    /// The value was too large to be kept; its length in bytes.
    Omitted(u32),
}

/// A checked row: walking it cannot fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tuple {
    bytes: Bytes,
}

/// Bytes that are not a `TupleData` of the expected number of columns.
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
    pub fn put(self, out: &mut BytesMut) {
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
    /// Checks `bytes`, which begin at the first column's kind byte, as exactly `columns` values.
    pub fn parse(bytes: Bytes, columns: usize) -> Result<Self, TupleError> {
        let mut rest: &[u8] = &bytes;
        for column in 0..columns {
            take(&mut rest, column)?;
        }
        if rest.is_empty() { Ok(Self { bytes }) } else { Err(TupleError::Trailing(rest.len())) }
    }

    /// A row made of these values, for what is not read from a replication stream.
    pub fn from_values<'a>(values: impl IntoIterator<Item = Value<'a>>) -> Self {
        Self::with_buffer(BytesMut::new(), values)
    }

    /// The same in `bytes`, which must be empty.
    pub fn with_buffer<'a>(
        mut bytes: BytesMut,
        values: impl IntoIterator<Item = Value<'a>>,
    ) -> Self {
        values.into_iter().for_each(|value| value.put(&mut bytes));
        Self { bytes: bytes.freeze() }
    }

    /// The same in a buffer of its own.
    pub fn copied(&self) -> Self {
        Self { bytes: Bytes::copy_from_slice(&self.bytes) }
    }

    /// In bytes.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    pub fn values(&self) -> impl Iterator<Item = Value<'_>> {
        let mut rest: &[u8] = &self.bytes;
        // At the end there is no kind byte.
        std::iter::from_fn(move || take(&mut rest, 0).ok())
    }

    /// The value at `index`; `None` past the last one.
    pub fn value(&self, index: usize) -> Option<Value<'_>> {
        self.values().nth(index)
    }

    /// `text`, which must be a slice out of one of this row's values, as a counted reference.
    pub fn share(&self, text: &[u8]) -> Bytes {
        self.bytes.slice_ref(text)
    }
}

/// Takes one value off the front of a row; `column` is its index, for errors.
#[inline]
fn take<'a>(rest: &mut &'a [u8], column: usize) -> Result<Value<'a>, TupleError> {
    let truncated = |_| TupleError::Truncated(column);
    match rest.try_get_u8().map_err(truncated)? {
        b'n' => Ok(Value::Null),
        b'u' => Ok(Value::Unchanged),
        OMITTED => rest.try_get_u32().map(Value::Omitted).map_err(truncated),
        b't' => {
            let length = rest.try_get_i32().map_err(truncated)?;
            let length = usize::try_from(length).map_err(|_| TupleError::NegativeLength(column))?;
            let (text, tail) =
                rest.split_at_checked(length).ok_or(TupleError::Truncated(column))?;
            *rest = tail;
            Ok(Value::Text(text))
        }
        kind => Err(TupleError::Kind { column, kind }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_come_back_as_they_were_put_in() {
        let values = [Value::Text(b"a"), Value::Null, Value::Text(b""), Value::Omitted(1 << 30)];
        let tuple = Tuple::from_values(values);
        assert_eq!(tuple.values().collect::<Vec<_>>(), values);
        assert_eq!(tuple.value(3), Some(Value::Omitted(1 << 30)));
        assert_eq!(tuple.value(4), None);
        assert_eq!(Tuple::parse(tuple.bytes.clone(), 4), Ok(tuple));
    }

    #[test]
    fn a_row_cut_anywhere_is_an_error() {
        let whole = Tuple::from_values([Value::Text(b"abc"), Value::Null, Value::Text(b"x")]).bytes;
        for length in 0..whole.len() {
            assert!(Tuple::parse(whole.slice(..length), 3).is_err(), "{length}");
        }
        assert_eq!(Tuple::parse(whole, 2), Err(TupleError::Trailing(6)));
    }

    #[test]
    fn lengths_are_checked_before_they_are_used() {
        let negative = Bytes::from_static(b"t\xff\xff\xff\xff");
        assert_eq!(Tuple::parse(negative, 1), Err(TupleError::NegativeLength(0)));
        let huge = Bytes::from_static(b"t\x7f\xff\xff\xffabc");
        assert_eq!(Tuple::parse(huge, 1), Err(TupleError::Truncated(0)));
        let kind = Bytes::from_static(b"b\0\0\0\0");
        assert_eq!(Tuple::parse(kind, 1), Err(TupleError::Kind { column: 0, kind: b'b' }));
    }
}
