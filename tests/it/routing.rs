//! Tests how rows become messages: routes, message formats, schemas, trace propagation and parity with Debezium.

pub(crate) mod events;
pub(crate) mod schema;
mod schema_evolution;
pub(crate) mod parity;
pub(crate) mod frameworks;
pub(crate) mod avro;
mod real_registry;
pub(crate) mod validation;
pub(crate) mod spans;
