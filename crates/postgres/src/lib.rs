//! Implements the PostgreSQL backend. Each module below uses only those that are declared before
//! it, and `source` and `jobs` do not use each other. ARCHITECTURE.md describes them, and
//! `tests/layering` enforces the order. `fuzz` is not part of the backend, but provides the fuzz
//! targets for pgoutput decoding and route templates.

pub mod client;
pub mod replication;
pub mod table;
pub mod state;
pub mod store;
pub mod source;
pub mod jobs;
pub mod preflight;
pub mod monitor;
pub mod setup;
pub mod backend;
#[cfg(feature = "internals")]
pub mod fuzz;
