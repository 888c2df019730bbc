//! Fuzzes the parsers of libpq's password and service files. Each value must survive being written and parsed again.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pgoutbox_postgres_client::fuzz::libpq_files(bytes));
