//! Represents an outbox row as an event, in the same way for every source.
//!
//! An [`OutboxEvent`] consists of a [`Shape`], which describes the columns and is shared among
//! rows, and a [`Tuple`] with the values. Sources create events, and routing turns them into
//! messages.
//!
//! A streamed row remains a slice of the buffer that it was read into, and its values are found by
//! scanning that slice, so it costs no allocation and no copy. Every source uses pgoutput's
//! encoding for the values.
//!
//! - `change` defines what a source reports besides row values: transactions, columns and logical
//!   messages.
//! - `place` locates one event in its source's stream, and `position` is a point in that stream
//!   that can be confirmed.
//! - `created` finds and parses a row's creation time.
//! - `binding` says which column a configured name means after a migration.
//! - `shape` builds a [`Shape`] by assigning the roles to a table's columns.
//! - `declaration` has a column's details from the catalog, such as `NOT NULL` and its default.
//! - `tuple` encodes and reads a row's values.
//! - `logical` converts *logical messages* into events. An application writes them directly to the
//!   WAL with `pg_logical_emit_message`, instead of inserting a row.
//! - `pairs` encodes a list of names and values, such as message headers, as the value of one
//!   column.

mod change;
mod place;
mod position;
mod binding;
mod created;
mod shape;
mod declaration;
mod tuple;
mod logical;
pub mod pairs;

use std::sync::Arc;

pub use binding::{
    Binding, ColumnBindings, ColumnHold, INCOMPLETE_ROW_CODE, MISSING_COLUMN_CODE, ReplacedKey,
};
use bytes::Bytes;
pub use change::{Column, LogicalMessage, Transaction};
pub use created::{parse_timestamp_micros as time_micros, receipt_time_column};
pub use declaration::Declaration;
pub use logical::{LogicalMessages, fixed_shape};
pub use place::Place;
pub use position::Position;
pub use tuple::{Tuple, Value};

/// The purpose of an outbox column. The roles correspond to the columns of Debezium's outbox event
/// router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// The event's ID. This role is required.
    Id,
    /// The kind of entity that the event is about, such as `order`. By default, it selects the
    /// topic.
    AggregateType,
    /// The ID of the entity that the event is about. By default, it is the message key.
    AggregateId,
    EventType,
    /// The message body, which is opaque to the relay. This role is required.
    Payload,
}

impl Role {
    /// All roles, in the order of their declaration; `role as usize` is the index here.
    pub const ALL: [Self; 5] =
        [Self::Id, Self::AggregateType, Self::AggregateId, Self::EventType, Self::Payload];

    /// Returns the role's name in the configuration and in templates.
    pub const fn name(self) -> &'static str {
        self.default_columns()[0]
    }

    /// Returns the two column names that have this role by default: the role's own name, and then
    /// Debezium's name for it.
    pub const fn default_columns(self) -> [&'static str; 2] {
        match self {
            Self::Id => ["id", "id"],
            Self::AggregateType => ["aggregate_type", "aggregatetype"],
            Self::AggregateId => ["aggregate_id", "aggregateid"],
            Self::EventType => ["event_type", "type"],
            Self::Payload => ["payload", "payload"],
        }
    }

    /// Returns whether every outbox table must provide this role.
    pub const fn is_required(self) -> bool {
        matches!(self, Self::Id | Self::Payload)
    }
}

/// Where a role's value comes from in one table.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RoleSource {
    /// The column at this index of the shape.
    Column(usize),
    /// A value from the configuration that stands in for a missing column.
    Literal(Bytes),
    /// The configuration sets the role to `null`, so its value is always NULL.
    Null,
    /// The table has no column of the configured or default name.
    Missing,
}

/// The column layout of an outbox table's rows. It can change with each Relation message of
/// pgoutput.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The schema of the configured table. It is empty for logical messages.
    pub schema: String,
    /// The name of the configured table, which for a partition is the root table. For logical
    /// messages, it is their prefix.
    pub table: String,
    /// Columns in the order of the row's values.
    pub columns: Vec<Column>,
    /// The source of each role's value, indexed by `Role as usize`.
    pub roles: [RoleSource; 5],
    /// The index of the `created_at` timestamp column, if there is one.
    pub created_at: Option<usize>,
    /// The index of the timestamp column by which receipts tell apart rows with the same ID, as
    /// chosen by [`receipt_time_column`]. It has no effect on the message that is sent.
    pub receipt_time: Option<usize>,
    /// The catalog's details for each of `columns`, such as its default. It is empty if the
    /// catalog was not consulted.
    pub declarations: Vec<Declaration>,
    /// How the configured names relate to `columns`, if a migration has changed those.
    pub bindings: ColumnBindings,
}

impl Shape {
    pub fn role(&self, role: Role) -> &RoleSource {
        match role {
            Role::Id => &self.roles[0],
            Role::AggregateType => &self.roles[1],
            Role::AggregateId => &self.roles[2],
            Role::EventType => &self.roles[3],
            Role::Payload => &self.roles[4],
        }
    }

    /// Returns the index of the first column of this type.
    pub fn column_of_type(&self, type_oid: u32) -> Option<usize> {
        self.columns.iter().position(|column| column.type_oid == type_oid)
    }

    /// Returns the index of the column that the configuration means by `name`, even if it has been
    /// renamed.
    pub fn column_index(&self, name: &str) -> Option<usize> {
        self.bindings.find(&self.columns, name)?.column_index()
    }
}

/// One outbox row. A clone shares the row's buffer.
#[derive(Clone, Debug)]
pub struct OutboxEvent {
    /// The table's column layout at the time when the row was read.
    pub shape: Arc<Shape>,
    /// The row's values, in the shape's order.
    pub tuple: Tuple,
}

impl OutboxEvent {
    /// Copies the event into a buffer of its own, so that the copy does not keep the whole read
    /// buffer alive.
    pub fn deep_copy(&self) -> Self {
        Self { shape: Arc::clone(&self.shape), tuple: self.tuple.deep_copy() }
    }

    /// Returns the row's value for `role`. Returns `None` if it is NULL, has no column, was too
    /// large to be kept, or is an unchanged TOAST value, which pgoutput does not send.
    pub fn text(&self, role: Role) -> Option<&[u8]> {
        match self.shape.role(role) {
            RoleSource::Literal(text) => Some(text),
            RoleSource::Null | RoleSource::Missing => None,
            RoleSource::Column(index) => match self.tuple.value(*index)? {
                Value::Text(text) => Some(text),
                Value::Null | Value::Unchanged | Value::Omitted(_) => None,
            },
        }
    }
}

/// The OIDs of the built-in PostgreSQL types that the relay distinguishes (from `pg_type.dat`), and
/// four pseudo-types.
pub mod types {
    // The first four are the relay's own pseudo-types, for the columns of rows that a source builds
    // itself. PostgreSQL has no types with these OIDs.
    /// Raw binary data. In contrast, a `bytea` arrives in hexadecimal.
    pub const BYTES: u32 = 1;
    /// A list of names with binary values, such as headers, in the encoding of
    /// [`pairs`](super::pairs).
    pub const PAIRS: u32 = 2;
    /// The headers that the source adds to every message, encoded like [`PAIRS`].
    pub const SOURCE_HEADERS: u32 = 3;
    /// A column in which the source explains why a row is malformed and cannot be delivered. It is
    /// NULL for a valid row.
    pub const DEFECT: u32 = 4;

    pub const BOOL: u32 = 16;
    pub const BYTEA: u32 = 17;
    pub const INT8: u32 = 20;
    pub const INT2: u32 = 21;
    pub const INT4: u32 = 23;
    pub const TEXT: u32 = 25;
    pub const OID: u32 = 26;
    pub const JSON: u32 = 114;
    pub const FLOAT4: u32 = 700;
    pub const FLOAT8: u32 = 701;
    /// The blank-padded `char(n)`.
    pub const BPCHAR: u32 = 1042;
    pub const VARCHAR: u32 = 1043;
    pub const DATE: u32 = 1082;
    pub const TIME: u32 = 1083;
    pub const TIMESTAMP: u32 = 1114;
    pub const TIMESTAMPTZ: u32 = 1184;
    pub const NUMERIC: u32 = 1700;
    pub const UUID: u32 = 2950;
    pub const JSONB: u32 = 3802;
    pub const XID8: u32 = 5069;

    /// Returns the OID of the type that has this name in `pg_catalog`, or `None` for a type that is
    /// not listed above, and for `oid`.
    pub fn by_name(name: &str) -> Option<u32> {
        match name {
            "bool" => Some(BOOL),
            "bytea" => Some(BYTEA),
            "int8" => Some(INT8),
            "int2" => Some(INT2),
            "int4" => Some(INT4),
            "json" => Some(JSON),
            "float4" => Some(FLOAT4),
            "float8" => Some(FLOAT8),
            "bpchar" => Some(BPCHAR),
            "text" => Some(TEXT),
            "varchar" => Some(VARCHAR),
            "uuid" => Some(UUID),
            "date" => Some(DATE),
            "time" => Some(TIME),
            "timestamp" => Some(TIMESTAMP),
            "timestamptz" => Some(TIMESTAMPTZ),
            "numeric" => Some(NUMERIC),
            "jsonb" => Some(JSONB),
            _ => None,
        }
    }
}
