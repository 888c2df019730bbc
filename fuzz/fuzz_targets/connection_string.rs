//! Fuzzes the parser of PostgreSQL connection strings, which must neither panic nor reveal a
//! password.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pgoutbox_postgres_client::fuzz::connection_string(bytes));
