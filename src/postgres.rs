//! The PostgreSQL backend. A folder uses only those above it, and `source` and `jobs` do not use each other.
//! ARCHITECTURE.md has a diagram, and `tests/layering` enforces it.

pub mod client;
pub mod replication;
pub mod table;
pub mod store;
pub mod source;
pub mod jobs;
pub mod preflight;
pub mod monitor;
pub mod setup;
pub mod backend;
#[cfg(feature = "internals")]
pub mod fuzz;
