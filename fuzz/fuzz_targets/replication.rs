//! Fuzzes the reader of PostgreSQL's replication stream, which must not panic on malformed or
//! oversized messages.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pgoutbox_postgres_replication::fuzz::replication(bytes));
