//! Assembles the PostgreSQL backend from the `postgres-*` crates, and checks, monitors and sets up
//! its database. ARCHITECTURE.md describes the parts. Each module below uses only those that are
//! declared before it. `fuzz` is not part of the backend, but provides the fuzz targets for
//! pgoutput decoding and route templates.

pub mod preflight;
pub mod monitor;
pub mod setup;
pub mod backend;
#[cfg(feature = "internals")]
pub mod fuzz;
