//! The PostgreSQL backend. A module uses only those above it.

pub mod client;
pub mod danger;
pub mod pgoutput;
pub mod replication;
pub mod parked;
pub mod source;
pub mod resend;
pub mod retention;
pub mod monitor;
