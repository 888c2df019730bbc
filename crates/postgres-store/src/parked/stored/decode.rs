//! Reads a [`StoredEvent`] from the columns of a query result.
//!
//! The store reads every parked event this way when a session starts, and when the relay delivers a
//! backlog of parked events. It decodes the columns directly, because converting the rows to JSON
//! would cost the server about as much as finding them.

use std::borrow::Cow;
use std::num::TryFromIntError;
use std::time::SystemTime;

use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_relay::parked::ParkedState;
use serde::Deserialize as _;
use serde::de::value::{Error as VariantError, StrDeserializer};
use tokio_postgres::types::{FromSql, PgLsn};
use tokio_postgres::{Column, Row};

use super::{StoredEvent, StoredRefusal};

/// A row has a value that the relay cannot have written.
#[derive(Debug, thiserror::Error)]
pub enum StoredRowError {
    #[error(transparent)]
    Column(#[from] tokio_postgres::Error),
    #[error("a stored number is out of range")]
    Number(#[from] TryFromIntError),
    /// The column `fate` has an unknown value.
    #[error(transparent)]
    UnknownState(#[from] VariantError),
}

/// Reads the columns of a row in their order. A lookup by name would search the list of columns for
/// every value.
pub struct ColumnReader<'a> {
    row: &'a Row,
    next_index: usize,
}

impl<'a> ColumnReader<'a> {
    pub fn new(row: &'a Row) -> Self {
        Self { row, next_index: 0 }
    }

    /// Returns the value of the next column, which must be called `name`.
    pub fn read<T: FromSql<'a>>(&mut self, name: &str) -> Result<T, StoredRowError> {
        let index = self.next_index;
        debug_assert_eq!(self.row.columns().get(index).map(Column::name), Some(name));
        self.next_index += 1;
        Ok(self.row.try_get(index)?)
    }
}

impl<'a> StoredEvent<'a> {
    /// Decodes a row of `pgoutbox.parked`. The reader's next columns must be
    /// [`COLUMNS`](super::COLUMNS), in that order.
    pub fn decode(columns: &mut ColumnReader<'a>) -> Result<Self, StoredRowError> {
        Ok(Self {
            commit_lsn: Lsn::new(columns.read::<PgLsn>("commit_lsn")?.into()),
            ordinal: columns.read::<i64>("ordinal")?.try_into()?,
            id: Cow::Borrowed(columns.read("id")?),
            state: ParkedState::deserialize(StrDeserializer::<VariantError>::new(
                columns.read("fate")?,
            ))?,
            sink: nullable_cow(columns.read("sink")?),
            destination: Cow::Borrowed(columns.read("destination")?),
            key: columns.read::<Option<_>>("key")?.map(nullable_cows),
            aggregate_id: nullable_cow(columns.read("aggregate_id")?),
            event_type: nullable_cow(columns.read("event_type")?),
            refusal: decode_refusal(columns)?,
            committed_at: columns.read::<SystemTime>("committed_at")?.into(),
            xid: columns.read::<i64>("xid")?.try_into()?,
            table_schema: Cow::Borrowed(columns.read("table_schema")?),
            table_name: Cow::Borrowed(columns.read("table_name")?),
            column_names: into_cows(columns.read("column_names")?),
            column_types: type_oids(columns.read("column_types")?)?,
            column_values: nullable_cows(columns.read("column_values")?),
            column_lengths: columns
                .read::<Option<_>>("column_lengths")?
                .map(lengths_as_u32)
                .transpose()?,
            is_escaped: columns.read("is_escaped")?,
            size: columns.read::<i64>("size")?.try_into()?,
        })
    }
}

/// Decodes the columns that describe the event's failed deliveries.
fn decode_refusal(columns: &mut ColumnReader<'_>) -> Result<StoredRefusal, StoredRowError> {
    Ok(StoredRefusal {
        code: columns.read("code")?,
        reason: columns.read("reason")?,
        fix: columns.read("fix")?,
        class: columns.read("class")?,
        attempts: columns.read::<i64>("attempts")?.try_into()?,
        first_tried_at: columns.read::<Option<SystemTime>>("first_tried_at")?.map(Timestamp::from),
        last_tried_at: columns.read::<Option<SystemTime>>("last_tried_at")?.map(Timestamp::from),
    })
}

fn into_cows(names: Vec<&str>) -> Vec<Cow<'_, str>> {
    names.into_iter().map(Cow::Borrowed).collect()
}

fn type_oids(types: Vec<i64>) -> Result<Vec<u32>, TryFromIntError> {
    types.into_iter().map(u32::try_from).collect()
}

fn nullable_cow(text: Option<&str>) -> Option<Cow<'_, str>> {
    text.map(Cow::Borrowed)
}

fn nullable_cows(texts: Vec<Option<&str>>) -> Vec<Option<Cow<'_, str>>> {
    texts.into_iter().map(nullable_cow).collect()
}

/// Converts `column_lengths`, which has the length of each value that was too large to store, and
/// `None` for the other values.
fn lengths_as_u32(lengths: Vec<Option<i64>>) -> Result<Vec<Option<u32>>, TryFromIntError> {
    lengths.into_iter().map(|length| length.map(u32::try_from).transpose()).collect()
}
