//! Encodes statement parameters and decodes result rows in CQL's wire format, for the Cassandra
//! client.
//!
//! Users choose the types of their columns, so the driver's statically typed interface cannot be
//! used.

use bytes::Bytes;
use pgoutbox_primitives::failure::Failure;
use scylla::deserialize::row::ColumnIterator;
use scylla::frame::response::result::{ColumnType, NativeType};
use scylla::response::query_result::QueryResult;
use scylla::serialize::SerializationError;
use scylla::serialize::value::SerializeValue;
use scylla::serialize::writers::{CellWriter, WrittenCellProof};
use smallvec::SmallVec;

use crate::offset::Offset;

/// A value that is bound to a statement. A number or text is converted to its column's integer or
/// text type, and bytes are sent unchanged.
#[derive(Clone, Debug)]
pub enum Param {
    Null,
    Int(i64),
    Text(String),
    Bytes(Bytes),
}

/// One row's values by column index, with `None` for null. They share the buffer of the whole
/// response, and keep it in memory. The inline capacity is the five columns that are read from an
/// outbox row.
#[derive(Clone, Debug, Default)]
pub struct Cells(SmallVec<Option<Bytes>, 5>);

/// The result of a statement.
#[derive(Debug, Default)]
pub struct Rows {
    column_names: Vec<String>,
    pub rows: Vec<Cells>,
}

impl Param {
    /// Returns the approximate size in bytes.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Null | Self::Int(_) => 8,
            Self::Text(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
        }
    }
}

impl SerializeValue for Param {
    fn serialize<'b>(
        &self,
        typ: &ColumnType,
        writer: CellWriter<'b>,
    ) -> Result<WrittenCellProof<'b>, SerializationError> {
        let (number, width) = match (self, integer_width(typ)) {
            (Self::Null, _) => return Ok(writer.set_null()),
            (Self::Bytes(bytes), _) => return write(writer, bytes),
            (Self::Text(text), None) => return write(writer, text.as_bytes()),
            (Self::Int(number), None) => return write(writer, number.to_string().as_bytes()),
            (Self::Text(text), Some(width)) => {
                (text.parse().map_err(SerializationError::new)?, width)
            }
            (Self::Int(number), Some(width)) => (*number, width),
        };

        // Keep the low `width` bytes. The number fits the column if they decode to the same value.
        let bytes = number.to_be_bytes();
        match bytes.get(8 - width..).filter(|bytes| decode_integer(bytes) == Some(number)) {
            Some(bytes) => write(writer, bytes),
            None => {
                Err(SerializationError::new(Failure::fixable(format!("{number} is out of range"))))
            }
        }
    }
}

fn write<'b>(
    writer: CellWriter<'b>,
    bytes: &[u8],
) -> Result<WrittenCellProof<'b>, SerializationError> {
    writer.set_value(bytes).map_err(SerializationError::new)
}

/// Returns the size in bytes of a type that is encoded as an integer, or `None` for any other type.
fn integer_width(typ: &ColumnType) -> Option<usize> {
    match typ {
        ColumnType::Native(NativeType::TinyInt) => Some(1),
        ColumnType::Native(NativeType::SmallInt) => Some(2),
        ColumnType::Native(NativeType::Int) => Some(4),
        ColumnType::Native(NativeType::BigInt | NativeType::Timestamp) => Some(8),
        _ => None,
    }
}

/// Decodes a signed big-endian integer of one to eight bytes.
fn decode_integer(bytes: &[u8]) -> Option<i64> {
    if bytes.len() > 8 {
        return None;
    }
    let (first, rest) = bytes.split_first()?;
    // The first byte carries the sign.
    let mut number = i64::from(first.cast_signed());
    for byte in rest {
        number = (number << 8) | i64::from(*byte);
    }
    Some(number)
}

impl From<&str> for Param {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<i64> for Param {
    fn from(number: i64) -> Self {
        Self::Int(number)
    }
}

impl From<u32> for Param {
    fn from(number: u32) -> Self {
        Self::Int(number.into())
    }
}

impl From<Offset> for Param {
    fn from(offset: Offset) -> Self {
        Self::Bytes(Bytes::copy_from_slice(&offset.to_bytes()))
    }
}

impl<T: Into<Self>> From<Option<T>> for Param {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl Cells {
    pub fn bytes(&self, index: usize) -> Option<&[u8]> {
        self.0.get(index)?.as_deref()
    }

    pub fn text(&self, index: usize) -> Option<&str> {
        std::str::from_utf8(self.bytes(index)?).ok()
    }

    /// Decodes an integer of any width, or a timestamp in milliseconds.
    pub fn int(&self, index: usize) -> Option<i64> {
        decode_integer(self.bytes(index)?)
    }

    /// Decodes a time-based UUID, which is how an outbox row's offset is stored.
    pub fn offset(&self, index: usize) -> Option<Offset> {
        Offset::from_bytes(self.bytes(index)?)
    }

    /// Returns the total size of the values in bytes.
    pub fn size(&self) -> usize {
        self.0.iter().flatten().map(Bytes::len).sum()
    }
}

impl Rows {
    pub(super) fn from_result(result: QueryResult) -> Result<Self, Failure> {
        if !result.is_rows() {
            return Ok(Self::default());
        }
        let result = result.into_rows_result().map_err(invalid_result)?;
        let names = result.column_specs().iter().map(|spec| spec.name().to_owned()).collect();
        let mut rows = Vec::new();
        for row in result.rows::<ColumnIterator<'_, '_>>().map_err(invalid_result)? {
            let cells = row
                .map_err(invalid_result)?
                .map(|cell| Ok(cell?.slice.map(|slice| slice.to_bytes())));
            let cells: Result<_, scylla::errors::DeserializationError> = cells.collect();
            rows.push(Cells(cells.map_err(invalid_result)?));
        }
        Ok(Self { column_names: names, rows })
    }

    /// Returns whether a conditional statement took effect, which its result's first column,
    /// `[applied]`, says.
    pub fn is_applied(&self) -> bool {
        self.rows.first().and_then(|row| row.int(0)) == Some(1)
    }

    /// Returns the first row and the index of `column` in it, if the result has both. After a
    /// conditional statement that was not applied, that row holds the current values.
    pub fn first_row_with_column(&self, column: &str) -> Option<(&Cells, usize)> {
        self.rows.first().zip(self.column_names.iter().position(|name| name == column))
    }
}

fn invalid_result(error: impl std::error::Error + Send + Sync + 'static) -> Failure {
    Failure::transient("Cassandra sent an invalid result").cause(error)
}
