//! Cassandra as a backend of the relay. docs/internals/cassandra.md explains the rules.
//!
//! Each module uses only those above it.

pub mod offset;
pub mod client;
pub mod schema;
pub mod inventory;
pub mod outbox;
pub mod listing;
pub mod merge;
pub mod scan;
pub mod store;
pub mod preflight;
pub mod setup;
pub mod audit;
pub mod followers;
pub mod resend;
mod session;
pub mod backend;
pub mod retention;
pub mod teardown;
pub mod monitor;
