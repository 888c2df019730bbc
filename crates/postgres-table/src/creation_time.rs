//! Describes the two columns by which a row is matched with its receipt: the event ID and the
//! creation time.
//!
//! A receipt holds digests of both values. The audit stores a *receipt signature*, a text of the
//! columns' names and types, to notice a migration after which existing rows no longer match their
//! receipts. A rename changes no value, so a signature with a former name stays valid.

use pgoutbox_outbox::types;
use pgoutbox_primitives::timestamp::Timestamp;
use postgres_protocol::escape::escape_identifier;

use super::Table;
use super::column::TableColumn;
use super::local_time::MAX_UTC_OFFSET;

const TIMESTAMP_TYPES: [u32; 2] = [types::TIMESTAMPTZ, types::TIMESTAMP];
/// The fractional digits of a timestamp column that declares no precision.
const DEFAULT_TIMESTAMP_PRECISION: i32 = 6;
/// How far a local time can be ahead of UTC.
pub const MAX_UTC_OFFSET_MICROS: i64 = MAX_UTC_OFFSET.as_secs().cast_signed() * 1_000_000;

/// The column that says when a row was inserted.
#[derive(Clone, Debug)]
pub struct CreationTime {
    /// The quoted name of the column.
    pub sql: String,
    /// How far its values can be ahead of the real time, because a `timestamp` without time zone
    /// may hold local time.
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

    /// Returns the signature of both columns, which changes whenever a row may no longer match its
    /// receipt.
    ///
    /// Returns `None` if rows cannot be compared with receipts, for one of these reasons:
    ///
    /// - The table has no creation time, so an old row that was updated cannot be distinguished
    ///   from a new row.
    /// - The table has no ID column.
    /// - The ID is a timestamp. `pgoutbox.parked` formats it differently, so a parked event's ID
    ///   would not match its row.
    pub fn receipt_signature(&self) -> Option<String> {
        self.receipt_signature_with(&self.id_column, &self.creation_column()?.name)
    }

    /// Whether `stored` is the table's [`Self::receipt_signature`], with the current or any former
    /// names of the columns.
    pub fn has_receipt_signature(&self, stored: &str) -> bool {
        let Some(time) = self.creation_column() else { return false };
        for id_name in self.all_names_of(&self.id_column) {
            for time_name in self.all_names_of(&time.name) {
                if self.receipt_signature_with(id_name, time_name).as_deref() == Some(stored) {
                    return true;
                }
            }
        }
        false
    }

    fn receipt_signature_with(&self, id_name: &str, time_name: &str) -> Option<String> {
        let id_column = self.column(&self.id_column)?;
        if TIMESTAMP_TYPES.contains(&id_column.type_oid) {
            return None;
        }

        let time = self.creation_column()?;
        // The precision is part of the signature, because lowering it rounds the stored times.
        let precision =
            time.modifier.filter(|digits| *digits >= 0).unwrap_or(DEFAULT_TIMESTAMP_PRECISION);
        Some(format!(
            "{}/{time_name}:{}:{precision}",
            self.id_signature_with(id_name),
            time.type_oid
        ))
    }

    /// Returns the signature of the ID column, which changes whenever the text of a row's ID may
    /// have changed.
    pub fn id_signature(&self) -> String {
        self.id_signature_with(&self.id_column)
    }

    /// Whether `stored` is the table's [`Self::id_signature`], with the current or a former name of
    /// the column.
    pub fn has_id_signature(&self, stored: &str) -> bool {
        self.all_names_of(&self.id_column).iter().any(|name| self.id_signature_with(name) == stored)
    }

    fn id_signature_with(&self, id_name: &str) -> String {
        // A migration to a wider type, such as from `integer` to `bigint`, does not change the text
        // of any ID. The signature names the widest type, so that such a migration does not
        // change it either. A missing column has the type OID 0.
        let widest_type = match self.column(&self.id_column).map_or(0, |it| it.type_oid) {
            types::INT2 | types::INT4 => types::INT8,
            types::VARCHAR => types::TEXT,
            other => other,
        };
        format!("{id_name}:{widest_type}")
    }

    /// Returns the SQL type that normalizes an event ID from the user. For example, a cast to
    /// `uuid` turns an uppercase UUID into the lowercase text from which its receipt was made.
    /// Returns `None` if the ID needs no cast.
    pub fn id_cast_type(&self) -> Option<&'static str> {
        match self.column(&self.id_column)?.type_oid {
            types::UUID => Some("uuid"),
            types::INT2 | types::INT4 | types::INT8 | types::NUMERIC => Some("numeric"),
            types::BYTEA => Some("bytea"),
            _ => None,
        }
    }

    /// Returns a column's current name, and those of its former names that no other column has
    /// taken.
    fn all_names_of<'a>(&'a self, column: &'a str) -> Vec<&'a str> {
        let mut names = self.resolver.history().former_names(column);
        names.retain(|former| !self.has_column(former));
        names.push(column);
        names
    }

    fn creation_column(&self) -> Option<&TableColumn> {
        // `receipt_time` is the index of the timestamp column whose value the receipts store.
        self.columns.get(self.shape.receipt_time?)
    }
}

impl CreationTime {
    /// Returns the lowest value of the column that proves that a row was inserted at or after
    /// `time`.
    pub fn surely_after(&self, time: Timestamp) -> Timestamp {
        Timestamp::from_micros(time.as_micros().saturating_add(self.max_lead_micros))
    }
}
