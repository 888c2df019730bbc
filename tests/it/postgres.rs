//! Tests the PostgreSQL backend: connections, streaming and polling, stored state, background jobs
//! and monitoring.

pub(crate) mod connection;
pub(crate) mod monitor;
pub(crate) mod source;
pub(crate) mod large_transactions;
pub(crate) mod polling;
pub(crate) mod backfill;
pub(crate) mod server_changes;
mod column_changes;
pub(crate) mod parked_table;
pub(crate) mod state_format;
pub(crate) mod progress;
pub(crate) mod redaction;
mod resend;
pub(crate) mod cleaning;
pub(crate) mod receipts;
pub(crate) mod fuzz_seeds;
pub(crate) mod shards;
pub(crate) mod schedule;
