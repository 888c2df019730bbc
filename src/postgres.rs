//! The PostgreSQL backend. A module uses only those above it.

pub mod client;
pub mod replication;
pub mod table;
pub mod store;
pub mod source;
pub mod jobs;
pub mod preflight;
pub mod backend;
pub mod monitor;
pub mod setup;
#[cfg(feature = "internals")]
pub mod fuzz;
