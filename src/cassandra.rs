//! Cassandra as a backend of the relay. docs/cassandra-internals.md explains the rules.
//!
//! Each module uses only those above it.

pub mod offset;
pub mod client;
pub mod schema;
pub mod outbox;
pub mod scan;
pub mod inventory;
pub mod store;
pub mod preflight;
pub mod setup;
pub mod followers;
pub mod resend;
mod session;
pub mod backend;
pub mod retention;
pub mod teardown;
pub mod monitor;
