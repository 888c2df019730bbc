//! Tests the PostgreSQL client, the store of parked events and the scans of a table.

pub(crate) mod connection;
pub(crate) mod parked_table;
mod block_scan;
mod fuzz_seeds;
