//! Routes, message formats and parity with Debezium.

pub(crate) mod events;
pub(crate) mod schema;
pub(crate) mod parity;
pub(crate) mod frameworks;
