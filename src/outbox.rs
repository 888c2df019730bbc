//! One row of an outbox table, wherever it was read.
//!
//! A row stays the one slice of the socket's buffer that it arrived in: its columns are found by
//! walking that slice, so a row costs no allocation and no copy. The form is pgoutput's `TupleData`
//! (PostgreSQL manual, "Logical Replication Message Formats"), with one kind more for a value that
//! was too large to be kept.

mod change;
mod place;
mod position;
mod created;
mod shape;
mod declaration;
mod tuple;
mod logical;
pub mod pairs;

use std::sync::Arc;

use bytes::Bytes;

pub use change::{Column, LogicalMessage, Transaction};
pub use created::{micros as time_micros, receipt_column};
pub use declaration::Declaration;
pub use logical::{LogicalMessages, fixed_shape};
pub use place::Place;
pub use position::Position;
pub use tuple::{Tuple, Value};

/// What an outbox column is for. Names are pgoutbox's; Debezium's are defaults of the same roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// The event's own id; required.
    Id,
    /// What the event is about; chooses the topic by default.
    AggregateType,
    /// Which one it is about; the key by default.
    AggregateId,
    EventType,
    /// The content, opaque; required.
    Payload,
}

impl Role {
    /// All roles, in the order of their declaration; `role as usize` is the index here.
    pub const ALL: [Self; 5] =
        [Self::Id, Self::AggregateType, Self::AggregateId, Self::EventType, Self::Payload];

    /// Its name in configuration and templates.
    pub const fn name(self) -> &'static str {
        self.default_columns()[0]
    }

    /// Names of columns that have this role without being configured: ours, which is the role's own
    /// name, and Debezium's.
    pub const fn default_columns(self) -> [&'static str; 2] {
        match self {
            Self::Id => ["id", "id"],
            Self::AggregateType => ["aggregate_type", "aggregatetype"],
            Self::AggregateId => ["aggregate_id", "aggregateid"],
            Self::EventType => ["event_type", "type"],
            Self::Payload => ["payload", "payload"],
        }
    }

    /// Whether every event needs it.
    const fn is_required(self) -> bool {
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
    /// The configuration says that there is none.
    Null,
    Missing,
}

/// The form of an outbox table while one Relation message is in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shape {
    /// Of the *configured* table (of the root, for a partition), as is `table`. Logical messages have no schema,
    /// and their prefix as `table`.
    pub schema: String,
    pub table: String,
    /// Columns in the order of the row's values.
    pub columns: Vec<Column>,
    /// Where each role is, indexed by `Role as usize`.
    pub roles: [RoleSource; 5],
    /// The column that says when a row was written.
    pub created_at: Option<usize>,
    /// The column that tells rows with the same ID apart in their receipts. It never affects a message.
    pub receipt_time: Option<usize>,
    /// One for each column, or none if the catalog was not consulted.
    pub declarations: Vec<Declaration>,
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

    /// Index of the first column of this type.
    pub fn column_of_type(&self, type_oid: u32) -> Option<usize> {
        self.columns.iter().position(|column| column.type_oid == type_oid)
    }

    /// Index of the column with exactly this name.
    pub fn column(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name == name)
    }
}

#[derive(Clone, Debug)]
pub struct OutboxEvent {
    /// The form in force when the row was read.
    pub shape: Arc<Shape>,
    /// The row's values, in the shape's order.
    pub tuple: Tuple,
}

impl OutboxEvent {
    /// The same in a buffer of its own, so that it keeps nothing else of what was read with it.
    pub fn copied(&self) -> Self {
        Self { shape: Arc::clone(&self.shape), tuple: self.tuple.copied() }
    }

    /// What the row has for `role`; `None` for a NULL and where the table has no such column.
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

/// Built-in types whose text means something other than itself, by PostgreSQL's own numbers (its
/// `pg_type.dat`).
pub mod types {
    // PostgreSQL has no types with these four numbers.
    /// Binary data, not in hexadecimal.
    pub const BYTES: u32 = 1;
    /// See [`pairs`](super::pairs).
    pub const PAIRS: u32 = 2;
    /// The same, for headers that the source adds to every message.
    pub const SOURCE_HEADERS: u32 = 3;
    /// Unless it is NULL, why the row cannot be delivered.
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
    /// `char(n)`.
    pub const BPCHAR: u32 = 1042;
    pub const VARCHAR: u32 = 1043;
    pub const DATE: u32 = 1082;
    pub const TIME: u32 = 1083;
    pub const TIMESTAMP: u32 = 1114;
    pub const TIMESTAMPTZ: u32 = 1184;
    pub const NUMERIC: u32 = 1700;
    pub const UUID: u32 = 2950;
    pub const JSONB: u32 = 3802;

    /// The type's number by its name in `pg_catalog`.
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
