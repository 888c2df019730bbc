//! Reads a [`StoredEvent`] from the columns of a query result.
//!
//! A catch-up and the start of a session read every parked event this way. Converting the rows to JSON would cost the server about as
//! much as finding them.

use std::borrow::Cow;
use std::num::TryFromIntError;
use std::time::{Duration, SystemTime};

use serde::Deserialize as _;
use serde::de::value::{Error as VariantError, StrDeserializer};
use tokio_postgres::Row;
use tokio_postgres::types::PgLsn;

use super::{StoredEvent, StoredRefusal};
use crate::primitives::lsn::Lsn;
use crate::primitives::timestamp::Timestamp;
use crate::relay::parked::Fate;

/// A row has a value that the relay cannot have written.
#[derive(Debug, thiserror::Error)]
pub enum StoredRowError {
    #[error(transparent)]
    Column(#[from] tokio_postgres::Error),
    #[error("a stored number is out of range")]
    Number(#[from] TryFromIntError),
    #[error(transparent)]
    Fate(#[from] VariantError),
}

impl<'a> StoredEvent<'a> {
    /// `row` must have all [`COLUMNS`](super::COLUMNS).
    pub fn decode(row: &'a Row) -> Result<Self, StoredRowError> {
        let text = |name: &str| row.try_get(name).map(Cow::Borrowed);
        let optional_text = |name: &str| row.try_get(name).map(borrow);
        let number = |name: &str| row.try_get::<_, i64>(name);

        let commit_lsn: PgLsn = row.try_get("commit_lsn")?;
        let fate = StrDeserializer::<VariantError>::new(row.try_get("fate")?);
        let key: Option<Vec<Option<&str>>> = row.try_get("key")?;
        let names: Vec<&str> = row.try_get("column_names")?;
        let types: Vec<i64> = row.try_get("column_types")?;
        let lengths: Option<Vec<Option<i64>>> = row.try_get("column_lengths")?;
        Ok(Self {
            commit_lsn: Lsn::new(commit_lsn.into()),
            ordinal: number("ordinal")?.try_into()?,
            id: text("id")?,
            fate: Fate::deserialize(fate)?,
            sink: optional_text("sink")?,
            destination: text("destination")?,
            key: key.map(borrow_all),
            aggregate_id: optional_text("aggregate_id")?,
            event_type: optional_text("event_type")?,
            refusal: decode_refusal(row)?,
            committed_at: timestamp(row.try_get("committed_at")?),
            xid: number("xid")?.try_into()?,
            table_schema: text("table_schema")?,
            table_name: text("table_name")?,
            column_names: names.into_iter().map(Cow::Borrowed).collect(),
            column_types: types.into_iter().map(u32::try_from).collect::<Result<_, _>>()?,
            column_values: borrow_all(row.try_get("column_values")?),
            column_lengths: lengths.map(lengths_as_u32).transpose()?,
            is_escaped: row.try_get("is_escaped")?,
            size: number("size")?.try_into()?,
        })
    }
}

fn decode_refusal(row: &Row) -> Result<StoredRefusal, StoredRowError> {
    let attempts: i64 = row.try_get("attempts")?;
    let first_tried_at: Option<SystemTime> = row.try_get("first_tried_at")?;
    let last_tried_at: Option<SystemTime> = row.try_get("last_tried_at")?;
    Ok(StoredRefusal {
        code: row.try_get("code")?,
        reason: row.try_get("reason")?,
        fix: row.try_get("fix")?,
        class: row.try_get("class")?,
        attempts: attempts.try_into()?,
        first_tried_at: first_tried_at.map(timestamp),
        last_tried_at: last_tried_at.map(timestamp),
    })
}

fn borrow(text: Option<&str>) -> Option<Cow<'_, str>> {
    text.map(Cow::Borrowed)
}

fn borrow_all(texts: Vec<Option<&str>>) -> Vec<Option<Cow<'_, str>>> {
    texts.into_iter().map(borrow).collect()
}

fn lengths_as_u32(lengths: Vec<Option<i64>>) -> Result<Vec<Option<u32>>, TryFromIntError> {
    lengths.into_iter().map(|length| length.map(u32::try_from).transpose()).collect()
}

fn timestamp(time: SystemTime) -> Timestamp {
    let micros = |distance: Duration| i64::try_from(distance.as_micros()).unwrap_or(i64::MAX);
    match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after_epoch) => Timestamp::from_micros(micros(after_epoch)),
        Err(before_epoch) => Timestamp::from_micros(-micros(before_epoch.duration())),
    }
}
