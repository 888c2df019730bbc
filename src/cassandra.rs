//! Implements the relay's backend for an outbox table in Cassandra, and the operations that commands run on it.
//!
//! The table's partition key is a topic, a partition number and a *bucket*, which is usually a minute. Within a bucket,
//! rows are ordered by their *offset*, a time-based UUID. A relay holds a lease and scans the buckets minute by minute.
//! It later *sweeps* them again for rows that arrived late. docs/internals/cassandra.md explains the rules.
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
