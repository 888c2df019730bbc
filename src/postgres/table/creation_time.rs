//! Describes the two columns by which a row is matched with its receipt: the event ID and the creation time.
//!
//! A receipt holds digests of both values. The audit stores a *signature* of the columns, a text of their names and
//! types, to notice a migration after which existing rows no longer match their receipts.

use postgres_protocol::escape::escape_identifier;

use super::Table;
use super::column::TableColumn;
use crate::outbox::types;
use crate::primitives::timestamp::Timestamp;

const TIMESTAMP_TYPES: [u32; 2] = [types::TIMESTAMPTZ, types::TIMESTAMP];
/// The fractional digits of a timestamp column that declares no precision.
const DEFAULT_TIMESTAMP_PRECISION: i32 = 6;
/// How far a local time can be ahead of UTC: 14 hours.
const MAX_UTC_OFFSET_MICROS: i64 = 14 * 3_600_000_000;

/// The column that says when a row was inserted.
#[derive(Clone, Debug)]
pub struct CreationTime {
    /// The quoted name of the column.
    pub sql: String,
    /// How far its values can be ahead of the real time, because a `timestamp` without time zone may hold local time.
    pub max_lead_micros: i64,
}

impl Table {
    pub fn creation_time(&self) -> Option<CreationTime> {
        let column = self.creation_column()?;
        Some(CreationTime {
            sql: escape_identifier(&column.name),
            max_lead_micros: if column.type_oid == types::TIMESTAMP {
                MAX_UTC_OFFSET_MICROS
            } else {
                0
            },
        })
    }

    /// Returns the signature of both columns, which changes whenever a row may no longer match its receipt.
    ///
    /// Returns `None` if rows cannot be compared with receipts, for one of these reasons:
    ///
    /// - The table has no creation time, so an old row that was updated cannot be distinguished from a new row.
    /// - The table has no ID column.
    /// - The ID is a timestamp. `pgoutbox.parked` formats it differently, so a parked event's ID would not match its row.
    pub fn receipt_signature(&self) -> Option<String> {
        let id_column = self.column(&self.id_column)?;
        if TIMESTAMP_TYPES.contains(&id_column.type_oid) {
            return None;
        }

        let time = self.creation_column()?;
        // The precision is part of the signature, because lowering it rounds the stored times.
        let precision =
            time.modifier.filter(|digits| *digits >= 0).unwrap_or(DEFAULT_TIMESTAMP_PRECISION);
        Some(format!("{}/{}:{}:{precision}", self.id_signature(), time.name, time.type_oid))
    }

    /// Returns the signature of the ID column, which changes whenever the text of a row's ID may have changed.
    pub fn id_signature(&self) -> String {
        // A migration to a wider type, such as from `integer` to `bigint`, does not change the text of any ID. The signature names
        // the widest type, so that such a migration does not change it either. A missing column has the type OID 0.
        let widest_type = match self.column(&self.id_column).map_or(0, |it| it.type_oid) {
            types::INT2 | types::INT4 => types::INT8,
            types::VARCHAR => types::TEXT,
            other => other,
        };
        format!("{}:{widest_type}", self.id_column)
    }

    /// Returns the SQL type that normalizes an event ID from the user. For example, a cast to `uuid` turns an uppercase UUID
    /// into the lowercase text from which its receipt was made. Returns `None` if the ID needs no cast.
    pub fn id_cast_type(&self) -> Option<&'static str> {
        match self.column(&self.id_column)?.type_oid {
            types::UUID => Some("uuid"),
            types::INT2 | types::INT4 | types::INT8 | types::NUMERIC => Some("numeric"),
            types::BYTEA => Some("bytea"),
            _ => None,
        }
    }

    fn creation_column(&self) -> Option<&TableColumn> {
        // `receipt_time` is the index of the timestamp column whose value the receipts store.
        self.columns.get(self.shape.receipt_time?)
    }
}

impl CreationTime {
    /// Returns the lowest value of the column that proves that a row was inserted at or after `time`.
    pub fn surely_after(&self, time: Timestamp) -> Timestamp {
        Timestamp::from_micros(time.as_micros().saturating_add(self.max_lead_micros))
    }
}
