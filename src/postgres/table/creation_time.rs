//! The columns by which a row is compared with its receipt.

use postgres_protocol::escape::escape_identifier;

use super::Table;
use super::column::TableColumn;
use crate::outbox::types;
use crate::primitives::timestamp::Timestamp;

const TIMES: [u32; 2] = [types::TIMESTAMPTZ, types::TIMESTAMP];
/// How far a local time can be ahead of UTC, in microseconds.
const LARGEST_OFFSET: i64 = 14 * 3_600_000_000;

/// The column that says when a row was inserted.
#[derive(Clone, Debug)]
pub struct CreationTime {
    pub sql: String,
    /// It is `created_at`, which is part of a receipt's key.
    pub is_in_receipts: bool,
    /// How far its values can be ahead of the real time, in microseconds.
    pub lead: i64,
}

impl Table {
    pub fn creation_time(&self) -> Option<CreationTime> {
        let column = self.creation_column()?;
        Some(CreationTime {
            sql: escape_identifier(&column.name),
            is_in_receipts: self.shape.created_at.is_some(),
            lead: if column.type_oid == types::TIMESTAMP { LARGEST_OFFSET } else { 0 },
        })
    }

    /// Changes whenever a row may no longer match its receipt. `None` if rows cannot be compared with receipts: nothing
    /// tells an updated old row from a new one, or the ID is a timestamp, which `pgoutbox.parked` formats differently.
    pub fn receipt_columns(&self) -> Option<String> {
        self.column(&self.id).filter(|it| !TIMES.contains(&it.type_oid))?;
        let time = self.creation_column()?;
        // A lower precision rounds the stored times.
        let precision = time.modifier.filter(|it| *it >= 0).unwrap_or(6);
        Some(format!("{}/{}:{}:{precision}", self.id_signature(), time.name, time.type_oid))
    }

    /// Changes whenever the text of a row's ID may have changed.
    pub fn id_signature(&self) -> String {
        let widest = match self.column(&self.id).map_or(0, |it| it.type_oid) {
            types::INT2 | types::INT4 => types::INT8,
            types::VARCHAR => types::TEXT,
            other => other,
        };
        format!("{}:{widest}", self.id)
    }

    /// `created_at`, or else the column of `retention`, unless the relay itself sets that.
    fn creation_column(&self) -> Option<&TableColumn> {
        if let Some(index) = self.shape.created_at {
            return self.columns.get(index);
        }
        let name = self.config.retention.as_ref()?.column.as_ref()?;
        let is_mark = self.config.mark.as_ref().is_some_and(|mark| mark.column == *name);
        self.column(name).filter(|it| TIMES.contains(&it.type_oid) && !is_mark)
    }
}

impl CreationTime {
    /// The lowest value that proves that a row was inserted at or after `time`.
    pub fn surely_after(&self, time: Timestamp) -> Timestamp {
        Timestamp::from_micros(time.as_micros().saturating_add(self.lead))
    }
}
