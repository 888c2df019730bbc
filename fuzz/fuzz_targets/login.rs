//! Fuzzes the server's responses to the login of a replication connection. No error may reveal the
//! password.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| pgoutbox_postgres_replication::fuzz::login(bytes));
