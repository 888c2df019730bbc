//! Tests how rows become messages: routes, message formats, schemas, trace propagation and parity
//! with Debezium.
//!
//! | Module | Tests |
//! |---|---|
//! | `events` | Column types, nulls and destinations |
//! | `schema` | The setting `schema`, which puts a registered schema's ID before the unchanged payload |
//! | `schema_evolution` | Schemas that change in the registry while the relay runs |
//! | `confluent_registry` | Schema contexts and other features of Confluent's registry, with a mock |
//! | `parity` | That an imported Debezium configuration produces the same records as Debezium |
//! | `frameworks` | The outbox tables of other frameworks |
//! | `avro` | The Avro encoding of messages |
//! | `real_registry` | The scenarios that need a real schema registry, which they share |
//! | `validation` | The validation of payloads against local schema files |
//! | `spans` | The propagation of trace contexts, and the export of OpenTelemetry spans |

pub(crate) mod events;
pub(crate) mod schema;
mod schema_evolution;
mod confluent_registry;
pub(crate) mod parity;
pub(crate) mod frameworks;
pub(crate) mod avro;
mod real_registry;
pub(crate) mod validation;
pub(crate) mod spans;
