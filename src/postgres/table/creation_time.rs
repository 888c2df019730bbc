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
    /// How far its values can be ahead of the real time, in microseconds.
    pub lead: i64,
}

impl Table {
    pub fn creation_time(&self) -> Option<CreationTime> {
        let column = self.creation_column()?;
        Some(CreationTime {
            sql: escape_identifier(&column.name),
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

    /// The type that converts another spelling of an ID, such as an uppercase UUID, to the one in its receipt.
    pub fn id_type(&self) -> Option<&'static str> {
        match self.column(&self.id)?.type_oid {
            types::UUID => Some("uuid"),
            types::INT2 | types::INT4 | types::INT8 | types::NUMERIC => Some("numeric"),
            types::BYTEA => Some("bytea"),
            _ => None,
        }
    }

    fn creation_column(&self) -> Option<&TableColumn> {
        self.columns.get(self.shape.receipt_time?)
    }
}

impl CreationTime {
    /// The lowest value that proves that a row was inserted at or after `time`.
    pub fn surely_after(&self, time: Timestamp) -> Timestamp {
        Timestamp::from_micros(time.as_micros().saturating_add(self.lead))
    }
}
